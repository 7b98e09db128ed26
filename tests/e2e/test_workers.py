"""Tests that the checkers accept the histories that real client processes record during a zone loss, and
detect removed writes."""

import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.live.clients.oplog import answered_by, read_log
from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.workloads.history import LOST_WRITE, Op, Result
from azimuth.cluster.scenario.workloads.kinds import KINDS
from tests.live.clients.faulty_node import Worker, job, read_history
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def real_job(real: RunningCluster, log: Path, worker: int, **changes: object) -> dict[str, Any]:
    """Return a worker job with one client for each kind of workload."""
    topology = real.launcher.topology
    return job(
        worker=worker,
        via=("cluster", "raw")[worker % 2],
        addresses=[[node.host, node.port] for node in topology.nodes],
        shards={shard.id: [list(pair) for pair in shard.slots] for shard in topology.shards},
        seed=worker,
        clients=[
            {"client": 100 * worker + number, "kind": kind, "ops_per_second": 15, "keys": 2}
            for number, kind in enumerate(KINDS)
        ],
        log=str(log),
        **changes,
    )


@pytest.fixture(scope="module")
def logs(standing_cluster: RunningCluster) -> Iterator[list[Path]]:
    """Run a cluster client and a raw client through the loss of a primary's zone, then read all keys. Yield
    the three logs."""
    real = standing_cluster
    real.renew()
    root = Path(tempfile.mkdtemp(prefix="azlog-"))
    paths = [root / name for name in ("cluster", "raw", "final")]
    workers: list[Worker] = []
    try:
        workers += [Worker.start(real_job(real, paths[number], number)) for number in range(2)]
        wait_until(lambda: all(w.totals["acked"] > 100 for w in workers), "both have worked for a while")
        az = real.az_of(real.primary("0001"))
        real.launcher.kill(real.launcher.nodes_of_az(az))
        before = [worker.totals["acked"] for worker in workers]
        wait_until(
            lambda: all(w.totals["acked"] > 150 + n for w, n in zip(workers, before, strict=True)),
            "both work on without the zone",
        )
        assert [worker.finish() for worker in workers] == [0, 0]
        workers.append(Worker.start(real_job(real, paths[2], 1, mode="final")))
        assert workers[-1].process.wait(timeout=DEADLINE_S) == 0
        yield paths
    finally:
        for worker in workers:
            if worker.process.poll() is None:
                worker.process.kill()
                worker.process.wait(timeout=DEADLINE_S)
        shutil.rmtree(root, ignore_errors=True)


def test_history_of_a_zone_loss_passes_the_checkers(logs: list[Path]) -> None:
    history = read_history(logs)
    assert [str(violation) for violation in check_history(history)] == []
    assert sum(op.result is Result.OK for op in history) > 500


@pytest.mark.parametrize("via", [0, 1])
def test_every_kind_is_acknowledged_on_every_shard(logs: list[Path], via: int) -> None:
    history, shards = read_log(logs[via : via + 1])
    acked = [op for op in history if op.result is Result.OK]
    assert {op.workload for op in acked} == set(KINDS)
    assert {shards[op.number] for op in acked} == {"0001", "0002"}
    assert not any(op.final for op in acked)


def test_the_raw_client_knows_which_node_answered(standing_cluster: RunningCluster, logs: list[Path]) -> None:
    """This holds for every acknowledged operation except broadcasts, which any node accepts. The stock client
    does not report the node."""
    history, shards = read_log(logs[1:2])
    by = answered_by(logs[1:2])
    nodes = {f"{node.host}:{node.port}": node.shard for node in standing_cluster.launcher.topology.nodes}
    acked = [op.number for op in history if op.result is Result.OK and op.workload != "broadcast"]
    assert {nodes[by[number]] == shards[number] for number in acked} == {True}
    assert len({by[number] for number in acked}) >= 3  # each shard's primary, and the one that took over
    of_stock_worker = read_history(logs[:1])
    assert {of_stock_worker[number].workload for number in answered_by(logs[:1])} == {
        "pipeline"
    }  # pipelines always use the raw client


def test_every_final_read_is_answered(logs: list[Path]) -> None:
    finals = read_history(logs[2:])
    assert all(op.final for op in finals)
    answered = {(op.workload, op.key) for op in finals if op.result is Result.OK}
    assert answered == {(op.workload, op.key) for op in finals}
    assert {"register", "list", "counter", "chain", "set", "transaction"} <= {kind for kind, _ in answered}


def acked_write(history: Sequence[Op], kind: str, command: str) -> Op:
    """Return an acknowledged write that the final read of its key shows."""
    shown = {op.key: op.reply for op in history if op.final and op.workload == kind}
    return next(
        op
        for op in history
        if op.workload == kind
        and op.command == command
        and op.result is Result.OK
        and op.argument in shown.get(op.key, [])  # type: ignore[operator]
    )


@pytest.mark.parametrize(("kind", "command"), [("list", "RPUSH"), ("set", "SADD")])
def test_a_write_that_the_final_read_does_not_show_is_found(
    logs: list[Path], kind: str, command: str
) -> None:
    history = read_history(logs)
    gone = acked_write(history, kind, command)
    for op in history:
        if op.key == gone.key and isinstance(op.reply, list):
            op.reply = [value for value in op.reply if value != gone.argument]
    assert LOST_WRITE in {violation.kind for violation in check_history(history)}


@pytest.mark.parametrize(("kind", "command"), [("list", "RPUSH"), ("set", "SADD")])
def test_a_write_that_the_log_does_not_have_is_found(logs: list[Path], kind: str, command: str) -> None:
    history = read_history(logs)
    gone = acked_write(history, kind, command)
    without = [op for op in history if op is not gone]
    assert any(violation.key == gone.key for violation in check_history(without))
