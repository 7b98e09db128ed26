"""A lane delivers every reply to its client in order, and passes each batch to the gate with the offset that
covers it."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.front.clients.work_budget import TURN_WORK
from azimuth.cluster.front.lanes.lane import (
    SILENT_US,
    STEP_BYTES,
    STEP_WORK,
    ClientLane,
    LoneRead,
    PushingLane,
    Queued,
    ScriptReply,
    ShowsNoData,
    role_offset,
)
from azimuth.cluster.front.lanes.reply_rewriting import Rewritten
from azimuth.cluster.types import Offset
from tests.front.lanes.fakes import ROLE_100, FakeEngine, FakeGate, Receiver, make


def test_role_offset() -> None:
    assert role_offset(ROLE_100) == 100
    assert role_offset(b"*5\r\n$5\r\nslave\r\n") is None


def test_a_batch_waits_in_the_gate_with_the_offset_of_its_role() -> None:
    gate = FakeGate()
    lane, engine, boundaries = make(gate)
    one, two = Receiver(), Receiver()
    lane.submit(one, b"A")
    lane.submit(two, b"B")
    lane.submit(one, b"C")
    lane.flush()
    assert engine.sent == b"ABC*1\r\n$4\r\nROLE\r\n"
    lane.on_data(b"+OK\r\n$3\r\nfoo\r\n:5\r\n")
    assert gate.parked == [] and one.count == 0
    lane.on_data(ROLE_100)
    assert boundaries == [100]
    assert [offset for offset, _ in gate.parked] == [100]
    assert one.count == two.count == 0
    gate.parked[0][1]()
    assert (one.data, one.count) == (b"+OK\r\n:5\r\n", 2)
    assert (two.data, two.count) == (b"$3\r\nfoo\r\n", 1)


def test_a_lone_read_of_a_clean_key_does_not_wait_with_its_batch() -> None:
    gate = FakeGate()
    gate.clean = {b"clean"}
    lane, _, _ = make(gate)
    writer, one, two = Receiver(), Receiver(), Receiver()
    lane.submit(writer, b"A")
    lane.submit(LoneRead(one, b"clean"), b"B")
    lane.submit(LoneRead(two, b"changed"), b"C")
    lane.flush()
    lane.on_data(b"+OK\r\n:1\r\n:2\r\n" + ROLE_100)
    assert (writer.data, one.data, two.data) == (b"", b":1\r\n", b"")
    gate.parked[0][1]()
    assert (writer.data, one.data, two.data) == (b"+OK\r\n", b":1\r\n", b":2\r\n")


@pytest.mark.parametrize("apart", [True, False])
def test_the_effects_of_scripts_have_boundaries(apart: bool) -> None:
    """Boundaries surround each script, or all scripts of a batch. A script's rejection keeps its position."""
    gate = FakeGate()
    lane, engine, _ = make(gate)
    one, two = Receiver(), Receiver()
    spans: list[tuple[ScriptReply, Offset, Offset]] = []
    script, block = (ScriptReply(one, lambda *span: spans.append(span), apart=apart) for _ in range(2))
    lane.submit(one, b"A")
    lane.submit(script, b"S")
    lane.submit(two, b"B")
    lane.submit_block(block, b"MTE", skipped=2)
    lane.flush()
    role = b"*1\r\n$4\r\nROLE\r\n"
    assert engine.sent == role.join([b"A", b"S", b"B", b"MTE", b""] if apart else [b"A", b"SBMTE", b""])
    first, second, third, last = (ROLE_100.replace(b":100", b":%d" % end) for end in (100, 150, 160, 190))
    if not apart:
        second = third = b""
    lane.on_data(b"+A\r\n" + first + b"+S\r\n" + second + b"+B\r\n" + third)
    lane.on_data(b"+OK\r\n+QUEUED\r\n*0\r\n" + last)
    assert spans == [(script, 100, 150 if apart else 190), (block, 160 if apart else 100, 190)]
    script.refusal = b"-NO\r\n"
    for _, deliver in gate.parked:
        deliver()
    assert (one.data, two.data) == (b"+A\r\n-NO\r\n*0\r\n", b"+B\r\n")


