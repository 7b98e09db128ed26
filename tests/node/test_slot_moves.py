"""Clients, scripts, user changes and failovers during slot moves. Whole nodes on virtual time."""

from collections.abc import Iterator, Sequence

import hiredis
import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import Members
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model import connection_commands
from azimuth.cluster.sim.model import data as model_data
from azimuth.cluster.sim.model.commands import COMMAND_TABLE
from azimuth.cluster.sim.model.engine import ModelEngine, ModelLane
from azimuth.cluster.sim.model.replies import Refused
from azimuth.cluster.slot_moves.source import Phase
from tests.node.sharded_world import (
    FIRST,
    SECOND,
    SECOND_SHARD,
    STRAY,
    THIRD,
    key_of,
    move,
    with_shards,
)

pytestmark = pytest.mark.nightly


def is_in_doubt(reply: object) -> bool:
    return isinstance(reply, hiredis.ReplyError) and str(reply).startswith("INDOUBT")


def test_a_key_that_was_deleted_does_not_come_back_with_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A script keeps the engine busy just when the source tries to delete the moved keys."""
    world = with_shards()
    first, second = world.primary("0001"), world.primary("0002")
    key = key_of(world, FIRST)
    assert world.client(first).call("SET", key, "old") == b"OK"
    execute = first.engine._execute
    refused: list[object] = []

    def busy(lane: ModelLane, argv: list[bytes]) -> object:
        if argv[0] != b"UNLINK":
            return execute(lane, argv)
        refused.append(argv)
        return Refused("BUSY Valkey is busy running a script. You can only call SCRIPT KILL.")

    monkeypatch.setattr(first.engine, "_execute", busy)
    move(world, key, FIRST, SECOND_SHARD)
    world.run(2 * SECOND)
    monkeypatch.undo()
    assert refused
    assert world.client(second).call("DEL", key) == 1
    move(world, key, SECOND_SHARD, FIRST)
    world.run(SECOND)
    assert world.client(first).call("GET", key) is None


@pytest.mark.parametrize("after_us", [6_000, 12_000])
def test_move_completes_when_the_first_user_is_configured(after_us: int) -> None:
    """That closes the clients' engine connections, but must not close the node's own."""
    world = with_shards()
    first, second = world.primary("0001").node, world.primary("0002").node
    key = key_of(world, FIRST)
    client = world.client(world.primary("0001"))
    for number in range(400):
        client.send("SET", f"{{{key}}}{number}", "v")
    world.run(SECOND)
    first.moves.start({key_slot(key.encode())}, SECOND_SHARD)
    world.run(after_us)
    assert first.moves.busy
    first.user_log.propose(Access(1, {"default": User("default", "~* &* +@all")}))
    world.run_until(lambda: not first.moves.busy and not second.moves.busy, 30 * SECOND)


def test_planned_failover_does_not_wait_for_the_deletion_of_moved_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The deletion takes time in proportion to the number of keys, here 3 s."""
    monkeypatch.setattr("azimuth.cluster.slot_moves.cleanup.SCAN_KEYS", 1)
    monkeypatch.setattr("azimuth.cluster.slot_moves.cleanup.NAMES_BYTES_MAX", -1)
    world = with_shards()
    first = world.primary("0001")
    key, other = key_of(world, FIRST), key_of(world, FIRST, "o")
    client = world.client(first)
    for number in range(300):
        client.send("SET", f"{{{other}}}{number}", "v")
    world.run(SECOND)
    moves = first.node.moves
    moves.start({key_slot(key.encode())}, SECOND_SHARD)
    world.run_until(lambda: moves.export.phase is Phase.DECIDE, 20 * SECOND)
    monkeypatch.setattr(first.engine, "_defer", lambda act: world.at(world.now + 10_000, act))
    world.run_until(lambda: moves.export is None and moves._sweeping is not None, 20 * SECOND)
    first.node.transfer(None)
    world.run(SECOND)
    assert not first.node.raft.is_leader


