"""A cluster of real nodes, with the clients, faults and checks that tests need."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import ProcessRef, family, is_alive, kill_families
from azimuth.cluster.control.local.status import collect
from azimuth.cluster.control.local.up import DEFAULT_REPLICAS, UpOptions, up
from azimuth.cluster.live.fixture_cluster import wait_for_client
from azimuth.cluster.live.harness.temporary import make_anywhere
from azimuth.cluster.types import NodeId
from tests.e2e.raw import Client
from tests.support.waiting import DEADLINE_S, wait_until

ANSWER_S = 20.0  # AdminClient scales this on a slow machine; a dead node refuses at once
NO_RETRY = Retry(NoBackoff(), 0)  # otherwise redis-py takes seconds to report a rejected connection
REDIS_ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException)


class RunningCluster:
    """A test's handle on the processes of one launcher. The test that starts them must call `close`."""

    def __init__(self, launcher: Launcher, admin: AdminClient | None = None) -> None:
        self.launcher = launcher
        self._admin = admin

    @property
    def admin(self) -> AdminClient:
        if self._admin is None:
            self._admin = self.launcher.admin()
        return self._admin

    def up(self, shards: int = 1, *, is_shared: bool = False, **options: Any) -> None:
        """Create and start a new cluster over three AZs, on free ports.

        A cluster that several tests share does not balance its primaries. A failover in one test would
        otherwise move a primary half a minute later, during another test.
        """
        changes = {"primaries_return_after_s": 0} if is_shared else {}
        arguments = UpOptions.from_arguments(shards=shards, **options)
        make_anywhere(self.launcher, arguments, adjust=lambda config: replace(config, **changes))

    def again(self) -> None:
        """Start the existing cluster's stopped nodes, as `azimuth up` does."""
        up(self.launcher, UpOptions())

    def close(self) -> None:
        """Kill every process of the cluster by its pid, and assert that all have exited."""
        if self._admin is not None:
            self._admin.close()
        if self.launcher.exists():
            members = self.members()
            self.launcher.kill(self.launcher.node_ids())
            kill_families([member for member in members if is_alive(member)])
            assert [member for member in members if is_alive(member)] == []

    def members(self) -> list[ProcessRef]:
        """Return all processes of the cluster: nodes and engines."""
        return [member for ref in self.launcher.running().values() for member in family(ref)]

    # -- clients -------------------------------------------------------------------------------------------

    @property
    def addresses(self) -> list[tuple[str, int]]:
        return [(node.host, node.port) for node in self.launcher.topology.nodes if not node.journal_only]

    def address(self, node: NodeId) -> tuple[str, int]:
        spec = self.launcher.node(node)
        return spec.host, spec.port

    def client(self, **options: Any) -> Any:
        """Return a stock RedisCluster that follows failovers but never retries silently. The caller must
        close it."""
        return wait_for_client(self.addresses, **options)

    def raw_client(self) -> Client:
        """Return a minimal client that exposes error replies and lost connections to the test."""
        return Client(self.addresses)

    def node_client(self, node: NodeId) -> redis.Redis:
        """Return a non-cluster redis-py client for one node."""
        host, port = self.address(node)
        return redis.Redis(host=host, port=port, socket_timeout=DEADLINE_S, decode_responses=True)

    def try_until_acked(self, client: Any, *command: str) -> Any:
        """Resend a command until it succeeds, and return its reply. Use this only for idempotent commands."""
        answers: list[Any] = []

        def answered() -> bool:
            try:
                answers.append(client.execute_command(*command))
            except REDIS_ERRORS:
                return False
            return True

        wait_until(answered, f"{command[0]} is answered")
        return answers[0]

    # -- nodes ---------------------------------------------------------------------------------------------

    def overview(self) -> dict[str, Any]:
        return collect(self.launcher, self.admin)

    def primary(self, shard: str = "0001", but: str = "") -> NodeId:
        """Wait until the shard has a primary other than `but`, and return its id."""
        found: list[NodeId] = []

        def serving() -> bool:
            (nodes,) = [each["nodes"] for each in self.overview()["shards"] if each["id"] == shard]
            serve = [node for node in nodes if node["role"] == "primary" and node["id"] != but]
            found[:] = [NodeId(node["id"]) for node in sorted(serve, key=lambda node: int(node["term"]))]
            return bool(found)

        wait_until(serving, f"shard {shard} has a primary" + (f" other than {but}" if but else ""))
        return found[-1]

    def az_of(self, node: NodeId) -> str:
        return self.launcher.node(node).az

    def kill_az(self, az: str) -> None:
        self.launcher.kill(self.launcher.nodes_of_az(az))

    def start_az(self, az: str) -> None:
        self.launcher.start(self.launcher.nodes_of_az(az))

    def engine_pid(self, node: NodeId) -> int:
        return self.admin.statuses([node], ANSWER_S)[node].engine_pid

    def wait_caught_up(self) -> None:
        """Wait until every node is running and every replica has reached its primary's commit offset."""

        late: list[str] = []

        def caught_up() -> bool:
            shards = self.overview()["shards"]
            late[:] = [f"shard {shard['id']} without a primary" for shard in shards if not shard["primary"]]
            late.extend(
                f"{node['id']} {node['state']}, {node['role']}, lag {node['lag']}"
                for shard in shards
                for node in shard["nodes"]
                if node["role"] not in ("primary", "replica", "journal") or node["lag"]
            )
            return not late

        try:
            wait_until(caught_up, "all replicas have caught up")
        except AssertionError as error:
            raise AssertionError(f"{error}: {'; '.join(late)}") from None

    def assert_replicas_agree(self) -> None:
        """Wait until all nodes serve as primary or replica, and each shard's nodes have the same offset and
        digest."""
        nodes = self.launcher.node_ids()

        def agree() -> bool:
            roles = {answer.serving for answer in self.admin.statuses(nodes).values()}
            digests = self.admin.digests(nodes)
            return (
                roles <= {"primary", "replica"}
                and len(digests) == len(nodes)
                and all(
                    len({(d.offset, d.digest) for node, d in digests.items() if node.startswith(shard.id)})
                    == 1
                    for shard in self.launcher.topology.shards
                )
            )

        wait_until(agree, "replicas agree")

    def renew(self) -> None:
        """Reset the cluster for the next test: undo all faults, wait until it is healthy, and delete all keys
        and functions."""
        launcher = self.launcher
        launcher.resume(launcher.node_ids())
        for az in launcher.state().isolated:
            launcher.isolate(az, cut=False)
        launcher.start(launcher.node_ids())
        launcher.wait_serving()
        self.wait_caught_up()
        with self.client() as client:
            for command in ("FLUSHALL", "FUNCTION FLUSH"):
                self.try_until_acked(client, command)


class Cluster(RunningCluster):
    """A `RunningCluster` as a context manager, which starts on entry and is killed on exit."""

    def __init__(self, directory: Path, shards: int = 1, replicas: int = DEFAULT_REPLICAS) -> None:
        super().__init__(Launcher(directory))
        self._options = {"shards": shards, "replicas": replicas}

    def __enter__(self) -> Cluster:
        self.up(**self._options)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
