"""The proof worker reports no loss on a healthy server, and detects every loss that a test injects."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import IO, Any

import pytest
import redis

from azimuth.cluster.live.bench.baselines import free_ports
from azimuth.cluster.live.clients.demo_check import Op, Outcome
from azimuth.cluster.proof_keys import PREFIX, TTL_S, VERIFIABLE_S, is_proof_key
from azimuth.cluster.service.console import proof_worker
from azimuth.cluster.service.console.proof import Proof
from azimuth.cluster.service.console.proof_worker import Round, Tally
from azimuth.cluster.system.valkey.binary import find_engine
from tests.service.console.servers import answers
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.process


@pytest.fixture(scope="module", params=[pytest.param("one server", marks=pytest.mark.nightly), "a cluster"])
def server(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Any]:
    """Yield a client of a stock Valkey, whose data the tests can tamper with."""
    (port, bus), tmp_path = free_ports(2), tmp_path_factory.mktemp("valkey")
    alone = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(tmp_path)]
    cluster = ["--cluster-enabled", "yes", "--cluster-port", str(bus), "--cluster-announce-ip", "127.0.0.1"]
    is_cluster = request.param == "a cluster"
    server = subprocess.Popen(
        [find_engine(None), *alone, *(cluster if is_cluster else [])], stdout=subprocess.DEVNULL
    )
    client = redis.Redis(port=port, decode_responses=True)
    try:
        wait_until(lambda: answers(client), "the server answers")
        if is_cluster:
            client.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16_383)
            wait_until(lambda: client.execute_command("CLUSTER INFO")["cluster_state"] == "ok", "it serves")
        yield client
    finally:
        client.close()
        server.kill()
        server.wait()


@pytest.fixture
def valkey(server: Any) -> Any:
    server.execute_command("ACL SETUSER", "default", "on", "nopass", "+@all")
    server.flushall()
    return server


def job_for(valkey: Any, pause_ms: int = 5, **options: str) -> str:
    port = valkey.connection_pool.connection_kwargs["port"]
    is_plain = not valkey.info("cluster")["cluster_enabled"]
    job = {
        "run": "test", "worker": 0, "plain": is_plain, "options": options, "pause_ms": pause_ms,
        "addresses": [["127.0.0.1", port]], "shards": {"0001": [[0, 16_383]]},
    }  # fmt: skip
    return json.dumps(job) + "\n"


@contextmanager
def proving(valkey: Any) -> Iterator[tuple[Iterator[dict[str, Any]], IO[str]]]:
    """Run the proof worker, and yield its reports and its standard input. The worker removes its keys at the
    end."""
    command = [sys.executable, "-P", "-m", "azimuth.cluster.service.console.proof_worker"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None and process.stdout is not None
        send_job(process.stdin, job_for(valkey))
        try:
            yield map(json.loads, process.stdout), process.stdin
        finally:
            process.stdin.close()
            process.stdout.read()


def send_job(prover: IO[str], job: str) -> None:
    prover.write(job)
    prover.flush()


def until(
    reports: Iterator[dict[str, Any]], name: str, meanwhile: Callable[[], object] = bool
) -> dict[str, Any]:
    """Return the first report in which `name` is non-zero, calling `meanwhile` after each other report."""
    deadline = time.monotonic() + DEADLINE_S
    for report in reports:
        if report[name]:
            return report
        meanwhile()
        assert time.monotonic() < deadline, f"no {name} in {report}"
    raise AssertionError("it ended")


def test_healthy_server_loses_nothing_and_keys_are_removed(valkey: Any) -> None:
    with proving(valkey) as (reports, _):
        report = until(reports, "checked")
        assert (report["lost"], report["duplicated"], report["ghosts"]) == (0, 0, 0)
        # A report has latencies only if a write was acknowledged since the previous report.
        wait_until(lambda: (next(reports)["latency_ms"][0] or 0) > 0, "a report has a positive latency")
        wait_until(lambda: valkey.dbsize() > 0, "there is something to remove")
    assert valkey.keys() == []


def test_shard_is_unread_from_a_failed_command_until_it_is_read_back(valkey: Any) -> None:
    with proving(valkey) as (reports, _):
        next(report for report in reports if report["checked"] and not report["unread_shards"])
        valkey.execute_command("ACL SETUSER", "default", "-@read", "-@write", "-@scripting")
        assert until(reports, "unread_shards")["unread_shards"] == ["0001"]
        valkey.execute_command("ACL SETUSER", "default", "+@all")
        next(report for report in reports if not report["unread_shards"])


@pytest.mark.parametrize("is_readable", [True, False])
def test_writes_that_a_stopped_worker_could_not_read_are_unverified(valkey: Any, is_readable: bool) -> None:
    reports: list[dict[str, Any]] = []
    proof = Proof(reports.append)
    try:
        proof.run(json.loads(job_for(valkey, pause_ms=90)))  # a round lasts longer than the test
        wait_until(lambda: bool(reports and reports[-1]["acked"]), "a write is acknowledged")
        if not is_readable:
            valkey.execute_command("ACL SETUSER", "default", "-@read")
        proof.stop()
        stopped = len(reports)
        proof.run(json.loads(job_for(valkey)))
        wait_until(lambda: len(reports) > stopped, "the next worker reports")
        assert (reports[stopped]["unverified"] == 0) == is_readable
    finally:
        valkey.execute_command("ACL SETUSER", "default", "+@all")
        proof.stop()


def test_deleted_key_counts_as_lost(valkey: Any) -> None:
    with proving(valkey) as (reports, _):
        report = until(reports, "lost", lambda: delete_one(valkey))
        assert "azimuth-proof" in report["findings"][0]


def delete_one(valkey: Any) -> bool:
    key = next(valkey.scan_iter(f"{PREFIX}*:string:*", count=1000), None)
    return key is not None and bool(valkey.delete(key))


def test_repeated_write_counts_as_duplicated(valkey: Any) -> None:
    with proving(valkey) as (reports, _):
        assert until(reports, "duplicated", lambda: repeat_one(valkey))["lost"] == 0


def repeat_one(valkey: Any) -> bool:
    """Duplicate the last element of a list, as if a client had resent its RPUSH."""
    key = next(valkey.scan_iter(f"{PREFIX}*:list:*", count=1000), None)
    return key is not None and bool(valkey.eval(REPEAT, 1, key))


REPEAT = "return redis.call('RPUSHX', KEYS[1], redis.call('LINDEX', KEYS[1], -1) or '')"


def test_idle_pause_is_not_a_gap_and_ends_with_a_new_job(valkey: Any) -> None:
    with proving(valkey) as (reports, prover):
        until(reports, "acked")

        def now() -> dict[str, Any]:
            send_job(prover, job_for(valkey, pause_ms=3_600_000))
            return next(reports)

        wait_until(lambda: [now()["gaps_ms"] for _ in range(50)] == [{"0001": 0}] * 50, "it rests")
        before = now()["acked"]
        send_job(prover, job_for(valkey))
        wait_until(lambda: next(reports)["acked"] > before + 1, "it writes again")


def test_login_failure_is_reported_and_a_new_job_supplies_credentials(valkey: Any) -> None:
    with proving(valkey) as (reports, prover):
        until(reports, "checked")
        valkey.acl_setuser("prover", enabled=True, passwords=["+secret"], keys=["*"], commands=["+@all"])
        # The test's own connection stays open
        valkey.acl_setuser("default", enabled=False, reset_passwords=True)
        valkey.client_kill_filter(_type="normal", skipme=True)
        report = until(reports, "denied")
        assert (report["denied"], report["trouble"], report["gaps_ms"]) == ("login", "", {})
        denied_at = time.time()
        send_job(prover, job_for(valkey, username="prover", password="secret"))
        before = next(reports)["checked"]
        report = next(report for report in reports if report["checked"] > before and not report["denied"])
        gap = report["last_gap"]
        assert not gap or not gap["ended_at"] - gap["ms"] / 1000 < denied_at < gap["ended_at"]
        assert report["lost"] == 0


def test_every_key_of_a_killed_worker_expires(valkey: Any) -> None:
    command = [sys.executable, "-P", "-m", "azimuth.cluster.service.console.proof_worker"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as process:
        assert process.stdin is not None
        send_job(process.stdin, job_for(valkey, pause_ms=50))
        wait_until(lambda: valkey.keys("*:counter:*"), "every type was written")
        process.kill()
    keys = valkey.keys()
    assert {valkey.type(key) for key in keys} == {"string", "list", "hash", "zset"}
    assert all(is_proof_key(key.encode()) and VERIFIABLE_S < valkey.ttl(key) <= TTL_S for key in keys)


def test_user_who_may_not_set_an_expiry_writes_nothing(valkey: Any) -> None:
    valkey.execute_command("ACL SETUSER", "default", "-expire")
    with proving(valkey) as (reports, _):
        report = until(reports, "denied")
        assert (report["denied"], report["acked"], report["in_doubt"]) == ("permission", 0, 0)
        assert valkey.keys() == []


@pytest.mark.parametrize(
    ("written_after_s", "read_after_s", "evicts", "found", "expected"),
    [
        (1, 2, False, [], (2, 0)),
        (1, VERIFIABLE_S - 1, False, [], (2, 0)),
        (1, TTL_S, False, [], (0, 2)),  # the key has expired during a long outage
        (1, TTL_S, False, ["a"], (1, 0)),  # expiry removes no single element
        (1, TTL_S, False, ["a", "b"], (0, 0)),
        (TTL_S, TTL_S, False, ["b"], (0, 2)),  # the machine slept between the two writes
        (1, 2, True, [], (0, 2)),
    ],
)
def test_missing_write_is_lost_unless_expiry_or_eviction_explains_it(
    monkeypatch: pytest.MonkeyPatch,
    written_after_s: int,
    read_after_s: int,
    evicts: bool,
    found: list[str],
    expected: tuple[int, int],
) -> None:
    clock = SimpleNamespace(time=lambda: 0.0, monotonic=time.monotonic)
    monkeypatch.setattr(proof_worker, "time", clock)
    tally = Tally()
    job = {"run": "test", "worker": 0, "addresses": [], "shards": {"0001": [[0, 16_383]]}}
    this = Round(job, "0001", 1, tally)
    this.record("0001", Op("list", "key", "a", "", Outcome.OK, reply=1), 0, 1)
    clock.time = lambda: written_after_s
    this.record("0001", Op("list", "key", "b", "", Outcome.OK, reply=2), 1, 2)
    clock.time = lambda: read_after_s
    this.judge({("list", "key"): found}, lambda: evicts)
    assert (tally.lost, tally.unverified) == expected
    assert (tally.checked, bool(tally.findings)) == (2 - tally.unverified, bool(tally.lost))
