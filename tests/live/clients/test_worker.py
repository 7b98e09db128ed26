"""Tests of a live run's client processes: their startup, their shutdown, and the contents of their logs."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.live.clients.oplog import read_log
from azimuth.cluster.live.clients.worker import BadJob, Job, Scene
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import ShardId
from tests.live.clients.faulty_node import COMMAND, FakeNode, Worker, in_turn, job, read_history
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    "changes",
    [
        {"via": "pigeon"},
        {"mode": "play"},
        {"addresses": []},
        {"addresses": [["127.0.0.1", "x"]]},
        {"shards": {}},
        {"clients": []},
        {"clients": [{"client": 0, "kind": "dance", "ops_per_second": 20, "keys": 2}]},
        {"clients": [{"client": 0, "kind": "register", "ops_per_second": 0, "keys": 2}]},
        {"clients": [{"client": 0, "kind": "register", "keys": 2}]},
        {"clients": [{"client": 0, "kind": "set", "ops_per_second": 1, "keys": 2, "shards": ["0009"]}]},
        {"seed": None},
    ],
)
def test_invalid_job_is_rejected_when_parsed(changes: dict[str, object]) -> None:
    Job.parse(json.dumps(job()).encode())
    with pytest.raises(BadJob):
        Job.parse(json.dumps(job(**changes)).encode())


def test_worker_with_an_invalid_job_prints_one_line_and_exits_with_2(tmp_path: Path) -> None:
    taken = tmp_path / "log"
    taken.write_bytes(b"")
    for line in (b"", b"{\n", json.dumps(job(log=str(taken))).encode() + b"\n"):
        done = subprocess.run(COMMAND, input=line, capture_output=True, check=False)
        assert done.returncode == 2
        assert len(done.stderr.decode().splitlines()) == 1, done.stderr
    assert taken.read_bytes() == b""


def test_values_stay_unique_when_a_worker_restarts() -> None:
    slots = {ShardId("0001"): [(0, 8000)], ShardId("0002"): [(8001, 16383)]}
    scenes = [Scene(0, slots), Scene(1, slots)]
    time.sleep(0.002)  # no process restarts faster than this
    scenes.append(Scene(0, slots))
    values = [scene.unique() for scene in scenes for _ in range(50)]
    assert len(set(values)) == 150
    assert key_slot(scenes[0].tags[ShardId("0001")].encode()) <= 8000
    assert key_slot(scenes[0].tags[ShardId("0002")].encode()) > 8000


@pytest.fixture
def start_worker(tmp_path: Path) -> Iterator[Callable[[dict[str, Any]], Worker]]:
    with ExitStack() as stack:

        def start(task: dict[str, Any]) -> Worker:
            worker = Worker.start(task)
            stack.callback(end, worker)
            return worker

        def end(worker: Worker) -> None:
            if worker.process.poll() is None:
                worker.process.kill()
            worker.process.wait(timeout=DEADLINE_S)

        yield start


StartWorker = Callable[[dict[str, Any]], Worker]


def fake_job(node: FakeNode, log: Path, **changes: object) -> dict[str, Any]:
    clients = [{"client": n, "kind": "set", "ops_per_second": 100, "keys": 2} for n in range(2)]
    return job(addresses=[list(node.address)], clients=clients, log=str(log), **changes)


def serve_sets(command: list[bytes]) -> bytes:
    return b":1\r\n" if command[0] == b"SADD" else b"*0\r\n"


def test_a_worker_ends_when_its_stdin_is_closed(
    node: FakeNode, start_worker: StartWorker, tmp_path: Path
) -> None:
    node.behaviour = serve_sets
    worker = start_worker(fake_job(node, tmp_path / "log"))
    wait_until(lambda: worker.totals["acked"] > 5, "something is acknowledged")
    assert worker.finish() == 0
    history = read_history([worker.log])
    assert all(op.result is Result.OK for op in history)  # operations in flight were allowed to finish
    assert len(history) == len(node.seen)
    wait_until(lambda: worker.totals["acked"] == len(history), "the last totals are told")


def test_operations_are_on_disk_before_they_are_sent(
    node: FakeNode, start_worker: StartWorker, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    missing: list[bytes] = []

    def check(command: list[bytes]) -> bytes:
        if command[0] == b"SADD" and command[2].decode() not in {op.argument for op in read_history([log])}:
            missing.append(command[2])
        return serve_sets(command)

    node.behaviour = check
    worker = start_worker(fake_job(node, log))
    wait_until(lambda: worker.totals["acked"] > 30, "some are acknowledged")
    assert worker.finish() == 0
    assert missing == []


def test_log_of_a_killed_worker_has_every_acknowledged_operation(
    node: FakeNode, start_worker: StartWorker, tmp_path: Path
) -> None:
    answered: list[str] = []

    def note(command: list[bytes]) -> bytes:
        if command[0] == b"SADD":
            answered.append(command[2].decode())
        return serve_sets(command)

    node.behaviour = note
    worker = start_worker(fake_job(node, tmp_path / "log"))
    wait_until(lambda: worker.totals["acked"] > 20, "some are acknowledged")
    worker.process.kill()
    worker.process.wait(timeout=DEADLINE_S)
    reported = worker.totals["acked"]
    history = read_history([worker.log])
    assert sum(op.result is Result.OK for op in history) >= reported
    # Only each client's last operation may lack an end record, and every answered write is in the log.
    for client in (0, 1):
        assert all(op.result is Result.OK for op in [op for op in history if op.client == client][:-1])
    assert set(answered) <= {op.argument for op in history}


def test_a_worker_ends_with_its_parent(node: FakeNode, tmp_path: Path) -> None:
    """The worker exits even if another process, here the test, keeps its stdin open."""
    node.behaviour = serve_sets
    reading, writing = os.pipe()
    parent = (
        "import subprocess, sys, time\n"
        "child = subprocess.Popen(sys.argv[1:], stdin=0, stdout=subprocess.DEVNULL)\n"
        "print(child.pid, flush=True)\n"
        "time.sleep(600)\n"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", parent, *COMMAND],
        stdin=reading,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdout is not None
    child = int(process.stdout.readline())
    try:
        os.write(writing, json.dumps(fake_job(node, tmp_path / "log")).encode() + b"\n")
        wait_until(lambda: len(node.seen) > 5, "it works")
        process.kill()
        process.wait(timeout=DEADLINE_S)
        wait_until(lambda: not is_running(child), "it has ended")
    finally:
        if process.poll() is None:
            process.kill()
            process.wait(timeout=DEADLINE_S)
        if is_running(child):
            os.kill(child, signal.SIGKILL)
        for end in (reading, writing):
            os.close(end)


def is_running(pid: int) -> bool:
    """Return whether a process that is not a child of this one is running. A zombie does not count."""
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text(encoding="utf-8")
    except FileNotFoundError, ProcessLookupError:
        return False


def test_worker_does_not_block_when_its_stdout_is_not_read(node: FakeNode, tmp_path: Path) -> None:
    node.behaviour = serve_sets
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    try:
        while True:
            os.write(writing, b"x" * 4096)
    except BlockingIOError:
        os.set_blocking(writing, True)  # the pipe is full, so the next write would block forever
    process = subprocess.Popen(COMMAND, stdin=subprocess.PIPE, stdout=writing)
    os.close(writing)
    try:
        assert process.stdin is not None
        process.stdin.write(json.dumps(fake_job(node, tmp_path / "log")).encode() + b"\n")
        process.stdin.flush()
        wait_until(lambda: len(node.seen) > 60, "it works")
        process.stdin.close()
        assert process.wait(timeout=DEADLINE_S) == 0
    finally:
        os.close(reading)
        if process.poll() is None:
            process.kill()
            process.wait(timeout=DEADLINE_S)


def test_a_worker_that_cannot_write_its_log_sends_nothing_more(node: FakeNode, tmp_path: Path) -> None:
    node.behaviour = serve_sets
    limited = ["bash", "-c", 'ulimit -f 4; trap "" XFSZ; exec "$@"', "bash", *COMMAND]
    process = subprocess.Popen(limited, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    log = tmp_path / "log"
    try:
        assert process.stdin is not None
        process.stdin.write(json.dumps(fake_job(node, log)).encode() + b"\n")
        process.stdin.flush()
        assert process.wait(timeout=DEADLINE_S) == 1
        assert process.stderr is not None
        assert b"cannot write the operation log" in process.stderr.read()
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate(timeout=DEADLINE_S)
    begun = read_history([log])
    values = [command[2].decode() for command in node.seen if command[0] == b"SADD"]
    assert set(values) <= {op.argument for op in begun}
    assert len(begun) >= len(node.seen)


def wait_for_each_client(worker: Worker) -> None:
    """Wait until each of the worker's two clients has logged 40 operations.

    The worker's totals are not enough, because one client can reach them while the other is delayed.
    """

    def has_enough() -> bool:
        clients = [op.client for op in read_history([worker.log])]
        return min(clients.count(0), clients.count(1)) >= 40

    wait_until(lambda: worker.totals["acked"] > 0, "the worker has created its log")
    wait_until(has_enough, "each client has logged 40 operations")


def test_client_can_be_restricted_to_one_shard(
    node: FakeNode, start_worker: StartWorker, tmp_path: Path
) -> None:
    node.behaviour = serve_sets
    task = fake_job(node, tmp_path / "log", shards={"0001": [[0, 8000]], "0002": [[8001, 16383]]})
    task["clients"][0]["shards"] = ["0002"]
    worker = start_worker(task)
    wait_for_each_client(worker)
    assert worker.finish() == 0
    history, shards = read_log([worker.log])
    assert {shards[op.number] for op in history if op.client == 0} == {"0002"}
    assert {shards[op.number] for op in history if op.client == 1} == {"0001", "0002"}


def test_client_can_be_restricted_to_reads(node: FakeNode, start_worker: StartWorker, tmp_path: Path) -> None:
    node.behaviour = serve_sets
    task = fake_job(node, tmp_path / "log")
    task["clients"][0]["reads_only"] = True
    worker = start_worker(task)
    wait_for_each_client(worker)
    assert worker.finish() == 0
    history, _ = read_log([worker.log])
    assert {op.command for op in history if op.client == 0} == {"SMEMBERS"}
    assert {op.command for op in history if op.client == 1} == {"SADD", "SMEMBERS"}


def test_final_reads_are_retried_until_each_succeeds(
    node: FakeNode, start_worker: StartWorker, tmp_path: Path
) -> None:
    node.behaviour = in_turn(
        b"-CLUSTERDOWN a\r\n", None, b"*1\r\n$1\r\nx\r\n", b"-INDOUBT b\r\n", b"*1\r\n$1\r\ny\r\n"
    )
    worker = start_worker(fake_job(node, tmp_path / "log", mode="final"))
    assert worker.process.wait(timeout=DEADLINE_S) == 0
    history = read_history([worker.log])
    assert all(op.final and op.command == "SMEMBERS" for op in history)
    assert [op.result.value for op in history] == ["fail", "doubt", "ok", "doubt", "ok"]
    assert [op.reply for op in history if op.result is Result.OK] == [["x"], ["y"]]
    assert len({op.key for op in history}) == 2


def test_final_reads_that_keep_failing_time_out(
    node: FakeNode, start_worker: StartWorker, tmp_path: Path
) -> None:
    node.behaviour = lambda command: b"-CLUSTERDOWN a\r\n"
    worker = start_worker(fake_job(node, tmp_path / "log", mode="final", final_timeout_s=0.5))
    assert worker.process.wait(timeout=DEADLINE_S) == 3
    wait_until(lambda: worker.totals.get("unread") == 2, "it says how many it could not read")
    assert all(op.result is Result.FAIL for op in read_history([worker.log]))
