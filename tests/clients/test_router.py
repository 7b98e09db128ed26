"""Stock clients with default settings notice no zone failure through a router, with users and TLS."""

import hashlib
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from azimuth.cluster.control.operations.users import change_access
from azimuth.cluster.live.router import TemporaryRouter
from tests.clients import matrix
from tests.e2e.plain_clients import plain_client
from tests.support.cluster_fixtures import make_cluster
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

__all__ = ["make_cluster"]
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
FAULTS = ("kill", "isolate", "pause") * 10
PRODUCERS = 4  # of each library


def fail_primarys_zone(cluster: RunningCluster, fault: str, wait_for_progress: Callable[[], None]) -> None:
    """Apply `fault` to the zone of the first shard's primary, and repair it once all clients continue."""
    launcher, primary = cluster.launcher, cluster.primary()
    zone = cluster.az_of(primary)
    nodes = launcher.nodes_of_az(zone)
    begin, repair = {
        "kill": (lambda: launcher.kill(nodes), lambda: launcher.start(nodes)),
        "isolate": (lambda: launcher.isolate(zone, cut=True), lambda: launcher.isolate(zone, cut=False)),
        "pause": (lambda: launcher.pause(nodes), lambda: launcher.resume(nodes)),
    }[fault]
    begin()
    wait_for_progress()
    repair()
    cluster.wait_caught_up()


@pytest.mark.parametrize("plain", [True, False], ids=["plain", "sharded"])
def test_default_clients_see_no_error_no_doubled_write_and_no_lost_job_in_30_zone_failures(
    make_cluster: Callable[..., RunningCluster], tmp_path: Path, plain: bool
) -> None:
    scripts = matrix.installed_ioredis(tmp_path)
    if scripts is None:
        pytest.skip("needs node and npm (Debian: apt-get install nodejs npm)")
    programs = {
        "redis-py": [sys.executable, str(Path(__file__).with_name("job_queue.py"))],
        "ioredis": ["node", str(scripts / "job_queue.js")],
    }
    cluster = make_cluster(tls=True, **({"plain": True} if plain else {"shards": 2}))
    user = {"name": "app", "rules": "~* &* +@all", "passwords": [hashlib.sha256(b"secret").hexdigest()]}
    change_access(cluster.launcher, "user create", user)
    authority = str(cluster.launcher.directory / "tls" / "ca.crt")
    keys = [f"{name}{number}" for name in programs for number in range(PRODUCERS)]
    with TemporaryRouter(cluster.launcher) as router, ExitStack() as cleanup:
        url, running = "rediss://app:secret@{}:{}".format(*router.address), []
        for name, program in programs.items():
            command = [*program, url, authority, name, str(PRODUCERS)]
            running.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            cleanup.callback(running[-1].kill)
        login = {"username": "app", "password": "secret", "ssl": True, "ssl_ca_certs": authority}
        observer = plain_client(cluster, router.address, socket_timeout=DEADLINE_S, **login)

        def counts() -> dict[str, int]:
            return {key: int(observer.get(f"count:{key}") or 0) for key in keys}

        def wait_for_progress() -> None:
            before = counts()

            def have_continued() -> bool:
                assert all(process.poll() is None for process in running), "a client has had an error"
                return all(count >= before[key] + 20 for key, count in counts().items())

            wait_until(have_continued, "all clients continue")

        try:
            for fault in FAULTS:
                print(time.strftime("%H:%M:%S", time.gmtime()), fault)
                wait_for_progress()
                fail_primarys_zone(cluster, fault, wait_for_progress)
        finally:  # a client's error explains why it has not continued
            results = [json.loads(process.communicate(timeout=DEADLINE_S)[0]) for process in running]
            assert [error for result in results for error in result["errors"]] == [], router.program.output

        sent = {key: count for result in results for key, count in result["sent"].items()}
        assert counts() == sent
        received = {key: jobs for result in results for key, jobs in result["received"].items()}
        assert received == {key: list(range(count)) for key, count in sent.items()}
        assert "client_error_contained" not in router.program.output
        print(f"{sum(sent.values())} increments and jobs")
