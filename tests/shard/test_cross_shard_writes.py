"""Tests that a script's writes to other shards' keys are found in its effects, however entries are split."""

from dataclasses import dataclass

import pytest

from azimuth.cluster.migration.record import CHANNEL_PREFIX
from azimuth.cluster.shard.cross_shard_writes import PARSE_BYTES_MAX, CrossShardWrites
from azimuth.cluster.shard.stream import encode_effects
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import MARK_PREFIX, Offset


@dataclass(slots=True, eq=False)
class Script:
    refusal: bytes = b""


@dataclass(slots=True)
class Stage:
    """A test setup in which keys that begin with `ours` belong to this shard. The stream starts at offset
    100."""

    strays: CrossShardWrites
    removed: list[bytes]
    end: int = 100

    def execute(self, *effects: list[bytes]) -> tuple[Script, bytes]:
        script, begin, data = Script(), self.end, b"".join(map(pack, effects))
        self.end += len(data)
        self.strays.on_executed(script, Offset(begin), Offset(self.end))
        return script, data

    def commit(self, *pieces: bytes) -> None:
        data = b"".join(pieces)
        self.strays.on_committed(encode_effects(Offset(self.end - len(data)), 0, data))


@pytest.fixture
def stage() -> Stage:
    removed: list[bytes] = []
    strays = CrossShardWrites(
        lambda effect: effect[1:2], lambda key, command: key.startswith(b"ours"), removed.extend
    )
    return Stage(strays, removed)


def test_only_the_script_that_wrote_a_foreign_key_gets_an_error(stage: Stage) -> None:
    before, one = stage.execute([b"SET", b"ours", b"1"])
    guilty, two = stage.execute([b"SET", b"ours", b"1"], [b"SET", b"theirs", b"1"], [b"INCR", b"theirs"])
    after, three = stage.execute([b"SET", b"ours", b"2"])
    stage.commit(one, two, three)
    assert guilty.refusal.startswith(b"-INDOUBT Script attempted to access a non local key")
    assert before.refusal == after.refusal == b""
    assert stage.removed == [b"theirs"]


@pytest.mark.parametrize("prefix", [MARK_PREFIX.encode(), CHANNEL_PREFIX])
def test_a_nodes_mark_beside_a_script_is_not_a_foreign_key(stage: Stage, prefix: bytes) -> None:
    script, data = stage.execute([b"SET", b"ours", b"1"], [b"SPUBLISH", prefix + b"c", b"1"])
    stage.commit(data)
    assert (script.refusal, stage.removed) == (b"", [])


def test_scripts_that_share_an_offset_range_are_all_in_doubt(stage: Stage) -> None:
    """This is safe, and happens only once."""
    scripts, data = [Script(), Script()], pack([b"SET", b"theirs", b"1"])
    assert not stage.strays.found
    stage.end += len(data)
    for script in scripts:
        stage.strays.on_executed(script, Offset(100), Offset(stage.end))
    stage.commit(data)
    assert all(script.refusal.startswith(b"-INDOUBT This script, or one exec") for script in scripts)
    assert stage.removed == [b"theirs"] and stage.strays.found


def test_a_script_waits_for_its_own_entry(stage: Stage) -> None:
    guilty, data = stage.execute([b"SET", b"theirs", b"1"])
    first = pack([b"SET", b"elsewhere", b"1"])  # an earlier entry that belongs to no script
    stage.strays.on_committed(encode_effects(Offset(100 - len(first)), 0, first))
    assert guilty.refusal == b"" and stage.removed == []
    stage.commit(data)
    assert guilty.refusal and stage.removed == [b"theirs"]


def test_forgotten_script_is_not_checked(stage: Stage) -> None:
    guilty, data = stage.execute([b"SET", b"theirs", b"1"])
    stage.strays.forget()
    stage.commit(data)
    assert guilty.refusal == b"" and stage.removed == []


def test_effects_beyond_the_parse_limit_are_not_checked(stage: Stage) -> None:
    effects = [[b"SET", b"ours", b"x" * 1000]] * (PARSE_BYTES_MAX // 1000 + 1)
    guilty, data = stage.execute(*effects, [b"SET", b"theirs", b"1"])
    stage.commit(data)
    assert guilty.refusal == b""
