"""Tests of an asynchronous cluster of real processes: stock Valkey, managed with the same commands as a
durable cluster.

Scenarios show that such a cluster loses acknowledged writes. These tests check that everything else works.
"""

import json
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from redis.exceptions import MovedError

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import ASYNC_NODE_COMMAND, Launcher
from azimuth.cluster.control.local.processes import family, identify, is_alive, send_signal
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, down, free_base_port, plan, up
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.live.faults.links import ProxyLinks
from azimuth.cluster.live.faults.proxy import Listener
from azimuth.cluster.raft.roles import Role
from azimuth.cluster.system.config import bus_port
from azimuth.cluster.types import NodeId
from tests.support.running_cluster import ANSWER_S, RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]
KEYS = 60


def write_keys(cluster: RunningCluster, value: str) -> None:
    client = cluster.client()
    for n in range(KEYS):
        cluster.try_until_acked(client, "SET", f"key:{n}", f"{value}-{n}")
    client.close()


def read_keys(cluster: RunningCluster) -> list[str]:
    client = cluster.client()
    found = [cluster.try_until_acked(client, "GET", f"key:{n}") for n in range(KEYS)]
    client.close()
    return found


def primaries(cluster: RunningCluster) -> dict[str, str | None]:
    return {shard["id"]: shard["primary"] for shard in cluster.overview()["shards"]}


def wait_primaries(cluster: RunningCluster, among: list[NodeId]) -> None:
    wait_until(lambda: set(primaries(cluster).values()) <= set(among), "others have taken over")


def spread_primaries(cluster: RunningCluster) -> None:
    """Move the primaries to their configured nodes, one per zone. On a slow machine a primary may have failed
    over during startup."""
    wanted = {"0001": "0001-001", "0002": "0002-001", "0003": "0003-001"}

    def spread() -> bool:
        found = primaries(cluster)
        for shard, node in found.items():
            if node is not None and node != wanted[shard]:
                cluster.admin.transfer(NodeId(node), NodeId(wanted[shard]))
        return found == wanted

    wait_until(spread, "each zone has a primary")


def check_replicas_agree(cluster: RunningCluster) -> None:
    cluster.wait_caught_up()
    found = {
        node: answer.digest for node, answer in cluster.admin.digests(cluster.launcher.node_ids()).items()
    }
    for shard in cluster.launcher.topology.shards:
        digests = {found[node.id] for node in shard.nodes}
        assert len(digests) == 1, f"replicas of shard {shard.id} differ"
        assert digests != {"0" * 40}, "they hold something"


def test_cluster_survives_zone_losses_and_down_leaves_no_process(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=3, durability="async")
    launcher = cluster.launcher
    spread_primaries(cluster)
    cluster.wait_caught_up()
    write_keys(cluster, "before")
    check_replicas_agree(cluster)
    with (
        cluster.node_client(NodeId("0001-002")) as client,
        pytest.raises(MovedError),
    ):
        client.set("key:1", "a replica takes no writes")
    assert len(cluster.members()) == 18, "nine wrappers, each with one valkey-server"

    # One of three primaries is lost, and the other two elect its replica.
    gone = launcher.nodes_of_az("az-a")
    launcher.kill(gone)
    wait_primaries(cluster, [node for node in launcher.node_ids() if node not in gone])
    assert read_keys(cluster) == [f"before-{n}" for n in range(KEYS)]
    write_keys(cluster, "after")
    launcher.start(gone)
    launcher.wait_serving(gone)
    check_replicas_agree(cluster)
    assert not set(primaries(cluster).values()) & set(gone), "a node that was replaced follows"

    # Two of three primaries are lost, so no majority is left to elect a primary.
    crowded = next(
        az
        for az in DEFAULT_AZS
        if sum(cluster.az_of(NodeId(str(node))) == az for node in primaries(cluster).values()) == 2
    )
    gone = launcher.nodes_of_az(crowded)
    launcher.kill(gone)
    wait_primaries(cluster, [node for node in launcher.node_ids() if node not in gone])
    launcher.start(gone)
    launcher.wait_serving(gone)
    check_replicas_agree(cluster)
    assert read_keys(cluster) == [f"after-{n}" for n in range(KEYS)]

    with pytest.raises(LaunchError, match="Valkey makes its connections itself"):
        launcher.isolate("az-a", cut=True)
    assert launcher.state().isolated == []
    with pytest.raises(ConfigError, match="has --durability async, not journal"):
        up(launcher, UpOptions(durability="journal"))
    members = cluster.members()
    down(launcher)
    assert [member for member in members if is_alive(member)] == []


