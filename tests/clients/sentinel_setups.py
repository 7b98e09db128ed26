"""Two setups with one interface, so that a test can compare them: a plain cluster, and stock servers with
stock Sentinels. Each has three hosts, and a fault hits a host's server and its Sentinel together."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.programs import run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.source_servers import SourceServer, sentinel_of, source_server
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import wait_until

Address = tuple[str, int]
NAME = "mymaster"


@contextmanager
def plain_cluster(**options: object) -> Iterator[RunningCluster]:
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as cluster:
        cluster.up(plain=True, **options)
        yield cluster


class AzimuthSetup:
    """A plain cluster. Host 0 has the first leader."""

    def __init__(self, cluster: RunningCluster) -> None:
        self.cluster = cluster
        leader = cluster.primary()
        self._nodes = sorted(cluster.launcher.node_ids(), key=lambda node: node != leader)
        self.servers = self.sentinels = [cluster.address(node) for node in self._nodes]

    def kill(self, host: int) -> None:
        self.cluster.launcher.kill([self._nodes[host]])

    def pause(self, host: int) -> None:
        self.cluster.launcher.pause([self._nodes[host]])

    def isolate(self, host: int) -> None:
        self.cluster.launcher.isolate(self.cluster.az_of(self._nodes[host]), cut=True)

    def create_user(self, name: str, access: str, password: str | None = None) -> None:
        login = ["--no-password"] if password is None else ["--password-file", "-"]
        words = ["user", "create", name, "--access", access, *login]
        done = run_azimuth(self.cluster.launcher.directory, *words, stdin=password or "")
        assert done.returncode == 0, done.stderr


class StockSetup:
    """A primary on host 0 with two replicas, and three Sentinels that know all of them and each other."""

    def __init__(self, servers: list[SourceServer], sentinels: list[SourceServer]) -> None:
        self._hosts = list(zip(servers, sentinels, strict=True))
        self.servers = [("127.0.0.1", server.port) for server in servers]
        self.sentinels = [("127.0.0.1", sentinel.port) for sentinel in sentinels]

    def kill(self, host: int) -> None:
        for server in self._hosts[host]:
            server.kill()

    def pause(self, host: int) -> None:
        for server in self._hosts[host]:
            server.process.send_signal(signal.SIGSTOP)


@contextmanager
def azimuth_setup(**options: object) -> Iterator[AzimuthSetup]:
    with plain_cluster(**options) as cluster:
        yield AzimuthSetup(cluster)


@contextmanager
def stock_setup() -> Iterator[StockSetup]:
    down_after_ms = int(1000 * slowness())
    settings = {"down-after-milliseconds": down_after_ms, "failover-timeout": 3 * down_after_ms}
    with ExitStack() as stack:
        primary = stack.enter_context(source_server(valkey_binary()))
        follow = ("--replicaof", "127.0.0.1", str(primary.port))
        replicas = [stack.enter_context(source_server(valkey_binary(), *follow)) for _ in range(2)]
        wait_until(
            lambda: all(one.client.info("replication")["master_link_status"] == "up" for one in replicas),
            "the replicas are in sync",
        )
        sentinels = [stack.enter_context(sentinel_of(primary, NAME, quorum=2)) for _ in range(3)]
        for sentinel in sentinels:
            for setting, value in settings.items():
                sentinel.call("SENTINEL", "SET", NAME, setting, value)

        def flags_of_peers() -> list[str]:
            return [peer["flags"] for one in sentinels for peer in one.client.sentinel_sentinels(NAME)]

        wait_until(lambda: flags_of_peers() == ["sentinel"] * 6, "the Sentinels are connected to each other")
        yield StockSetup([primary, *replicas], sentinels)