def test_batch_answered_before_its_effects_arrive_waits_one_turn() -> None:
    gate = FakeGate()
    gate.clean, gate.tapped = {b"clean"}, Offset(99)
    lane, _, _ = make(gate)
    one = Receiver()
    lane.submit(LoneRead(one, b"clean"), b"A")
    lane.submit(one, b"B")  # submitted later, in the same batch
    lane.flush()
    lane.on_data(b":1\r\n:2\r\n" + ROLE_100)
    assert one.data == b"" and lane.busy
    gate.tapped = Offset(100)
    lane.submit(one, b"C")
    lane.flush()
    lane.on_data(b":3\r\n" + ROLE_100)
    assert one.data == b":1\r\n"
    for _, deliver in gate.parked:
        deliver()
    assert one.data == b":1\r\n:2\r\n:3\r\n"


def test_a_large_batch_has_a_boundary_in_its_middle() -> None:
    """A log entry can end only at a boundary, and effects too large for one entry cannot be replicated."""
    gate = FakeGate()
    lane, engine, boundaries = make(gate)
    one = Receiver()
    large = b"x" * 700_000
    for _ in range(3):
        lane.submit(one, large)
    lane.flush()
    role = b"*1\r\n$4\r\nROLE\r\n"
    assert engine.sent == large + large + role + large + role
    lane.submit(one, b"next")
    lane.flush()
    assert b"next" not in engine.sent  # the engine is still busy with this one
    lane.on_data(b"+1\r\n+2\r\n" + ROLE_100 + b"+3\r\n" + ROLE_100.replace(b"100", b"200"))
    assert boundaries == [100, 200]
    assert [offset for offset, _ in gate.parked] == [100, 200]
    for _, deliver in gate.parked:
        deliver()
    assert one.data == b"+1\r\n+2\r\n+3\r\n"
    lane.flush()
    assert engine.sent.endswith(b"next" + role)


def test_batch_of_many_commands_has_intermediate_boundaries() -> None:
    """Otherwise the engine would send all replies before the node notices that the client is not reading."""
    lane, engine, _ = make(FakeGate())
    for _ in range(200):
        lane.submit(Receiver(), b"+")
    lane.flush()
    assert [piece.count(b"+") for piece in engine.sent.split(b"*1\r\n$4\r\nROLE\r\n")] == [64, 64, 64, 8, 0]


BUSY = b"-BUSY Valkey is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n"
UNKILLABLE = b"-UNKILLABLE Sorry the script already executed write commands against the dataset.\r\n"
NOTBUSY = b"-NOTBUSY No scripts in execution right now.\r\n"
EXECABORT = b"-EXECABORT Transaction discarded because of: BUSY Valkey is busy running a script.\r\n"


def test_refusals_of_a_busy_engine_do_not_wait_for_an_offset() -> None:
    """The engine also rejects ROLE for as long as the script runs."""
    gate = FakeGate()
    lane, _, _ = make(gate)
    one, two = Receiver(), Receiver()
    lane.submit(one, b"A")
    lane.flush()
    lane.on_data(b"+OK\r\n" + ROLE_100)  # waits for its commit
    lane.submit(one, b"B")
    lane.submit(one, b"C")
    lane.submit_local(one, b"+LOCAL\r\n")
    lane.submit(one, b"D")
    lane.submit(LoneRead(two, b"key"), b"E")
    lane.flush()
    lane.on_data(BUSY + UNKILLABLE + NOTBUSY + EXECABORT + BUSY)
    assert [offset for offset, _ in gate.parked] == [100, gate.committed]  # the gate keeps their order
    for _, deliver in gate.parked:
        deliver()
    assert (one.data, one.count) == (b"+OK\r\n" + BUSY + UNKILLABLE + b"+LOCAL\r\n" + NOTBUSY, 5)
    assert (two.data, two.count) == (EXECABORT, 1)


def test_reply_without_data_from_a_busy_engine_does_not_wait_for_an_offset() -> None:
    gate = FakeGate()
    lane, _, _ = make(gate)
    client = Receiver()
    lane.submit(ShowsNoData(client), b"FUNCTION STATS")
    lane.flush()
    lane.on_data(b"*-1\r\n" + BUSY)
    gate.parked[0][1]()
    assert client.data == b"*-1\r\n"


