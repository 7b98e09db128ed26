"""Tests that PUBLISH commands, and nothing else, are extracted from the effects."""

from azimuth.cluster.shard.publications import publications_in
from azimuth.cluster.shard.stream import encode_effects
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import Offset


def entry(*commands: list[bytes]) -> bytes:
    return encode_effects(Offset(0), 0, b"".join(map(pack, commands)))


def test_publish_is_found_anywhere_in_an_entry() -> None:
    found = publications_in(
        entry(
            [b"SELECT", b"0"], [b"MULTI"], [b"publish", b"a", b"1"], [b"EXEC"], [b"SET", b"k", b"x" * 40_000],
            [b"PUBLISH", b"b", b""],
        )
    )  # fmt: skip
    assert list(found) == [(b"a", b"1"), (b"b", b"")]


def test_value_that_looks_like_a_publish_is_ignored() -> None:
    disguised = pack([b"PUBLISH", b"secret", b"forged"])
    assert list(publications_in(entry([b"SET", b"k", disguised], [b"SPUBLISH", b"c", b"m"]))) == []
