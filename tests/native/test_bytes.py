"""Functions implemented in both C and Python give the same results."""

import random

import pytest

from azimuth.cluster import native
from azimuth.cluster.shard.routing.slots import key_slot

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")


def test_a_key_has_the_same_slot_in_both_languages() -> None:
    rng = random.Random(1)
    for _ in range(20_000):
        key = bytes(rng.choice(b"ab{}\x00\xff") for _ in range(rng.randrange(9)))
        assert native.core.lib.key_slot(key, len(key)) == key_slot(key), key


def test_the_table_for_processors_without_crc_instructions_is_that_of_crc32c() -> None:
    crc = 0xFFFFFFFF
    for byte in b"123456789":
        crc = crc >> 8 ^ native.core.lib.crc_of_byte[(crc ^ byte) & 255]
    assert crc ^ 0xFFFFFFFF == 0xE3069283  # the standard's check value
