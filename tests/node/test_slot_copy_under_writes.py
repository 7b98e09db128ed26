"""Slot moves that must end although clients keep writing, to the moving slot or to another one."""

from collections import Counter
from functools import partial
from itertools import count
from unittest.mock import Mock

import pytest

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.slot_moves import (
    cleanup,
    copier,
    effects,
    pace,
    reads,
    requests,
    source,
    throttle,
    verifier,
    writes,
)
from azimuth.cluster.slot_moves.messages import MoveAnswer, MovePiece
from azimuth.cluster.slot_moves.source import Phase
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
    moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: snapshot.unread == [b"2"])
    client.call("RPUSH", "{b}list", 3)
    was_held = False
    for _ in range(20):
        world.run(SECOND // 50)
        client.call("SET", "{c}", "x" * 300)
        was_held |= bool(moves.throttle.slots)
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


def set_keys(client, numbers):
    return client.call("MSET", *(it for number in numbers for it in (f"{{b}}{number}", 1)))


def test_only_the_writer_that_outruns_a_move_waits_and_it_does_not_time_out(monkeypatch):
    monkeypatch.setattr(source, "DIRTY_KEYS_MAX", 1)
    monkeypatch.setattr(throttle, "PERIOD_US_MAX", 3 * SECOND)
    world = with_shards()
    node = world.primary(FIRST).node
    heavy, light = (world.client(world.primary(FIRST)) for _ in range(2))
    heavy.call("SET", "{b}", "x" * 100)
    node.moves.start({key_slot(b"b")}, SECOND_SHARD, bytes_per_s=1)
    world.run(SECOND)
    set_keys(heavy, range(3))
    world.run(15 * SECOND)
    period_ends_us = node.moves.throttle.period_ends_us
    world.run_until(lambda: node.moves.throttle.period_ends_us != period_ends_us)
    heavy.replies.clear()
    for words in (("INCR", "{b}0"), ("INCR", "{b}0"), ("MULTI",), ("INCR", "{b}0"), ("EXEC",)):
        heavy.send(*words)
    assert [light.call("GET", "{b}1", within_us=SECOND // 20) for _ in range(3)] == [b"1"] * 3
    assert light.call("INCR", "{b}1", within_us=SECOND // 20) == 2
    assert [light.call("INCR", "{c}", within_us=SECOND // 20) for _ in range(3)] == [1, 2, 3]
    world.run(2 * node.settings.unavailable_wait_us)
    assert heavy.replies == [2]
    world.run(2 * SECOND)
    assert heavy.replies == [2, 3, b"OK", b"QUEUED"]
    world.run(3 * SECOND)
    assert heavy.replies[4:] == [[4]]


@pytest.mark.parametrize("is_large", [False, True])
def test_low_rate_limit_does_not_throttle_writers(is_large, monkeypatch):
    for module in (copier, source):
        monkeypatch.setattr(module, "DIRTY_KEYS_MAX", 10)
    monkeypatch.setattr(source, "LAG_BYTES", 1_000)
    monkeypatch.setattr(copier, "SNAPSHOT_BYTES", 150)
    monkeypatch.setattr(requests, "PIECE_COMMANDS", 8)
    world = with_shards()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    client.call("RPUSH", "{b}list", *["x" * 100] * (3 if is_large else 1))
    snapshot = SlowSnapshot(moves.host.offsets()[0])
    monkeypatch.setattr(moves.host, "read_snapshot", lambda keys: snapshot)
    export = moves.start({key_slot(b"b")}, SECOND_SHARD, bytes_per_s=1)
    world.run(SECOND)
    for first in range(0, 200, 4):
        set_keys(client, range(first, first + 4))
        world.run(SECOND // 50)
        assert not moves.throttle.slots
    assert export.phase is Phase.COPY and (snapshot.unread == [b"2"]) == is_large
    assert len(world.primary(SECOND_SHARD).engine.keys()) > 180


@pytest.mark.parametrize(("writes_per_copy", "is_throttled"), [(2, True), (1_000, False)])
def test_writers_that_outrun_the_first_copy_of_many_bytes_are_throttled(
    writes_per_copy, is_throttled, monkeypatch
):
    monkeypatch.setattr(copier, "WRITES_PER_COPY", writes_per_copy)
    monkeypatch.setattr(source, "LAG_BYTES", 1_500)
    monkeypatch.setattr(requests, "PIECE_COMMANDS", 2)
    world, numbers = with_shards(), count()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    set_keys(client, range(300))
    export, was_throttled = moves.start({key_slot(b"b")}, SECOND_SHARD), False
    while export.phase in (Phase.OFFER, Phase.COPY) and not was_throttled:
        client.replies.clear()
        for _ in range(20):
            client.send("SET", f"{{b}}{next(numbers) % 300}", 1)
        world.run_until(lambda: len(client.replies) == 20 or moves.throttle.slots)
        was_throttled = export.phase is Phase.COPY and bool(moves.throttle.slots)
    assert was_throttled == is_throttled
    world.run_until(lambda: moves.export is None, 30 * SECOND)
    assert not export.left and not moves.throttle.slots


def test_move_ends_although_pipelines_write_faster_than_it_copies(monkeypatch):
    for module in (copier, source):
        monkeypatch.setattr(module, "DIRTY_KEYS_MAX", 100)
    monkeypatch.setattr(requests, "PIECE_COMMANDS", 2)
    world, numbers = with_shards(), count()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    set_keys(client, range(-100, 0))
    export, was_throttled = moves.start({key_slot(b"b")}, SECOND_SHARD, hold_us=SECOND // 20), False
    written = 100
    while set(client.replies) == {b"OK"}:
        assert written < 5_000, f"the move does not get beyond {export.phase}"
        client.replies.clear()
        for _ in range(20):
            client.send("SET", f"{{b}}{next(numbers)}", 1)
        world.run_until(lambda: len(client.replies) == 20, 30 * SECOND)
        written += client.replies.count(b"OK")
        was_throttled |= bool(moves.throttle.slots)
    assert was_throttled and not export.left and not moves.throttle.slots
    assert world.client(world.primary(SECOND_SHARD)).call("DBSIZE") == written


def test_keys_that_are_deleted_during_the_comparison_are_no_difference(monkeypatch):
    monkeypatch.setattr(copier, "DIRTY_KEYS_MAX", 0)
    monkeypatch.setattr(copier, "SCAN_KEYS", 5)
    monkeypatch.setattr(verifier, "DIGEST_BYTES_MAX", 0)
    world = with_shards()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    set_keys(client, range(40))
    export = moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: export.phase is Phase.VERIFY)
    assert client.call("UNLINK", *(f"{{b}}{number}" for number in range(35))) == 35
    assert export.phase is Phase.VERIFY
    world.run_until(lambda: moves.export is None)
    assert not export.trouble and world.client(world.primary(SECOND_SHARD)).call("DBSIZE") == 5


@pytest.mark.parametrize(("names_bytes_max", "scans"), [(10_000, 1), (0, 3)])
def test_source_is_scanned_once_unless_the_names_need_too_much_memory(names_bytes_max, scans, monkeypatch):
    monkeypatch.setattr(cleanup, "NAMES_BYTES_MAX", names_bytes_max)
    monkeypatch.setattr(cleanup, "SCAN_KEYS", 4)
    world, numbers, cursors = with_shards(), count(10), []
    member = world.primary(FIRST)
    moves, client = member.node.moves, world.client(member)
    set_keys(client, range(10))
    client.call("SET", "{c}", 1)
    send, execute = moves.engine.send, moves.host.execute
    moves.engine.send = lambda commands: cursors.extend(it[:2] for it in commands) or send(commands)
    moves.host.execute = lambda words, on_reply: cursors.append(words[:2]) or execute(words, on_reply)
    moves.start({key_slot(b"b")}, SECOND_SHARD)
    while set_keys(client, [next(numbers)]) == b"OK":
        pass
    world.run_until(lambda: not moves.busy)
    assert next(numbers) > 12 and list(member.engine.keys()) == [b"{c}"]
    assert cursors.count((b"SCAN", b"0")) == scans


@pytest.mark.parametrize(("client_commands", "rest_us"), [(0, 0), (10, 3_000), (10_000, 60_000)])
def test_move_rests_for_its_clients_at_most_three_times_as_long_as_it_has_worked(client_commands, rest_us):
    steps = count()

    def probe(commands):
        own = 1_000 * (step := next(steps))
        info = b"total_commands_processed:%d" % (own + step * client_commands)
        return Mock(replies=[info], sent_before=own)

    paced = pace.Pace(Mock(send=probe))
    assert [paced.add_work(20_000) for _ in range(4)] == [0, 0, rest_us, rest_us]


def delay_answers(world, delay_us):
    """Delay the target's answers, and return a counter of how often each piece has been sent."""
    deliver, sent = world.deliver, Counter()

    def deliver_later(sender, to, message):
        if isinstance(getattr(message, "body", None), MovePiece):
            sent[message.number] += 1
        if isinstance(message, MoveAnswer):
            world.at(world.now + delay_us, partial(deliver, sender, to, message))
        else:
            deliver(sender, to, message)

    world.deliver = deliver_later
    return sent


def test_pieces_are_not_repeated_for_a_target_that_is_always_slow(monkeypatch):
    monkeypatch.setattr(requests, "PIECE_COMMANDS", 4)
    world = with_shards()
    set_keys(world.client(world.primary(FIRST)), range(20))
    sent = delay_answers(world, 2 * requests.RESEND_US)
    export = world.primary(FIRST).node.moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: export.phase is Phase.CATCH_UP)
    assert len(sent) >= 5 and set(sent.values()) == {1}


def test_source_rests_only_after_a_whole_period_of_work(monkeypatch):
    monkeypatch.setattr(requests, "PIECE_COMMANDS", 2)
    monkeypatch.setattr(copier, "SCAN_KEYS", 2)
    paced = Mock(add_work=Mock(side_effect=lambda work_us: work_us))
    monkeypatch.setattr(copier, "Pace", lambda engine: paced)
    world = with_shards()
    set_keys(world.client(world.primary(FIRST)), range(40))
    delay_answers(world, SECOND // 20)
    export = world.primary(FIRST).node.moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: not export.left)
    assert min(call.args[0] for call in paced.add_work.call_args_list) >= copier.WORK_PERIOD_US


def test_written_keys_are_copied_during_a_rest_so_that_the_scan_gets_the_next_period(monkeypatch):
    monkeypatch.setattr(requests, "PIECE_COMMANDS", 2)
    for name, value in [("SCAN_KEYS", 2), ("DIRTY_KEYS_MAX", 2), ("WORK_PERIOD_US", 0)]:
        monkeypatch.setattr(copier, name, value)
    paced = Mock(add_work=Mock(return_value=10 * SECOND))
    monkeypatch.setattr(copier, "Pace", lambda engine: paced)
    world = with_shards()
    set_keys(client := world.client(world.primary(FIRST)), range(40))
    export = world.primary(FIRST).node.moves.start({key_slot(b"b")}, SECOND_SHARD)
    world.run_until(lambda: paced.add_work.called)
    set_keys(client, range(20))
    world.run_until(lambda: len(world.primary(SECOND_SHARD).engine.keys()) >= 16, 5 * SECOND)
    assert paced.add_work.call_count == 1 and export.progress.keys <= 2


def test_commits_of_clients_start_no_timers_while_a_move_waits_for_something_else():
    world = with_shards()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    client.call("SET", "{b}", "x" * 100)
    export = moves.start({key_slot(b"b")}, SECOND_SHARD, bytes_per_s=1)
    world.run(SECOND)
    export.resume_after = Mock(wraps=export.resume_after)
    for number in range(10):
        set_keys(client, [number])
    world.run(SECOND)
    assert len(export._copy.writes.dirty) == 10 and not export.resume_after.called


@pytest.mark.parametrize(("shard_keys", "is_copied"), [(1, True), (40, False)])
def test_large_shard_keeps_more_written_keys_for_the_end_of_its_scan(shard_keys, is_copied, monkeypatch):
    for module in (copier, source):
        monkeypatch.setattr(module, "DIRTY_KEYS_MAX", 2)
    monkeypatch.setattr(copier, "SHARD_KEYS_UNIT", 4)
    world = with_shards()
    moves, client = world.primary(FIRST).node.moves, world.client(world.primary(FIRST))
    set_keys(client, range(shard_keys))
    export = moves.start({key_slot(b"b")}, SECOND_SHARD, bytes_per_s=1)
    world.run(SECOND)
    set_keys(client, range(100, 110))
    world.run(SECOND)
    assert export._target.written == 1 + 10 * is_copied  # the rate limit stops the scan after one key
    assert not moves.throttle.slots


def test_only_effects_with_several_keys_or_a_followed_key_are_examined_one_by_one():
    lines = b"MULTI,set {b}1 x,SET {c} x,SET {b}large x,DEL {c} {b}1,SPUBLISH {b} x,INCR {b}2,FLUSHALL,EXEC"
    simple, others = effects.split_effects(
        [line.split() for line in lines.split(b",")],
        frozenset({key_slot(b"b")}),
        lambda effect: effect[0].upper() in (b"SET", b"INCR", b"SPUBLISH"),
        followed={b"{b}large"},
    )
    assert list(map(b" ".join, simple)) == [b"set {b}1 x", b"INCR {b}2"]
    assert list(map(b" ".join, others)) == [b"SET {b}large x", b"DEL {c} {b}1", b"FLUSHALL"]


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