@pytest.mark.parametrize("phase", [Phase.COPY, Phase.HOLD, Phase.DECIDE, Phase.END, Phase.OVER])
def test_script_writes_an_undeclared_key_during_its_move(undeclared_write: None, phase: Phase) -> None:
    """Either the write survives, or the client that ran the script gets INDOUBT."""
    world = with_shards()
    first, second = world.primary("0001"), world.primary("0002")
    moving, named = key_of(world, FIRST), key_of(world, FIRST, "n")
    client = world.client(first)
    assert client.call("SET", moving, "before") == b"OK"
    moves = first.node.moves
    moves.start({key_slot(moving.encode())}, SECOND_SHARD)
    if phase is Phase.OVER:
        world.run_until(lambda: not moves.busy, 20 * SECOND)
    else:
        world.run_until(lambda: moves.export is not None and moves.export.phase is phase)
    if phase is Phase.COPY:  # wait until the key has been copied
        world.run_until(lambda: moving.encode() in set(second.engine.keys()))
    reply = client.call("EVAL", STRAY, 1, named, moving)
    world.run(3 * SECOND)
    owner = first if first.node.clients.owns(key_slot(moving.encode())) else second
    assert is_in_doubt(reply) or world.client(owner).call("GET", moving) == b"by script"


def test_script_writes_a_key_that_is_being_moved_to_its_shard(undeclared_write: None) -> None:
    world = with_shards()
    first, second = world.primary("0001"), world.primary("0002")
    moving, named = key_of(world, FIRST), key_of(world, SECOND_SHARD, "n")
    keys = {f"{{{moving}}}{number}".encode() for number in range(200)}
    client = world.client(first)
    for key in keys:
        client.send("SET", key, "v")
    world.run(SECOND)
    moves = first.node.moves
    moves.start({key_slot(moving.encode())}, SECOND_SHARD)
    come = second.engine.keys
    world.run_until(lambda: len(come()) >= 100)
    copied = next(key for key in come() if key in keys)
    reply = world.client(second).call("EVAL", STRAY, 1, named, copied)
    world.run(3 * SECOND)
    assert "changed the arriving key" in moves.last.trouble and come() == [named.encode()]
    assert client.call("GET", copied) == b"v" and is_in_doubt(reply)


