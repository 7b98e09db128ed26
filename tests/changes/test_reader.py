"""The reader of the change feed, on logs that the tests write by hand."""

import json

import pytest

from azimuth.cluster.changes import merger
from azimuth.cluster.changes.commands.json_lines import json_line
from azimuth.cluster.changes.cuts import UnknownTimes
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.reader import NOW, FeedGone, Reader
from azimuth.cluster.changes.tokens import decode_token
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.proof_keys import PREFIX, with_checksum
from azimuth.cluster.slot_moves.pieces import with_logged_expiries
from tests.changes.written_logs import TABLE, WrittenLogs, drain, texts


@pytest.fixture
def logs():
    logs = WrittenLogs()
    logs.tick(1000)
    return logs


def test_feed_shows_writes_and_hides_everything_else(logs):
    reader = logs.reader()
    own = f"SET {with_checksum(PREFIX + '{b}')} 1", "SET azimuth:changes:{b} 1"
    logs[1].write("SELECT 0", "set {b} 1", "PING", "PUBLISH news 1", *own, "SET {a}stray 1", "INCR {b}")
    changes = drain(reader)
    assert texts(changes) == ["SET {b} 1", "INCR {b}"]
    assert json.loads(json_line(changes[0]._replace(time_ms=1000, arguments=[b"{b}", b"\xff"]))) == {
        "id": "0001:23",
        "time": "1970-01-01T00:00:01.000Z",
        "db": 0,
        "command": "SET",
        "keys": ["{b}"],
        "args": ["{b}", {"base64": "/w=="}],
        "last": True,
    }


def test_filter_chooses_among_the_keys_of_one_command_and_keeps_the_end_of_a_transaction(logs):
    reader = logs.reader(patterns=[b"{b}[12]"], names=[b"{b}*"])
    logs[1].write(
        "MULTI", "MSET {b}1 x {b}3 y {b}2 z", "DEL {b}* {b}4", "SET {b}5 1", "EXEC", "DEL {b}1 {b}2"
    )
    changes = drain(reader)
    assert texts(changes) == ["MSET {b}1 x", "MSET {b}2 z", "DEL {b}*", "DEL {b}1", "DEL {b}2"]
    assert [change.is_last for change in changes] == [False, False, True, False, True]
    assert len({change.id for change in changes}) == 5


def test_history_of_a_key_has_flushes_in_any_spelling_and_the_right_database(logs):
    reader = logs.reader(names=[b"{b}"])
    for commands in (["SET {b}other 1"], ["SELECT 3", "SET {b}other 2"], ["SET {b} 1"], ["FlushAll"]):
        logs[1].write(*commands)
    changes = drain(reader)
    assert [(change.database, change.name) for change in changes] == [(3, b"SET"), (3, b"FLUSHALL")]
    flush = json.loads(json_line(changes[1]))
    assert (flush["command"], flush["flush"], flush["slots"]) == ("EVAL", "FLUSHALL", [[0, 8191]])


@pytest.mark.parametrize("slow", ["0001", "0002"])
def test_move_is_hidden_and_keeps_the_order_of_a_key(logs, slow):
    reader = logs.reader()
    logs[1].write("SET {b} 1")
    logs.begin_move(1, 2)
    logs[2].write("RESTORE {b} 0 payload REPLACE")
    logs[1].write("SET {b} 2")
    logs.finish_move(1, 2)
    logs[1].write("UNLINK {b}")
    logs[2].write("SET {b} 3")
    logs.begin_move(2, 1)
    logs.finish_move(2, 1)
    logs[1].write("SET {b} 4")
    logs.stalled = {slow}
    changes = drain(reader)
    logs.stalled = set()
    assert texts(changes + drain(reader)) == [f"SET {{b}} {number}" for number in (1, 2, 3, 4)]


def test_gossip_about_a_move_does_not_overtake_the_old_owner(logs):
    logs.add_shard()
    reader = logs.reader()
    logs[1].write("SET {b} 1")
    logs.finish_move(1, 2)
    logs.learn(3, 1)
    logs[2].write("SET {b} 2")
    logs.stalled = {"0001"}
    assert drain(reader) == []
    logs.stalled = set()
    assert texts(drain(reader)) == ["SET {b} 1", "SET {b} 2"]


def move_with_expiries(logs):
    logs[1].write("SET {b}both 1", "UNLINK {b}both")
    logs.begin_move(1, 2)
    logs[2].write("UNLINK {b}1", "UNLINK {b}again", "UNLINK {b}both", "HDEL {b}hash f g")
    logs[2].write("RESTORE {b}again 0 payload", "HSET {b}hash g 1", "UNLINK {b}2")
    logs[2].write("UNLINK {b}popped {b}popped", "HDEL {b}large f f")  # the source has logged these
    logs.finish_move(1, 2)
    logs[2].write("SET {b}1 new")
    return ["UNLINK {b}1", "UNLINK {b}2", "HDEL {b}hash f", "SET {b}1 new"]


def test_expiries_on_the_way_are_shown_unless_the_source_has_logged_them(logs):
    reader = logs.reader()
    expected = move_with_expiries(logs)
    changes = drain(reader)
    assert texts(changes) == ["SET {b}both 1", "UNLINK {b}both", *expected]
    assert [change.may_repeat for change in changes[2:]] == [True, True, True, False]


