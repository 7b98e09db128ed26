"""Tests of `azimuth scenario run` as a user calls it: a short scenario on real clusters, with full
cleanup."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import click
import psutil
import pytest

from azimuth.cli.commands import cli
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.clients.oplog import read_log
from azimuth.cluster.live.faults.netns import check_possible
from azimuth.cluster.live.faults.netns import leftovers as namespaces
from azimuth.cluster.live.faults.tmpfs import leftovers
from tests.support.programs import AZIMUTH

DEADLINE_S = 800.0  # below pytest's own timeout, so that processes get cleaned up

try:
    check_possible()
    WHY_NO_NAMESPACES = ""
except ConfigError as error:
    WHY_NO_NAMESPACES = str(error)

WORKLOADS = """
[[workloads]]
kind = "register"
clients = 4
ops_per_second = 30
keys = 6

[[workloads]]
kind = "list"
clients = 4
ops_per_second = 20
keys = 4

[[workloads]]
kind = "bank"
clients = 2
ops_per_second = 10
keys = 4
"""

SHORT = f"""
title = "Power fails in a zone that is cut off"
story = "Short, for tests."
duration_ms = 5000
subjects = ["azimuth", "async"]

[cluster]
shards = 1
{WORKLOADS}
[[steps]]
at_ms = 1000
action = "isolate"
target = "primary_az:0001"
for_ms = 1500

[[steps]]
at_ms = 1500
action = "power_cut"
target = "same"

[[steps]]
when = "primary_moved"
after_ms = 500
action = "start"
target = "same"

[[steps]]
when = "caught_up"
action = "transfer"
target = "shard:0001"

[expect]
acked_min = 20
"""

POWER_CUT = f"""
title = "The primary's zone loses power"
story = "Short, for tests."
duration_ms = 3000

[cluster]
shards = 1
{WORKLOADS}
[[steps]]
at_ms = 500
action = "power_cut"
target = "primary_az:0001"

[[steps]]
when = "primary_moved"
after_ms = 2000
action = "start"
target = "same"
"""

ROUTER = """
title = "A zone is lost behind a router"
story = "Short, for tests."
duration_ms = 4000
cluster = {shards = 2, tls = true, users = true}
router = {cross_slot = "split-transactions"}
workloads = [
    {kind = "counter", clients = 4, ops_per_second = 40, keys = 2},
    {kind = "broadcast", clients = 4, ops_per_second = 40, keys = 1},
]
steps = [{at_ms = 1000, action = "kill", target = "primary_az:0001"}]
expect = {in_doubt_max = 0}
"""
# Its transaction has keys in two shards, so it fails unless the router has the file's options.
ROUTER_PROGRAM = """
import os, time, redis
client = redis.Redis.from_url(
    os.environ["AZIMUTH_URL"], ssl_ca_certs=os.environ["AZIMUTH_CA_FILE"], socket_timeout=None
)
turn = 0
while not os.path.exists(os.environ["AZIMUTH_DONE_FILE"]):
    turn += 1
    assert client.pipeline().incr("a").incr("b").execute() == [turn, turn]
    time.sleep(0.02)
"""

REFUSED = f"""
title = "Clients are cut off"
story = "Cannot be done on one loopback."
duration_ms = 3000
{WORKLOADS}
[[steps]]
at_ms = 1000
action = "isolate"
target = "az-a"
clients = true
"""


# A step that makes the run mount small file systems, if it may. The run is interrupted before the step.
FULL_DISK = """
[[steps]]
at_ms = 59000
action = "disk_full"
target = "az-a"
"""


def write(short_path: Path, text: str, name: str = "short.toml") -> Path:
    """Write a scenario file with all its times scaled by the machine's slowness, and return its path."""
    path = short_path / name
    path.write_text(re.sub(r"(?<=_ms = )\d+", lambda found: str(round(int(found[0]) * slowness())), text))
    return path


