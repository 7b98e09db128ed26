"""A shard keeps its complete copy of a source until a new one has arrived, and serves no incomplete one."""

import errno
from types import SimpleNamespace

import pytest

from azimuth.cluster.migration import connection, logged_copy
from azimuth.cluster.migration.link import CopyCommand, ServerState
from azimuth.cluster.migration.record import State
from azimuth.cluster.migration.status import Phase
from azimuth.cluster.node.grace import Grace
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.search.queries.definitions import Definitions, Index
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.sim.migration.links import SimSpoolFile
from azimuth.cluster.version import VERSION
from tests.node.migration.sources import HALVES, HIGH, ID, LOW, OTHER_ID, FollowingWorld, encoded
from tests.support.node_world import text, text_code

SECOND = 1_000_000
KEYS = [f"{{{LOW}}}{number}" for number in range(20)]


@pytest.fixture(autouse=True)
def one_key_per_batch(monkeypatch):
    monkeypatch.setattr(connection, "BATCH_BYTES", 50)


def copying_again(world, keys):
    """Let the first source's copy of `KEYS` and "{b}gone" be followed by most of a copy of `keys`."""
    link = world.link()
    link.copy(*KEYS, "{b}gone")
    world.run_until(lambda: link.acknowledged == link.offset)
    link.events.on_broken("connection reset")
    link = world.link()
    link.events.on_server_state(ServerState("first run", len(keys)))
    link.begin_copy(keys, offset=5_000)
    world.run(SECOND // 4)
    return link


def replacing(world):
    link = copying_again(world, [*KEYS, "{b}new"])
    link.events.on_copy_finished([], 0, has_keys=True)
    world.run_until(lambda: world.primary().node.migration.record.positions[0].is_mixed)
    return link


def count(world, *keys):
    return world.call("EXISTS", *keys)


def test_old_data_are_served_and_can_be_promoted_while_a_new_copy_arrives():
    world = FollowingWorld().follow()
    link = copying_again(world, ["{b}new", KEYS[0]])
    assert (count(world, *KEYS, "{b}gone"), count(world, "{b}new"), link.acknowledged) == (21, 0, None)
    link.events.on_broken("the source is lost")
    assert world.ask("promote", "first", SECOND, force=True) == ""
    assert world.call("DBSIZE") == 21 and not world.primary().node.migration.incomplete_reason


@pytest.mark.parametrize("event", ["on_broken", "on_failed"])
def test_copy_that_has_arrived_replaces_the_keys_without_its_source(event):
    world = FollowingWorld().follow()
    getattr(replacing(world).events, event)("the source is lost")
    with pytest.raises(ValueError, match="loading a new copy"):
        world.primary().node.transfers.start_on_request(None)
    assert world.ask("promote", "first", SECOND, force=True) == ""
    assert (count(world, *KEYS, "{b}new"), count(world, "{b}gone")) == (21, 0)
    assert not world.primary().node.migration.incomplete_reason


def test_stop_of_another_source_waits_until_the_keys_are_replaced():
    world = FollowingWorld(HALVES).follow()
    high = world.link(1)
    high.copy(HIGH, replication_id=OTHER_ID)
    replacing(world)
    high.events.on_failed("a key cannot be read")
    world.run_until(lambda: world.status().state is State.STOPPED)
    assert world.status().sources[0].offset == 5_000 and world.call("DBSIZE") == 22


@pytest.mark.parametrize("on_replica", [False, True])
def test_every_read_sees_one_of_the_two_copies_or_is_refused(on_replica):
    world = FollowingWorld().follow()
    link = copying_again(world, [*KEYS, "{b}new"])
    member = next(it for it in world.members.values() if (it is not world.primary()) == on_replica)
    client, seen = world.client(member), []
    client.call("READONLY")
    link.events.on_copy_finished([], 0, has_keys=True)
    for _ in range(300):
        world.run(1_000)
        reply = client.call("MGET", "{b}gone", "{b}new")
        if (outcome := text_code(reply) or reply) not in seen[-1:]:
            seen.append(outcome)
    assert seen in ([[b"1", None], "LOADING", [None, b"1"]], ["LOADING", [None, b"1"]])


@pytest.mark.parametrize("failovers", [1, 2])
@pytest.mark.parametrize("delay_us", range(0, 60_000, 7_000))
def test_promotion_without_the_source_has_one_whole_copy_whenever_the_primary_fails(delay_us, failovers):
    world = FollowingWorld().follow()
    copying_again(world, [*KEYS, "{b}new"]).events.on_copy_finished([], 0, has_keys=True)
    for _ in range(failovers):
        world.run(delay_us)
        world.fail_over()
    assert world.ask("promote", "first", SECOND, force=True) == ""
    assert count(world, *KEYS) == 20 and count(world, "{b}gone", "{b}new") == 1
    migration = world.primary().node.migration
    assert not migration.incomplete_reason and migration.needed_index is None


def test_next_primary_finishes_the_switch_and_continues_the_stream_after_the_new_copy():
    world = FollowingWorld().follow()
    replacing(world)
    world.run(3_000)
    assert all(it.node.migration.needed_index for it in world.members.values())
    world.fail_over()
    position = world.link().position
    assert (position.replication_id, position.offset, position.logged_after) == (ID, 5_000, 0)
    assert (count(world, *KEYS, "{b}new"), count(world, "{b}gone")) == (21, 0)


def test_primary_that_lacks_the_logged_copy_leaves_it_to_another_member():
    world = FollowingWorld().follow()
    replacing(world)
    world.run(3_000)
    world.fail_over()
    lacking = world.primary()
    lacking.node.migration.close()
    lacking.node.migration.read_copy = lambda channel, after: iter(())
    world.run_until(lambda: world.primary() is not lacking)
    assert world.link().position.offset == 5_000


def fail_over_while_two_sources_replace_their_keys(world):
    """Crash the primary while both sources have mixed keys. Returns the indexes that their copies follow."""
    keys = KEYS, [key.replace(LOW, HIGH) for key in KEYS]
    for number in (0, 1):
        link = world.link(number)
        link.copy(*keys[number])
        world.run_until(lambda link=link: link.acknowledged == link.offset)
        link.events.on_broken("connection reset")
    links = [world.link(0), world.link(1)]
    for link, its_keys in zip(links, keys, strict=True):
        link.begin_copy(its_keys, offset=5_000)
    world.run(SECOND // 4)
    for link in links:
        link.events.on_copy_finished([], 0, has_keys=True)
        world.run(5_000)
    migration = world.primary().node.migration
    world.run_until(lambda: all(position.is_mixed for position in migration.record.positions))
    indexes = [position.logged_after for position in migration.record.positions]
    assert len(set(indexes)) == 2
    world.fail_over()
    return indexes


def test_failovers_end_if_no_member_has_the_logged_copies_of_two_sources(monkeypatch):
    monkeypatch.setattr(logged_copy, "read_logged", lambda *_: iter(()))
    world = FollowingWorld(HALVES).follow()
    fail_over_while_two_sources_replace_their_keys(world)
    world.run(3 * SECOND)
    term = world.primary().node.raft.term
    world.run(3 * SECOND)
    assert world.primary().node.raft.term == term and world.link().position.is_mixed


def test_primary_that_lacks_one_of_two_logged_copies_leaves_it_to_another_member():
    world = FollowingWorld(HALVES).follow()
    _, lost = fail_over_while_two_sources_replace_their_keys(world)
    lacking = world.primary().node.migration
    lacking.close()
    read_copy = lacking.read_copy
    lacking.read_copy = lambda channel, after: iter(()) if after == lost else read_copy(channel, after)
    assert world.ask("promote", "first", SECOND, force=True) != ""
    world.run_until(lambda: world.primary().node.migration is not lacking)
    assert world.ask("promote", "first", SECOND, force=True) == ""
    assert world.call("DBSIZE") == 40 and not world.primary().node.migration.incomplete_reason


def test_end_of_a_copy_is_read_back_from_its_pieces(monkeypatch):
    monkeypatch.setattr(logged_copy, "BATCH_BYTES", 3)
    indexes = Definitions({b"i": Index(((b"SCHEMA", b"f", b"TAG"),))}, {b"alias": b"i"})
    end = connection.CopyEnd(ID, 7, [b"code"], 2, True, indexes, ["something"])
    commands = encoded(*logged_copy.commands_to_log(b"channel", end))
    entry = Entry(index=2, term=1, kind=EntryKind.EFFECTS, payload=bytes(HEADER_BYTES) + commands)
    raft = SimpleNamespace(first_index=1, entries=lambda *_: [entry])
    assert list(logged_copy.read_logged(raft, b"channel", 1, 2, lambda size: None)) == [(), end]


def test_large_value_is_announced_before_each_step_that_copies_it(monkeypatch):
    size, steps = 3 << 20, []
    monkeypatch.setattr(Grace, "expect", lambda grace, cost: cost >= size and steps.append("announce"))
    world = FollowingWorld().follow()

    def record(owner, name):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: (steps.append(name), function(*args))[1])

    link = copying_again(world, [])
    record(SimSpoolFile, "append")
    record(SimSpoolFile, "read")
    record(logged_copy, "_decoded")
    link.events.on_copy_commands([CopyCommand(0, b"large", [b"SET", b"large", bytes(size)])], size)
    link.events.on_copy_finished([], 0, has_keys=True)
    world.run_until(lambda: world.primary().node.migration.record.positions[0].is_mixed)
    assert steps[:4] == ["announce", "append", "announce", "read"]
    steps.clear()
    world.fail_over()
    assert world.link().position.offset == 5_000 and "_decoded" in steps
    assert steps[steps.index("_decoded") - 1] == "announce"


def test_failover_without_a_logged_copy_loses_no_key_of_both_copies(monkeypatch):
    monkeypatch.setattr(logged_copy, "SINCE_VERSION", VERSION + 1)
    world = FollowingWorld().follow()
    replacing(world)
    world.run(3_000)
    world.fail_over()
    assert world.link().position.is_mixed and text_code(count(world, *KEYS)) == "LOADING"
    world.link().events.on_server_state(ServerState("restarted", 1))
    world.link().copy("only", replication_id=OTHER_ID)
    world.run_until(lambda: world.status().state is State.STOPPED)
    assert "fell from 21 to 1" in world.status().reason
    assert world.ask("promote", "first", SECOND, force=True) == ""
    assert count(world, *KEYS) == 20 and world.primary().node.migration.incomplete_reason


def test_full_disk_keeps_the_old_copy_and_is_reported(monkeypatch):
    full = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(SimSpoolFile, "append", lambda file, commands, on_done: on_done(full))
    world = FollowingWorld().follow()
    assert copying_again(world, ["{b}new"]).is_closed
    source = world.status().sources[0]
    assert "cannot hold a new copy: No space left" in source.problem and source.phase is Phase.CONNECTING
    assert (source.replication_id, world.call("DBSIZE")) == (ID, 21)


@pytest.mark.parametrize("plain", [False, True])
def test_reads_are_refused_during_the_first_copy(plain):
    world = FollowingWorld(plain=plain)
    asked = next(it for it in world.members.values() if (it is not world.primary()) == plain)
    client, in_transaction = world.client(asked), world.client(world.primary())
    in_transaction.call("MULTI")
    in_transaction.call("GET", "k")
    link = world.follow().link()
    link.begin_copy(["k"])
    for command in ("GET k", "DBSIZE", "KEYS *"):
        assert "LOADING the copy of old:6379 is incomplete" in text(client.call(*command.split()))
    assert text_code(in_transaction.call("EXEC")) == "LOADING" and client.call("PING") == b"PONG"
    link.events.on_copy_finished([], 0, has_keys=True)
    world.run_until(lambda: link.acknowledged == link.offset)
    assert client.call("GET", "k") == b"1"
