"""Where new nodes go: never two zones on one host, and on ports that the host has free."""

import socket
from dataclasses import replace

import pytest

from azimuth.cluster.az.regions import Region, Regions
from azimuth.cluster.control.local import host_probe
from azimuth.cluster.control.operations.plan_hosts import plan_hosts
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.change_members import newcomer
from azimuth.cluster.operations.placement import Host, check_new_nodes, choose_host, hosts_by_zone, parse_host
from azimuth.cluster.runtime.main import with_addresses
from azimuth.cluster.system.config import check_exposure

DNS = {
    "db1.example": ["10.0.1.5"],
    "alias.example": ["10.0.9.9", "::ffff:10.0.1.5"],
    "db4.example": ["10.0.4.5"],
}
PROBE = host_probe.SystemHostProbe()
USUAL = ("10.0.1.5", "10.0.2.5", "10.0.3.5")


@pytest.fixture(autouse=True)
def fake_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(name: str) -> list[str]:
        if name not in DNS:
            raise socket.gaierror("unknown")
        return DNS[name]

    monkeypatch.setattr(host_probe, "resolve", resolve)
    monkeypatch.setattr(host_probe, "is_here", lambda host: False)


def plan(*hosts: str, **options):
    return plan_hosts(hosts_by_zone(f"az-{zone}={host}" for zone, host in zip("abcde", hosts)), **options)  # noqa: B905


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("10.0.1.5", "10.0.1.5"),
        ("10.0.1.5", "10.0.261"),
        ("10.0.1.5", "0xa.0.1.5"),
        ("10.0.1.5", "167772421"),
        ("10.0.1.5", "::ffff:10.0.1.5"),
        ("10.0.1.5", "db1.example"),
        ("db1.example", "alias.example"),
        ("unknown.example", "UNKNOWN.example."),
        ("fd00::1", "[FD00:0:0::0001]"),
        ("127.0.0.1", "localhost"),
        ("127.0.0.1", "::1"),
        ("localhost", socket.gethostname()),
    ],
)
def test_two_spellings_of_one_host_cannot_be_two_zones(one: str, other: str) -> None:
    with pytest.raises(ConfigError, match="cannot be in both az-"):
        plan(one, other, "10.0.3.5")
    config = plan(one, *USUAL[1:])
    nodes = config.topology.nodes
    with pytest.raises(ConfigError, match="cannot be in both az-a and az-b"):
        check_new_nodes(PROBE, config, nodes, [newcomer(PROBE, nodes, nodes[1], 3, parse_host(other))])


def test_different_hosts_and_a_cluster_on_one_host_are_accepted() -> None:
    for hosts in (
        USUAL,
        ("db1.example", "db4.example", "unknown.example"),
        ("127.0.0.1", "127.0.0.2", "127.0.0.3"),
    ):
        assert len({node.host for node in plan(*hosts).topology.nodes}) == 3
    assert [node.port for node in plan(*["127.0.0.1"] * 3).topology.nodes] == [7001, 7002, 7003]


def test_host_of_another_shards_zone_is_refused() -> None:
    config = plan_hosts({"az-a": ["10.0.1.5", "10.0.1.6"], "az-b": ["10.0.2.5"], "az-c": ["10.0.3.5"]})
    nodes = config.topology.nodes
    with pytest.raises(ConfigError, match=r"10\.0\.1\.6 cannot be in both az-a and az-b"):
        check_new_nodes(PROBE, config, nodes, [newcomer(PROBE, nodes, nodes[1], 3, Host("10.0.1.6"))])


def test_other_spelling_in_the_same_zone_gets_other_ports() -> None:
    nodes = plan(*USUAL).topology.nodes
    assert newcomer(PROBE, nodes, nodes[0], 3, Host("db1.example")).port == 7002
    assert newcomer(PROBE, nodes, nodes[0], 3, Host("db4.example")).port == 7001


def test_zone_without_a_host_is_not_given_one_of_another_zone() -> None:
    nodes = plan(*USUAL, "10.0.4.5").topology.nodes
    with pytest.raises(ConfigError, match="give one with --host az-d=ADDRESS"):
        choose_host("az-d", (), nodes)


