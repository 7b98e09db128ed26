"""The ledger in C behaves like the one in Python."""

import random

import pytest

from azimuth.cluster import native
from azimuth.cluster.shard.ledger import (
    CONTINUED,
    IDLE_WRITE_BYTES_MAX,
    RECORDED_REPLY_BYTES_MAX,
    REPLY_LOST,
    SHORT_REPLY_BYTES,
    UNLOGGED_BYTES_MAX,
    CommandId,
    Marker,
    PythonLedger,
    decode_records,
    split_records,
)

pytestmark = pytest.mark.skipif(native.core is None, reason="the C extension is not built")


class BothLedgers:
    """Calls a method on both ledgers, and requires the same result and the same visible state."""

    def __init__(self) -> None:
        self.core = native.make_core(1 << 20)
        self.reference = PythonLedger()

    def __getattr__(self, name):
        def call(*args):
            expected = getattr(self.reference, name)(*args)
            ledger = self.core.ledger
            assert getattr(ledger, name)(*args) == expected, name
            assert ledger.cut == self.reference.cut, name
            assert bool(ledger.unlogged_bytes) == bool(self.reference.unlogged_bytes), name
            return expected

        return call


@pytest.mark.parametrize("seed", range(20))
def test_random_operations_have_the_same_results(seed) -> None:
    rng, both = random.Random(seed), BothLedgers()
    offset = logged = running = blocked = 0
    held_until = [0, 0, 0]  # of each lane
    is_probing = False
    outcomes = []
    for number in range(1, 1_500):
        command = CommandId(bytes([rng.randrange(3)]) * 16, number << rng.choice((0, 40)))
        offset += rng.choice((0, 0, 7))
        step = rng.choice(["start", "wake", "finish", "finish", "boundary", "probe", "marker", "entry"])
        if step == "start":
            lane, counts = rng.randrange(3), (rng.randrange(3), int(rng.random() < 0.3))
            held_until[lane] = both.maybe_start(*counts, held_until[lane])
            if not held_until[lane]:
                running, blocked = running + counts[0], blocked + counts[1]
        elif step == "wake" and blocked and rng.random() < 0.3:
            both.wake()
            running, blocked = running + 1, blocked - 1
        elif step == "finish" and running:
            reply = rng.randbytes(rng.choice((0, 4, 300)))
            both.finish(command, rng.choice((reply, reply, reply, None, Marker.IN_DOUBT)), offset)
            running -= 1
        elif step == "boundary":
            both.on_boundary(max(0, offset - rng.choice((0, 14))))
        elif step == "probe" and is_probing:
            both.end_probe(rng.random() < 0.8)
            is_probing = both.maybe_begin_probe()
        elif step == "probe":
            is_probing = both.maybe_begin_probe()
        elif step == "marker" and rng.random() < 0.02:
            offset = logged = rng.randrange(offset + 1)
            both.reset(offset)
        elif step == "marker":
            both.add_marker(command, Marker.WAITING)
        elif step == "entry":
            both.peek_records()
            logged = rng.choice((both.reference.cut, rng.randint(logged, both.reference.cut)))
            outcomes += [outcome for _, outcome in decode_records(both.take_records(logged))]
    assert {one if isinstance(one, Marker) else bytes for one in outcomes} == {bytes, *Marker}


def finish_all(both: BothLedgers, replies: list[bytes]) -> None:
    """Run one command for each reply, all at the same time. They end at the offsets 10, 20 and so on."""
    both.maybe_start(len(replies), 0, 0)
    for number, reply in enumerate(replies, 1):
        both.finish(CommandId(b"k" * 16, number), reply, 10 * number)


def outcomes_before(both: BothLedgers, end: int) -> list[bytes | Marker]:
    return [outcome for _, outcome in decode_records(both.take_records(end))]


def test_entry_cannot_end_while_a_command_runs_on_another_lane() -> None:
    both = BothLedgers()
    both.maybe_start(1, 0, 0)
    assert both.on_boundary(10) == 0
    both.finish(CommandId(b"k" * 16, 1), b":1\r\n", 20)
    assert both.reference.cut == 20


def test_entry_ends_beside_a_blocked_pop_only_after_a_probe() -> None:
    both = BothLedgers()
    both.maybe_start(0, 1, 0)
    assert both.on_boundary(10) == 0
    assert both.maybe_begin_probe()
    both.end_probe(True)
    assert both.reference.cut == 10


def test_commands_that_may_span_the_end_of_an_entry_are_in_doubt() -> None:
    both = BothLedgers()
    finish_all(both, [b":1\r\n", b":2\r\n"])
    assert [both.may_span(offset) for offset in (0, 15, 20)] == [False, True, False]
    assert outcomes_before(both, 15) == [b":1\r\n", Marker.IN_DOUBT]
    assert outcomes_before(both, 18) == [Marker.IN_DOUBT]
    assert outcomes_before(both, 20) == [b":2\r\n"]


def test_replies_beyond_the_size_limits_are_replaced() -> None:
    both, largest = BothLedgers(), bytes(RECORDED_REPLY_BYTES_MAX)
    fitting = UNLOGGED_BYTES_MAX // RECORDED_REPLY_BYTES_MAX - 1  # the records have headers, too
    finish_all(both, [largest + b"x", *[largest] * (fitting + 1), b"-" + largest])
    error = b"-%b\r\n" % bytes(SHORT_REPLY_BYTES - 3)
    assert outcomes_before(both, 1_000) == [REPLY_LOST, *[largest] * fitting, REPLY_LOST, error]


def test_replies_to_writes_without_effects_are_limited() -> None:
    both, reply = BothLedgers(), b"+" * (IDLE_WRITE_BYTES_MAX * 2 // 3)
    both.reset(10)
    both.start(3, 0)
    for number, end in enumerate((10, 10, 20), 1):
        both.finish(CommandId(b"k" * 16, number), reply, end, True)
    assert [one == reply or one for one in outcomes_before(both, 20)] == [True, REPLY_LOST, True]


@pytest.mark.parametrize("sizes", [(7 << 20,) * 4, (20 << 20, 5)])
def test_replies_to_writes_are_kept_and_split_only_if_all_members_can_read_that(sizes, monkeypatch) -> None:
    monkeypatch.setattr("azimuth.cluster.shard.ledger.WRITE_REPLY_BYTES_MAX", 20 << 20)
    both, replies = BothLedgers(), [b"+" * size for size in sizes]
    both.start(len(replies), 0)
    for number, reply in enumerate(replies, 1):
        both.finish(CommandId(b"k" * 16, number), reply, 10, True)
    body = both.take_records(10)
    parts = list(split_records(body, may_split=True))
    assert [part.startswith(CONTINUED) for part in parts] == [True, False]
    assert b"".join(part.removeprefix(CONTINUED) for part in parts) == body
    assert [outcome for _, outcome in decode_records(body)] == replies
    [whole] = split_records(body, may_split=False)
    kept = [outcome != REPLY_LOST for _, outcome in decode_records(whole)]
    assert kept == [True, True, False, False][: len(sizes)]
