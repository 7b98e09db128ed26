"""A shard that follows a source: requests, refusals, failovers, copies and stops."""

from dataclasses import replace

import pytest

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.migration import connection, record
from azimuth.cluster.migration.record import State
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode
from azimuth.cluster.sim.model.replies import Refused
from tests.node.migration.sources import HALVES, HIGH, ID, LOW, OTHER_ID, PASSWORD, FollowingWorld, encoded
from tests.support.node_world import text, text_code

pytestmark = pytest.mark.nightly

SECOND = 1_000_000


def streaming(*keys, **options):
    """Return a cluster of one shard that has copied `keys`, and its link."""
    world = FollowingWorld(**options).follow()
    link = world.link()
    link.copy(*keys)
    world.run_until(lambda: link.acknowledged == link.offset)
    return world, link


def stop_reason(world):
    world.run_until(lambda: world.status().state is State.STOPPED)
    return world.status().reason


# -- starting and ending


def test_cluster_copies_applies_the_stream_and_takes_writes_after_promotion():
    world, link = streaming("n")
    link.send("INCR n", "PING", "MULTI", "INCR n", "RPUSH l x", "EXEC")
    assert world.ask("promote", "first", SECOND) == ""
    assert link.is_closed and world.status().sources[0].offset == link.offset
    assert world.call("INCR", "n") == 4
    assert sorted(world.call("KEYS", "*")) == [b"l", b"n"]
    assert world.ask("promote", "first", SECOND) == ""
    assert "already promoted" in world.ask("cancel", "first")
    world.converge()


@pytest.mark.parametrize("is_queued", [False, True])
def test_deposed_primary_does_not_refuse_a_write_after_its_successor_was_promoted(is_queued):
    world, _ = streaming("n", plain=True)
    old = world.primary()
    client = world.client(old)
    if is_queued:
        client.call("MULTI")
    world.pause(old.id)
    world.primary(but=old.id)
    assert world.ask("cancel", "first") == ""
    world.isolate(old.id)
    client.send("INCR", "n")
    world.resume(old.id)
    world.run(1_000)
    world.heal()
    world.run_until(lambda: len(client.replies) > is_queued)
    assert client.replies[-1] == (b"QUEUED" if is_queued else 2)


def test_start_is_refused_on_a_cluster_with_keys_which_keeps_taking_writes():
    world = FollowingWorld(plain=True)
    client = world.client(world.primary())
    client.call("SELECT", 5)
    client.call("SET", "k", "v")
    assert "has 1 key, and only an empty cluster" in world.ask("start", world.definition)
    assert client.call("SET", "k", "w") == b"OK"


@pytest.mark.parametrize("events_before_write", [0, 2, 4, 8, 16])
def test_write_that_races_with_the_start_is_refused_or_prevents_it(events_before_write):
    world, results = FollowingWorld(), []
    primary = world.primary()
    client = world.client(primary)
    client.call("GET", "k")
    primary.node.migration.start(world.definition, results.append)
    for _ in range(events_before_write):
        world._step()
    client.send("SET", "k", "v")
    world.run_until(lambda: results and len(client.replies) == 2)
    assert (results == [None], text_code(client.replies[1])) in {(True, "READONLY"), (False, "")}


def test_start_interrupts_a_blocked_client_so_that_it_pops_no_copied_element():
    world = FollowingWorld()
    client = world.client(world.primary())
    client.send("BLPOP", "l", 0)
    world.run(50_000)
    link = world.follow().link()
    link.copy()
    link.send("RPUSH l x")
    assert world.call("LRANGE", "l", 0, -1) == [b"x"]
    assert text_code(client.replies[0]) == "READONLY"


def test_second_migration_is_refused_and_the_same_one_takes_new_credentials():
    world, link = streaming("k")
    assert "already follows redis://old:6379" in world.ask("start", replace(world.definition, id="second"))
    assert world.ask("start", world.definition) == "" and not link.is_closed
    assert world.ask("start", replace(world.definition, connection=b"new")) == ""
    assert (world.link().definition.connection, world.link().position.offset) == (b"new", link.offset)


def test_promotion_waits_for_the_offset_that_the_source_reports_after_the_request():
    world, link = streaming("n")
    world.run(SECOND)  # earlier requests have found the shard caught up
    late = encoded("INCR n")
    link.offset += len(late)
    assert f"it is at offset {link.offset}, and this shard at 100" in world.ask("promote", "first", SECOND)
    assert world.status().sources[0].lag_ms >= 1000
    link.events.on_stream(late)
    assert world.ask("promote", "first", SECOND) == ""
    assert world.call("GET", "n") == b"2"


def test_promotion_ignores_the_offset_of_a_server_with_another_history():
    world, link = streaming("n")
    link.replication_id, link.offset = OTHER_ID, 0
    assert "has not caught up" in world.ask("promote", "first", SECOND)


