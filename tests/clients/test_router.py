"""Stock clients with default settings notice no zone failure and no slot move through a router, with users,
TLS, and a load balancer as the router's only seed."""

import hashlib
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.shard.routing.slots import key_slot, ranges_of
from azimuth.cluster.slot_moves.operations.move_slots import move_slots
from tests.clients import matrix
from tests.e2e.plain_clients import plain_client
from tests.support.cluster_fixtures import make_cluster
from tests.support.load_balancer import load_balancer
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

__all__ = ["make_cluster"]
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
FAULTS = ("kill", "isolate", "pause") * 10
PRODUCERS = 2  # of each library, at each router
# The producers' pauses. Commands must be in flight when a zone fails or slots move, but under such a load
# nodes start so slowly that the test would take several times as long.
BUSY_PAUSE_S, CALM_PAUSE_S = 0.001, 0.5
ORDERS = ("total", "slot")  # one router for each


def fail_primarys_zone(cluster: RunningCluster, shard: str, fault: str) -> Callable[[], object]:
    """Apply `fault` to the zone of the primary of `shard`, and return the function that repairs it."""
    launcher, primary = cluster.launcher, cluster.primary(shard)
    zone = cluster.az_of(primary)
    nodes = launcher.nodes_of_az(zone)
    begin, repair = {
        "kill": (lambda: launcher.kill(nodes), lambda: launcher.start(nodes)),
        "isolate": (lambda: launcher.isolate(zone, cut=True), lambda: launcher.isolate(zone, cut=False)),
        "pause": (lambda: launcher.pause(nodes), lambda: launcher.resume(nodes)),
    }[fault]
    begin()
    return repair


def wait_until_rejoined(cluster: RunningCluster) -> None:
    """Wait until all nodes serve, and have applied the writes that were committed by then. A lag of 0 would
    be a matter of luck, because the clients keep writing."""
    goals: dict[str, int] = {}

    def has_rejoined(shard: dict) -> bool:
        nodes = [node for node in shard["nodes"] if node["role"] != "journal"]
        if not shard["primary"] or any(node["role"] not in ("primary", "replica") for node in nodes):
            return False
        goal = goals.setdefault(shard["id"], max(node["commit_offset"] for node in nodes))
        return all(node["applied_offset"] >= goal for node in nodes)

    polls = Waiter(DEADLINE_S, poll_s=0.2, clock=time).polls()  # each poll asks all nodes
    assert any(all(map(has_rejoined, cluster.overview()["shards"])) for _ in polls), cluster.overview()


def move_slots_of(cluster: RunningCluster, keys: list[str], number: int) -> None:
    """Move the slots of the producers' counters, queues and some batch keys to the shard that `number`
    selects. Successive numbers select other producers and another shard."""
    shards = cluster.launcher.topology.shards
    kinds = "count", "jobs", "batch0", "batch1"
    slots = [key_slot(f"{kind}:{key}".encode()) for kind in kinds for key in keys[number % 2 :: 2]]
    target = shards[number % len(shards)].id
    assert move_slots(cluster.launcher, cluster.admin, ranges_of(slots), target) > 0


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
    cluster = make_cluster(tls=True, **({"plain": True} if plain else {"shards": 3}))
    user = {"name": "app", "rules": "~* &* +@all", "passwords": [hashlib.sha256(b"secret").hexdigest()]}
    change_access(cluster.launcher, "user create", user)
    authority = str(cluster.launcher.directory / "tls" / "ca.crt")
    shards = cluster.launcher.topology.shards
    names = [f"{library}-{order}" for library in programs for order in ORDERS]
    keys = [f"{name}{number}" for name in names for number in range(PRODUCERS)]
    with ExitStack() as cleanup:
        seed, routers, running = cleanup.enter_context(load_balancer(cluster.addresses)), [], []
        for order in ORDERS:
            options = "--pipeline-order", order, "--cross-slot", "split"
            router = TemporaryRouter(cluster.launcher, seed, "--ca", authority, *options)
            routers.append(cleanup.enter_context(router))
            url = "rediss://app:secret@{}:{}".format(*router.address)
            for library, program in programs.items():
                command = [*program, url, authority, f"{library}-{order}", str(PRODUCERS)]
                running.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
                cleanup.callback(running[-1].kill)
        login = {"username": "app", "password": "secret", "ssl": True, "ssl_ca_certs": authority}
        observer = plain_client(cluster, router.address, socket_timeout=DEADLINE_S, **login)

        def counts() -> dict[str, int]:
            values = observer.mget([f"count:{key}" for key in keys])  # the native path splits this
            return {key: int(value or 0) for key, value in zip(keys, values, strict=True)}

        def set_pause(seconds: float) -> None:
            for process in running:
                process.stdin.write(b"%f\n" % seconds)
                process.stdin.flush()

        def wait_for_progress() -> None:
            before = counts()

            def have_continued() -> bool:
                assert all(process.poll() is None for process in running), "a client has had an error"
                return all(count >= before[key] + 3 for key, count in counts().items())

            wait_until(have_continued, "all clients continue")

        try:
            for number, fault in enumerate(FAULTS):
                shard = shards[number // 3 % len(shards)].id  # each gets all three kinds of fault
                print(time.strftime("%H:%M:%S", time.gmtime()), fault, shard)
                wait_for_progress()
                repair = fail_primarys_zone(cluster, shard, fault)
                wait_for_progress()
                set_pause(CALM_PAUSE_S)
                repair()
                wait_until_rejoined(cluster)
                set_pause(BUSY_PAUSE_S)
                if not plain:
                    wait_for_progress()
                    move_slots_of(cluster, keys, number)
            wait_for_progress()
        finally:  # a client's error explains why it has not continued
            results = [json.loads(process.communicate(timeout=DEADLINE_S)[0]) for process in running]
            logs = "\n".join(one.program.output for one in routers)
            assert [error for result in results for error in result["errors"]] == [], logs

        sent = {key: count for result in results for key, count in result["sent"].items()}
        assert counts() == sent
        received = {key: jobs for result in results for key, jobs in result["received"].items()}
        assert received == {key: list(range(count)) for key, count in sent.items()}
        assert "client_error_contained" not in logs
        print(f"{sum(sent.values())} increments and jobs")