def start(short_path: Path, *words: str) -> subprocess.Popen[str]:
    environment = {**os.environ, "TMPDIR": str(short_path)}
    return subprocess.Popen(
        [*AZIMUTH, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    )


def run(short_path: Path, *words: str) -> subprocess.CompletedProcess[str]:
    child = start(short_path, *words)
    try:
        out, err = child.communicate(timeout=DEADLINE_S)
    except BaseException:
        child.terminate()
        child.communicate()
        raise
    return subprocess.CompletedProcess(child.args, child.returncode, out, err)


def processes_of(short_path: Path) -> list[list[str]]:
    """Return the command lines of all running processes that mention `short_path`."""
    found: list[list[str]] = []
    for process in psutil.process_iter():
        try:
            words = process.cmdline()
            if process.status() != psutil.STATUS_ZOMBIE and any(str(short_path) in word for word in words):
                found.append(words)
        except psutil.Error:
            continue
    return found


def assert_nothing_left(short_path: Path) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while (processes_of(short_path) or any(short_path.glob("azlive-*"))) and time.monotonic() < deadline:
        time.sleep(0.1)  # client processes exit on their own, and the reaper cleans up after a killed run
    assert processes_of(short_path) == []
    assert list(short_path.glob("az*-*")) == []
    assert leftovers(short_path) == [], "small disks"


@pytest.mark.e2e
def test_zone_that_loses_power_loses_no_checked_write(short_path: Path) -> None:
    done = run(short_path, "scenario", "run", str(write(short_path, POWER_CUT)), "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert (result["result"], result["lost"], result["linearizable"]) == ("held", 0, True)
    assert result["checked_writes"] > 0 and result["failovers"] >= 1
    assert [step["status"] for step in result["step_outcomes"]] == ["done", "done"]
    assert_nothing_left(short_path)


@pytest.mark.e2e
@pytest.mark.feature("use/scenarios")
def test_router_of_the_file_hides_a_zone_loss_from_workloads_and_program(short_path: Path) -> None:
    (program := short_path / "program.py").write_text(ROUTER_PROGRAM)
    options = ("--app", f"{sys.executable} {program}", "--report", str(short_path / "out"), "--json")
    done = run(short_path, "scenario", "run", str(write(short_path, ROUTER)), *options)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert (result["in_doubt"], result["failed"]) == (0, 0) and result["failovers"] >= 1
    history, _ = read_log(sorted(Path(result["logs"]).glob("ops-*")))
    assert any(op.reply and op.unsubscribed_us for op in history), "subscribers must be checked for losses"
    assert_nothing_left(short_path)


@pytest.mark.e2e
@pytest.mark.parametrize(
    "name", ["router_az_loss", "router_reshard", "router_restart", "plain_az_loss", "plain_router_az_loss"]
)
def test_scenarios_with_a_router_or_a_plain_cluster_hold(short_path: Path, name: str) -> None:
    done = run(short_path, "scenario", "run", name, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    assert_nothing_left(short_path)


@pytest.mark.e2e
def test_scenario_runs_on_real_processes_and_is_compared_with_async(short_path: Path) -> None:
    path = write(short_path, SHORT)
    report = short_path / "out"
    done = run(
        short_path, "scenario", "run", str(path), "--compare", "async", "--report", str(report), "--json"
    )
    assert done.returncode == 0, done.stdout + done.stderr
    summary: dict[str, Any] = json.loads(done.stdout)
    assert set(summary) == {"azimuth", "async"}
    for name, one in summary.items():
        assert (one["scenario"], one["on"], one["subject"], one["ok"]) == ("short", "live", name, True)
        assert one["acked"] >= 20 and one["write_gap_ms"]["max"] > 0
        assert one["report"] == str(report / "short.html")
    assert (summary["azimuth"]["lost"], summary["azimuth"]["stale_reads"]) == (0, 0)
    assert summary["azimuth"]["linearizable"] is True
    full = json.loads((report / "short.json").read_text())
    assert [step["action"] for step in full["azimuth"]["steps"]] == [
        "isolate", "power_cut", "start", "transfer",
    ]  # fmt: skip
    primaries = {seen["node"] for seen in full["azimuth"]["primaries"]}
    assert len(primaries) > 1, "the primary moved"
    assert full["azimuth"]["digests"]["0001"].keys() == {"0001-001", "0001-002", "0001-003"}
    assert len(set(full["azimuth"]["digests"]["0001"].values())) == 1
    assert (report / "short.html").stat().st_size > 10_000
    assert_nothing_left(short_path)


@pytest.mark.e2e
@pytest.mark.parametrize("name", ["az_drain", "rolling_upgrade", "replicas_under_load"])
def test_planned_operation_scenarios_pass_on_real_processes(short_path: Path, name: str) -> None:
    """No write may be in doubt if the scenario file expects none."""
    done = run(short_path, "scenario", "run", name, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    summary = json.loads(done.stdout)
    assert summary["ok"]
    assert summary["planned_failover_ms"]["each"] or name == "replicas_under_load"
    assert_nothing_left(short_path)


@pytest.mark.e2e
@pytest.mark.parametrize("name", ["scale_out_az_loss", "scale_in_az_loss"])
def test_scaling_during_a_zone_loss_keeps_the_preloaded_keys(short_path: Path, name: str) -> None:
    done = run(short_path, "scenario", "run", name, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "preload" in {check["name"] for check in json.loads(done.stdout)["expectations"]}
    assert_nothing_left(short_path)


@pytest.mark.e2e
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_an_interrupt_leaves_nothing_behind(short_path: Path, number: signal.Signals) -> None:
    path = write(short_path, SHORT.replace("duration_ms = 5000", "duration_ms = 60000") + FULL_DISK)
    child = start(short_path, "scenario", "run", str(path))
    assert child.stderr is not None
    output: list[str] = []
    for line in child.stderr:  # wait until a zone is dead
        output.append(line)
        if "power_cut" in line:
            break
    assert "power_cut" in output[-1], output
    child.send_signal(number)
    out, err = child.communicate(timeout=DEADLINE_S)
    codes = {signal.SIGINT: 130, signal.SIGTERM: 143, signal.SIGKILL: -signal.SIGKILL}
    assert child.returncode == codes[number], (out, err)
    assert_nothing_left(short_path)


@pytest.mark.e2e
def test_parallel_runs_are_reported_individually_and_in_total(short_path: Path) -> None:
    path = write(short_path, SHORT)
    done = run(
        short_path,
        "scenario",
        "run",
        str(path),
        "--times",
        "3",
        "--jobs",
        "2",
        "--report",
        str(short_path / "out"),
    )
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    assert [line.split("  ")[0] for line in lines[:3]] == ["1/3", "2/3", "3/3"]
    assert {line.split(": held; ")[0].split("  ")[1] for line in lines[:3]} == {
        f"short, seed {seed}" for seed in (1, 2, 3)
    }
    assert lines[-1].split()[:3] == ["short", "3", "3"]
    assert {path.name for path in (short_path / "out").glob("*.html")} == {
        "short.html", "short-2.html", "short-3.html",
    }  # fmt: skip
    assert_nothing_left(short_path)


@pytest.mark.e2e
def test_interrupt_ends_all_parallel_runs(short_path: Path) -> None:
    path = write(short_path, SHORT.replace("duration_ms = 5000", "duration_ms = 60000"))
    child = start(short_path, "scenario", "run", str(path), "--times", "3", "--jobs", "2", "--json")
    deadline = time.monotonic() + DEADLINE_S
    while len(list(short_path.glob("azlive-*/ops-*"))) < 8 and time.monotonic() < deadline:
        time.sleep(0.05)  # until the clients of both runs have started
    child.send_signal(signal.SIGINT)
    out, err = child.communicate(timeout=DEADLINE_S)
    assert (child.returncode, out, err.strip()) == (130, "", "")
    assert_nothing_left(short_path)


@pytest.mark.process
def test_impossible_step_is_refused_before_anything_starts(short_path: Path) -> None:
    path = write(short_path, REFUSED, "refused.toml")
    done = run(short_path, "scenario", "run", str(path))
    assert done.returncode == 1
    lines = done.stderr.splitlines()
    assert lines == ["azimuth: refused: line 24: isolate: clients can only be cut off with --netns"]
    assert_nothing_left(short_path)


@pytest.mark.parametrize(
    "words",
    [
        ("scenario", "run"),
        ("scenario", "run", "az_loss", "--all"),
        ("scenario", "run", "az_loss", "--on", "sim", "--netns"),
        ("scenario", "run", "az_loss", "--on", "sim", "--jobs", "2"),
        ("scenario", "run", "az_loss", "--jobs", "0"),
        ("chaos", "--minutes", "0"),
        ("chaos", "--minutes", "nan"),
    ],
)
def test_invalid_arguments_give_a_one_line_usage_error(words: tuple[str, ...]) -> None:
    with pytest.raises(click.UsageError) as caught:
        cli.main(words, standalone_mode=False)
    assert len(caught.value.format_message().splitlines()) == 1


@pytest.mark.nightly
def test_the_same_file_runs_in_the_simulator(short_path: Path) -> None:
    path = write(short_path, SHORT)
    done = run(short_path, "scenario", "run", str(path), "--on", "sim", "--seed", "7", "--json")
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)
    assert (summary["scenario"], summary["on"], summary["seed"], summary["ok"]) == ("short", "sim", 7, True)
    assert summary["acked"] >= 20 and summary["lost"] == 0 and summary["linearizable"] is True


@pytest.mark.e2e
def test_failed_run_keeps_its_logs(short_path: Path) -> None:
    path = write(short_path, SHORT.replace("acked_min = 20", "acked_min = 1000000"))
    done = run(short_path, "scenario", "run", str(path), "--json")
    assert done.returncode == 1
    logs = Path(json.loads(done.stdout)["logs"])
    assert logs.parent == short_path
    assert len(list(logs.glob("*.msgpack"))) >= 4
    assert {path.stem for path in logs.glob("*.log")} >= {"0001-001", "0001-002", "0001-003"}
    shutil.rmtree(logs)
    assert_nothing_left(short_path)


@pytest.mark.e2e
def test_chaos_run_loses_no_write(short_path: Path) -> None:
    done = run(short_path, "chaos", "--minutes", f"{0.2 * slowness():.2f}", "--seed", "1", "--json")
    summary = json.loads(done.stdout)
    assert (done.returncode, summary["lost"], summary["linearizable"], summary["ok"]) == (0, 0, True, True), (
        done.stderr
    )
    assert summary["acked"] > 100
    assert_nothing_left(short_path)


@pytest.mark.e2e
@pytest.mark.skipif(bool(WHY_NO_NAMESPACES), reason=WHY_NO_NAMESPACES)
def test_namespaces_are_removed_even_if_the_run_is_killed(short_path: Path) -> None:
    before = namespaces()
    done = run(short_path, "scenario", "run", str(write(short_path, SHORT)), "--netns", "--json")
    summary = json.loads(done.stdout)
    assert (done.returncode, summary["lost"], summary["ok"]) == (0, 0, True), done.stderr
    assert namespaces() == before
    path = write(short_path, SHORT.replace("duration_ms = 5000", "duration_ms = 60000"))
    child = start(short_path, "scenario", "run", str(path), "--netns")
    assert child.stderr is not None
    assert any("power_cut" in line for line in child.stderr)
    assert namespaces() != before
    child.kill()
    child.communicate(timeout=DEADLINE_S)
    assert_nothing_left(short_path)
    deadline = time.monotonic() + DEADLINE_S
    while namespaces() != before and time.monotonic() < deadline:
        time.sleep(0.1)
    assert namespaces() == before
