"""Tests of a live run's metrics, computed from hand-written histories."""

from dataclasses import replace
from typing import Any

from azimuth.cluster.live.harness.result import Record
from azimuth.cluster.scenario.effects import StepDone
from azimuth.cluster.scenario.result.figures import longest_gap, percentile
from azimuth.cluster.scenario.result.observations import PrimarySeen
from azimuth.cluster.scenario.result.verdict import StepOutcome, StepStatus
from azimuth.cluster.scenario.schema import (
    Expect,
    Scenario,
    Step,
    SubjectExpect,
    Target,
    Trigger,
    WorkloadPart,
)
from azimuth.cluster.scenario.workloads.history import (
    DIVERGED,
    LOST_WRITE,
    NEVER_US,
    STALE_READ,
    Op,
    Result,
    Violation,
    is_read,
)
from azimuth.cluster.types import NodeId, ShardId

MS = 1000
BEGAN = 5_000_000
KILL = Step(9, Trigger(1000), "kill", Target("az", "az-a"))


def scenario(expect: Expect | None = None) -> Scenario:
    work = (WorkloadPart("register", 1, 10, 1),)
    steps, expect = (KILL,), expect or Expect()
    return Scenario("made_up", "A title", "A story.", 4000, workloads=work, steps=steps, expect=expect)


def record(expect: Expect | None = None, subject: str = "azimuth") -> Record:
    """Return the record of a run that needs no evidence about loss."""
    it = scenario(replace(expect or Expect(), check_loss=False))
    made = Record(
        scenario=it, seed=1, subject=subject, topology=it.cluster.topology(), replicas_compared=True
    )
    made.began_us, made.ended_us = BEGAN, BEGAN + 4000 * MS
    return made


def write(
    number: int, at_ms: int, *, took_ms: int = 1, result: Result = Result.OK, command: str = "SET"
) -> Op:
    began = BEGAN + at_ms * MS
    op = Op(number, 0, "register", command, "k", "v", began, result=result)
    op.ended_us = NEVER_US if result is Result.DOUBT else began + took_ms * MS
    return op


def with_writes(made: Record, times_ms: list[int], shard: str = "0001") -> Record:
    for at_ms in times_ms:
        number = len(made.history)
        made.history.append(write(number, at_ms))
        made.shard_of = {**made.shard_of, number: ShardId(shard)}
    return made


def struck(made: Record, at_ms: int, until_ms: int, shard: str = "0001") -> None:
    done = StepDone(BEGAN + at_ms * MS, BEGAN + until_ms * MS, KILL, (NodeId("0001-001"),), (ShardId(shard),))
    made.steps.append(done)


def test_write_gap_is_the_pause_around_the_fault_that_hit_the_primary() -> None:
    made = with_writes(record(), [*range(0, 1000, 10), *range(1400, 4000, 10)])
    struck(made, 995, 1300)
    gap = made.as_json()["write_gap_ms"]
    assert [(each["shard"], each["at_ms"]) for each in gap["each"]] == [("0001", 991)]
    assert (gap["p50"], gap["p99"], gap["max"]) == (410.0, 410.0, 410.0)


def test_waits_and_reads_do_not_end_a_write_gap() -> None:
    made = with_writes(record(), [*range(0, 1000, 10), *range(1400, 4000, 10)])
    struck(made, 995, 1300)
    for at_ms, command in ((1100, "LISTEN"), (1150, "ZRANGE"), (1200, "AUDIT"), (1250, "TAKE")):
        made.shard_of = {**made.shard_of, len(made.history): ShardId("0001")}
        made.history.append(write(len(made.history), at_ms, command=command))
    assert made.as_json()["write_gap_ms"]["max"] == 410.0


def test_two_faults_within_one_pause_give_one_gap() -> None:
    made = with_writes(record(), [*range(0, 1000, 10), *range(2000, 4000, 10)])
    struck(made, 995, 1900)
    struck(made, 1200, 1900)
    assert len(made.as_json()["write_gap_ms"]["each"]) == 1


def test_only_shards_whose_primary_was_hit_report_a_gap() -> None:
    made = with_writes(record(), [*range(0, 4000, 10)])
    struck(made, 1000, 1300, shard="0002")
    each = made.as_json()["write_gap_ms"]["each"]
    assert [gap["shard"] for gap in each] == ["0002"]  # that shard had no writes at all
    assert each[0]["ms"] == 4000.0


