"""The side message with the tag `health`: a probe or its answer, each with the sender's latest report."""

from collections.abc import Mapping
from typing import NamedTuple

import msgpack


class Report(NamedTuple):
    """A member's measurements of itself."""

    worst_us: Mapping[str, int] = {}  # the recent worst latency of each component that was measured
    is_suspect: bool = False  # some component is
    is_slow: bool = False  # likewise
    lag_us: int = 0  # the recent worst delay of the member's event loop
    handover_term: int = 0  # the last term in which it gave up being primary because it was slow


class Probe(NamedTuple):
    """A request that measures the round trip to a member and the offset of its clock, or the answer."""

    is_answer: bool
    asked_us: int  # when the request was sent, on the requester's monotonic clock
    wall_ms: int  # the sender's Unix time; 0 if unknown
    report: Report
    is_clock_confirmed: bool = False  # the clocks of a majority agree with the sender's
    confirmed_ahead_ms: int = 0  # of the requester's clock; see `MemberClocks.confirmed_ahead_ms`

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb(self)
        return packed


def decode_probe(body: bytes) -> Probe:
    """Decode a probe, ignoring fields that a later release has appended. Raises ValueError if it is
    malformed."""
    match msgpack.unpackb(body):
        case [
            bool(is_answer),
            int(asked_us),
            int(wall_ms),
            [dict(worst_us), bool(is_suspect), bool(is_slow), int(lag_us), int(handover_term), *_],
            *later,
        ] if all(isinstance(latency, int) for latency in worst_us.values()):
            report = Report(worst_us, is_suspect, is_slow, lag_us, handover_term)
            ahead_ms = later[1] if len(later) > 1 and isinstance(later[1], int) else 0
            return Probe(is_answer, asked_us, wall_ms, report, later[:1] == [True], ahead_ms)
    raise ValueError("not a health probe")
