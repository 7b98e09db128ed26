"""When a run has tested the user's program, and when it has not."""

from dataclasses import replace

import pytest

from azimuth.cluster.live.app.program import ProgramExit
from azimuth.cluster.live.app.report import program_lines
from azimuth.cluster.live.app.result import (
    Period,
    ProgramRun,
    exit_check,
    exposure_check,
    interference,
    timeline,
)
from azimuth.cluster.live.app.traffic import Place, Traffic
from azimuth.cluster.live.faults.silence import Silence
from azimuth.cluster.scenario.effects import StepDone
from azimuth.cluster.scenario.result.observations import AppFigures, Observations, PrimarySeen
from azimuth.cluster.scenario.result.verdict import Verdict
from azimuth.cluster.scenario.schema import APP_ZONE, ROUTER, Scenario, Step, Target, Trigger
from tests.live.app.meters import PRIMARY, TOPOLOGY, Meter, commands

SECOND = 1_000_000
OTHER = Place("0002", "0002-001")


def kill(from_s, until_s, nodes=("0001-001", "0002-003"), hit=("0001",), took_us=0):
    step = Step(1, Trigger(at_ms=0), "kill", None)
    return StepDone(from_s * SECOND, until_s * SECOND, step, nodes, hit, took_us=took_us)


def observed(*faults, ended_s=12):
    """Return a run in which shard 0001 fails over after 4 seconds."""
    primaries = [
        PrimarySeen(0, *PRIMARY),
        PrimarySeen(0, *OTHER),
        PrimarySeen(4 * SECOND, "0001", "0001-002"),
    ]
    scenario = Scenario("s", "t", "s", 10_000)
    return Observations(
        scenario=scenario,
        seed=1,
        topology=TOPOLOGY,
        steps=list(faults),
        primaries=primaries,
        ended_us=ended_s * SECOND,
    )


FAULTS = observed(kill(3, 5), kill(7, 7))


def ending(code=0, at_s=20.0, timed_out=False):
    return ProgramExit("app", code, timed_out, int(at_s * SECOND), "", 0)


def run_of(answered=(), connections=1, ended_s=20.0, codes=(), place=PRIMARY, traffic=None, **others):
    traffic = traffic or Traffic(connections=connections)
    traffic.error_codes.update(codes)
    for event, times in [("sent", answered), ("answered", answered), *others.items()]:
        for at_s in times:
            traffic.add(event, int(at_s * SECOND), place)
    return ProgramRun(ending(at_s=ended_s), traffic)


@pytest.mark.parametrize(
    ("run", "reason"),
    [
        (run_of(connections=0), "never connected"),
        (run_of(), "sent no command that reads or writes"),
        (run_of(sent=[1, 4, 8]), "does not follow MOVED"),
        (run_of(sent=[1, 4, 8], codes=["NOAUTH"]), "only errors (NOAUTH)"),
        (run_of([1], ended_s=2), "ended before the first fault"),
        (run_of([1, 4], ended_s=6), "ended before the last fault"),
        (run_of([1, 4, 8], ended_s=2), "ended before the first fault"),  # only a child went on
        (run_of([1]), "no command while a fault lasted"),
        (run_of([1, 6, 9]), "no command while a fault lasted"),
        (run_of([1, 4], sent=[8, 9]), "after the last fault began"),
        (run_of([1, 4, 7.5, 8], place=OTHER), "in shard 0002; the faults hit the primary of shard 0001; aim"),
        (run_of([1, 4, 7.5, 8], place=Place("0002", None)), "no fault reached"),
        (run_of([1, 4, 7.5, 8], place=Place("0001", "0001-003")), "no fault reached"),
        (run_of([1], sent=[4, 8], traffic=run_of([1, 4, 8], place=OTHER).traffic), "answered by shard 0001"),
        (run_of([1], traffic=run_of([1, 4, 8], place=OTHER).traffic), "no command while a fault lasted"),
        (run_of([4, 8]), "answered before the first fault"),
    ],
)
def test_a_program_that_the_faults_could_not_affect_is_not_verified(run, reason):
    check = exposure_check(run, FAULTS)
    assert check.verdict is Verdict.NOT_VERIFIED and reason in check.found


def test_a_program_that_exits_when_its_node_is_killed_is_not_verified():
    check = exposure_check(run_of([1, 3.05], ended_s=3.3), observed(kill(3, 5, took_us=200_000)))
    assert check.verdict is Verdict.NOT_VERIFIED


