"""A cluster of an earlier release, with TLS, encryption and users, is upgraded while a client writes."""

import subprocess
from contextlib import ExitStack

import pytest

from azimuth import __version__
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.live.router import TemporaryRouter
from tests.e2e.plain_clients import plain_client
from tests.support.checked_load import CheckedLoad
from tests.support.load_balancer import load_balancer
from tests.support.programs import AZIMUTH, json_output, run_azimuth
from tests.support.releases import install_release
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

PASSWORD = "a-long-enough-password"
LIBRARY = (
    "#!lua name=lib\nredis.register_function('add', function(keys) return redis.call('incr', keys[1]) end)"
)


@pytest.mark.parametrize(
    "release",
    ["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0"],
)
def test_a_cluster_of_an_earlier_release_upgrades_under_load(release, tmp_path):
    old = install_release(release, tmp_path)
    with TemporaryClusters() as temporary:
        launcher = temporary.launcher()

        def run(program, *words, stdin=""):
            command = [*program, *words, "--dir", str(launcher.directory), "--json"]
            return json_output(subprocess.run(command, input=stdin, capture_output=True, text=True))

        def versions():
            return {answer.version for answer in cluster.admin.statuses(launcher.node_ids()).values()}

        port = free_base_port(2, 2, DEFAULT_AZS)
        run(old, "up", "--shards", "2", "--port", str(port), "--tls", "--encrypt")
        run(old, "user", "create", "app", "--password-file", "-", stdin=PASSWORD)
        cluster = RunningCluster(launcher)
        login = {"username": "app", "password": PASSWORD}
        login |= {"ssl": True, "ssl_ca_certs": str(launcher.directory / "tls" / "ca.crt")}
        try:
            with cluster.client(**login) as client, CheckedLoad.through(client) as load:
                client.function_load(LIBRARY)
                assert client.fcall("add", 1, "counter") == 1
                load.wait_for_progress()
                run(old, "snapshot", "create", "before")
                assert __version__ not in versions()
                run(AZIMUTH, "upgrade")
                assert versions() == {__version__}
                load.wait_for_progress()
            run(AZIMUTH, "check")
            run(AZIMUTH, "snapshot", "verify", "before")
            assert run_azimuth(launcher.directory, "down").returncode == 0
            run(AZIMUTH, "up")
            with cluster.client(**login) as client:
                load.verify(client)
                assert client.fcall("add", 1, "counter") == 2
            if release in ("0.5.0", "0.6.0"):
                run(AZIMUTH, "snapshot", "create", "after")
                run(old, "snapshot", "verify", "after")
                check_is_refused_unharmed(old, launcher)
        finally:
            cluster.close()


def check_is_refused_unharmed(old, launcher):
    """Stop the cluster, and check that a node of the release `old` refuses its data and changes nothing."""
    assert run_azimuth(launcher.directory, "down").returncode == 0
    data = launcher.node_directory("0001-001")

    def files():
        return {path: path.read_bytes() for name in ("wal", "snapshots") for path in (data / name).glob("*")}

    before = files()
    command = [*old, "node", "run", "--config", launcher.config_path, "--node", "0001-001"]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert refused.returncode == 64 and "newer" in refused.stderr, refused.stderr
    assert before and files() == before


@pytest.mark.feature("operate/upgrade")
def test_cluster_with_moved_slots_a_removed_shard_and_an_interrupted_command_upgrades(tmp_path):
    old = install_release("0.6.0", tmp_path)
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
        assert "the upgrade must finish first" in run_azimuth(directory, "shard", "add").stderr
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
        check_is_refused_unharmed(old, Launcher(directory))


@pytest.fixture(scope="module", params=["0.4.0", "0.5.0", "0.6.0"])
def release_with_routers(request, tmp_path_factory):
    return install_release(request.param, tmp_path_factory.mktemp("release"))


@pytest.mark.parametrize(
    "layout", [("--plain",), ("--shards", "2", "--replicas", "1")], ids=["plain", "sharded"]
)
def test_routers_and_nodes_of_different_releases_work_together(release_with_routers, layout):
    """An old and a new router serve a cluster while it is old, mixed and new. A primary is killed before and
    after the upgrade, and the new router's only seed is a load balancer."""
    old, patient = release_with_routers, ("--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}")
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
            stack.enter_context(TemporaryRouter(launcher, *patient, azimuth=old)),
            stack.enter_context(TemporaryRouter(launcher, *patient, seed, "--ca", authority)),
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
