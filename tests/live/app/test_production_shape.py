"""`azimuth scenario run --app` with shards, a router, TLS and the program's own access string."""

import json
import shlex
import subprocess
import sys

import pytest

from tests.support.programs import AZIMUTH

pytestmark = pytest.mark.e2e

SCENARIO = """
title = "As in production"
story = "Short, for tests."
duration_ms = 6000
[raft]
election_timeout_ms = [1000, 2000]
[cluster]
shards = 2
[[workloads]]
kind = "set"
clients = 2
ops_per_second = 20
keys = 2
[expect]
acked_min = 0  # on a busy machine, the router may be down until the end
"""
PROGRAM = """
import os, sys, time, redis
from redis.backoff import NoBackoff
from redis.retry import Retry
options = {"ssl_ca_certs": os.environ["AZIMUTH_CA_FILE"]} if "AZIMUTH_CA_FILE" in os.environ else {}
options |= {"socket_timeout": float(sys.argv[2]), "retry": Retry(NoBackoff(), 0)}
db = redis.from_url(os.environ["AZIMUTH_URL"], **options)
once = "if redis.call('SADD', KEYS[2], ARGV[1]) == 1 then redis.call('INCR', KEYS[1]) end return 1"
script = db.register_script(once if sys.argv[1] == "idempotent" else "return redis.call('INCR', KEYS[1])")
turn = 0
while not os.path.exists(os.environ["AZIMUTH_DONE_FILE"]):
    turn += 1
    for key in ("app:{a}", "app:{b}"):  # one in each shard
        while True:
            try:
                script([key, key + ":turns"], [turn])
                break
            except (redis.ConnectionError, redis.TimeoutError):
                time.sleep(0.05)
    time.sleep(0.02)
assert db.mget("app:{a}", "app:{b}") == [b"%d" % turn] * 2, "counted twice"
"""
FORBIDDEN = """
import os, redis
db = redis.from_url(os.environ["AZIMUTH_URL"], ssl_ca_certs=os.environ["AZIMUTH_CA_FILE"])
try:
    db.get("other")
except redis.exceptions.NoPermissionError as error:
    print(error)
"""
SILENT_ROUTER = 'steps = [{at_ms = 500, action = "kill", target = "router", silent = true, for_ms = 500}]'


def run(directory, steps, *options, program=("idempotent", "3"), tables=""):
    (directory / "shape.toml").write_text(steps + SCENARIO + tables)
    (directory / "program.py").write_text(PROGRAM)
    command = shlex.join([sys.executable, "program.py", *program])
    argv = [
        *AZIMUTH,
        "scenario",
        "run",
        "shape.toml",
        "--json",
        "--report",
        "out",
        "--app",
        command,
        *options,
    ]
    done = subprocess.run(argv, cwd=directory, capture_output=True, text=True, timeout=800)
    assert done.stdout and "Traceback" not in done.stderr, done.stderr
    return json.loads(done.stdout)


def unmet(result):
    return {check["name"]: check["found"] for check in result["expectations"] if not check["met"]}


def test_program_with_tls_and_its_own_access_string_survives_the_router(tmp_path):
    check = shlex.join([sys.executable, "-c", FORBIDDEN])
    result = run(tmp_path, SILENT_ROUTER, "--tls", "--access", "~app:* +@all -@dangerous", "--check", check)
    assert (result["result"], unmet(result)) == ("held", {})
    app = result["application"]
    assert "No permissions" in app["check"]["output"]
    assert app["unanswered"] and app["handled_error_codes"]["NOSCRIPT"] and not app["errors"]


def test_silent_death_of_the_router_reveals_a_retry_that_is_not_idempotent(tmp_path):
    result = run(tmp_path, SILENT_ROUTER, program=("increments", "3"))
    assert result["result"] == "broken" and "counted twice" in result["application"]["output"]


def test_fault_reaches_a_shard_whose_primary_has_left_the_zone_of_the_program(tmp_path):
    steps = """steps = [
        {at_ms = 0, action = "transfer", target = "shard:0002"},
        {when = "operations_done", after_ms = 500, action = "kill", target = "primary_az:app"},
        {when = "primary_moved", after_ms = 500, action = "start", target = "same"},
    ]"""
    tables = "app_errors_max = 0\n[router]\nprimary_wait_ms = 30000"
    result = run(tmp_path, steps, program=("idempotent", "60"), tables=tables)
    assert (result["result"], unmet(result)) == ("held", {})
    steps = json.loads((tmp_path / "out" / "shape.json").read_text())["steps"]
    assert steps[1]["hit"] == ["0001", "0002"]


def test_router_that_is_restarted_while_all_nodes_are_dead_serves_after_their_return(tmp_path):
    steps = """steps = [
        {at_ms = 500, action = "kill", target = "all"},
        {when = "previous_done", action = "restart", target = "router"},
        {when = "previous_done", after_ms = 500, action = "start", target = "all"},
    ]"""
    (tmp_path / "outage.toml").write_text(steps + SCENARIO)
    argv = [*AZIMUTH, "scenario", "run", "outage.toml", "--json", "--report", "out"]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["result"] == "held"