@pytest.mark.parametrize(
    ("from_s", "last_answer_s", "verdict"),
    [
        (3, 3.1, Verdict.NOT_VERIFIED),
        (3, 4.1, Verdict.HELD),  # after the failover
        (5, 5.1, Verdict.NOT_VERIFIED),
        (5, 7.1, Verdict.HELD),  # after the end of a fault that caused no failover
    ],
)
def test_reads_under_the_lease_of_an_isolated_primary_do_not_verify_a_program(from_s, last_answer_s, verdict):
    isolation = replace(kill(from_s, from_s + 2), step=Step(1, Trigger(at_ms=0), "isolate", None))
    run = observed(isolation)
    run.primaries = [seen for seen in run.primaries if from_s < 4 or seen.at_us == 0]
    assert exposure_check(run_of([1, from_s + 0.05, last_answer_s]), run).verdict is verdict


@pytest.mark.parametrize(
    ("closed_s", "answered_s", "verdict"),
    [
        (20, 15, Verdict.NOT_VERIFIED),  # only the final read succeeds
        (14, 15, Verdict.HELD),  # a long timeout
        (20, 6, Verdict.NOT_VERIFIED),  # one thread hangs, and another works
    ],
)
def test_a_final_read_does_not_verify_a_program_whose_work_hangs(closed_s, answered_s, verdict):
    meter, silence = Meter(), Silence()
    first = meter.observe(PRIMARY, silence)

    def read(connection):
        connection.on_request_bytes(commands("GET b"))
        connection.on_reply_bytes(b":1\r\n")

    def lose_command():
        undo = silence.begin([PRIMARY.node], "start")
        first.on_request_bytes(commands("GET b"))
        undo()

    events = {
        1: lambda: read(first),
        3: lose_command,
        closed_s: first.on_closed,
        answered_s: lambda: read(meter.observe(PRIMARY, silence)),
    }
    for at_s in sorted(events):
        meter.at_ms = at_s * 1000
        events[at_s]()
    check = exposure_check(ProgramRun(ending(), meter.take()), observed(kill(3, 5)), done_us=12 * SECOND)
    assert check.verdict is verdict
    assert ("it needs a timeout" in check.found) == (verdict is Verdict.NOT_VERIFIED)


@pytest.mark.parametrize(
    ("writes", "dropped", "verdict", "found"),
    [
        ({0: "INCR b", 6: "INCR b"}, None, Verdict.NOT_VERIFIED, "no reply to INCR was dropped"),
        ({6: "INCR b"}, "SET b 1", Verdict.NOT_VERIFIED, "no reply to INCR was dropped"),
        ({6: "LPOP b"}, "INCR b", Verdict.NOT_VERIFIED, "no reply to LPOP was dropped"),
        ({6: "INCR b"}, "INCR b", Verdict.HELD, "the reply to INCR was dropped"),
        ({0: "INCR b", 13: "INCR b"}, None, Verdict.HELD, "no reply to a write was dropped"),
        ({6: "SET b 1"}, None, Verdict.HELD, "no reply to a write was dropped"),
        ({6: "INCR a"}, None, Verdict.HELD, "no fault in shard 0003"),
    ],
)
def test_a_silent_fault_must_drop_the_reply_to_the_riskiest_write(writes, dropped, verdict, found):
    meter, silence = Meter(), Silence()
    for at_s, command in sorted({1: "GET b", 3: dropped or "GET b", 9: "GET b", **writes}.items()):
        meter.at_ms = at_s * 1000
        connection = meter.observe(PRIMARY, silence)
        connection.on_request_bytes(commands(command))
        undo = silence.begin([PRIMARY.node] * (at_s == 3), "start")
        connection.on_reply_bytes(b":1\r\n")
        connection.on_closed()
        undo()
        silence = Silence()  # which knows no recent write to wait for
    fault = kill(3, 5)
    fault.step = replace(fault.step, options=replace(fault.step.options, silent=True))
    check = exposure_check(ProgramRun(ending(), meter.take()), observed(fault), done_us=12 * SECOND)
    assert check.verdict is verdict and found in check.found


def test_the_summary_of_a_run_through_a_router_names_what_was_not_tested():
    fault = kill(3, 5)
    fault.step = replace(fault.step, options=replace(fault.step.options, silent=True))
    other_shard = run_of([1, 4, 8], place=Place("0002", None)).traffic
    app = run_of([1, 4, 8], place=Place("0001", None), traffic=other_shard)
    check = exposure_check(app, observed(fault))
    assert check.verdict is Verdict.HELD
    run = {"application": {**app.as_json(), "failovers": 1}, "expectations": [check.as_json()]}
    shown = "\n".join(line.plain for line in program_lines(run))
    assert "timeouts and retries are untested" in shown and "no fault in shard 0002" in shown