def test_forced_promotion_needs_no_source_but_a_complete_copy():
    world = FollowingWorld().follow()
    link = world.link()
    link.begin_copy(["k"])
    assert "no complete copy of old:6379" in world.ask("promote", "first", SECOND, force=True)
    assert not link.is_closed
    link.events.on_copy_finished([], 0, has_keys=True)
    link.send("INCR k")
    link.events.on_broken("connection refused")
    assert "connection refused" in world.ask("promote", "first", SECOND)
    assert world.ask("promote", "first", SECOND, force=True) == ""
    assert world.call("INCR", "k") == 3


@pytest.mark.parametrize(("discard", "left"), [(False, 1), (True, 0)])
def test_cancel_keeps_or_discards_the_copied_keys(discard, left):
    world, link = streaming("k")
    assert world.ask("cancel", "first", discard=discard) == ""
    assert link.is_closed and world.call("DBSIZE") == left
    assert (world.ask("start", replace(world.definition, id="second")) == "") == discard


def test_password_is_only_in_the_record_of_an_active_migration():
    world, _ = streaming("k")
    primary = world.primary()
    following = primary.node.migration
    assert PASSWORD.decode() not in repr((following.status(), following.record))
    entries = primary.node.raft.entries(1, primary.node.raft.last_index, 1 << 30)
    assert [entry.payload[:10] for entry in entries if PASSWORD in entry.payload] == [record.PREFIX]
    world.ask("promote", "first", SECOND)
    assert PASSWORD not in bytes.fromhex(following.encoded)


def test_record_of_a_newer_format_is_refused():
    with pytest.raises(NewerFormat, match="has format 2"):
        record.decode(record.PREFIX + b"\x91\x02")


# -- clients


@pytest.mark.parametrize("plain", [False, True])
def test_writes_are_refused_and_reads_are_served(plain):
    world, _ = streaming("k", plain=plain)
    primary = world.primary()
    asked = next(one for one in world.members.values() if one is not primary) if plain else primary
    client = world.client(asked)
    for command in ("SET k 2", "DEL k", "FLUSHALL", "BLPOP l 0", "SPUBLISH channel x"):
        assert "until `azimuth replication promote`" in text(client.call(*command.split()))
    client.call("MULTI")
    client.call("INCR", "k")
    assert text_code(client.call("EXEC")) == "EXECABORT"
    assert client.call("PUBLISH", "channel", "x") == 0
    assert client.call("GET", "k") == b"1"


def test_transaction_that_was_queued_before_the_start_is_refused():
    world = FollowingWorld()
    client = world.client(world.primary())
    client.call("MULTI")
    client.call("SET", "k", "v")
    world.follow()
    assert text_code(client.call("EXEC")) == "READONLY"
    world.link().copy()
    assert world.call("DBSIZE") == 0


def test_slots_move_neither_from_nor_to_a_shard_that_follows():
    world = FollowingWorld(shards=2).follow()
    with pytest.raises(ValueError, match="follows another server"):
        world.primary().node.moves.start([key_slot(LOW.encode())], "0002")
    assert world.ask("cancel", "first", discard=True) == ""  # an incomplete copy would prevent the move too
    export = world.primary().node.moves.start([key_slot(LOW.encode())], "0002")
    world.run_until(lambda: export.trouble)
    assert "follows another server" in export.trouble


def test_expired_key_is_hidden_but_kept_for_the_source_until_promotion():
    world, link = streaming()
    link.send("SET n 5 PXAT 1", "SET gone 5 PXAT 1")
    assert (world.call("GET", "n"), world.call("DBSIZE")) == (None, 2)
    world.fail_over()
    world.run(SECOND)
    link = world.link()
    link.events.on_continued(ID)
    link.send("INCR n", "PERSIST n")
    assert world.call("GET", "n") == b"6"
    world.ask("promote", "first", SECOND)
    assert world.call("DBSIZE") == 1


# -- resuming and copying again


def test_new_primary_resumes_at_the_committed_position_and_database():
    world, link = streaming(plain=True)
    link.send("SELECT 3", "INCR n")
    committed = link.offset
    link.send("MULTI", "INCR n")
    world.run(50_000)
    world.isolate(world.primary().id)
    link.send("EXEC", "INCR n")  # executed, but never committed
    world.run(10_000)
    world.fail_over()
    world.heal()
    link = world.link()
    assert link.position[:3] == (ID, committed, 3)
    link.events.on_continued(ID)
    link.send("MULTI", "INCR n", "EXEC", "INCR n")
    world.converge()
    world.run(50_000)
    client = world.client(world.primary())
    client.call("SELECT", 3)
    assert client.call("GET", "n") == b"3"


def test_planned_failover_waits_for_the_batch_in_flight_and_keeps_the_engine():
    world, link = streaming("n")
    old = world.primary()
    link.send("INCR n")
    world.run_until(lambda: old.node.migration.is_busy)
    old.node.transfer(None)
    world.primary(but=old.id)
    assert world.link().position.offset == link.offset


def test_new_replication_id_of_a_source_that_failed_over_is_committed_at_once():
    world, link = streaming("k")
    link.events.on_broken("connection reset")
    link = world.link()
    link.replication_id = OTHER_ID
    link.events.on_continued(OTHER_ID)
    assert world.ask("promote", "first", SECOND) == ""
    assert (world.status().sources[0].replication_id, world.status().sources[0].copies) == (OTHER_ID, 1)


