"""Follows docs/operate/hosts.md command by command, with TLS and users, under checked load.

The commands come from the manual's text. After each section, its effect is checked on the nodes themselves,
as a client sees it, so a command that reports a false success fails the test.
"""

import ipaddress
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth import __version__
from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.faults.netns import CLIENTS
from azimuth.cluster.system.config import load
from azimuth.cluster.types import SLOT_COUNT, Az
from azimuth.cluster.version import OLDEST_RELEASE
from tests.deploy.remote import write_script
from tests.live.faults.namespaces import needs_root
from tests.support import port_mapping
from tests.support.checked_load import CheckedLoad
from tests.support.hosts_operator import Operator, sections
from tests.support.waiting import DEADLINE_S, wait_until

HOSTS, SPARE = ["10.0.1.5", "10.0.2.5", "10.0.3.5"], "10.0.3.6"
GATEWAYS = ["203.0.113.1", "203.0.113.2", "203.0.113.3"]
NAT = "NAT, port mapping and tunnels"
OLD_VERSION = OLDEST_RELEASE


class Cluster:
    """The manual's cluster, as its clients and hosts see it."""

    def __init__(self, operator: Operator) -> None:
        self.operator = operator
        self.directory = operator.home / "demo"
        self.ca = self.directory / "tls" / "ca.crt"

    @property
    def nodes(self) -> dict[str, NodeSpec]:
        return {node.id: node for node in load(self.directory / "cluster.toml").topology.nodes}

    @property
    def login(self) -> dict[str, str]:
        return {"username": "admin", "password": (self.operator.home / "admin.password").read_text().strip()}

    def connect(self, node: NodeSpec, **options) -> redis.Redis:
        usual = {"ssl": True, "ssl_ca_certs": str(self.ca), "decode_responses": True, **self.login}
        limits = {"retry": Retry(NoBackoff(), 0), "socket_timeout": DEADLINE_S}
        return redis.Redis(*node.client_address, **usual | limits | options)

    def ask_each(self, *command: str) -> list:
        """Send `command` to every node, and return the replies without redis-py's conversions."""
        replies = []
        for node in self.nodes.values():
            with self.connect(node, protocol=2) as client:
                client.response_callbacks.clear()
                replies.append(client.execute_command(*command))
        return replies

    def statuses(self) -> dict:
        with Launcher(self.directory).admin() as admin:
            return admin.statuses(list(self.nodes), timeout_s=5)

    def check_layout(self, nodes: list[str]) -> None:
        """Assert that exactly `nodes` run, that each node lists them to clients, and that the three zones of
        every shard are on three hosts."""
        specs = self.nodes
        assert list(specs) == nodes == sorted(self.operator.units())
        wanted = sorted("{}:{}".format(*node.client_address) for node in specs.values())
        for listing in self.ask_each("CLUSTER", "NODES"):
            assert sorted(line.split()[1].partition("@")[0] for line in listing.splitlines()) == wanted
        assert len({(node.shard, node.host) for node in specs.values()}) == len(specs)
        for status in self.statuses().values():
            assert list(status.voters) == [node for node in nodes if node.startswith(status.shard)]

    def slot_counts(self) -> list[list[int]]:
        """Return the number of slots of each shard, as each node reports them to clients."""
        return [[count_slots(shard) for shard in reply] for reply in self.ask_each("CLUSTER", "SHARDS")]


def count_slots(shard: list) -> int:
    bounds = shard[shard.index("slots") + 1]
    return sum(last - first + 1 for first, last in zip(bounds[::2], bounds[1::2], strict=True))


def check_parameter(cluster: Cluster, output: list[str]) -> None:
    replies = cluster.ask_each("CONFIG", "GET", "maxmemory-policy")
    assert replies == [["maxmemory-policy", "volatile-lru"]] * len(cluster.nodes)


def check_network_rule(cluster: Cluster, output: list[str]) -> None:
    """The rule allows the test's own address, but not that of the clients' namespace."""
    for node in cluster.nodes.values():
        assert not completes_handshake_from_outside(cluster, node)
    assert cluster.ask_each("PING") == ["PONG"] * len(cluster.nodes)


