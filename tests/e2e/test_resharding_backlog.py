"""A BullMQ queue is one hash tag, so its whole backlog moves at once while its workers run scripts."""

import json
import os
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from azimuth.cluster.shard.routing.slots import key_slot
from tests.support.programs import AZIMUTH, azimuth_json
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not shutil.which("npm"), reason="needs node and npm"),
]
QUEUE = "{a}"
BACKLOG = 100_000
STEP_S = 600


@contextmanager
def started(argv, **options):
    with subprocess.Popen(argv, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def rebalance_with_zone_kill(cluster, *options):
    """Rebalance, kill the zone of the first shard's primary during the copy, and check that jobs still
    run."""

    def is_copying():
        assert command.poll() is None, "the command has ended before the kill"
        return any(0 < it["copied_bytes"] < it["total_bytes"] / 2 for it in cluster.overview()["moves"])

    def jobs_added():
        return int(cluster.try_until_acked(client, "GET", f"bull:{QUEUE}:id"))

    az = cluster.az_of(cluster.primary("0001"))
    words = ["slots", "rebalance", "--max-rate", "5mb", *options, "--dir", cluster.launcher.directory]
    with started([*AZIMUTH, *words]) as command:
        wait_until(is_copying, "the backlog is being copied")
        cluster.kill_az(az)
        assert command.wait(STEP_S) == 0
    cluster.start_az(az)
    cluster.wait_caught_up()
    with cluster.client() as client:
        before = jobs_added()
        wait_until(lambda: jobs_added() > before, "the worker runs jobs")


def test_no_job_is_lost_in_a_scale_out_and_a_scale_in_with_a_zone_kill_in_each(make_cluster, tmp_path):
    assert key_slot(QUEUE.encode()) >= 8192, "the queue must be in the half that moves"
    for name in ("package.json", "package-lock.json"):
        shutil.copy(Path("examples/mails", name), tmp_path)
    subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=tmp_path, check=True)
    cluster = make_cluster(shards=1)
    ports = [str(port) for _, port in cluster.addresses]
    argv = ["node", Path(__file__).with_name("bullmq_backlog.js"), QUEUE, str(BACKLOG), *ports]
    environment = {**os.environ, "NODE_PATH": str(tmp_path / "node_modules")}
    with started(argv, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout.readline() == "ready\n"
        azimuth_json(cluster, "shard", "add")
        cluster.launcher.reload()
        cluster.admin.learn(cluster.launcher.topology.nodes)
        rebalance_with_zone_kill(cluster)  # the source loses its primary
        assert azimuth_json(cluster, "slots", "list")["shards"][1]["keys"] >= BACKLOG
        rebalance_with_zone_kill(cluster, "--without", "0002")  # the target does
        azimuth_json(cluster, "shard", "remove", "0002")
        cluster.launcher.reload()
        assert json.loads(program.communicate(timeout=STEP_S)[0]) == {"lost": 0, "failed": 0}
    cluster.assert_replicas_agree()
