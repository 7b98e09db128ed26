"""A live run does not hold if a node has crashed."""

import json
import os
import random
import signal
from pathlib import Path

import pytest

from azimuth.cluster.live.faults.lost_disk import corrupt_log
from azimuth.cluster.live.harness.cluster import LiveCluster
from azimuth.cluster.live.harness.crashes import logged_bugs, unreported_crash
from azimuth.cluster.live.scenario_run import LiveRun
from azimuth.cluster.scenario.result.verdict import Verdict
from azimuth.cluster.system.valkey.binary import describe_exit
from tests.scenario.result.runs import scenario, step


def event(name, **fields):
    return json.dumps({"event": name, **fields})


STARTED = event("node_started")
TRACE = 'Traceback (most recent call last):\n  File "node.py", line 1\nKeyError: 7\n'
FATAL = "azimuth: fatal: a bug broke an invariant at log.c:1: n > 0"


def test_every_logged_bug_is_found_also_before_a_restart():
    lines = [event("bug", exception=TRACE), STARTED, "[1]", FATAL, STARTED, event("disk_failed")]
    lines += [event("client_error_contained", exception="  File\nValueError"), event("bug", message="lost")]
    assert list(logged_bugs("\n".join(lines))) == [
        "crashed: KeyError: 7",
        "crashed: a bug broke an invariant at log.c:1: n > 0",
        "closed a connection because of a bug: ValueError",
        "crashed: lost",
    ]


def test_an_engine_that_crashes_is_a_bug_but_one_that_a_fault_kills_is_not():
    reasons = (describe_exit(-number, Path()) for number in (signal.SIGKILL, signal.SIGSEGV))
    log = "\n".join(event("engine_died", reason=reason) for reason in reasons)
    assert list(logged_bugs(log)) == ["lost its engine, which was killed by SIGSEGV"]


def test_a_log_that_a_node_has_repaired_is_a_bug_unless_a_fault_has_corrupted_it():
    log = "\n".join([event("log_diverged", index=7), event("log_set_aside", reason="bad checksum")])
    diverged = "had other effects than its leader before entry 7"
    assert list(logged_bugs(log)) == [diverged, "discarded a log that no fault had corrupted: bad checksum"]
    assert list(logged_bugs(log, was_corrupted=True)) == [diverged]


@pytest.mark.parametrize(
    ("lines", "found"),
    [
        ([STARTED, event("disk_failed"), event("engine_died")], ""),
        ([STARTED, event("node_stopped")], ""),
        ([STARTED, "azimuth: no space left on the device"], ""),
        ([STARTED, event("node_stopped"), TRACE], "crashed: KeyError: 7"),
        ([STARTED, event("disk_failed"), STARTED, event("became_leader")], "exited without logging a reason"),
    ],
)
def test_an_exit_is_a_crash_unless_the_last_process_has_logged_its_reason(lines, found):
    assert unreported_crash("\n".join(lines)).partition(", as after")[0] == found


@pytest.mark.e2e
def test_a_run_is_broken_by_a_crash_that_no_client_notices(monkeypatch):
    kill = LiveCluster.kill

    def kill_and_crash_another(cluster, nodes, **options):
        os.kill(cluster.launcher.running()["0001-003"].pid, signal.SIGSEGV)
        return kill(cluster, nodes, **options)

    monkeypatch.setattr(LiveCluster, "kill", kill_and_crash_another)
    result = LiveRun(scenario(step(500, "kill", "az-b", for_ms=300), ms=2000), seed=1).run().result()
    assert [(each.kind, each.key) for each in result.violations if each.kind == "bug"] == [
        ("bug", "0001-003")
    ]
    assert {check.name: check.verdict for check in result.checks}["invariants"] is Verdict.BROKEN


@pytest.mark.e2e
def test_a_run_is_broken_by_a_damaged_log_that_no_step_has_corrupted(monkeypatch):
    kill = LiveCluster.kill

    def kill_and_damage(cluster, nodes, **options):
        killed = kill(cluster, nodes, **options)
        if "0001-003" in nodes:
            assert corrupt_log(cluster.launcher.node_directory("0001-003"), random.Random(1))
        return killed

    monkeypatch.setattr(LiveCluster, "kill", kill_and_damage)
    steps = step(500, "kill", "0001-003", for_ms=300), step(6000, "corrupt", "0001-002", for_ms=300)
    result = LiveRun(scenario(*steps, ms=7000), seed=1).run().result()
    assert [(each.kind, each.key) for each in result.violations] == [("bug", "0001-003")]