def test_without_a_fault_each_shard_that_got_writes_reports_its_longest_pause() -> None:
    made = with_writes(with_writes(record(), [*range(0, 4000, 10)]), [*range(0, 4000, 20)], "0002")
    assert [gap["shard"] for gap in made.as_json()["write_gap_ms"]["each"]] == ["0001", "0002"]


def test_longest_pause_is_reported_even_if_no_fault_on_the_primary_caused_it() -> None:
    made = with_writes(record(), [0, 100, *range(1100, 3000, 10), *range(3200, 4000, 10)])
    struck(made, 2995, 3100)
    assert [gap["ms"] for gap in made.as_json()["write_gap_ms"]["each"]] == [210.0, 1000.0]


def test_only_acknowledged_writes_end_a_pause() -> None:
    made = with_writes(record(), [*range(0, 1000, 10), *range(2000, 4000, 10)])
    number = len(made.history)
    made.history += [
        write(number, 1500, result=Result.DOUBT),
        write(number + 1, 1600, result=Result.FAIL),
        write(number + 2, 1700, command="GET"),
    ]
    made.shard_of = {**made.shard_of, **{n: ShardId("0001") for n in range(number, number + 3)}}
    struck(made, 995, 1900)
    assert made.as_json()["write_gap_ms"]["max"] == 1010.0


def test_throughput_is_split_into_before_during_and_after_the_faults() -> None:
    made = with_writes(record(), [*range(0, 1000, 10), *range(1000, 2000, 100), *range(2000, 4000, 20)])
    struck(made, 1000, 2000)
    assert made.as_json()["throughput"] == {"before": 100.0, "during": 10.0, "after": 50.0}


def test_outage_ends_with_a_new_primary_only_if_that_answers_soon() -> None:
    made = with_writes(record(), [0, 3500])
    made.history[1].began_us = BEGAN + 100 * MS
    for primary_ms, outage_ms in ((2000, 1900), (400, 3401)):
        made.primaries = [PrimarySeen(BEGAN + primary_ms * MS, ShardId("0001"), NodeId("0001-002"))]
        assert made.result().longest_outage_ms == outage_ms


def test_the_timeline_counts_each_acknowledgement_once() -> None:
    made = with_writes(record(), [0, 5, 250, 3990])
    timeline = made.as_json()["timeline"]
    assert timeline["step_ms"] == 100 and len(timeline["acked"]) == 40
    assert (timeline["acked"][0], timeline["acked"][2], timeline["acked"][39]) == (2, 1, 1)
    assert sum(timeline["acked"]) == sum(timeline["by_shard"]["0001"]) == sum(timeline["writes"]) == 4
    assert sum(timeline["reads"]) == 0


def test_probe_clients_do_not_count_towards_acked_min() -> None:
    made = with_writes(record(Expect(acked_min=3)), [0, 10, 20])
    assert made.as_json()["ok"]
    made.history[2].client = 1  # the scenario has only client 0, so this is a probe
    summary = made.as_json()
    assert (summary["ok"], summary["acked"]) == (False, 3)


def test_operations_during_client_startup_count_as_acknowledged() -> None:
    made = with_writes(record(), [-20, 10])  # the first write happens while other clients are starting
    made.violations = [Violation(LOST_WRITE, "k", "gone", (n,)) for n in (0, 1)]
    summary = made.as_json()
    assert (summary["acked"], summary["lost"]) == (2, 2)


def test_lost_write_fails_the_run() -> None:
    made = with_writes(record(), [0, 10])
    assert made.as_json()["ok"]
    made.violations = [Violation(LOST_WRITE, "k", "gone", (1,))]
    summary = made.as_json()
    assert (summary["ok"], summary["lost"], summary["linearizable"], summary["lost_at_ms"]) == (
        False,
        1,
        False,
        [10],
    )
    assert [e["what"] for e in summary["expectations"] if not e["met"]] == [
        "at most 0 acknowledged writes lost",
        "what clients saw is linearizable",
    ]


def test_diverged_replicas_fail_the_run() -> None:
    made = with_writes(record(), [0])
    made.violations = [Violation(DIVERGED, "0001", "differ")]
    assert not made.as_json()["ok"]