def test_commands_queued_behind_an_endless_script_get_busy() -> None:
    gate = FakeGate()
    lane, engine, _ = make(gate)
    caller, one, two, three = Receiver(), Receiver(), Receiver(), Receiver()
    lane.submit(one, b"A")
    lane.flush()
    lane.on_data(b"+OK\r\n" + ROLE_100)  # waits for its commit
    lane.submit(caller, b"SCRIPT")
    lane.submit(LoneRead(two, b"key"), b"B")  # sent in the same batch
    lane.flush()
    sent = engine.sent
    lane.submit(one, b"C")
    lane.submit(two, b"D")
    lane.submit_block(three, b"E", skipped=3)
    lane.submit_local(three, b"+LOCAL\r\n")
    lane.refuse_gathered(BUSY)
    assert [offset for offset, _ in gate.parked] == [100, gate.committed]  # the gate keeps their order
    for _, deliver in gate.parked:
        deliver()
    assert (one.data, two.data, three.data) == (b"+OK\r\n" + BUSY, b"", BUSY + b"+LOCAL\r\n")

    lane.submit(one, b"F")
    lane.on_data(b":1\r\n:2\r\n" + ROLE_100)
    lane.flush()
    lane.on_data(b":3\r\n" + ROLE_100)
    for _, deliver in gate.parked[2:]:
        deliver()
    assert engine.sent == sent + b"F*1\r\n$4\r\nROLE\r\n"
    assert (caller.data, two.data, one.data) == (b":1\r\n", b":2\r\n" + BUSY, b"+OK\r\n" + BUSY + b":3\r\n")


def test_read_in_the_batch_of_a_long_script_gets_busy_but_a_write_waits() -> None:
    gate, times_us = FakeGate(), [1]
    lane, _, _ = make(gate, now_us=lambda: sum(times_us))
    caller, reader, writer = Receiver(), Receiver(), Receiver()
    lane.submit(caller, b"SCRIPT")
    lane.submit(LoneRead(reader, b"key"), b"GET")
    lane.submit(writer, b"SET")
    lane.flush()
    for waited_us, expected in ((SILENT_US - 1, b""), (1, BUSY)):
        times_us.append(waited_us)
        lane.refuse_gathered(BUSY)
        assert (caller.data, reader.data, writer.data) == (b"", expected, b"")
    lane.on_data(b":1\r\n:2\r\n+OK\r\n" + ROLE_100)
    for _, deliver in gate.parked:
        deliver()
    assert (caller.data, reader.data, writer.data) == (b":1\r\n", BUSY, b"+OK\r\n")


def test_idle_lane_rejects_no_queued_commands() -> None:
    lane, engine, _ = make(FakeGate())
    one = Receiver()
    lane.submit(one, b"A")
    lane.refuse_gathered(BUSY)  # the command is about to be sent, and the script may have ended
    lane.flush()
    assert engine.sent.startswith(b"A") and one.data == b""


@pytest.mark.parametrize(
    "reply",
    [b"+OK\r\n", b"-BUSYKEY Target key name already exists.\r\n", b"-BUSY as k is 1\r\n", b"$%d\r\n%s\r\n"],
)
def test_reply_that_may_show_a_write_waits_for_an_offset_with_all_later_replies(reply: bytes) -> None:
    gate = FakeGate()
    lane, _, _ = make(gate)
    one = Receiver()
    if reply[:1] == b"$":
        reply %= (len(BUSY), BUSY)
    lane.submit(one, b"A")
    lane.submit(one, b"B")
    lane.flush()
    lane.on_data(reply + BUSY + BUSY)
    assert gate.parked == []
    lane.ask_role()
    lane.flush()
    lane.on_data(ROLE_100)
    assert [offset for offset, _ in gate.parked] == [100]
    gate.parked[0][1]()
    assert (one.data, one.count) == (reply + BUSY, 2)


def test_closed_lane_does_not_deliver_replies_waiting_in_the_gate() -> None:
    gate = FakeGate()
    lane, engine, _ = make(gate)
    one = Receiver()
    lane.submit(one, b"A")
    lane.flush()
    lane.on_data(b"+OK\r\n" + ROLE_100)
    lane.close()
    gate.parked[0][1]()
    assert one.count == 0 and engine.closed