def completes_handshake_from_outside(cluster: Cluster, node: NodeSpec) -> bool:
    code = (
        f"import socket, ssl; context = ssl.create_default_context(cafile={str(cluster.ca)!r}); "
        f"connection = socket.create_connection({node.client_address!r}); "
        f"context.wrap_socket(connection, server_hostname={node.host!r})"
    )
    argv = cluster.operator.network.argv(CLIENTS, [sys.executable, "-c", code])
    return subprocess.run(argv, capture_output=True, timeout=DEADLINE_S).returncode == 0


def check_added_shard(cluster: Cluster, output: list[str]) -> None:
    cluster.check_layout(["0001-001", "0001-002", "0001-003", "0002-001", "0002-002", "0002-003"])
    assert cluster.slot_counts() == [[SLOT_COUNT, 0]] * 6
    check_parameter(cluster, output)
    check_network_rule(cluster, output)


def check_rebalanced(cluster: Cluster, output: list[str]) -> None:
    half = SLOT_COUNT // 2
    wait_until(lambda: cluster.slot_counts() == [[half, half]] * 6, "gossip has reached the replicas")


def check_replaced(cluster: Cluster, output: list[str]) -> None:
    cluster.check_layout(["0001-001", "0001-003", "0001-004", "0002-001", "0002-002", "0002-003"])


def check_host_replaced(cluster: Cluster, output: list[str]) -> None:
    assert output[0].startswith(("degraded", "down")) and "az-c is dead" in output[0]
    cluster.check_layout(["0001-001", "0001-004", "0001-005", "0002-001", "0002-003", "0002-004"])
    assert {node.host for node in cluster.nodes.values() if node.az == "az-c"} == {
        cluster.operator.addresses[SPARE]
    }
    check_parameter(cluster, output)
    check_network_rule(cluster, output)


def check_upgraded(cluster: Cluster, output: list[str]) -> None:
    assert [status.version for status in cluster.statuses().values()] == [__version__] * 6
    cluster.operator.type("azimuth snapshot verify before-upgrade --dir demo")
    check_parameter(cluster, output)


def check_certificates(cluster: Cluster, output: list[str]) -> None:
    assert output[0].count("still has another certificate") == 6 and "another" not in output[1]
    context = ssl.create_default_context(cafile=cluster.ca)
    for node in cluster.nodes.values():
        issued = ssl.PEM_cert_to_DER_cert((cluster.directory / "tls" / f"{node.id}.crt").read_text())
        with context.wrap_socket(
            socket.create_connection(node.client_address), server_hostname=node.host
        ) as tls:
            assert tls.getpeercert(binary_form=True) == issued


def check_removed_shard(cluster: Cluster, output: list[str]) -> None:
    cluster.check_layout(["0001-001", "0001-004", "0001-005"])
    assert cluster.slot_counts() == [[SLOT_COUNT]] * 3


CHECKS = {
    "Change a parameter": check_parameter,
    "Add a network rule": check_network_rule,
    "Add a shard": check_added_shard,
    "Rebalance": check_rebalanced,
    "Replace a node": check_replaced,
    "Lose a host": check_host_replaced,
    "Upgrade": check_upgraded,
    "Renew the certificates": check_certificates,
    "Remove a shard": check_removed_shard,
}


def test_every_section_with_commands_is_followed() -> None:
    assert list(sections()) == ["Install", *CHECKS, NAT]


def make_operator(stack: ExitStack, hosts: list[str]) -> Operator:
    home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="azman-")))
    operator = stack.enter_context(closing(Operator(home, hosts)))
    operator.create()
    return operator


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def install_old_version(operator: Operator) -> None:
    """Make the hosts run this code under an older version number, until their `pip` installs the wheel."""
    old = f"import azimuth; azimuth.__version__ = '{OLD_VERSION}'; from azimuth.cli.main import main; main()"
    for host in operator.network.azs:
        programs = operator.files(host) / "opt" / "bin"
        (programs / "azimuth").rename(programs / "new")
        write_script(programs / "azimuth", f'exec {sys.executable} -P -c "{old}" "$@"')
        write_script(programs / "pip", f'test $# = 3 -a -f "$3" && mv {programs}/new {programs}/azimuth')
        (programs.parent / "wheels").mkdir()
        (programs.parent / "wheels" / f"azimuth-{OLD_VERSION}.whl").touch()  # from the last upgrade
    (operator.home / "wheels").mkdir()
    (operator.home / "wheels" / f"azimuth-{__version__}.whl").touch()


