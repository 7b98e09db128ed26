"""Slot moves that must end although clients keep writing, to the moving slot or to another one."""

from itertools import count
from unittest.mock import Mock

import pytest

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.slot_moves import copier, reads, requests, source, writes
from azimuth.cluster.slot_moves.messages import MovePiece
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, with_shards

pytestmark = pytest.mark.nightly


def test_scans_end_although_a_client_adds_keys_as_fast_as_they_are_copied(monkeypatch):
    for module in (copier, source):
        monkeypatch.setattr(module, "DIRTY_KEYS_MAX", 10)
    monkeypatch.setattr(copier, "SCAN_KEYS", 2)
    monkeypatch.setattr(requests, "PIECE_COMMANDS", 2)
    world, numbers = with_shards(), count()
    client = world.client(world.primary(FIRST))

    def add_keys(number):
        return client.call("MSET", *(it for _ in range(number) for it in (f"{{b}}{next(numbers)}", 1)))

    add_keys(keys := 40)
    export = world.primary(FIRST).node.moves.start({key_slot(b"b")}, SECOND_SHARD)
    while add_keys(4) == b"OK":
        keys += 4
        assert keys < 600, f"the move does not get beyond {export.phase}"
    assert not export.left and world.client(world.primary(SECOND_SHARD)).call("DBSIZE") == keys


class SlowSnapshot:
    """A snapshot of the list [1, 2], whose second element is read only after `is_stalled` is cleared."""

    failure = ""

    def __init__(self, offset):
        self.is_stalled = True
        self.unread = [b"1", b"2"]
        self._offset = offset

    def poll(self):
        return self._offset

    def read(self):
        yield None
        if self.is_stalled and self.unread == [b"2"]:
            return []
        return [(b"RPUSH", b"{b}list", self.unread.pop(0))] if self.unread else None

    def close(self):
        pass


@pytest.mark.parametrize(("postponed_bytes_max", "is_throttled"), [(1_000, False), (1, True)])
def test_other_slots_writes_do_not_throttle_a_slot_during_the_copy_of_a_large_key(
    postponed_bytes_max, is_throttled, monkeypatch
):
    monkeypatch.setattr(copier, "SNAPSHOT_BYTES", 1)
    monkeypatch.setattr(source, "LAG_BYTES", 1_000)
    monkeypatch.setattr(writes, "POSTPONED_BYTES_MAX", postponed_bytes_max)
    world = with_shards()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    client.call("RPUSH", "{b}list", 1, 2)
    snapshot = SlowSnapshot(moves.host.offsets()[0])
    monkeypatch.setattr(moves.host, "read_snapshot", lambda keys: snapshot)
    export = moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: snapshot.unread == [b"2"])
    client.call("RPUSH", "{b}list", 3)
    was_held = False
    for _ in range(20):
        world.run(SECOND // 50)
        client.call("SET", "{c}", "x" * 300)
        was_held |= export.is_holding
    assert was_held == is_throttled
    snapshot.is_stalled = False
    world.run_until(lambda: moves.export is None)
    assert world.client(world.primary(SECOND_SHARD)).call("LRANGE", "{b}list", 0, -1) == [b"1", b"2", b"3"]


@pytest.mark.parametrize("copied", [b"2", b"3"])
def test_key_from_a_snapshot_is_compared_while_a_client_writes_it(copied, monkeypatch):
    monkeypatch.setattr(copier, "SNAPSHOT_BYTES", 1)
    monkeypatch.setattr(reads, "WINDOW_ELEMENTS_MAX", 1)
    world = with_shards()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    client.call("RPUSH", "{b}list", 1, 2)
    snapshot = SlowSnapshot(moves.host.offsets()[0])
    snapshot.unread[1] = copied
    monkeypatch.setattr(moves.host, "read_snapshot", lambda keys: snapshot)
    export = moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: len(snapshot.unread) < 2)
    snapshot.is_stalled = False
    while moves.export is not None:
        client.call("RPUSH", "{b}list", 4)
        world.run(SECOND // 1000)
    assert ("differs from the original" in export.trouble) == bool(export.left) == (copied != b"2")


def test_key_is_dumped_if_the_snapshot_turns_out_to_have_an_unknown_type(monkeypatch):
    monkeypatch.setattr(copier, "SNAPSHOT_BYTES", 1)
    world = with_shards()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    client.call("RPUSH", "{b}list", 1, 2)
    snapshot = SlowSnapshot(moves.host.offsets()[0])
    monkeypatch.setattr(moves.host, "read_snapshot", lambda keys: snapshot)
    export = moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: snapshot.unread == [b"2"])
    assert client.call("RPUSH", "{b}list", 3) == 3
    snapshot.unread, snapshot.failure = [], "it has the value type 23"
    world.run_until(lambda: moves.export is None)
    assert not export.left
    assert world.client(world.primary(SECOND_SHARD)).call("LRANGE", "{b}list", 0, -1) == [b"1", b"2", b"3"]


