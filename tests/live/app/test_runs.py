"""`azimuth scenario run --app` on real nodes, with programs that deserve each of the three results."""

import json
import shlex
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from tests.support.programs import AZIMUTH

pytestmark = pytest.mark.e2e
DEADLINE_S = 800.0

SCENARIO = """
title = "A zone is killed"
story = "Short, for tests."
duration_ms = 3000

[cluster]
shards = 1

[[workloads]]
kind = "set"
clients = 2
ops_per_second = 30
keys = 2

[[steps]]
at_ms = 500
action = "kill"
target = "primary_az:0001"

[[steps]]
when = "primary_moved"
after_ms = 1000
action = "start"
target = "same"
"""

CONNECT = """
import os, sys, time, redis
url, done = os.environ["AZIMUTH_URL"], lambda: os.path.exists(os.environ["AZIMUTH_DONE_FILE"])
options = {"ssl_ca_certs": os.environ["AZIMUTH_CA_FILE"]} if url.startswith("rediss") else {}
kind = redis.Redis if "plain" in sys.argv else redis.RedisCluster
db = kind.from_url(url, socket_timeout=10, **options)
"""
PROGRAMS = {
    "write": """
db.flushall()
count = 0
while not done():
    try:
        db.sadd("orders", count)
        count += 1
    except (redis.RedisError, redis.exceptions.RedisClusterException):
        pass
    time.sleep(0.01)
print("<b>wrote</b>", count)
open("count", "w").write(str(count))
""",
    "count": """
count = 0
while not done():
    count += 1
    assert db.incr(f"count:{count % 2}") == (count + 1) // 2
""",
    "verify": """
assert {int(each) for each in db.smembers("orders")} >= set(range(int(open("count").read())))
db.flushall()
""",
    "ping": """
while not done():
    try:
        db.ping()
    except (redis.RedisError, redis.exceptions.RedisClusterException):
        pass
    time.sleep(0.05)
""",
    "flush": """
while not done():
    try:
        db.flushall()
    except (redis.RedisError, redis.exceptions.RedisClusterException):
        pass
    time.sleep(0.3)
""",
    "expire": """
while not done():
    try:
        for key in db.keys():
            db.pexpire(key, 1)
    except (redis.RedisError, redis.exceptions.RedisClusterException):
        pass
    time.sleep(0.1)
""",
    "rare_incr": """
db = kind.from_url(url, socket_timeout=2)
while not done():
    try:
        db.incr("count")
        time.sleep(5)
    except redis.RedisError:
        time.sleep(0.05)
""",
    "hung_thread": """
import threading
def work(timeout_s):
    db = kind.from_url(url, socket_timeout=timeout_s)
    while not done():
        try:
            db.set("a", 1)
        except redis.RedisError:
            pass
        time.sleep(0.02)
threading.Thread(target=work, args=[None], daemon=True).start()
work(2)
""",
    "write_once": 'db.set("a", 1)',
    "write_once_and_wait": 'db.set("a", 1)\nwhile not done(): time.sleep(0.05)',
}


def python(name, *arguments):
    return shlex.join([sys.executable, f"{name}.py", *arguments])


@pytest.fixture
def run(tmp_path):
    (tmp_path / "kill.toml").write_text(SCENARIO)
    for name, text in PROGRAMS.items():
        (tmp_path / f"{name}.py").write_text(CONNECT + text)

    def run(*options):
        argv = [*AZIMUTH, "scenario", "run", "kill.toml", "--json", "--report", "out", *options]
        done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.stdout, done.stderr
        result = json.loads(done.stdout)
        assert done.returncode == (0 if result["result"] == "held" else 1)
        return result

    return run


def unmet(result):
    return {each["name"]: each["result"] for each in result["expectations"] if not each["met"]}