def test_local_replies_keep_their_order() -> None:
    lane, _, _ = make(None)
    one = Receiver()
    lane.submit(one, b"A")
    lane.submit_local(one, b"+LOCAL\r\n")
    lane.submit(one, b"B")
    lane.flush()
    lane.on_data(b"+1\r\n")
    assert one.data == b"+1\r\n+LOCAL\r\n"
    lane.on_data(b"+2\r\n")
    assert one.data == b"+1\r\n+LOCAL\r\n+2\r\n"


def test_only_the_last_reply_of_a_block_is_delivered() -> None:
    lane, _, _ = make(None)
    one = Receiver()
    lane.submit_block(one, b"MULTI..EXEC", skipped=3)
    lane.flush()
    lane.on_data(b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n:2\r\n")
    assert (one.data, one.count) == (b"*2\r\n:1\r\n:2\r\n", 1)


@given(
    replies=st.lists(
        st.sampled_from(
            [
                b"+OK\r\n",
                b"$-1\r\n",
                b"$5\r\nhe\r\no\r\n",
                b"*2\r\n$1\r\na\r\n*1\r\n:7\r\n",
                b"%1\r\n+a\r\n_\r\n",
                b"$5000\r\n" + b"x" * 5000 + b"\r\n",
                b"*-1\r\n",
            ]
        ),
        min_size=1,
        max_size=12,
    ),
    owners=st.lists(st.integers(0, 2), min_size=12, max_size=12),
    cuts=st.lists(st.integers(1, 6000), max_size=20),
)
def test_replies_reach_their_receivers_however_reads_are_split(
    replies: list[bytes], owners: list[int], cuts: list[int]
) -> None:
    gate = FakeGate()
    lane, _, _ = make(gate)
    receivers = [Receiver(), Receiver(), Receiver()]
    for index in range(len(replies)):
        lane.submit(receivers[owners[index]], b"X")
    lane.flush()
    stream = b"".join(replies) + ROLE_100
    position = 0
    for cut in [*cuts, len(stream)]:
        lane.on_data(stream[position : position + cut])
        position += cut
    assert len(gate.parked) == 1
    gate.parked[0][1]()
    for number, receiver in enumerate(receivers):
        mine = [reply for index, reply in enumerate(replies) if owners[index] == number]
        assert (receiver.data, receiver.count) == (b"".join(mine), len(mine))


@pytest.mark.parametrize("piece", [1000, 70_000, 200_000])
def test_huge_reply_and_later_replies_are_read_in_steps(piece: int) -> None:
    soon: list[Callable[[], None]] = []
    lane, _, _ = make(None, soon)
    one, two = Receiver(), Receiver()
    lane.submit(one, b"A")
    lane.submit(two, b"B")
    lane.flush()
    huge = b"*30000\r\n" + b"$10\r\n0123456789\r\n" * 30_000
    stream = huge + b"+OK\r\n"
    for position in range(0, len(stream), piece):
        lane.on_data(stream[position : position + piece])
    rounds = _run_loop(soon)
    assert one.data == huge and two.data == b"+OK\r\n"
    if piece > STEP_BYTES:  # smaller pieces are read at once
        assert rounds >= len(huge) // STEP_BYTES // (TURN_WORK // STEP_WORK)
    lane.submit(two, b"C")
    lane.flush()
    lane.on_data(b":1\r\n")
    assert two.data == b"+OK\r\n:1\r\n"


def test_huge_reply_is_announced_before_it_is_complete() -> None:
    soon: list[Callable[[], None]] = []
    lane, _, _ = make(None, soon)
    sizes: list[int] = []
    lane._turns.expect = sizes.append
    lane.submit(Receiver(), b"A")
    lane.flush()
    lane.on_data(b"$4000000\r\n" + bytes(3_900_000))
    assert max(sizes) > 3_800_000
    sizes.clear()
    _run_loop(soon)
    assert max(sizes) > 3_800_000


def _run_loop(soon: list[Callable[[], None]]) -> int:
    """Run event loop iterations until no callback is left, and return their number."""
    rounds = 0
    while soon:
        callbacks, soon[:] = soon[:], []
        for callback in callbacks:
            callback()
        rounds += 1
    return rounds


def test_an_invalidation_does_not_wait_for_a_command_that_blocks() -> None:
    """The invalidation arrives on an idle lane, and the command is submitted before ROLE has been sent."""
    gate, engine, client = FakeGate(), FakeEngine(), Receiver()
    client.only_blocks = True  # type: ignore[attr-defined]
    lane = PushingLane(
        engine=engine,  # type: ignore[arg-type]  # only open_lane is used
        protocol=2,
        gate=gate,
        on_boundary=lambda offset: None,
        on_lost=lambda: None,
        call_soon=lambda callback: None,
    )
    lane.push_to(client)  # type: ignore[arg-type]
    invalidation = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n"
    lane.on_data(invalidation)
    lane.submit(client, b"BLPOP")
    lane.flush()
    lane.on_data(ROLE_100)
    assert [offset for offset, _ in gate.parked] == [100]
    gate.parked[0][1]()
    assert client.data == invalidation


def test_transaction_rejected_by_the_engine_reports_the_reason() -> None:
    lane, _, _ = make(None)
    client, queued = Receiver(), Queued()
    refusal = b"-NOPERM User app has no permissions to run the 'set' command\r\n"
    lane.submit_block(Rewritten(client, {}, queued), b"MULTI SET GET EXEC", 3, queued)
    lane.flush()
    lane.on_data(
        b"+OK\r\n" + refusal + b"+QUEUED\r\n-EXECABORT Transaction discarded because of previous errors.\r\n"
    )
    assert client.data == b"-EXECABORT Transaction discarded because of: " + refusal[1:]
    assert client.count == 1


def test_busy_error_for_a_transaction_does_not_wait_for_an_offset() -> None:
    gate = FakeGate()
    lane, _, _ = make(gate)
    client, queued = Receiver(), Queued()
    lane.submit_block(Rewritten(client, {}, queued), b"MULTI SET EXEC", 2, queued)
    lane.flush()
    lane.on_data(BUSY + b"+OK\r\n" + BUSY + EXECABORT + BUSY)  # ROLE before and after it
    for _, deliver in gate.parked:
        deliver()
    assert client.data == b"-EXECABORT Transaction discarded because of: " + BUSY[1:]


def test_nothing_is_sent_until_select_succeeds() -> None:
    """An engine that is busy with a script rejects SELECT, and later commands would run in database 0."""
    gate, owing, soon = FakeGate(), list[ClientLane](), list[Callable[[], None]]()
    lane, engine, _ = make(gate, soon, database=3, user="alice", on_role_refused=owing.append)
    select, auth = b"*2\r\n$6\r\nSELECT\r\n$1\r\n3\r\n", b"*3\r\n$4\r\nAUTH\r\n$5\r\nalice\r\n$0\r\n\r\n"
    busy = b"-BUSY Valkey is busy running a script.\r\n"
    client, refused = Receiver(), Receiver()
    lane.submit(refused, b"A")
    _run_loop(soon)
    assert engine.sent == select
    lane.on_data(busy)
    lane.refuse_gathered(busy)
    assert refused.count == 0 and gate.parked[-1][0] == gate.committed
    gate.parked.pop()[1]()
    assert refused.data == busy
    assert owing == [lane] and not lane.asking
    lane.submit(client, b"B")
    _run_loop(soon)
    assert engine.sent == 2 * select
    lane.on_data(busy)
    owing.pop().ask_role()
    _run_loop(soon)
    lane.on_data(b"+OK\r\n")
    assert engine.sent == 3 * select + auth, "a user need not have the right to SELECT"
    lane.on_data(b"+OK\r\n")
    _run_loop(soon)
    assert engine.sent == 3 * select + auth + b"B*1\r\n$4\r\nROLE\r\n"
    lane.on_data(b"+PONG\r\n" + ROLE_100)
    gate.parked[0][1]()
    assert client.data == b"+PONG\r\n"


def test_a_lane_knows_the_offset_before_its_oldest_undelivered_reply() -> None:
    gate = FakeGate()
    lane, _, _ = make(gate)
    for offset in (b"100", b"200"):
        lane.submit(Receiver(), b"SET")
        lane.flush()
        lane.on_data(b"+OK\r\n" + ROLE_100.replace(b"100", offset))
    assert not lane.began_at_or_after(Offset(1))
    gate.parked[0][1]()
    assert lane.began_at_or_after(Offset(100)) and not lane.began_at_or_after(Offset(101))
    gate.parked[1][1]()
    assert lane.began_at_or_after(Offset(200))
