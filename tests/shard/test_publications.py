"""Tests that PUBLISH commands, and nothing else, are extracted from the effects."""

from itertools import accumulate

from azimuth.cluster.shard.publications import COPY, has_own_publication, messages_in
from azimuth.cluster.shard.stream import encode_effects
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import Offset


def entry(*commands: list[bytes]) -> bytes:
    return encode_effects(Offset(0), 0, b"".join(map(pack, commands)))


def test_publish_is_found_anywhere_in_an_entry() -> None:
    found = messages_in(
        entry(
            [b"SELECT", b"0"], [b"MULTI"], [b"publish", b"a", b"1"], [b"EXEC"], [b"SET", b"k", b"x" * 40_000],
            [b"PUBLISH", b"b", b""], [COPY, b"c", b"3"],
        )
    )  # fmt: skip
    assert [(one.channel, one.text, one.is_copy) for one in found] == [
        (b"a", b"1", False),
        (b"b", b"", False),
        (b"c", b"3", True),
    ]


def test_value_that_looks_like_a_publish_is_ignored() -> None:
    disguised = pack([b"PUBLISH", b"secret", b"forged"])
    assert list(messages_in(entry([b"SET", b"k", disguised]))) == []


def test_each_message_has_the_offset_at_which_its_command_ends() -> None:
    commands = [
        [b"SET", b"k", pack([b"PUBLISH", b"secret", b"forged"])], [b"publish", b"a", b"*" * 20_000],
        [b"MULTI"], [b"SPUBLISH", b"b", b""], [b"EXEC"], [COPY, b"c", b"3"],
    ]  # fmt: skip
    ends = list(accumulate(len(pack(command)) for command in commands))
    payload = encode_effects(Offset(100), 0, b"".join(map(pack, commands)))
    assert [(one.channel, one.is_sharded, one.end - 100) for one in messages_in(payload)] == [
        (b"a", False, ends[1]), (b"b", True, ends[3]), (b"c", False, ends[5]),
    ]  # fmt: skip


def test_copy_of_another_nodes_message_is_not_the_shards_own() -> None:
    assert not has_own_publication(entry([COPY, b"a", b"1"], [b"SPUBLISH", b"a", b"1"]))
    assert has_own_publication(entry([COPY, b"a", b"1"], [b"publish", b"a", b"1"]))