NEW_PRIMARY = Place("0001", "0001-002")


def paused_run(until_s, ended_s):
    """Return a run whose primary is paused after 3 seconds. The repair takes a second."""
    fault = replace(kill(3, until_s + 1), step=Step(1, Trigger(at_ms=0), "pause", None), overrun_us=SECOND)
    return observed(fault, ended_s=ended_s)


def program_that_waits(until_s, *answered_s, command="INCR b", is_closed=False, from_s=3.5):
    """Return a program whose command waits at the old primary, and which uses the new one at `answered_s`."""
    meter, silence = Meter(), Silence()
    old, new = meter.observe(PRIMARY, silence), meter.observe(NEW_PRIMARY, silence)
    events = [
        (1, old.on_request_bytes, commands("GET b")),
        (1, old.on_reply_bytes, b":1\r\n"),
        (from_s, old.on_request_bytes, commands(command)),
        (until_s, old.on_closed) if is_closed else (until_s, old.on_reply_bytes, b"-MOVED 1 a:1\r\n"),
    ]
    for at_s in answered_s:
        events += [(at_s, new.on_request_bytes, commands("GET b")), (at_s, new.on_reply_bytes, b":1\r\n")]
    for at_s, call, *arguments in sorted(events, key=lambda event: event[0]):
        meter.at_ms = int(at_s * 1000)
        call(*arguments)
    return ProgramRun(ending(), meter.take())


@pytest.mark.parametrize(("until_s", "ended_s"), [(12, 12), (9, 12), (5, 12), (5, 5)])
@pytest.mark.parametrize("is_closed", [False, True])
def test_a_program_that_only_the_repair_releases_is_not_verified(until_s, ended_s, is_closed):
    frozen = program_that_waits(until_s + 0.1, until_s + 0.2, is_closed=is_closed)
    check = exposure_check(frozen, paused_run(until_s, ended_s))
    assert check.verdict is Verdict.NOT_VERIFIED and "waited until the fault was over" in check.found
    with_timeout = program_that_waits(4.5, 4.6, is_closed=is_closed)
    assert exposure_check(with_timeout, paused_run(until_s, ended_s)).verdict is Verdict.HELD


@pytest.mark.parametrize("repair_s", [6, 9])
def test_a_program_that_freezes_only_after_the_failover_is_not_verified(repair_s):
    frozen = program_that_waits(repair_s + 0.1, repair_s + 0.2, from_s=4.5)
    check = exposure_check(frozen, paused_run(repair_s, 12))
    assert check.verdict is Verdict.NOT_VERIFIED and "waited until the fault was over" in check.found
    with_timeout = program_that_waits(5, 5.1, from_s=4.5, is_closed=True)
    assert exposure_check(with_timeout, paused_run(repair_s, 12)).verdict is Verdict.HELD


@pytest.mark.parametrize(
    ("command", "verdict"), [("INCR b", Verdict.NOT_VERIFIED), ("BLPOP b 30", Verdict.HELD)]
)
def test_a_working_thread_does_not_verify_a_frozen_one(command, verdict):
    program = program_that_waits(9.1, 5, 6, 10, command=command)
    assert exposure_check(program, paused_run(9, 12)).verdict is verdict


def test_a_program_that_waits_for_a_shard_without_a_new_primary_is_verified():
    run = paused_run(9, 12)
    run.primaries = [seen for seen in run.primaries if seen.at_us == 0]
    assert exposure_check(program_that_waits(9.1, 10.1), run).verdict is Verdict.HELD


@pytest.mark.parametrize(
    ("program", "verdict"),
    [
        (run_of([1, 10], refused=[3.5, 5, 7, 8.5]), Verdict.NOT_VERIFIED),  # it tries only the dead node
        (run_of([1, 13], refused=[3.5]), Verdict.NOT_VERIFIED),  # it only reads back after the scenario
        (run_of([1, 10], refused=[3.5]), Verdict.HELD),  # it has a long backoff
        (run_of([1, 8, 10], refused=[3.5, 5, 7]), Verdict.HELD),
    ],
)
def test_a_program_must_find_the_new_primary_of_a_killed_one(program, verdict):
    assert exposure_check(program, observed(kill(3, 9))).verdict is verdict


