"""Real nodes whose name server or KMS fails."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.outside_services import running_kms
from tests.support.programs import AZIMUTH
from tests.support.waiting import DEADLINE_S, wait_until, written_text

pytestmark = pytest.mark.e2e


@pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root")
def test_cluster_starts_and_serves_while_name_servers_fail(short_path: Path) -> None:
    argv = ["unshare", "--net", "--mount", sys.executable, "-m", "tests.e2e.name_server_outage", short_path]
    done = subprocess.run(argv, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr + written_text(short_path / "1.log")


def test_node_waits_for_a_throttling_kms_and_can_be_stopped_meanwhile(make_cluster, monkeypatch) -> None:
    with running_kms() as kms:
        for name, value in kms.environment.items():
            monkeypatch.setenv(name, value)
        cluster = make_cluster(shards=1, encrypt="kms:one")
        launcher = cluster.launcher
        launcher.stop(launcher.node_ids())
        kms.throttle()
        logs = {node: launcher.directory / f"{node}.stderr" for node in launcher.node_ids()[:2]}
        processes = []
        try:
            for node, path in logs.items():
                with path.open("w") as log:
                    argv = [*AZIMUTH, "node", "run", "--config", launcher.config_path, "--node", node]
                    processes.append(subprocess.Popen(argv, stderr=log))
            wait_until(lambda: all("start_delayed" in written_text(it) for it in logs.values()), "both wait")
            waiting = f"{', '.join(logs)}: it cannot start yet, and retries (KMS key one"
            wait_until(lambda: waiting in cluster.overview()["reason"], "status asks the supervised nodes")
            processes[1].terminate()
            assert processes[1].wait(DEADLINE_S) == 0
            kms.error = None
            wait_until(lambda: cluster.overview()["shards"][0]["nodes"][0]["role"], "the node starts")
            assert "cannot start yet" not in cluster.overview()["reason"]
        finally:
            for process in processes:
                process.kill()
                process.wait()


@pytest.mark.nightly
def test_status_names_the_kms_for_which_a_node_waits(make_cluster, monkeypatch) -> None:
    with running_kms() as kms:
        for name, value in kms.environment.items():
            monkeypatch.setenv(name, value)
        cluster = make_cluster(shards=1, encrypt="kms:one")
        nodes = cluster.launcher.node_ids()[:1]
        cluster.launcher.stop(nodes)
        kms.throttle()
        cluster.launcher.start(nodes)
        waiting = f"{nodes[0]}: it cannot start yet, and retries (KMS key one"
        wait_until(lambda: waiting in cluster.overview()["reason"], "status shows the failure")
        kms.error = None
        wait_until(lambda: cluster.overview()["verdict"] == "ok", "the node starts")