def test_copy_starts_again_after_a_failover_and_leaves_no_old_key():
    world, link = streaming("k")
    link.events.on_broken("connection reset")
    world.link().begin_copy(["deleted later"], offset=5_000)
    world.run(50_000)
    assert "backlog no longer reaches offset 100" in world.status().sources[0].copy_reason
    world.fail_over()
    assert world.link().position[:2] == (ID, 100)
    world.link().copy("new", offset=6_000)
    assert world.call("KEYS", "*") == [b"new"]


@pytest.mark.parametrize(("replication_id", "offset"), [(OTHER_ID, 500), (ID, 0)])
def test_source_that_comes_back_empty_does_not_erase_the_copy(replication_id, offset):
    world, link = streaming("k")
    link.events.on_broken("connection reset")
    world.link().copy(replication_id=replication_id, offset=offset)
    assert "restarted without data" in stop_reason(world)
    assert world.ask("promote", "first", SECOND, force=True) == ""
    assert world.call("GET", "k") == b"1"


def test_flush_or_new_copy_of_one_source_shard_keeps_the_keys_of_the_other():
    world = FollowingWorld(HALVES).follow()
    low, high = world.link(0), world.link(1)
    low.copy(LOW)
    high.copy(HIGH, replication_id=OTHER_ID)
    low.send("MULTI", "INCR {b}1", "FLUSHALL", "INCR {b}2", "EXEC")
    assert sorted(world.call("KEYS", "*")) == [b"a", b"{b}2"]
    low.events.on_broken("connection reset")
    world.link(0).copy("{b}3", offset=900)
    assert sorted(world.call("KEYS", "*")) == [b"a", b"{b}3"]


def test_link_is_paused_while_nothing_commits(monkeypatch):
    monkeypatch.setattr(connection, "BUFFER_BYTES_MAX", 1_000)
    world, link = streaming()
    world.slow_disks = set(world.members)
    sent = 0
    while not link.is_paused:
        link.send(f"RPUSH l {'x' * 100}")
        sent += 1
        world.run(1_000)
        assert sent < 20
    world.slow_disks = set()
    world.run_until(lambda: not link.is_paused or link.is_closed)


# -- commands that the engine refuses


def test_command_that_fails_inside_exec_stops_the_migration_and_undoes_its_batch():
    world, link = streaming("n")
    link.send("MULTI", "INCR n", "SET k v NEWOPTION", "EXEC")
    assert stop_reason(world) == "the engine rejected SET 'k': ERR syntax error"
    world.fail_over()
    assert (world.status().state, world.status().sources[0].offset) == (State.STOPPED, 100)
    assert world.call("GET", "n") == b"1"
    assert text_code(world.call("INCR", "n")) == "READONLY"
    assert "has stopped following" in world.ask("promote", "first", SECOND)


def test_unknown_command_stops_the_migration_after_the_commands_before_it():
    world, link = streaming("n")
    link.send("INCR n", "VADD vectors VALUES 1 1 x", "INCR n")
    assert (
        stop_reason(world) == "old:6379: VADD 'vectors' is a command that this cluster's engine does not have"
    )
    assert link.is_closed and world.call("GET", "n") == b"2"
    assert world.ask("start", world.definition) == ""
    assert world.link().position.offset == 100 + len(encoded("INCR n"))


def test_failure_of_the_link_stops_the_migration():
    world, link = streaming("n")
    link.events.on_failed("its slots are moving")
    assert stop_reason(world) == "old:6379: its slots are moving"


def test_batch_that_a_full_engine_refuses_is_retried_in_order():
    world, link = streaming()
    engine = world.primary().engine
    execute = engine._execute

    def refuse_pushes(lane, argv):
        if argv[0] != b"RPUSH":
            return execute(lane, argv)
        lane.abort = True
        return Refused("OOM command not allowed when used memory > 'maxmemory'.")

    engine._execute = refuse_pushes
    link.send("RPUSH l 1")
    world.run(SECOND)
    link.send("LPUSH l 0")
    assert world.call("LLEN", "l") == 0
    assert "OOM command not allowed" in world.status().sources[0].problem
    engine._execute = execute
    world.run(SECOND)
    assert (world.call("LRANGE", "l", 0, -1), world.status().sources[0].problem) == ([b"0", b"1"], "")


def test_manifest_has_the_record_only_if_the_shard_has_followed():
    """Release 0.2.0 refuses a manifest with an unknown key, and writes none with this one."""
    plain = Snapshot("cluster", "0001", ("0-16383",), 1, 1, 0, 0, "0" * 40, "Valkey 9.1", 0, "0" * 64, 0)
    assert b"following" not in plain.encode() and decode(plain.encode()) == plain
    world, _ = streaming("k")
    following = replace(plain, following=world.primary().node.migration.encoded)
    assert record.decode(bytes.fromhex(decode(following.encode()).following)).positions[0].offset == 100
    assert following.following not in repr(following)