def test_a_run_without_faults_is_not_verified():
    assert exposure_check(run_of([1, 4, 8]), observed()).verdict is Verdict.NOT_VERIFIED


@pytest.mark.parametrize(
    "run",
    [
        run_of([1, 4, 9]),
        run_of([1, 7.5]),
        run_of([1, 9], refused=[4]),
        run_of([1, 9], unanswered=[3]),
        run_of([1, 4, 9], place=Place("0001", None)),
    ],
)
def test_a_program_that_works_through_the_faults_is_verified(run):
    assert exposure_check(run, FAULTS).verdict is Verdict.HELD


@pytest.mark.parametrize("end", [ending(1), ending(-9), ending(0, timed_out=True)])
def test_every_exit_but_a_timely_zero_is_broken(end):
    assert exit_check("app_exit", "the program", end).verdict is Verdict.BROKEN
    assert exit_check("app_exit", "the program", ending()).verdict is Verdict.HELD


def test_the_timeline_covers_exactly_the_run():
    traffic = run_of([0.5, 1.0, 1.05, 1.21, 1.3], errors=[1.1]).traffic
    assert timeline(traffic, Period(SECOND, 1_250_000), 100) == {
        "step_ms": 100,
        "answered": [2, 0, 1],
        "errors": [0, 1, 0],
        "unanswered": [0, 0, 0],
    }


def test_a_fault_without_a_primary_counts_only_if_no_fault_hit_one():
    replica = kill(1, 2, nodes=("0002-003",), hit=())
    reader = run_of([0.5, 1.5, 3.5, 9], place=Place("0002", "0002-003"))
    assert exposure_check(reader, observed(replica)).verdict is Verdict.HELD
    with_primary = observed(replica, kill(3, 5, nodes=("0001-001",)))
    assert exposure_check(reader, with_primary).verdict is Verdict.NOT_VERIFIED


def test_the_result_names_the_shards_in_which_the_program_met_no_fault():
    check = exposure_check(run_of([1, 4, 9], traffic=run_of([1, 4, 9], place=OTHER).traffic), FAULTS)
    assert check.verdict is Verdict.HELD and check.found.endswith("no fault in shard 0002")


def test_figures_count_every_failure_and_only_the_failovers_of_its_own_shards():
    assert run_of([1, 9], errors=[3], unanswered=[3], disconnects=[3]).figures(FAULTS) == AppFigures(0, 3, 1)
    assert run_of([1, 9], place=OTHER).figures(FAULTS).failovers == 0
    assert run_of([1, 2]).figures(FAULTS).failovers == 0


def test_only_changes_before_the_end_make_the_history_unverifiable():
    assert "changed the scenario's own keys" in interference(run_of(changes=[2]).traffic, FAULTS, 10 * SECOND)
    assert not interference(run_of(changes=[11]).traffic, FAULTS, 10 * SECOND)
    assert not interference(run_of(searches=[2]).traffic, FAULTS, 10 * SECOND), "nothing was found to differ"


@pytest.mark.parametrize(
    ("target", "nodes", "verdict"),
    [
        (APP_ZONE, ("0001-001", "0002-003"), Verdict.NOT_VERIFIED),
        (APP_ZONE, ("0001-001", "0002-001"), Verdict.HELD),
        (Target("primary_az", "0001"), ("0001-001", "0002-003"), Verdict.HELD),
    ],
)
def test_fault_at_the_zone_of_the_program_must_reach_all_its_shards(target, nodes, verdict):
    fault = replace(kill(3, 5, nodes), step=Step(1, Trigger(at_ms=0), "kill", target))
    app = run_of([1, 4.5, 8], traffic=run_of([1, 4.5, 8], place=OTHER).traffic)
    check = exposure_check(app, observed(fault))
    assert check.verdict is verdict and ("missed shard 0002" in check.found) == (verdict is not Verdict.HELD)


@pytest.mark.parametrize(("answered", "verdict"), [([1, 6], Verdict.HELD), ([1], Verdict.NOT_VERIFIED)])
def test_program_must_work_again_after_the_restart_of_its_router(answered, verdict):
    fault = replace(kill(3, 5, (ROUTER,), hit=()), step=Step(1, Trigger(at_ms=0), "kill", Target("router")))
    app = run_of(answered, place=Place("0002", None), refused=[4])
    assert exposure_check(app, observed(fault)).verdict is verdict
