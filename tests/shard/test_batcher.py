"""Tests that entries end only at command boundaries, in whatever order effects and boundaries arrive."""

from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.shard.batcher import EffectBatcher
from azimuth.cluster.shard.stream import HEADER_BYTES, CommittedStream, decode_header
from azimuth.cluster.types import Index, Offset
from tests.shard.fake_proposals import Proposals, T


def test_nothing_is_proposed_before_a_boundary_is_known() -> None:
    log = Proposals()
    batcher = EffectBatcher(log)
    batcher.on_effects(b"set a 1", T)
    assert log.payloads == []
    assert batcher.wants_boundary
    batcher.on_boundary(Offset(7), T)
    assert [payload[HEADER_BYTES:] for payload in log.payloads] == [b"set a 1"]
    assert not batcher.wants_boundary


def test_a_boundary_waits_for_its_bytes() -> None:
    log = Proposals()
    batcher = EffectBatcher(log)
    batcher.on_boundary(Offset(4), T)
    batcher.on_effects(b"ab", T)
    assert log.payloads == []
    batcher.on_effects(b"cdef", T)
    assert log.payloads[0][HEADER_BYTES:] == b"abcd"
    assert not batcher.idle


def test_effects_accumulate_while_the_in_flight_window_is_full() -> None:
    log = Proposals()
    batcher = EffectBatcher(log, inflight_max=1)
    for number in range(1, 5):
        batcher.on_effects(b"x", T)
        batcher.on_boundary(Offset(number), T)
    assert [payload[HEADER_BYTES:] for payload in log.payloads] == [b"x"]
    batcher.on_committed(Offset(1), T)
    assert [payload[HEADER_BYTES:] for payload in log.payloads] == [b"x", b"xxx"]


def test_a_refused_proposal_loses_nothing() -> None:
    log = Proposals()
    log.accept = False
    batcher = EffectBatcher(log)
    batcher.on_effects(b"abc", T)
    batcher.on_boundary(Offset(2), T)
    assert batcher.proposed == 0
    log.accept = True
    assert batcher.maybe_propose(T)
    assert log.payloads[0][HEADER_BYTES:] == b"ab"


@given(
    commands=st.lists(st.binary(min_size=1, max_size=20), min_size=1, max_size=30),
    data=st.data(),
)
def test_entries_join_to_the_stream_and_end_at_command_boundaries(
    commands: list[bytes], data: st.DataObject
) -> None:
    log = Proposals()
    batcher = EffectBatcher(log, inflight_max=2, gather_bytes=8, entry_bytes_target=64)
    stream = b"".join(commands)
    ends: list[int] = []
    for command in commands:
        ends.append((ends[-1] if ends else 0) + len(command))
    sent = reported = committed = 0
    while committed < len(log.payloads) or sent < len(stream) or reported < len(ends):
        choices = [
            name
            for name, possible in (
                ("tap", sent < len(stream)),
                ("boundary", reported < len(ends)),
                ("commit", committed < len(log.payloads)),
            )
            if possible
        ]
        choice = data.draw(st.sampled_from(choices))
        if choice == "tap":
            size = data.draw(st.integers(1, len(stream) - sent))
            batcher.on_effects(stream[sent : sent + size], T)
            sent += size
        elif choice == "boundary":
            reported = data.draw(st.integers(reported + 1, len(ends)))
            batcher.on_boundary(Offset(ends[reported - 1]), T)
        else:
            batcher.on_committed(decode_header(log.payloads[committed])[2], T)
            committed += 1
    assert batcher.idle
    assert b"".join(payload[HEADER_BYTES:] for payload in log.payloads) == stream
    replica = CommittedStream()
    for index, payload in enumerate(log.payloads, 1):
        assert replica.extend(Index(index), payload) in ends
    assert replica.crc == batcher.crc
