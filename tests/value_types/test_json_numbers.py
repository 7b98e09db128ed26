"""Tests of the summaries by which JSON documents are compared."""

from random import Random

from azimuth.cluster.value_types import json_numbers


def test_summary_does_not_depend_on_the_size_of_the_chunks(monkeypatch):
    document = b"".join(Random(1).choices(b'1.5 -2e+3 7 E x " , : [ ] }'.split(), k=5000))
    whole = json_numbers.summary(document)
    for size in range(5):
        monkeypatch.setattr(json_numbers, "_CHUNK_BYTES", size)
        assert json_numbers.summary(document) == whole and whole[2]


def test_long_string_without_commas_is_split():
    chunks = json_numbers._chunks(b'["%b"]' % (b"dGV4dA" * 100_000))
    assert max(map(len, chunks)) < 2 * json_numbers._CHUNK_BYTES
