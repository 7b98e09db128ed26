"""A cluster of the previous release is upgraded while clients write."""

import os
import signal
import subprocess
from contextlib import ExitStack

import pytest

from azimuth import __version__
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.live.router import TemporaryRouter
from tests.e2e.plain_clients import plain_client
from tests.e2e.point_in_time import restored
from tests.support.checked_load import CheckedLoad
from tests.support.load_balancer import load_balancer
from tests.support.programs import AZIMUTH, azimuth, json_output, run_azimuth
from tests.support.releases import Installation, previous_release
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

PATIENT = ("--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}")
PASSWORD = "a-long-enough-password"
LIBRARY = (
    "#!lua name=lib\nredis.register_function('add', function(keys) return redis.call('incr', keys[1]) end)"
)


@pytest.mark.feature("operate/upgrade")
def test_cluster_with_tls_users_encryption_an_archive_and_routers_upgrades_while_clients_write(tmp_path):
    """The new package replaces the files of the running nodes and routers, as it does on a user's machine."""
    installation = Installation(tmp_path)
    with TemporaryClusters() as temporary, ExitStack() as stack:
        launcher, store = temporary.launcher(), temporary.directory / "store"
        master_key = f"file:{temporary.directory / 'master.keys'}"

        def run(*words, stdin=""):
            command = [*installation.azimuth, *map(str, words), "--dir", launcher.directory, "--json"]
            return json_output(subprocess.run(command, input=stdin, capture_output=True, text=True))

        def versions():
            return {answer.version for answer in cluster.admin.statuses(launcher.node_ids()).values()}

        def start_router():
            router = TemporaryRouter(launcher, *PATIENT, azimuth=installation.azimuth)
            routers.append(stack.enter_context(router))
            return plain_client(cluster, router.address, socket_timeout=DEADLINE_S, **login)

        stack.callback((cluster := RunningCluster(launcher)).close)
        options = ("--tls", "--encrypt", master_key, "--archive-days", 1, "--store", store)
        run("up", "--shards", 2, "--port", free_base_port(2, 2, DEFAULT_AZS), *options)
        run("user", "create", "app", "--password-file", "-", stdin=PASSWORD)
        login = {"username": "app", "password": PASSWORD}
        login |= {"ssl": True, "ssl_ca_certs": str(launcher.directory / "tls" / "ca.crt")}
        routers = []
        clients = [stack.enter_context(cluster.client(**login)), start_router()]
        clients[0].function_load(LIBRARY)
        assert clients[1].fcall("add", 1, "counter") == 1
        run("snapshot", "create", "before")

        installation.install_this_release()
        clients.append(start_router())
        with CheckedLoad(clients, lists=30, may_fail=False) as load:
            load.wait_for_progress()
            # Old nodes start their children from the new files: an engine, the check of a snapshot, and
            # the archive's worker, which they need not find because they keep the log until their restart.
            replica = next(node for node in ("0002-001", "0002-002") if node != cluster.primary("0002"))
            engine = cluster.engine_pid(replica)
            os.kill(engine, signal.SIGKILL)
            wait_until(lambda: cluster.engine_pid(replica) not in (0, engine), "the engine has restarted")
            launcher.wait_serving([replica])
            run("failover", "0001")
            load.wait_for_progress()
            run("snapshot", "create", "during")
            load.wait_for_progress()
            assert __version__ not in versions()
            run("upgrade")
            assert versions() == {__version__}
            load.wait_for_progress()
        assert [client.fcall("add", 1, "counter") for client in clients] == [2, 3, 4]
        load.verify()
        assert [router.bugs() for router in routers] == [[], []]
        run("check")
        run("snapshot", "verify", "before")
        azimuth(launcher.directory, "down")

        chains = sorted(str(path.relative_to(path.parents[1])) for path in store.glob("archive.*/000?/*"))
        assert chains == ["0001/000001", "0002/000001"], "the archive has no gap"
        login["ssl_ca_certs"] = str(temporary.directory / "new" / "tls" / "ca.crt")
        with restored(temporary.directory / "new", store, "latest") as copy, copy.client(**login) as client:
            load.verify(client)
            assert client.fcall("add", 1, "counter") == 5


