"""Lanes, transactions, scripts and blocking commands in C, with the engine's exact bytes."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.core import ClientState, LostReplies, NativeScript
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import MARK_PREFIX
from tests.native.scripted_front import ALL_SLOTS, OK, QUEUED, ScriptedFront, encode, role

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

BUSY = b"-BUSY Valkey is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n"
ABORTED = b"-EXECABORT Transaction discarded because of: "
LOST = LostReplies(b"-INDOUBT\r\n", b"-TRYAGAIN\r\n")
ELEMENT = b"*2\r\n$1\r\nq\r\n$1\r\nv\r\n"
THEIRS, OURS = "a" * 40, "b" * 40
SCRIPT = NativeScript(
    "evalsha", THEIRS.encode(), OURS.encode(), b"slots", THEIRS.encode(), OURS.encode(), True
)


def without_slot_of(key):
    bits = int.from_bytes(ALL_SLOTS, "little") & ~(1 << key_slot(key))
    return bits.to_bytes(len(ALL_SLOTS), "little")


def block(front, client, command="BLPOP q 0"):
    front.send(client, command)
    lane = front.accept_dedicated()
    assert front.sent(lane) == encode(f"{command}; ROLE")
    return lane


# -- lanes ---------------------------------------------------------------------------------------------------


def test_clients_share_a_lane_only_if_their_greetings_are_equal(front):
    for greeting in ("SELECT 1", "SELECT 2", "SELECT 1", ""):
        front.send(front.client(greeting), "GET k")
    assert [front.sent(lane) for lane in front.lanes] == [
        encode(commands) for commands in ("GET k; ROLE", "SELECT 1", "SELECT 2")
    ]
    front.answer(front.lanes[1], OK)
    assert front.sent(front.lanes[1]) == encode("GET k; GET k; ROLE")


def test_no_command_is_sent_on_a_lane_whose_greeting_is_refused(front):
    client = front.client("SELECT 1; HELLO 3")
    front.send(client, "SET k v; MULTI; SET k w; EXEC")
    lane = front.lanes[-1]
    front.answer(lane, BUSY + b"%0\r\n")
    assert front.sent(lane) == encode("SELECT 1; HELLO 3") and front.closed == [lane]
    assert front.replies(client) == BUSY + OK + QUEUED + ABORTED + BUSY[1:]
    assert front.core.standing().pending == 0


def test_only_a_few_lanes_connect_at_a_time(front):
    for _ in range(100):
        front.send(front.client(), "BLPOP q 0")
    assert front.core.dedicated_lanes() == 32
    front.accept_dedicated()
    assert front.core.dedicated_lanes() == 33


def test_idle_lanes_are_closed_unless_they_hold_a_watch_or_a_command(front):
    watching, finished, blocked = (front.client() for _ in range(3))
    for client in (watching, finished):
        front.send(client, "WATCH k")
        lane = front.accept_dedicated()
        front.answer(lane, OK + role())
    front.send(finished, "UNWATCH")
    front.answer(lane, OK + role())
    block(front, blocked)
    for _ in range(10):
        front.core.close_idle_lanes(at_once=False)
    assert front.core.take_closed_lanes() == []
    front.core.close_idle_lanes(at_once=False)
    assert front.core.take_closed_lanes() == [lane]


def test_reply_on_one_lane_does_not_wait_for_a_later_offset_on_another(front):
    early, late = front.client("SELECT 1"), front.client()
    front.send(early, "SET a 1")
    front.send(late, "SET b 1")
    front.answer(front.lanes[1], OK)
    front.answer(front.shared, OK + role(200))
    front.answer(front.lanes[1], OK + role(100))
    front.commit(100)
    assert (front.replies(early), front.replies(late)) == (OK, b"")


def test_commands_behind_a_long_script_get_busy_unless_they_would_overtake_a_reply(front):
    runner, other = front.client(), front.client()
    front.send(runner, "FCALL forever 0")
    front.send(other, "GET a; MULTI; SET a 1; EXEC")
    front.send(runner, "GET b")
    front.sent(front.shared)
    front.core.refuse_gathered(BUSY)
    front.turn()
    assert front.replies(other) == BUSY + OK + QUEUED + ABORTED + BUSY[1:] and not front.replies(runner)
    front.answer(front.shared, b":1\r\n" + role())
    assert front.sent(front.shared) == encode("ROLE; GET b; ROLE")
    front.answer(front.shared, role() + b"$-1\r\n" + role())
    assert front.replies(runner) == b":1\r\n$-1\r\n" and front.core.standing().pending == 0


def test_read_in_the_batch_of_a_long_script_gets_busy_but_a_write_waits(front):
    runner, reader, writer = front.client(), front.client(), front.client()
    for client, commands in ((runner, "FCALL forever 0"), (reader, "GET a"), (writer, "SET a 1; GET a")):
        front.core.receive(client, encode(commands))
    front.turn()
    assert front.sent(front.shared) == encode("FCALL forever 0; GET a; SET a 1; GET a; ROLE")
    for sent_until_us, expected in ((front.now_us - 1, b""), (front.now_us, BUSY)):
        front.core.refuse_sent_reads(BUSY, sent_until_us)
        front.turn()
        assert [front.replies(one) for one in (runner, reader, writer)] == [b"", expected, b""]
    front.answer(front.shared, b":1\r\n$-1\r\n" + OK + b"$1\r\n1\r\n" + role())
    assert [front.replies(one) for one in (runner, reader, writer)] == [b":1\r\n", b"", OK + b"$1\r\n1\r\n"]
    assert front.core.standing().pending == 0


def test_write_is_reported_as_undone_only_if_it_began_after_the_last_entry(front):
    before, after = front.client(), front.client()
    front.core.receive(before, encode("SET a 1"))
    front.send(after, "FCALL huge 0")
    assert front.sent(front.shared) == encode("SET a 1; ROLE; FCALL huge 0; ROLE")
    front.answer(front.shared, OK + role(50))
    front.core.lose(LOST._replace(undone=b"-UNDONE\r\n", undone_from=50))
    front.turn()
    assert (front.replies(before), front.replies(after)) == (b"-INDOUBT\r\n", b"-UNDONE\r\n")


# -- transactions --------------------------------------------------------------------------------------------


def test_pipelined_transaction_is_answered_in_one_piece_after_the_commit(front):
    client = front.client()
    front.send(client, "MULTI; SET k v; GET k; EXEC")
    front.answer(front.shared, OK + QUEUED * 2 + b"*2\r\n+OK\r\n$1\r\nv\r\n" + role(9))
    assert not front.replies(client)
    front.commit(9)
    assert front.replies(client) == OK + QUEUED * 2 + b"*2\r\n+OK\r\n$1\r\nv\r\n"


def test_queued_follows_the_replies_to_earlier_commands(front):
    client = front.client()
    front.send(client, "INCR n; MULTI; INCR n")
    assert not front.replies(client)
    front.answer(front.shared, b":1\r\n" + role())
    assert front.replies(client) == b":1\r\n" + OK + QUEUED


@pytest.mark.parametrize("earlier", [False, True])
def test_huge_reply_to_exec_arrives_whole_behind_its_acknowledgements(front, earlier):
    client, value = front.client(), b"*1\r\n$2000000\r\n%b\r\n" % (b"0123456789" * 200_000)
    front.send(client, "INCR n; " * earlier + "MULTI; GET k; EXEC; INCR n")
    first = b":1\r\n" * earlier
    front.answer(front.shared, first + role() * earlier + OK + QUEUED + value + b":2\r\n" + role())
    assert front.replies(client) == first + OK + QUEUED + value + b":2\r\n"


def test_aborted_transaction_names_the_engines_reason(front):
    client = front.client()
    front.send(client, "MULTI; GET k; SET k v; EXEC")
    previous_errors = b"-EXECABORT Transaction discarded because of previous errors.\r\n"
    front.answer(front.shared, OK + QUEUED + b"-NOPERM no SET\r\n" + previous_errors + role())
    assert front.replies(client) == OK + QUEUED * 2 + ABORTED + b"NOPERM no SET\r\n"


def test_hdel_of_several_fields_is_probed_inside_a_transaction(front):
    client = front.client()
    front.send(client, "MULTI; HDEL h a b; HLEN h; EXEC")
    probe = encode_command([b"HDEL", b"h", b"\0azimuth.absent\0"])
    assert front.sent(front.shared).endswith(encode("HLEN h") + probe + encode("EXEC; ROLE"))
    front.answer(front.shared, OK + QUEUED * 3 + b"*3\r\n:2\r\n:5\r\n:0\r\n" + role())
    assert front.replies(client) == OK + QUEUED * 2 + b"*2\r\n:2\r\n:5\r\n"


def test_transaction_and_watch_move_to_python_with_the_client(front):
    client = front.client()
    front.send(client, "WATCH a; MULTI; SET a 1; PING; EXEC")
    lane = front.accept_dedicated()
    front.answer(lane, OK + role())
    assert front.replies(client) == OK * 2 + QUEUED and front.unread[client] == encode("PING; EXEC")
    socket = front.core.socket_of(lane)
    state = front.core.take_state(client)
    assert state == ClientState([[b"SET", b"a", b"1"]], {b"a"}, False, lane, socket, 77, returned=[])
    assert front.core.take_state(client) is None and front.core.dedicated_lanes() == 0


def test_transaction_whose_slot_is_no_longer_served_is_left_to_python(front):
    client = front.client()
    front.send(client, "MULTI; SET a 1")
    front.core.own(without_slot_of(b"a"))
    front.send(client, "EXEC")
    assert front.unread[client] == encode("EXEC") and not front.sent(front.shared)


def test_transaction_moves_to_python_at_the_limit_on_commands(front):
    client = front.client()
    front.send(client, encode("MULTI") + encode("TIME") * ((1 << 16) + 1))
    assert front.core.take_handoff_reason(client) == "size"
    assert len(front.core.take_state(client).queued) == 1 << 16
    assert front.unread[client] == encode("TIME")


def test_watched_read_is_released_before_another_keys_commit(front):
    client, effect = front.client(), encode("SET other 1")
    front.send(client, "WATCH k")
    lane = front.accept_dedicated()
    front.answer(lane, OK + role())
    front.send(client, "WATCH k; GET k; GET other; GET k")
    front.core.effects(effect)
    front.answer(lane, OK + b":1\r\n:2\r\n:3\r\n" + role(len(effect)))
    assert front.replies(client) == OK * 2 + b":1\r\n"


def test_watch_of_an_earlier_batch_waits_for_the_commit_of_its_key(front):
    client, effect = front.client(), encode("SET k 1")
    front.send(client, "WATCH k")
    lane = front.accept_dedicated()
    front.answer(lane, OK + role(len(effect)))
    front.send(client, "WATCH o")
    front.core.effects(effect)
    front.answer(lane, OK + role(len(effect)))
    assert front.replies(client) == b""


# -- scripts -------------------------------------------------------------------------------------------------


def test_script_is_left_to_python_until_it_is_learned_for_that_command(front):
    front.core.learn_script(SCRIPT._replace(command="evalsha_ro"))
    front.send(client := front.client(), f"EVALSHA {THEIRS} 0")
    assert front.core.take_handoff_reason(client) == "script"
    front.core.learn_script(SCRIPT)
    front.send(front.client(), f"EVALSHA {THEIRS} 1 k v")
    assert front.sent(front.shared) == encode(f"EVALSHA {OURS} 1 k v slots; ROLE")
    front.core.forget_scripts()
    front.send(client := front.client(), f"EVALSHA {THEIRS} 0")
    assert client in front.unread


def test_errors_name_the_clients_digest_but_data_stay_unchanged(front):
    front.core.learn_script(SCRIPT)
    client, call = front.client(), f"EVALSHA {THEIRS} 0"
    front.send(client, f"{call}; MULTI; {call}; {call}; EXEC")
    front.core.forget_scripts()
    replies = "-ERR script: {0}\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n$40\r\n{1}\r\n-ERR script: {0}\r\n"
    front.answer(front.shared, replies.format(OURS, OURS).encode() + role())
    assert front.replies(client) == replies.format(THEIRS, OURS).encode()


@pytest.mark.parametrize("rest", [0, 5])
def test_discarded_reply_of_a_transaction_is_not_searched_for_digests(front, rest):
    front.core.learn_script(SCRIPT)
    gone, other = front.client(), front.client()
    front.send(gone, f"MULTI; EVALSHA {THEIRS} 0; EXEC")
    front.core.close(gone)
    reply = OK + QUEUED + encode_command([b"*" * 20_000, b"*"]) + role()
    cut = len(reply) - len(role()) - rest if rest else 1
    front.answer(front.shared, reply[:cut])
    front.answer(front.shared, reply[cut:])
    front.send(other, "GET k")
    front.answer(front.shared, b"$1\r\nv\r\n" + role())
    assert front.replies(other) == b"$1\r\nv\r\n"


def test_full_script_table_starts_again(front):
    for number in range(3_000):
        front.core.learn_script(SCRIPT._replace(given=b"%040d" % number))
    front.send(first := front.client(), f"EVALSHA {0:040} 0")
    front.send(last := front.client(), f"EVALSHA {2_999:040} 0")
    assert first in front.unread and last not in front.unread


def test_only_the_script_that_wrote_a_key_of_another_shard_is_in_doubt(table):
    front = ScriptedFront(table, has_other_shards=True)
    front.core.own(without_slot_of(b"stray"))
    client, good, bad = front.client(), encode("SET k v"), encode("SET stray v")
    offset = 0
    for effect in (good, bad, good):
        front.send(client, "FCALL f 1 k")
        front.core.effects(effect)
        offset += len(effect)
        front.answer(front.shared, OK + role(offset))
    front.commit(offset)
    assert [line[:8] for line in front.replies(client).splitlines()] == [b"+OK", b"-INDOUBT", b"+OK"]
    assert front.core.take_strays() == [b"stray"]


def test_mark_of_the_node_beside_a_script_is_not_a_key_of_another_shard(table):
    front, channel = ScriptedFront(table, has_other_shards=True), f"{MARK_PREFIX}c1"
    front.core.own(without_slot_of(channel.encode()))
    front.send(client := front.client(), "FCALL f 1 k")
    front.core.effects(effects := encode(f"SPUBLISH {channel} 1; SET k v"))
    front.answer(front.shared, OK + role(len(effects)))
    front.commit(len(effects))
    assert front.replies(client) == OK
    assert front.core.take_strays() == []


def watch_and_run_script(table):
    """Return a front, a client and its dedicated lane, on which the engine has an EXEC with a function."""
    front = ScriptedFront(table, has_other_shards=True)
    front.core.own(without_slot_of(b"stray"))
    front.send(client := front.client(), "WATCH k")
    lane = front.accept_dedicated()
    front.answer(lane, OK + role())
    front.send(client, "MULTI; FCALL f 1 k; EXEC")
    assert front.sent(lane).endswith(encode("EXEC; ROLE"))
    return front, client, lane


@pytest.mark.parametrize("is_killed", [False, True])
def test_script_of_a_disconnected_client_is_checked_for_keys_of_other_shards(table, is_killed):
    front, client, lane = watch_and_run_script(table)
    if is_killed:
        front.core.lose_client(client, LOST)
    front.core.close(client)
    front.core.close_idle_lanes(at_once=True)
    effect = encode("SET stray v")
    front.answer(lane, OK + QUEUED + b"*1\r\n" + OK + role(len(effect)))
    front.core.effects(effect)
    front.commit(len(effect))
    assert front.core.take_strays() == [b"stray"]
    assert front.closed == [lane] and front.core.standing().pending == 0


def test_lane_of_a_disconnected_client_can_be_lost_while_its_script_runs(table):
    front, client, lane = watch_and_run_script(table)
    front.core.close(client)
    assert front.core.lose_lane(lane, LOST._replace(disconnects=True)) == []
    front.turn()
    assert front.closed == [lane] and front.core.standing().pending == 0


# -- blocking commands ---------------------------------------------------------------------------------------


def busy_consumer(front):
    """Return a client whose blocking commands have found data at once, and its dedicated lane."""
    client = front.client()
    lane = block(front, client)
    for more in (True, True, False):
        front.answer(lane, ELEMENT + role())
        if more:
            front.send(client, "BLPOP q 0")
    front.sent(lane)
    assert front.replies(client) == ELEMENT * 3
    return client, lane


def test_busy_consumer_uses_the_shared_lane(front):
    client, lane = busy_consumer(front)
    front.send(client, "BLPOP q 0")
    assert front.sent(front.shared) == encode("MULTI; BLPOP q 0; EXEC; ROLE") and not front.sent(lane)
    front.answer(front.shared, OK + QUEUED + b"*1\r\n" + ELEMENT + role(5))
    assert not front.replies(client)
    front.commit(5)
    assert front.replies(client) == ELEMENT


@pytest.mark.parametrize("result", [b"*1\r\n*-1\r\n", b"*1\r\n$-1\r\n", b"*1\r\n_\r\n", b"-EXECABORT no\r\n"])
def test_attempt_without_data_blocks_on_the_dedicated_lane(front, result):
    client, lane = busy_consumer(front)
    front.send(client, "BLPOP q 0; GET k")
    front.answer(front.shared, OK + QUEUED + result + role())
    assert front.sent(lane) == encode("BLPOP q 0; ROLE") and not front.replies(client)
    assert front.core.status(client).blocked and front.core.counters()[0] == 4


def test_lane_of_a_blocked_client_is_closed_as_soon_as_it_disconnects(front):
    client = front.client()
    lane = block(front, client)
    front.send(client, "SET k v")
    front.core.end(client)
    assert front.core.take_closed_lanes() == [lane]
    front.turn()
    assert front.unread[client] == b"" and not front.sent(front.shared)


@pytest.mark.parametrize(
    ("command", "by_node", "runs_again"),
    [("BLPOP q 0", True, True), ("BLPOP q 0", False, False), ("XREAD BLOCK 0 STREAMS q $", True, False)],
)
def test_command_that_the_node_unblocks_runs_again_if_that_is_safe(front, command, by_node, runs_again):
    client, error = front.client(), b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"
    lane = block(front, client, command)
    assert not by_node or front.core.begin_unblock(client) == 77
    front.answer(lane, error + role())
    expected = (encode(command), b"") if runs_again else (None, error)
    assert (front.unread.get(client), front.replies(client)) == expected
    assert front.closed == ([lane] if runs_again else [])  # not all at the failover


def test_migration_waits_only_for_clients_that_are_blocked_on_its_slots(front):
    block(front, front.client())
    submitted = front.core.standing().submitted
    assert front.core.has_settled(submitted)
    front.core.own(without_slot_of(b"q"), ALL_SLOTS)
    assert not front.core.has_settled(submitted)


def test_lost_dedicated_lane_fails_only_its_client(front):
    blocked, other = front.client(), front.client()
    lane = block(front, blocked)
    front.send(other, "GET k")
    front.core.fail_lane(lane)
    assert front.core.take_failed_lanes() == [lane] and not front.core.standing().broken
    front.core.lose_lane(lane, LOST)
    front.answer(front.shared, b"$-1\r\n" + role())
    assert (front.replies(blocked), front.replies(other)) == (b"-INDOUBT\r\n", b"$-1\r\n")