@pytest.mark.parametrize(
    ("keys", "second"),
    [
        ("", (7002, 17002, 0, 0, 0)),
        (",port=8001", (8002, 18002, 0, 0, 0)),
        (",bind_port=6001", (7002, 17002, 6002, 0, 0)),
        (",announce_port=6379", (7002, 17002, 0, 0, 6380)),
        (", Peer-Port=9001, bind_peer_port=17001", (7002, 9002, 0, 17002, 0)),
    ],
)
def test_all_ports_count_up_on_a_host(keys: str, second: tuple[int, ...]) -> None:
    def ports(node):
        return node.port, node.peer_port, node.bind_port, node.bind_peer_port, node.announce_port

    hosts = [host + keys for host in USUAL]
    assert ports(plan(*hosts, shards=2).topology.nodes_in("az-a")[1]) == second
    nodes = plan(*hosts).topology.nodes
    for given in (USUAL[0], hosts[0]):
        assert ports(newcomer(PROBE, nodes, nodes[0], 3, parse_host(given))) == second


def test_new_host_does_not_inherit_or_lack_an_announced_address() -> None:
    config = plan(
        *(f"{host},announce_host=public{n}.example,bind_host={host}" for n, host in enumerate(USUAL))
    )
    nodes = config.topology.nodes
    comes = newcomer(PROBE, nodes, nodes[0], 3, Host("10.0.1.6"))
    assert comes.client_address == comes.client_listener == ("10.0.1.6", 7001)
    with pytest.raises(ConfigError, match=r"write 10\.0\.1\.6,announce_host=ADDRESS"):
        check_new_nodes(PROBE, config, nodes, [comes])


def test_only_plain_nodes_may_announce_the_same_address() -> None:
    hosts = [f"{host},announce_host=balancer.example" for host in USUAL]
    with pytest.raises(ConfigError, match=r"would both announce balancer\.example:7001"):
        plan(*hosts)
    assert plan(*hosts, plain=True).plain


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("10.0.1.5:7001", r"write 10\.0\.1\.5,port=7001"),
        ("a,announce_host=b:6379", "write b,announce_port=6379"),
        ("a,announce=b", "is not KEY=VALUE with one of the keys"),
        ("a,port=0", "not between 1 and 65535"),
        ("a,bind_port=x", "not between 1 and 65535"),
        ("0.0.0.0", "use it as bind_host"),
        ("a,announce_host=::", "use it as bind_host"),
        ("..", "is not a host name or address"),
        ("-a", "is not a host name or address"),
    ],
)
def test_malformed_host_is_refused_with_the_reason(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse_host(text)


@pytest.mark.parametrize("key", ["bind_host", "announce_host"])
def test_option_that_exposes_a_loopback_node_requires_tls_and_users(key: str, tmp_path) -> None:
    config = replace(plan(*["127.0.0.1"] * 3, tls=False), allow_insecure_network=False)
    check_exposure(config, tmp_path)
    exposed = with_addresses(config, "0001-001", {key: "10.0.1.5", "bind_port": None})
    assert exposed.needs_users and not config.needs_users
    with pytest.raises(ConfigError, match="is not on loopback"):
        check_exposure(exposed, tmp_path)


def test_plan_over_regions_survives_the_loss_of_one() -> None:
    hosts = [f"10.0.{number}.5" for number in range(1, 6)]
    east, west = Region("east", ("az-a", "az-b")), Region("west", ("az-c", "az-d"))
    regions = Regions((east, west, Region("third", ("az-e",))), "west")
    nodes = plan(*hosts, regions=regions, round_trip_ms=60).topology.nodes
    assert [regions.of(node.az) for node in nodes] == ["west", "west", "east", "east", "third"]
    assert [node.journal_only for node in nodes] == [False] * 4 + [True]
    with pytest.raises(ConfigError, match="--region needs --round-trip-ms"):
        plan(*hosts, regions=regions)
    with pytest.raises(ConfigError, match="without region"):
        plan(*hosts[:4], regions=Regions((east, west)), round_trip_ms=60)


def test_planned_key_file_does_not_depend_on_the_directory_of_a_node(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    hosts = {f"az-{zone}": [host] for zone, host in zip("abc", USUAL, strict=True)}
    assert plan_hosts(hosts, encryption="file:master.key").encryption == f"file:{tmp_path}/master.key"
    for unchanged in ("file:/etc/key", "file:~/key", "file:$CREDENTIALS_DIRECTORY/key", "kms:alias/key"):
        assert plan_hosts(hosts, encryption=unchanged).encryption == unchanged