def test_cluster_with_moved_slots_a_removed_shard_and_an_interrupted_command_upgrades(tmp_path):
    old = previous_release(tmp_path)
    with TemporaryClusters() as temporary, ExitStack() as stack:
        directory = temporary.launcher().directory

        def run(program, *words):
            command = [*program, *words, "--dir", directory, "--json"]
            return json_output(subprocess.run(command, capture_output=True, text=True))

        def slots():
            return {it["id"]: it["slots"] for it in run(AZIMUTH, "status", "--wait")["shards"]}

        run(old, "up", "--shards", "2", "--port", str(free_base_port(2, 2, DEFAULT_AZS)))
        run(old, "slots", "rebalance", "--without", "0002", "--pause-ms", "10000")
        run(old, "shard", "remove", "0002")
        stack.callback((cluster := RunningCluster(Launcher(directory))).close)
        with subprocess.Popen([*old, "shard", "add", "--dir", directory]) as adding:
            wait_until(lambda: len(Launcher(directory).topology.shards) == 2, "the shard is planned")
            adding.kill()
        run(old, "up")
        with cluster.client() as client, CheckedLoad.through(client) as load:
            load.wait_for_progress()
            run(AZIMUTH, "upgrade")
            assert run(AZIMUTH, "shard", "add")["shard"] == "0003"
            run(AZIMUTH, "slots", "move", "7000-9000", "--to", "0003")
            load.wait_for_progress()
        assert run_azimuth(directory, "down").returncode == 0
        run(AZIMUTH, "up")
        assert slots() == {"0001": ["0-6999", "9001-16383"], "0003": ["7000-9000"]}
        with cluster.client() as client:
            load.verify(client)


def test_previous_release_refuses_the_data_of_an_upgraded_cluster_and_changes_nothing(tmp_path):
    old = previous_release(tmp_path)
    with TemporaryClusters() as temporary:
        directory = temporary.directory / "c"
        port = str(free_base_port(1, 2, DEFAULT_AZS))
        subprocess.run([*old, "up", "--shards", "1", "--port", port, "--dir", directory], check=True)
        azimuth(directory, "upgrade")
        data = Launcher(directory).node_directory("0001-001")
        wait_until((data / "snapshots" / "disk-states").exists, "the node writes storage format 6")
        azimuth(directory, "down")

        def read_files():
            return {
                path: path.read_bytes() for name in ("wal", "snapshots") for path in data.glob(f"{name}/*")
            }

        before = read_files()
        options = ("--config", directory / "cluster.toml", "--node", "0001-001", "--data", data)
        refused = subprocess.run(
            [*old, "node", "run", *options], capture_output=True, text=True, timeout=DEADLINE_S
        )
        assert refused.returncode == 64 and "left unchanged" in refused.stderr, refused.stderr
        assert read_files() == before
        azimuth(directory, "up")


@pytest.mark.parametrize(
    "layout", [("--plain",), ("--shards", "2", "--replicas", "1")], ids=["plain", "sharded"]
)
def test_routers_and_nodes_of_different_releases_work_together(tmp_path, layout):
    """An old and a new router serve a cluster while it is old, mixed and new. A primary is killed before and
    after the upgrade, and the new router's only seed is a load balancer."""
    old = previous_release(tmp_path)
    with TemporaryClusters() as temporary, ExitStack() as stack:
        launcher = temporary.launcher()

        def run(program, *words, stdin=""):
            command = [*program, *words, "--dir", str(launcher.directory), "--json"]
            return json_output(subprocess.run(command, input=stdin, capture_output=True, text=True))

        port = free_base_port(2, 2, DEFAULT_AZS)
        run(old, "up", *layout, "--port", str(port), "--tls", "--election-timeout-ms", "1500,3000")
        run(old, "user", "create", "app", "--password-file", "-", stdin=PASSWORD)
        stack.callback((cluster := RunningCluster(launcher)).close)
        authority = str(launcher.directory / "tls" / "ca.crt")
        seed = stack.enter_context(load_balancer(cluster.addresses))
        routers = [
            stack.enter_context(TemporaryRouter(launcher, *PATIENT, azimuth=old)),
            stack.enter_context(TemporaryRouter(launcher, *PATIENT, seed, "--ca", authority)),
        ]
        login = {"username": "app", "password": PASSWORD, "ssl": True, "ssl_ca_certs": authority}
        clients = [plain_client(cluster, one.address, socket_timeout=DEADLINE_S, **login) for one in routers]

        def check_subscriptions():
            for number, client in enumerate(clients):
                with client.pubsub() as messages:
                    messages.subscribe(f"news{number}")
                    assert messages.get_message(timeout=DEADLINE_S)["type"] == "subscribe"
                    for publisher in clients:
                        publisher.publish(f"news{number}", "x")
                        assert messages.get_message(timeout=DEADLINE_S)["data"] == b"x"

        def replace_primary(program):
            primary = cluster.primary()
            run(program, "node", "kill", primary)
            cluster.primary(but=primary)
            load.wait_for_progress()
            run(program, "node", "start", primary)

        with CheckedLoad(clients, lists=8, may_fail=False) as load:
            load.wait_for_progress()
            check_subscriptions()
            replace_primary(old)
            run(AZIMUTH, "upgrade")
            load.wait_for_progress()
            check_subscriptions()
            replace_primary(AZIMUTH)
            check_subscriptions()
        load.verify()
