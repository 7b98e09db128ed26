"""Stock Sentinel clients keep working when the leader's zone of a plain cluster is killed or isolated."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
import redis
from redis.exceptions import NoPermissionError
from redis.sentinel import MasterNotFoundError, Sentinel

from tests.clients import matrix
from tests.clients.sentinel_setups import plain_cluster
from tests.e2e.raw import Connection
from tests.support.programs import run_azimuth
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

FAULTS = pytest.mark.parametrize("fault", ["kill", "isolate"])
PASSWORD = "a-password-of-some-length"


@pytest.fixture
def cluster() -> Iterator[RunningCluster]:
    with plain_cluster() as cluster:
        yield cluster


def leader_first(cluster: RunningCluster) -> list[tuple[str, int]]:
    """Return the nodes' addresses, ordered so that a client first asks the Sentinel that is about to fail."""
    leader = cluster.address(cluster.primary())
    return sorted(cluster.addresses, key=lambda address: address != leader)


def lose_leader(cluster: RunningCluster, fault: str) -> str:
    """Kill or isolate the leader's zone, and return the next leader."""
    leader = cluster.primary()
    if fault == "kill":
        cluster.kill_az(cluster.az_of(leader))
    else:
        cluster.launcher.isolate(cluster.az_of(leader), cut=True)
    return cluster.primary(but=leader)


def stored(cluster: RunningCluster, node: str, key: str) -> set[int]:
    with cluster.node_client(node) as client:
        return set(map(int, client.lrange(key, 0, -1)))


