"""The LZF decoder in C gives the results of the one in Python, also for damaged input."""

import random

import pytest

from azimuth.cluster.rdb import encoding

binding = pytest.importorskip("azimuth.cluster.native.lzf_binding")


def test_decoders_agree():
    rng, decoded = random.Random(1), 0
    for _ in range(3_000):
        lzf = bytes(rng.choices([0, 0, 1, 2, 31, 32, 33, 64, 224], k=rng.randrange(12)))
        size, end = rng.randrange(40, 120), len(lzf) - rng.randrange(3)
        in_c, in_python = bytearray(range(40)), bytearray(range(40))
        at = binding.decode_lzf(in_c, size, lzf, end)
        assert at == encoding.decode_lzf(in_python, size, lzf, end)
        assert at < 0 or in_c == in_python
        decoded += at > 4
    assert decoded > 100