@needs_root
@pytest.mark.e2e
def test_life_of_a_cluster_loses_no_write_and_reports_no_false_success(stack: ExitStack) -> None:
    operator = make_operator(stack, [*HOSTS, SPARE])
    clients = ipaddress.ip_address(operator.network.address(CLIENTS))
    operator.addresses["10.0.0.0/16"] = f"{clients - 1}/32"  # the test's end of the bridge
    install_old_version(operator)
    cluster = Cluster(operator)

    operator.follow("Install")
    cluster.check_layout(["0001-001", "0001-002", "0001-003"])
    assert {status.version for status in cluster.statuses().values()} == {OLD_VERSION}
    assert cluster.ask_each("CONFIG", "GET", "maxmemory-policy")[0][1] != "volatile-lru"
    for node in cluster.nodes.values():
        assert completes_handshake_from_outside(cluster, node)
        with (
            cluster.connect(node, username=None, password=None) as anonymous,
            pytest.raises(redis.AuthenticationError),
        ):
            anonymous.ping()

    addresses = [node.client_address for node in cluster.nodes.values()]
    with CheckedLoad.to(addresses, ca=cluster.ca, **cluster.login) as writes:
        for title, check in CHECKS.items():
            writes.wait_for_progress()
            if title == "Lose a host":
                operator.ask("failover 0001 --to 0001-003")  # so that the host takes a primary with it
                writes.wait_for_progress()
                operator.lose("10.0.3.5")
                writes.wait_for_progress()
            check(cluster, operator.follow(title))
        writes.wait_for_progress()
        assert operator.ask("check")["ok"]
        writes.verify()


@needs_root
@pytest.mark.e2e
def test_cluster_behind_port_mappings_gives_clients_only_announced_addresses(stack: ExitStack) -> None:
    """Each host forwards its ports to the node, and each gateway forwards a port to its host."""
    operator = make_operator(stack, [*HOSTS, *GATEWAYS])
    for host, gateway in zip(HOSTS, GATEWAYS, strict=True):
        inner, outer = operator.addresses[host], operator.addresses[gateway]
        on_host = [f"{inner}:{8001 + n}=127.0.0.1:{7001 + n}" for n in (0, 1, 10_000, 10_001)]
        on_gateway = [f"{outer}:{6379 + n}={inner}:{8001 + n}" for n in (0, 1)]
        for place, mappings in ((host, on_host), (gateway, on_gateway)):
            stack.enter_context(port_mapping.running(operator.network.argv(Az(place), []), mappings))
    cluster = Cluster(operator)
    operator.follow(NAT)
    operator.follow("Install", skip=1)
    gateways = {operator.addresses[gateway] for gateway in GATEWAYS}
    assert {node.client_address for node in cluster.nodes.values()} == {(it, 6379) for it in gateways}

    with CheckedLoad.to([(min(gateways), 6379)], ca=cluster.ca, **cluster.login) as writes:
        writes.wait_for_progress()
        # The first shard's nodes learn the new announced addresses from the new nodes themselves.
        operator.follow("Add a shard")
        operator.follow("Rebalance")
        operator.ask("failover 0001")
        writes.wait_for_progress()
        writes.verify()
    announced = {(gateway, port) for gateway in gateways for port in (6379, 6380)}
    assert {6379, 6380} == {
        port for _, port in writes.client.redirected_to
    } and writes.client.redirected_to <= announced
    cluster.check_layout(["0001-001", "0001-002", "0001-003", "0002-001", "0002-002", "0002-003"])
    for command in ("CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "INFO replication", "ROLE"):
        for reply in map(str, cluster.ask_each(*command.split())):
            assert any(gateway in reply for gateway in gateways), (command, reply)
            assert not any(operator.addresses[host] in reply for host in HOSTS), (command, reply)
    for node, info in zip(cluster.nodes.values(), cluster.ask_each("INFO", "server"), strict=True):
        assert f"tcp_port:{node.announce_port}\r\n" in info
        operator.type(
            f"ssh root@{node.host} azimuth node ready --config /etc/azimuth/cluster.toml --node {node.id}"
        )
    shown = {node["address"] for shard in operator.ask("status")["shards"] for node in shard["nodes"]}
    assert shown == {f"{host}:{port}" for host, port in announced}