def test_large_key_that_clients_keep_replacing_needs_only_one_snapshot(monkeypatch):
    monkeypatch.setattr(copier, "SNAPSHOT_BYTES", 1)
    world, values = with_shards(), count()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    client.call("RPUSH", "{b}list", 1, 2)
    snapshots = [snapshot := SlowSnapshot(moves.host.offsets()[0])]
    monkeypatch.setattr(moves.host, "read_snapshot", lambda keys: snapshots.pop())
    export = moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: snapshot.unread == [b"2"])
    while client.call("SET", "{b}list", b"value %d" % (value := next(values))) == b"OK":
        snapshot.is_stalled = False
        assert value < 300, f"the move does not get beyond {export.phase}"
    assert world.client(world.primary(SECOND_SHARD)).call("GET", "{b}list") == b"value %d" % (value - 1)


@pytest.mark.parametrize(
    "effect",
    [b"SORT {b}read STORE {b}new", b"GEORADIUS {b}read 0 0 1 km STORE {b}new", b"SUNIONSTORE {b}new {b}read"],
)
def test_key_that_an_effect_only_reads_is_not_copied_again(effect):
    host = Mock(keys_of=lambda words: [it for it in words if it.startswith(b"{b}")])
    found = writes.Writes(host, frozenset({key_slot(b"b")}))
    found._on_effect(effect.split()[0], effect.split())
    assert list(found.dirty) == [b"{b}new"]


def test_throttled_command_does_not_time_out(monkeypatch):
    world = with_shards()
    node, client = world.primary(FIRST).node, world.client(world.primary(FIRST))
    monkeypatch.setattr(source, "THROTTLE_PERIOD_US", 3 * node.settings.unavailable_wait_us)
    monkeypatch.setattr(copier.Copier, "scan_throttle_level", 1)
    client.call("SET", "{b}", "x" * 100)
    export = node.moves.start({key_slot(b"b")}, SECOND_SHARD, bytes_per_s=1)
    world.run_until(lambda: export.is_holding)
    assert client.call("SET", "{b}", 1) == b"OK"


def test_last_pause_handles_only_the_written_key_however_many_keys_move():
    def commands_in_pause(keys):
        world = with_shards()
        client, deliver, pieces = world.client(world.primary(FIRST)), world.deliver, {}
        client.call("MSET", *(it for number in range(keys) for it in (f"{{b}}{number}", 1)))
        export = world.primary(FIRST).node.moves.start({key_slot(b"b")}, SECOND_SHARD)

        def record(sender, to, message):
            if export.is_pausing and isinstance(getattr(message, "body", None), MovePiece):
                pieces[message.number] = (*message.body.writes, *message.body.reads)
            deliver(sender, to, message)

        world.deliver = record
        while client.call("SET", "{b}0", 2) == b"OK":
            pass
        assert pieces and not export.left
        return {command[:2] for commands in pieces.values() for command in commands}

    assert commands_in_pause(300) | commands_in_pause(3_000) <= {(b"RESTORE", b"{b}0")}


@pytest.mark.parametrize(
    ("options", "is_copied_again"),
    [(b"IDMP p 1", True), (b"MAXLEN = 5 IDMPAUTO p", True), (b"MAXLEN 5", False)],
)
def test_stream_is_copied_again_after_an_idempotent_write(options, is_copied_again):
    host = Mock(keys_of=lambda effect: effect[1:2])
    log = writes.Writes(host, frozenset({key_slot(b"b")}))
    log.followed[b"b"] = False
    log._on_effect(b"XADD", (b"XADD b %b 1-1 idmp value" % options).split())
    assert (b"b" in log.dirty) == is_copied_again != bool(log.forwarded)
