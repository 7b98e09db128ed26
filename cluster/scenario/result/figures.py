"""The figures of a run, as its clients saw them. They are computed alike for simulated and live runs.

* **write gap**: the time between two consecutive acknowledged writes of a shard. One gap is reported for each
  fault that hit a primary: the longest that spans the fault or begins within three seconds after it. A
  shard's longest gap of the whole run is added if it is longer than all of those. Probe clients keep a shard
  from being idle for more than about 100 ms. The read gap is defined likewise.
* **outage**: a time in which clients waited for a shard, and it acknowledged nothing. Unlike a gap, it does
  not include the timeouts of clients that still wait for a replaced primary.
* **planned failover**: how long a shard held back writes during each planned failover.
* **throughput**: the workloads' acknowledgements per second before the first fault, while a fault is active,
  and after the last.
* **throughput recovery**: from the first fault until the throughput is back at 80 %, while that fault lasts.
* **latency**: nearest-rank percentiles of acknowledged operations, without those that block by design.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from math import ceil, inf
from typing import Any, Final

from azimuth.cluster.raft.config import FAILOVER_ROUND_TRIPS
from azimuth.cluster.scenario.result.observations import Observations
from azimuth.cluster.scenario.workloads.history import (
    NEVER_US,
    Op,
    Result,
    is_read,
    is_write,
    waits_for_others,
)
from azimuth.cluster.types import NodeId, ShardId

GAP_AFTER_US: Final = 3_000_000
RATE_US_MIN: Final = 200_000  # a shorter period has no throughput
RECOVERED_SHARE: Final = 0.8  # of the throughput before the first fault
RECOVERY_WINDOW_US: Final = 1_000_000

Period = tuple[int, int]  # from, until
ProbeTimes = Mapping[ShardId, Sequence[int]]


def write_gaps(run: Observations) -> dict[str, Any]:
    """Return the gaps between acknowledged writes, with their p50, p99 and maximum in ms."""
    return _gaps(run, [op for op in run.worked if is_write(op)], run.probe_writes_us)


def read_gaps(run: Observations) -> dict[str, Any]:
    """Return the gaps between acknowledged reads, with their p50, p99 and maximum in ms."""
    return _gaps(run, [op for op in run.worked if is_read(op)], run.probe_reads_us)


def _gaps(run: Observations, ops: Sequence[Op], probed: ProbeTimes) -> dict[str, Any]:
    acks = _ack_times(run, ops, probed)
    each: list[dict[str, Any]] = []
    for at_us, shard in sorted({(done.began_us, shard) for done in run.faults for shard in done.hit}):
        # Operations count for the first owner of their keys, so an added shard has none.
        found = longest_gap(acks[shard], at_us, at_us + GAP_AFTER_US) if shard in acks else None
        if found is not None and (row := _gap(run, shard, *found)) not in each:
            each.append(row)
    longest_ms = max((row["ms"] for row in each), default=-1)
    for shard in sorted({run.shard_of[op.number] for op in ops if op.number in run.shard_of}.union(probed)):
        found = longest_gap(acks[shard], run.began_us, run.ended_us)
        if found is not None and (row := _gap(run, shard, *found))["ms"] > longest_ms:
            each.append(row)
    return _spread(each)


def _ack_times(run: Observations, ops: Iterable[Op], *probed: ProbeTimes) -> dict[ShardId, list[int]]:
    """Return for each shard the start of the run, the sorted times of its acknowledgements, and the end."""
    times: dict[ShardId, list[int]] = {shard.id: [] for shard in run.topology.shards}
    for each in probed:
        for shard, acked_us in each.items():
            times[shard] += (at_us for at_us in acked_us if at_us <= run.ended_us)
    for op in ops:
        if op.result is Result.OK and op.number in run.shard_of and op.ended_us <= run.ended_us:
            times[run.shard_of[op.number]].append(op.ended_us)
    return {shard: [run.began_us, *sorted(found), run.ended_us] for shard, found in times.items()}


def longest_outage_ms(run: Observations) -> int:
    """Return the longest time from a request to a shard until that shard's next acknowledgement to any
    client.

    An operation in doubt has no end time, so it counts as waiting until its client's next operation.
    """
    ops = [op for op in run.worked if op.number in run.shard_of and op.began_us < run.ended_us]
    answered = (op for op in ops if op.command != "LISTEN" and op.workload != "broadcast")
    acks = _ack_times(run, answered, run.probe_writes_us, run.probe_reads_us)
    next_us: dict[int, int] = {}  # by client
    longest_us = 0
    for op in reversed(ops):
        until_us = op.ended_us if op.ended_us < NEVER_US else next_us.get(op.client, run.ended_us)
        next_us[op.client] = op.began_us
        if waits_for_others(op) and (op.command != "TAKE" or op.result is Result.OK):
            continue
        times = acks[run.shard_of[op.number]]
        first = bisect_right(times, op.began_us)
        for index in range(first, min(max(first, bisect_left(times, until_us)) + 1, len(times))):
            from_us = max(times[index - 1], op.began_us)
            if times[index] - from_us > longest_us:
                end_us = _outage_end_us(run, run.shard_of[op.number], times[index - 1], times[index])
                longest_us = max(longest_us, end_us - from_us)
    return max(longest_us // 1000, run.no_primary_ms)


def _outage_end_us(run: Observations, shard: ShardId, last_ack_us: int, next_ack_us: int) -> int:
    """Return when a shard served again between two acknowledgements.

    That is the start of a new primary if it answered soon afterwards, because clients may still have waited
    for the old one until their own timeout. That does not apply if a fault hit the new primary meanwhile.
    """
    starts = [
        seen.at_us for seen in run.primaries if seen.shard == shard and last_ack_us < seen.at_us < next_ack_us
    ]
    if not starts or any(
        shard in done.hit and starts[-1] <= done.began_us < next_ack_us for done in run.faults
    ):
        return next_ack_us
    timeout_us = run.client_timeout_us + FAILOVER_ROUND_TRIPS * run.scenario.raft.round_trip_us
    is_confirmed = next_ack_us < run.ended_us and next_ack_us - starts[-1] <= timeout_us
    return starts[-1] if is_confirmed else next_ack_us


def planned_failovers(run: Observations) -> dict[str, Any]:
    """Return the time from the start of each planned failover until the new primary served, with the p50,
    p99 and maximum, in ms."""
    each = []
    for at_us, shard in sorted(run.handed_over):
        served = (seen.at_us for seen in run.primaries if seen.shard == shard and seen.at_us >= at_us)
        if at_us >= run.began_us and (served_us := next(served, None)) is not None:
            each.append(_gap(run, shard, at_us, served_us - at_us))
    return _spread(each)


def failovers(run: Observations) -> int:
    """Return how often a shard's primary changed to another node while the workloads ran."""
    current: dict[ShardId, NodeId] = {}
    count = 0
    for seen in run.primaries:
        count += (
            run.began_us <= seen.at_us <= run.ended_us and current.get(seen.shard, seen.node) != seen.node
        )
        current[seen.shard] = seen.node
    return count