def test_single_shard_fails_over_on_request_and_when_its_engine_dies(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1, durability="async")
    cluster.wait_caught_up()
    write_keys(cluster, "before")
    refused = cluster.admin.transfer(NodeId("0001-002"))
    assert (refused.accepted, refused.reason) == (False, "0001-002 is not the primary of its shard")
    done = cluster.admin.transfer(NodeId("0001-001"), NodeId("0001-003"))
    assert (done.accepted, done.reason) == (True, "handing over to 0001-003")
    wait_primaries(cluster, [NodeId("0001-003")])
    cluster.wait_caught_up()

    # The engine of the only primary dies, so no node can hold an election. Its wrapper does not restart the
    # engine until a replica has taken over.
    answer = cluster.admin.statuses([NodeId("0001-003")], ANSWER_S)[NodeId("0001-003")]
    engine = identify(answer.engine_pid)
    assert engine is not None
    send_signal(engine, signal.SIGKILL)
    wait_primaries(cluster, [NodeId("0001-001"), NodeId("0001-002")])
    check_replicas_agree(cluster)
    assert read_keys(cluster) == [f"before-{n}" for n in range(KEYS)]

    # When only the wrapper is killed, its engine dies too.
    ref = cluster.launcher.running()[NodeId("0001-003")]
    members = family(ref)
    assert len(members) == 2
    send_signal(ref, signal.SIGKILL)
    wait_until(
        lambda: not any(is_alive(member) for member in members), "the engine has gone with its wrapper"
    )


# -- with a proxy between the nodes --


@dataclass(slots=True)
class Between:
    """A cluster behind a proxy. Node N is reached at 127.2.0.N and connects from 127.1.0.N."""

    launcher: Launcher
    links: ProxyLinks


@contextmanager
def proxied_cluster(directory: Path) -> Iterator[Between]:
    config = plan(UpOptions(shards=1, port=free_base_port(1, 2, DEFAULT_AZS), durability="async"))
    nodes = config.topology.nodes
    sources = {f"127.1.0.{n}": node.id for n, node in enumerate(nodes, 1)}
    configured, listeners = {}, []
    for n, node in enumerate(nodes, 1):
        configured[node.id] = {
            "announce_host": f"127.2.0.{n}",
            "bind_source": f"127.1.0.{n}",
            "announce_client_host": node.host,
        }
        listeners += [
            Listener(
                listen=(f"127.2.0.{n}", port), to=(node.host, port), to_node=node.id, from_by_source=sources
            )
            for port in (node.port, bus_port(node))
        ]
    path = directory.parent / f"{directory.name}.links"
    path.write_text(json.dumps({"nodes": configured}))

    def argv(node: NodeId) -> list[str]:
        data = str(launcher.node_directory(node))
        own = ["--config", str(launcher.config_path), "--node", node, "--data", data]
        return [*ASYNC_NODE_COMMAND, *own, "--links", str(path)]

    launcher = Launcher(directory, argv_of=argv)
    links = ProxyLinks(config.topology, listeners)
    launcher.create(config)
    links.start()
    try:
        launcher.start(launcher.node_ids())
        launcher.wait_serving()
        yield Between(launcher, links)
    finally:
        launcher.kill(launcher.node_ids())
        links.close()


@pytest.mark.skipif(os.uname().sysname != "Linux", reason="only Linux has all of 127.0.0.0/8 without set-up")
def test_proxy_can_cut_links_between_nodes(tmp_path: Path) -> None:
    with proxied_cluster(tmp_path / "c") as between:
        launcher, links = between.launcher, between.links
        nodes = launcher.topology.nodes
        cluster = RunningCluster(launcher, AdminClient(nodes))
        cluster.wait_caught_up()
        write_keys(cluster, "before")
        cluster.wait_caught_up()

        with cluster.node_client(nodes[1].id) as client:

            def listed_nodes() -> set[tuple[str, int]]:
                return {(host, port) for host, port, *_ in client.execute_command("CLUSTER", "SLOTS")[0][2:]}

            # With Valkey's own gossip, a node learns of the other replicas some time after it has caught up.
            wait_until(lambda: listed_nodes() == {(n.host, n.port) for n in nodes}, "every node is told of")
            with pytest.raises(MovedError) as moved:
                client.set("key:1", "x")
            assert moved.value.node_addr == (nodes[0].host, nodes[0].port)
            following = client.info("replication")
            assert (following["master_host"], following["master_port"]) == ("127.2.0.1", nodes[0].port)
        passed = links.figures()
        assert passed[nodes[0].id, nodes[1].id][0] > KEYS * 20, "the effects went through the hop"

        old = nodes[0].id
        pairs = [(old, node.id) for node in nodes[1:]] + [(node.id, old) for node in nodes[1:]]
        heal = links.cut(pairs)

        def replaced() -> bool:
            leading = {n["id"] for n in cluster.overview()["shards"][0]["nodes"] if n["role"] == "primary"}
            return bool(leading - {old})

        wait_until(replaced, "a replica has taken over")
        with cluster.node_client(old) as client:
            # The old primary knows no other primary, so it still sees a majority: a split brain.
            assert client.set("key:0", "to be lost")
        heal()
        wait_until(
            lambda: cluster.admin.statuses([old], ANSWER_S)[old].raft_role is Role.FOLLOWER,
            "the old primary follows",
        )
        check_replicas_agree(cluster)
        assert read_keys(cluster) == [f"before-{n}" for n in range(KEYS)]
        cluster.admin.close()