def test_new_reader_after_every_step_shows_the_same_changes(logs, monkeypatch):
    monkeypatch.setattr(merger, "EXPIRIES_MAX", 1)
    token, changes = logs.reader().token().encode(), []
    expected = move_with_expiries(logs)
    for _ in range(50):
        reader = logs.reader(token)
        while reader.token().encode() == token and (changes.extend(reader.poll()) or not reader.is_idle):
            pass
        token = reader.token().encode()
    shown = texts(change for change in changes if change.keys != (b"{b}both",))
    assert shown == expected


def test_aborted_move_shows_no_expiry(logs):
    reader = logs.reader()
    logs.begin_move(1, 2)
    logs[2].write("UNLINK {b}")
    logs[2].change(incoming=None)
    logs.begin_move(1, 2)
    logs.finish_move(1, 2)
    assert drain(reader) == []


def test_key_that_expires_soon_is_restored_without_its_time_first():
    soon, late = (b"RESTORE", b"k", b"5", b"payload", b"ABSTTL"), (b"RESTORE", b"k", b"50", b"payload")
    assert with_logged_expiries([soon, late], 10) == (
        (b"RESTORE", b"k", b"0", b"payload", b"ABSTTL"),
        (b"PEXPIREAT", b"k", b"5"),
        late,
    )


def test_shard_that_was_added_and_removed_is_read_and_dropped(logs):
    reader = logs.reader()
    logs.add_shard()
    logs.finish_move(1, 3)
    logs[3].write("SET {b} 1")
    logs.finish_move(3, 2)
    logs[2].write("SET {b} 2")
    logs.removed = {"0003"}
    assert texts(drain(reader)) == ["SET {b} 1", "SET {b} 2"]
    assert sorted(reader.token().shards) == ["0001", "0002"]


def test_range_of_time_ends_at_the_last_point_before_its_end(logs):
    for second in (2, 3, 4):
        logs[1].write(f"SET {{b}} {second}")
        logs.tick(1000 * second)
    reader = logs.reader(2500)
    reader.stop_at(3500)
    assert [(change.time_ms, change.arguments[1]) for change in drain(reader)] == [(2000, b"3")]
    assert reader.is_finished
    reader.stop_at(NOW)
    assert not reader.is_finished
    assert texts(drain(reader)) == ["SET {b} 4"] and reader.is_finished


def test_range_may_begin_but_not_end_where_no_member_knows_the_times(logs):
    logs.tick(2000)
    logs[1].runs[-1].times.append(logs[1].runs[-1].times[0]._replace(time_ms=0))
    logs[1].write("SET {b} 1")
    logs.tick(9000)
    logs[1].write("SET {b} 2")
    reader = logs.reader(5000)
    assert [change.time_ms for change in drain(reader)] == [0, 9000]
    reader = logs.reader(2000)
    reader.stop_at(5000)
    with pytest.raises(UnknownTimes) as error:
        drain(reader)
    reader = logs.reader(2000)
    reader.stop_at(error.value.following_ms)
    assert texts(drain(reader)) == ["SET {b} 1"] and reader.is_finished


def test_start_while_a_slot_is_between_two_owners(logs):
    logs.add_shard()
    logs.give(1, 2)
    logs.tick(2000)
    logs.learn(2, 1)
    logs[2].write("SET {b} 1")
    logs.finish_move(2, 3)
    logs[3].write("SET {b} 2")
    logs.tick(3000)
    reader, logs.stalled = logs.reader(2000), {"0002"}
    assert drain(reader) == []
    logs.stalled = set()
    assert texts(drain(reader)) == ["SET {b} 1", "SET {b} 2"]


@pytest.mark.parametrize("by_token", [False, True])
def test_position_that_is_gone_is_an_error_with_the_earliest_time(logs, by_token):
    start = logs.reader().token().encode() if by_token else 1000
    logs[1].write("SET {b} 1")
    logs[1].compact()
    logs.tick(5000)
    logs[1].write("SET {b} 2")
    with pytest.raises(FeedGone, match="shard 0001") as gone:
        drain(logs.reader(start))
    assert texts(drain(logs.reader(gone.value.earliest_ms))) == ["SET {b} 2"]


@pytest.mark.parametrize("origin_id", [7, 8])
def test_new_log_that_ends_before_the_token_is_an_error(logs, origin_id):
    logs[1].write("SET {b} 1")
    reader = logs.reader(logs.reader().token())
    logs[1].starts, logs[1].runs = [logs[1].starts[0]._replace(origin_id=origin_id)], []
    reader.stop_at(NOW)
    with pytest.raises(FeedGone, match="new log"):
        drain(reader)


def test_added_shard_whose_first_entries_are_gone_is_an_error(logs):
    reader = logs.reader()
    logs.add_shard()
    logs.finish_move(1, 3)
    logs[3].write("SET {b} 1")
    logs[3].compact()
    with pytest.raises(FeedGone, match="shard 0003"):
        drain(reader)


def test_token_that_is_cut_off_or_from_another_cluster_is_refused(logs):
    token = logs.reader().token()
    text = token.encode()
    for length in range(len(text) - 1):
        with pytest.raises(ConfigError, match="token"):
            decode_token(text[:length])
    with pytest.raises(ConfigError, match="from the cluster c1"):
        Reader("c2", logs, None, TABLE, KeyFilter(), token)