def phases(run: Observations) -> dict[str, list[Period]]:
    """Return the periods before the first fault, with an active fault, and after the last fault.

    If no fault has a duration, "during" runs from the first fault to the last.
    """
    if not run.faults:
        return {"before": [(run.began_us, run.ended_us)], "during": [], "after": []}
    first_us = run.faults[0].began_us
    lasting = [
        (done.began_us, min(done.until_us or run.ended_us, run.ended_us)) for done in run.faults if done.lasts
    ]
    during: list[Period] = []
    for from_us, until_us in lasting or [(first_us, run.faults[-1].began_us)]:
        if during and from_us <= during[-1][1]:
            during[-1] = during[-1][0], max(during[-1][1], until_us)
        else:
            during.append((from_us, until_us))
    last_us = max(during[-1][1], run.faults[-1].began_us)
    return {"before": [(run.began_us, first_us)], "during": during, "after": [(last_us, run.ended_us)]}


def throughput(run: Observations) -> dict[str, float | None]:
    """Return the workloads' acknowledgements per second in each phase, or None for a phase that is too
    short."""
    acks = _workload_ack_times(run)
    rates: dict[str, float | None] = {}
    for name, periods in phases(run).items():
        length_us = sum(until_us - from_us for from_us, until_us in periods)
        count = sum(bisect_left(acks, until_us) - bisect_left(acks, from_us) for from_us, until_us in periods)
        rates[name] = round(count * 1e6 / length_us, 1) if length_us > RATE_US_MIN else None
    return rates