@contextmanager
def running(command: list[str], output: Path, **options: object) -> Iterator[subprocess.Popen]:
    with output.open("wb") as file, subprocess.Popen(command, stdout=file, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@FAULTS
@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_finds_the_new_leader(cluster: RunningCluster, fault: str, protocol: int) -> None:
    options = {"protocol": protocol, "socket_timeout": DEADLINE_S}
    addresses = leader_first(cluster)
    sentinel = Sentinel(addresses, min_other_sentinels=2, sentinel_kwargs=options, **options)
    attempts, acknowledged = iter(range(1 << 30)), set()

    def append() -> int:
        with suppress(redis.ConnectionError):
            master.rpush("list", number := next(attempts))
            acknowledged.add(number)
        return len(acknowledged)

    with (
        sentinel,
        sentinel.master_for("mymaster", retry=NO_RETRY) as master,
        sentinel.slave_for("mymaster") as replica,
        closing(Connection(addresses[1])) as events,
    ):
        assert sentinel.discover_master("mymaster") == addresses[0]
        assert sorted(sentinel.discover_slaves("mymaster")) == sorted(addresses[1:])
        events.call("PSUBSCRIBE", r"\+[^x]witch*")
        wait_until(lambda: append() >= 20, "writes are acknowledged")
        assert replica.llen("list") >= len(acknowledged)

        new = lose_leader(cluster, fault)
        wait_until(lambda: append() >= 40, "writes are acknowledged again")
        assert sentinel.discover_master("mymaster") == cluster.address(new)
        switch = "mymaster {} {} {} {}".format(*addresses[0], *cluster.address(new))
        assert events.read()[2:] == [b"+switch-master", switch.encode()]
    assert acknowledged <= stored(cluster, new, "list")


@pytest.fixture(scope="module")
def ioredis(tmp_path_factory: pytest.TempPathFactory) -> Path:
    modules = matrix.installed_ioredis(tmp_path_factory.mktemp("node"))
    if modules is None:
        pytest.skip("needs node and npm (Debian: apt-get install nodejs npm)")
    return modules


@FAULTS
@pytest.mark.parametrize("protocol", [2, 3])
def test_ioredis_finds_the_new_leader(
    cluster: RunningCluster, ioredis: Path, tmp_path: Path, fault: str, protocol: int
) -> None:
    arguments = map(json.dumps, (leader_first(cluster), "list", {"protocol": protocol}))
    output = tmp_path / "acknowledged"

    def acknowledged() -> set[int]:
        return set(map(int, output.read_text().split()))

    with running(["node", str(ioredis / "sentinel_writer.js"), *arguments], output, stdin=subprocess.PIPE):
        wait_until(lambda: len(acknowledged()) >= 20, "writes are acknowledged")
        new = lose_leader(cluster, fault)
        before = len(acknowledged())
        wait_until(lambda: len(acknowledged()) >= before + 20, "writes are acknowledged again")
    assert acknowledged() <= stored(cluster, new, "list")


def test_ioredis_follows_the_message_about_a_planned_failover(
    cluster: RunningCluster, ioredis: Path, tmp_path: Path
) -> None:
    arguments = map(
        json.dumps, (cluster.addresses, "list", {"failoverDetector": True, "connectionName": "io"})
    )
    command = ["node", str(ioredis / "sentinel_writer.js"), *arguments]
    old = cluster.primary()
    with running(command, tmp_path / "out", stdin=subprocess.PIPE), cluster.node_client(old) as admin:

        def writers() -> set[str]:
            return {client["addr"] for client in admin.client_list() if client["name"] == "io"}

        wait_until(lambda: admin.pubsub_numsub("+switch-master")[0][1] == 3, "ioredis has subscribed")
        wait_until(writers, "ioredis is connected")
        before = writers()
        done = run_azimuth(cluster.launcher.directory, "failover", "0001")
        assert done.returncode == 0, done.stderr
        wait_until(lambda: writers() - before, "ioredis has opened another connection")


@FAULTS
def test_celery_runs_tasks_on_the_new_leader(cluster: RunningCluster, tmp_path: Path, fault: str) -> None:
    urls = ";".join(f"sentinel://{host}:{port}/1" for host, port in leader_first(cluster))
    program = [sys.executable, "-P", str(matrix.HERE / "sentinel_tasks.py")]
    results = tmp_path / "results"
    with (
        running([*program, "worker", urls], tmp_path / "worker.log", stderr=subprocess.STDOUT),
        running([*program, "client", urls], results, stdin=subprocess.PIPE, bufsize=0) as client,
    ):

        def wait_for_results(*expected: str) -> None:
            def are_complete() -> bool:
                assert client.poll() is None, "the client has failed"
                return tuple(results.read_text().split()) == expected

            wait_until(are_complete, "the tasks have run")

        client.stdin.write(b"1\n")
        wait_for_results("2")
        lose_leader(cluster, fault)
        client.stdin.write(b"2\n3\n4\n")
        wait_for_results("2", "4", "6", "8")


def test_info_shows_that_a_node_is_not_only_a_sentinel(cluster: RunningCluster) -> None:
    for node in cluster.launcher.node_ids():
        with cluster.node_client(node) as client:
            assert client.info("server")["redis_mode"] == "standalone"


@pytest.mark.feature("use/plain")
def test_sentinel_with_tls_users_and_another_master_name() -> None:
    with plain_cluster(tls=True, sentinel_master_name="jobs") as cluster:
        directory = cluster.launcher.directory
        tls = {"ssl": True, "ssl_ca_certs": str(directory / "tls" / "ca.crt")}
        login = {"username": "app", "password": PASSWORD}

        def create_user(name: str, access: str, *words: str) -> None:
            done = run_azimuth(directory, "user", "create", name, "--access", access, *words, stdin=PASSWORD)
            assert done.returncode == 0, done.stderr

        def increment(sentinel_login: dict[str, str], name: str = "jobs") -> object:
            with Sentinel(cluster.addresses, sentinel_kwargs=tls | sentinel_login) as sentinel:
                return sentinel.master_for(name, retry=NO_RETRY, **tls, **login).incr("n")

        create_user("app", "~* +@read +@write", "--password-file", "-")
        assert increment(login) == 1
        with pytest.raises(MasterNotFoundError):
            increment(login, "mymaster")
        with pytest.raises(MasterNotFoundError, match="Authentication required"):
            increment({"protocol": 2})

        create_user("default", "&+switch-master +subscribe +ping", "--no-password")
        assert increment({}) == 2
        with redis.Redis(*cluster.addresses[0], **tls) as anonymous, pytest.raises(NoPermissionError):
            anonymous.get("n")