def test_stray_write_is_detected_when_another_lane_reports_the_boundary_after_the_script(
    undeclared_write: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An engine reads 16 kB from one connection and then serves others. So the ROLE after a script can be
    answered much later, and another connection's ROLE in between."""
    world = with_shards()
    first = world.primary("0001")
    foreign, named, other = key_of(world, SECOND_SHARD), key_of(world, FIRST, "n"), key_of(world, FIRST, "o")
    scripted, bystander = world.client(first), world.client(first)
    bystander.call("HELLO", 3)  # RESP3 uses a separate lane
    assert bystander.call("SET", other, 1) == scripted.call("SET", named, 1) == b"OK"
    world.run(SECOND)
    role = b"*1\r\n$4\r\nROLE\r\n"
    write = ModelLane.write

    def in_pieces(lane: ModelLane, data: bytes) -> None:
        if b"EVAL" in data and data.endswith(role):
            write(lane, data.removesuffix(role))
            world.at(world.now + 10_000, lambda: write(lane, role))
        else:
            write(lane, data)

    monkeypatch.setattr(ModelLane, "write", in_pieces)
    scripted.send("EVAL", STRAY, 1, named, foreign)
    world.run(1)
    bystander.send("SET", other, 2)
    world.run(SECOND)
    assert is_in_doubt(scripted.replies[-1])
    left = first.engine.keys()
    assert foreign.encode() not in left


def test_first_shard_does_not_claim_slots_that_a_removed_shard_has_moved() -> None:
    """0003 moves a slot to 0002 and is removed, while 0001 learns only of the removal."""
    world = with_shards(3)
    first, second, third = (world.primary(shard.id) for shard in world.topology.shards)
    key = key_of(world, THIRD)
    assert world.client(third).call("SET", key, "old") == b"OK"
    for one in world.members:
        for other in world.members:
            if one.startswith("0001") != other.startswith("0001"):
                world.cut.add(frozenset((one, other)))
    move(world, key, THIRD, SECOND_SHARD)
    for member in world.members.values():
        if member.id.startswith(THIRD):
            world.crash(member.id)
        else:
            member.node.on_members_record(MembersRecord(THIRD, 1 << 62, Members((), 0).encode()))
    world.run(SECOND)
    client = world.client(first)
    client.send("SET", key, "new")
    world.run(5 * SECOND)
    assert client.replies == [] or isinstance(client.replies[0], hiredis.ReplyError)
    world.heal()
    world.run(5 * SECOND)
    assert str(world.client(first).call("GET", key)).startswith("MOVED")
    assert world.client(second).call("GET", key) == b"old"


# -- a stream reader that blocks for new entries -------------------------------------------------------

READS_NEW = b"\0xread"
XREAD = [  # shortened from Valkey's reply to COMMAND
    b"xread", -4, [b"readonly", b"blocking", b"movablekeys"], 0, 0, 0, [], [],
    [[b"flags", [b"RO", b"access"],
      b"begin_search", [b"type", b"keyword", b"spec", [b"keyword", b"STREAMS", b"startfrom", 1]],
      b"find_keys", [b"type", b"range", b"spec", [b"lastkey", -1, b"keystep", 1, b"limit", 2]]]], [],
]  # fmt: skip


@pytest.fixture
def xread(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Teach the model engine XREAD BLOCK 0 STREAMS key $."""

    def handler(engine: ModelEngine, lane: ModelLane, argv: list[bytes]) -> None:
        engine.block(lane, [READS_NEW, argv[4], engine.call([b"XLEN", argv[4]])], 0)  # type: ignore[list-item]

    pop_first = ModelEngine.pop_first

    def pop_or_read(engine: ModelEngine, keys: Sequence[bytes]) -> object:
        if not keys or keys[0] != READS_NEW:
            return pop_first(engine, keys)
        _, key, seen = keys
        entries = engine.call([b"XRANGE", key, b"-", b"+"])
        assert isinstance(entries, list) and isinstance(seen, int)
        return [[key, entries[seen:]]] if entries[seen:] else None

    monkeypatch.setattr(ModelEngine, "pop_first", pop_or_read)
    monkeypatch.setitem(connection_commands.HANDLERS, b"xread", handler)
    monkeypatch.setitem(model_data.ARITIES, b"xread", -4)
    monkeypatch.setitem(model_data.FLAGS, b"xread", frozenset({b"readonly", b"blocking"}))
    monkeypatch.setattr(CommandTable, "_last", None)
    COMMAND_TABLE.append(XREAD)
    yield
    COMMAND_TABLE.remove(XREAD)


def test_xread_with_dollar_does_not_silently_miss_entries(xread: None) -> None:
    """A move that later fails unblocks the command. If the node resent it, `$` would be a later ID."""
    world = with_shards()
    first = world.primary("0001")
    stream = key_of(world, FIRST)
    reader, writer = world.client(first), world.client(first)
    writer.call("XADD", stream, "*", "n", 0)
    reader.send("XREAD", "BLOCK", 0, "STREAMS", stream, "$")
    world.run(5 * SECOND)
    assert reader.replies == []
    moves = first.node.moves
    moves.start({key_slot(stream.encode())}, SECOND_SHARD)
    world.run_until(lambda: moves.export is not None and moves.export.phase is Phase.HOLD)
    for one in world.members:
        for other in world.members:
            if one[:4] != other[:4]:
                world.cut.add(frozenset((one, other)))
    assert not isinstance(writer.call("XADD", stream, "*", "n", 1), Exception)
    world.run(5 * SECOND)
    assert str(reader.replies[0]).startswith("UNBLOCKED")