def throughput_recovery_ms(run: Observations) -> float | None:
    """Return the time from the first fault until the throughput was back at RECOVERED_SHARE, both in the next
    second and for as long as faults then stayed active.

    Returns infinity if that never happened. Returns None if there was no throughput before the fault, or the
    fault was too short to measure it.
    """
    rate, during = throughput(run)["before"], phases(run)["during"]
    if not rate or not during or during[0][1] - during[0][0] < RECOVERY_WINDOW_US:
        return None
    acks, (fault_us, end_us) = _workload_ack_times(run), during[0]
    needed_per_us = RECOVERED_SHARE * rate / 1e6
    for first in range(bisect_left(acks, fault_us), bisect_right(acks, end_us - RECOVERY_WINDOW_US)):
        at_us = acks[first]
        if all(
            bisect_left(acks, until_us) - first >= needed_per_us * (until_us - at_us)
            for until_us in (at_us + RECOVERY_WINDOW_US, end_us)
        ):
            return (at_us - fault_us) // 1000
    return inf


def _workload_ack_times(run: Observations) -> list[int]:
    return sorted(op.ended_us for op in run.worked if op.result is Result.OK and not run.is_probe(op))


def acked_since_first_fault(run: Observations) -> int:
    """Return how many of the workloads' operations were sent and acknowledged between the first fault and the
    end of the workloads. Without a fault, the whole run counts."""
    from_us = next((done.began_us + done.took_us for done in run.faults), run.began_us)
    return sum(
        op.result is Result.OK and from_us <= op.began_us and op.ended_us <= run.ended_us
        for op in run.worked
        if not run.is_probe(op)
    )


def latency(ops: Iterable[Op]) -> dict[str, float | None]:
    """Return the p50, p99, p99.9 and maximum duration of the acknowledged operations among `ops`, in ms."""
    acked = (op for op in ops if op.result is Result.OK and not waits_for_others(op))
    times = sorted(round((op.ended_us - op.began_us) / 1000, 2) for op in acked)
    return {
        "p50": percentile(times, 50),
        "p99": percentile(times, 99),
        "p999": percentile(times, 99.9),
        "max": times[-1] if times else None,
    }


def _gap(run: Observations, shard: ShardId, begin_us: int, length_us: int) -> dict[str, Any]:
    return {"shard": shard, "at_ms": run.at_ms(begin_us), "ms": round(length_us / 1000, 1)}


def _spread(each: list[dict[str, Any]]) -> dict[str, Any]:
    figures = sorted(gap["ms"] for gap in each)
    return {
        "p50": percentile(figures, 50),
        "p99": percentile(figures, 99),
        "max": figures[-1] if figures else None,
        "each": each,
    }


def longest_gap(times: Sequence[int], low: int, high: int) -> tuple[int, int] | None:
    """Return (start, length) of the longest interval between two consecutive values of the sorted list
    `times`.

    Only intervals that overlap the range from `low` to `high` are considered. Returns None if there are none.
    """
    begin = max(0, bisect_left(times, low) - 1)
    end = bisect_left(times, high)
    pairs = [(times[i], times[i + 1] - times[i]) for i in range(begin, min(end, len(times) - 1))]
    return max(pairs, key=lambda pair: pair[1], default=None)


def percentile(ordered: Sequence[float], percent: float) -> float | None:
    """Return the nearest-rank percentile of the sorted values, or None if there are none."""
    if not ordered:
        return None
    rank = ceil(round(len(ordered) * percent / 100, 6))  # in floats, 99.9 % of 1,000 is slightly above 999
    return ordered[max(rank, 1) - 1]
