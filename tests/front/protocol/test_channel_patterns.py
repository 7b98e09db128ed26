"""The node matches patterns as the engine does."""

import itertools

import pytest

from azimuth.cluster.front.protocol.channel_patterns import matches
from tests.support.stock_engine import stock_engine, valkey_binary


def words(alphabet: bytes, length_max: int) -> list[bytes]:
    lengths = range(1, length_max + 1)
    return [bytes(word) for length in lengths for word in itertools.product(alphabet, repeat=length)]


@pytest.mark.process
def test_patterns_match_the_same_names_as_in_valkey() -> None:
    names = words(b"ab-]\\", 2)
    with stock_engine(valkey_binary()) as engine, engine.connect() as connection:
        connection.call(b"MSET", *(word for name in names for word in (name, b"")))
        for pattern in [
            *words(b"a*?[]^-\\", 3),
            b"[b-a]",
            b"[a-]]",
            b"[^a-b]*",
            b"*a*b*",
            b"[\\]]?",
            b"[a-]",
        ]:
            found = {name for name in names if matches(pattern, name)}
            assert found == set(connection.call(b"KEYS", pattern)), pattern


def test_many_stars_do_not_backtrack() -> None:
    assert not matches(b"*a" * 100 + b"b", b"a" * 4000)