def test_too_few_acknowledged_operations_fail_the_run() -> None:
    made = with_writes(record(Expect(acked_min=3)), [0, 10])
    summary = made.as_json()
    assert not summary["ok"]
    assert (
        summary["violations"][-1]["text"]
        == "at least 3 operations acknowledged from the first fault to the end: 2"
    )


def test_step_that_never_began_fails_the_run() -> None:
    made = with_writes(record(), [0, 10])
    made.step_outcomes = [StepOutcome(9, "kill", StepStatus.NOT_BEGUN)]
    assert not made.as_json()["ok"]


def test_async_run_may_lose_writes_and_must_if_the_scenario_expects_it() -> None:
    expect = Expect(subjects=(SubjectExpect("async", lost_min=1),))
    made = with_writes(record(expect, "async"), [0, 10])
    assert not made.as_json()["ok"], "a scenario that async survives is too weak"
    made.violations = [
        Violation(LOST_WRITE, "k", "gone", (1,)),
        Violation(STALE_READ, "k", "old", (1,)),
        Violation(DIVERGED, "0001", "differ"),
    ]
    assert made.as_json()["ok"]


def isolated(made: Record, at_ms: int, until_ms: int, *nodes: str) -> None:
    step = Step(3, Trigger(at_ms), "isolate", Target("az", "az-a"))
    ids = tuple(NodeId(node) for node in nodes)
    made.steps.append(StepDone(BEGAN + at_ms * MS, BEGAN + until_ms * MS, step, ids, ()))


def test_replies_of_an_isolated_minority_count_after_its_lease_expires() -> None:
    made = with_writes(record(Expect(minority_acked_max=0)), [100, 1050, 1500, 1600, 2500])
    here, there = NodeId("0001-001"), NodeId("0001-002")
    isolated(made, 1000, 2000, "0001-001")
    made.answered_by = {0: here, 1: here, 3: there, 4: here}
    assert made.count_minority_acks() == 0 and made.as_json()["ok"]
    made.answered_by = {**made.answered_by, 2: here}
    made.minority_acked = made.count_minority_acks()
    assert made.minority_acked == 1 and not made.as_json()["ok"]


def test_a_majority_that_is_cut_off_may_answer() -> None:
    made = with_writes(record(), [1500])
    made.answered_by = {0: NodeId("0001-001")}
    isolated(made, 1000, 2000, "0001-001", "0001-002")
    assert made.count_minority_acks() == 0


def test_only_relevant_events_are_read_from_node_logs(tmp_path: Any) -> None:
    made = record()
    made.offset_us = 1_700_000_000_000_000 - BEGAN
    log = tmp_path / "node.log"
    log.write_text(
        '{"event": "became_leader", "timestamp": "2023-11-14T22:13:21Z"}\n'
        '{"event": "tick_late", "timestamp": "2023-11-14T22:13:21Z"}\n'
        '{"event": "became_leader"}\n'
        "Traceback (most recent call last):\n"
    )
    made.read_node_logs({NodeId("0001-001"): log, NodeId("0001-002"): tmp_path / "missing"})
    assert [(e["at_ms"], e["node"], e["what"]) for e in made.as_json()["events"]] == [
        (1000, "0001-001", "became_leader")
    ]


def test_operations_are_classified_as_reads_or_writes() -> None:
    assert is_read(write(0, 0, command="GET")) and not is_read(write(0, 0, command="SETGET"))
    txn = write(0, 0, command="TXN")
    txn.argument = (("LRANGE", "k", None),)
    assert is_read(txn)
    txn.argument = (("LRANGE", "k", None), ("RPUSH", "k", "v"))
    assert not is_read(txn)


def test_percentiles_by_nearest_rank() -> None:
    assert percentile([], 50) is None
    assert [percentile(list(range(1, 101)), p) for p in (50, 99, 99.9)] == [50, 99, 100]
    assert percentile(list(range(1, 1001)), 99.9) == 999
    assert [percentile([1, 2], p) for p in (50, 99)] == [1, 2]


def test_the_longest_gap_begins_within_the_bounds_or_spans_the_lower_one() -> None:
    times = [0, 10, 20, 500, 510, 2000, 2010]
    assert longest_gap(times, 100, 400) == (20, 480)
    assert longest_gap(times, 505, 1000) == (510, 1490)
    assert longest_gap(times, 100, 2005) == (510, 1490)
    assert longest_gap([], 0, 10) is None