@pytest.mark.feature("use/testing-your-app")
def test_a_program_that_works_through_a_zone_loss_holds(run, tmp_path):
    result = run(
        "--app", python("write"), "--check", python("verify"), "--junit", "junit.xml", "--history", "h"
    )
    assert (result["result"], unmet(result)) == ("held", {})
    app, written = result["application"], int((tmp_path / "count").read_text())
    assert app["answered"] == written + 1, "FLUSHALL and the writes, and none of the scenario's clients"
    assert (app["output"], app["check"]["exit_code"]) == (f"<b>wrote</b> {written}\n", 0)
    assert result["failovers"] >= 1 and result["checked_writes"] > 0
    report = json.loads((tmp_path / "out" / "kill.json").read_text())
    assert 0 < sum(report["application"]["timeline"]["answered"]) <= written
    page = (tmp_path / "out" / "kill.html").read_text()
    assert f"&lt;b&gt;wrote&lt;/b&gt; {written}" in page and "Your program: commands per second" in page
    junit = ElementTree.parse(tmp_path / "junit.xml").getroot()
    assert (junit.get("tests"), junit.get("failures")) == (str(len(result["expectations"]) + 1), "0")
    events = [json.loads(line) for line in (tmp_path / "h").read_text().splitlines()]
    assert sum(event["type"] == "ok" and not event["final"] for event in events) == result["acked"]
    assert [event["f"] for event in events if event["process"] == "nemesis"] == ["kill", "start"]


def test_a_program_that_is_idle_during_the_faults_is_not_verified(run):
    result = run("--plain", "--tls", "--users", "--app", python("write_once_and_wait", "plain"))
    assert (result["result"], unmet(result)) == ("not_verified", {"app_traffic": "not_verified"})
    assert (result["application"]["answered"], result["application"]["exit_code"]) == (1, 0)


@pytest.mark.parametrize(
    "options",
    [
        ("--app", "true"),
        ("--app", "sleep 600", "--app-timeout", "1"),
        ("--app", python("ping"), "--app-timeout", "5"),
        ("--app", python("write_once")),
        ("--app", f"{python('write')} &"),
    ],
    ids=["exits", "never connects", "only connects", "ends early", "in the background"],
)
def test_a_program_that_was_not_tested_is_not_verified(run, options):
    result = run(*options)
    assert (result["result"], unmet(result)["app_traffic"]) == ("not_verified", "not_verified")


@pytest.mark.parametrize(
    ("name", "reason"), [("rare_incr", "no reply to INCRBY was dropped"), ("hung_thread", "needs a timeout")]
)
def test_a_mistake_that_the_exit_code_hides_is_not_verified(run, tmp_path, name, reason):
    scenario = SCENARIO.replace("3000", "14000").replace("at_ms = 500", "at_ms = 3200\nsilent = true")
    (tmp_path / "kill.toml").write_text(scenario.replace("after_ms = 1000", "after_ms = 3000"))
    result = run("--plain", "--app", python(name, "plain"))
    assert unmet(result) == {"app_traffic": "not_verified"}
    assert any(reason in each["found"] for each in result["expectations"])


def test_a_check_that_was_not_run_is_not_verified(run):
    assert unmet(run("--app", "true", "--check", "true"))["app_check"] == "not_verified"


def test_a_program_that_deletes_all_keys_leaves_loss_not_verified(run):
    result = run("--app", python("flush"))
    assert (result["result"], result["checked_writes"]) == ("not_verified", 0)
    assert any("FLUSHALL" in each["found"] for each in result["expectations"])


def test_a_program_that_expires_all_keys_leaves_loss_not_verified(run):
    result = run("--plain", "--app", python("expire", "plain"))
    assert (result["result"], result["lost"], unmet(result)["lost"]) == ("not_verified", 0, "not_verified")


def test_limits_on_the_program_are_checked(run, tmp_path):
    limits = "[expect]\napp_pause_ms_max = 0\napp_errors_max = 0\napp_failovers_min = 1\n"
    (tmp_path / "kill.toml").write_text(SCENARIO + limits)
    assert unmet(run("--app", python("write"))) == {"app_pause_ms_max": "broken", "app_errors_max": "broken"}


@pytest.mark.parametrize(
    ("options", "name"),
    [
        (("--app", "no-such-program"), "app_exit"),
        (("--app", f"{python('write')}; exit 3"), "app_exit"),
        (("--app", f"trap '' TERM; {python('write')}; yes", "--app-timeout", "10"), "app_exit"),
        (("--app", python("write"), "--check", "false", "--tls", "--users"), "app_check"),
    ],
    ids=["not found", "fails", "hangs", "check fails"],
)
def test_a_failing_program_or_check_breaks_the_run(run, options, name):
    result = run(*options)
    assert (result["result"], unmet(result)[name]) == ("broken", "broken")


def test_program_without_cluster_support_or_error_handling_passes_through_a_router(run):
    result = run("--app", python("count", "plain"), "--router", "--tls", "--users")
    assert unmet(result) == {}
