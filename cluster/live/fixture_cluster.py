"""The cluster that the pytest plugin provides. Its real nodes belong to one process and end with it.

It uses a temporary directory and free ports, and `close` removes everything (live/harness/temporary.py).
Methods that change the cluster must be called from one thread; `az_of`, `primary` and `client` may be called
from any thread.

Faults other than kills are in fault_cluster.py.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.local.status import collect, has_caught_up
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions
from azimuth.cluster.control.slowness import given, measured, slowness, with_scaled_timeouts
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.live.clients.redis_py import SOCKET_TIMEOUT_S, connect
from azimuth.cluster.live.harness.setup import PROGRAM_USER, create_program_user, create_users
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.live.load_balancer import LoadBalancer
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.operations.failover import fail_over
from azimuth.cluster.operations.replace_node import replace_node
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.scenario.schema import RouterPart
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.security.tls import AUTHORITY
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId

FLUSH_TIMEOUT_S = 120.0
HEAL_TIMEOUT_S = 120.0

REDIS_ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException)
_make_node: Any = redis.cluster.ClusterNode  # redis-py is only half annotated


class AzimuthCluster:
    """A temporary cluster whose shards span three AZs with two replicas each. Create it with `start`, and
    always call `close`."""

    def __init__(self) -> None:
        self._temporary = TemporaryClusters()
        self._launcher = self._temporary.launcher("cluster")
        self._admin = AdminClient(())
        self._admin_lock = threading.Lock()
        self._clients: list[Any] = []
        self._load_balancer: LoadBalancer | None = None
        self._router: TemporaryRouter | None = None
        self._access: str | None = None
        self._silent: list[
            tuple[str, int]
        ] = []  # the load balancer skips these, as health checks would cause

    @classmethod
    def start(
        cls,
        shards: int = 3,
        azs: Sequence[str] = DEFAULT_AZS,
        hosts: Mapping[str, str] | None = None,
        *,
        plain: bool = False,
        modules: Sequence[str] = (),
        router: bool = False,
        tls: bool = False,
        access: str | None = None,
    ) -> AzimuthCluster:
        """Start a cluster and return it once every shard serves. Raises AzimuthError, after cleaning up, on
        failure.

        `hosts` maps AZs to the local addresses that they should listen on. With `plain`, the cluster has one
        shard and looks like a single Redis server. `modules` are the values of `azimuth up --module`. With
        `router`, `address` is a router's. With `access`, clients log in as a user with that access string.
        """
        cluster = cls()
        cluster._access = access
        options = UpOptions(shards=shards, azs=tuple(azs), plain=plain, modules=tuple(modules), tls=tls)
        try:
            cluster._up(options, hosts or {})
            if router:
                cluster._start_router()
        except BaseException:
            cluster.close()
            raise
        return cluster

    def _create(self, options: UpOptions, hosts: Mapping[str, str]) -> None:
        """Create the cluster and start its nodes."""

        def adjust(config: ClusterConfig) -> ClusterConfig:
            if given() is None:  # otherwise the plan already has scaled timeouts
                config = with_scaled_timeouts(config, measured())
            return replace(config, topology=placed(config.topology, hosts))

        make_anywhere(self._launcher, options, adjust=adjust)

    def _up(self, options: UpOptions, hosts: Mapping[str, str]) -> None:
        self._create(options, hosts)
        self._admin = self._launcher.admin()
        self._first_azs = {shard.id: shard.nodes[0].az for shard in self._launcher.topology.shards}
        self.wait_healthy()
        if self._access is not None:
            create_users(self._launcher)  # for the plugin's own commands
            create_program_user(self._launcher, self._access)
        if options.plain:
            self._load_balancer = LoadBalancer(
                lambda: [it for it in self.addresses if it not in self._silent]
            )
        for host, port in () if options.plain else self.addresses:
            wait_until(partial(self._knows_all_slots, host, port), f"{host}:{port} knows all primaries")

    def _start_router(self) -> TemporaryRouter:
        options = RouterPart(primary_wait_ms=round(RouterPart().primary_wait_ms * slowness()))
        self._router = TemporaryRouter(self._launcher, *options.arguments())
        return self._router

    def _knows_all_slots(self, host: str, port: int) -> bool:
        """Return whether the node's CLUSTER SLOTS reply covers every slot.

        A node that has just started does not yet know the other shards' primaries. A cluster client that
        connects during that time fails.
        """
        try:
            with self.admin_client(host, port, socket_timeout=5) as client:
                rows: Any = client.execute_command("CLUSTER", "SLOTS")
        except REDIS_ERRORS:
            return False
        return bool(sum(row[1] - row[0] + 1 for row in rows) == SLOT_COUNT)

    def close(self) -> None:
        """Stop every process and delete the directory. Idempotent. Ctrl-C is deferred until cleanup is
        done."""
        with uninterrupted(), ExitStack() as undo:  # runs in reverse order, even if a step fails
            undo.callback(self._temporary.close)
            undo.callback(self._admin.close)
            for listener in (self._load_balancer, self._router):
                if listener is not None:
                    undo.callback(listener.close)
            for client in self._clients:
                undo.callback(client.close)
            self._clients = []

    # -- addresses and topology ----------------------------------------------------------------------------

    @property
    def directory(self) -> Path:
        """The cluster's directory, for `azimuth ... --dir` and for reading `nodes/*/node.log`."""
        return self._launcher.directory

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The host and port of every node that serves clients."""
        return [(n.host, n.port) for n in self._launcher.topology.nodes if not n.journal_only]

    @property
    def startup_nodes(self) -> list[Any]:
        """The nodes that serve clients, as redis-py ClusterNode objects."""
        return [_make_node(host, port) for host, port in self.addresses]

    @property
    def plain(self) -> bool:
        """Whether the cluster looks like a single Redis server."""
        return self._launcher.config.plain

    @property
    def address(self) -> tuple[str, int]:
        """The host and port for a client that is given only one. They belong to the router if there is one,
        or to a plain cluster's load balancer, and then survive the loss of any AZ. Otherwise they are those
        of one node, from which the client discovers the others."""
        listener = self._router or self._load_balancer
        return self.addresses[0] if listener is None else listener.address

    @property
    def url(self) -> str:
        """The URL of `address`: rediss:// with TLS, and with the login if the cluster requires one."""
        (host, port), login = self.address, f"{self.username}:{self.password}@" if self.username else ""
        return f"{'rediss' if self.ca_file else 'redis'}://{login}{host}:{port}"

    @property
    def username(self) -> str | None:
        return None if self._access is None else PROGRAM_USER

    @property
    def password(self) -> str | None:
        return None if self._access is None else PASSWORD

    @property
    def ca_file(self) -> str | None:
        """The path of the certificate that clients must trust, or None without TLS."""
        config = self._launcher.config
        return str(config.tls_in(self.directory) / f"{AUTHORITY}.crt") if config.tls else None

    @property
    def router(self) -> TemporaryRouter | None:
        return self._router

    @property
    def azs(self) -> list[str]:
        return sorted(self._launcher.topology.azs)

    @property
    def shards(self) -> list[str]:
        return sorted(shard.id for shard in self._launcher.topology.shards)

    def addresses_in(self, az: str) -> list[tuple[str, int]]:
        """Return the host and port of the nodes in `az` that serve clients. Raises ConfigError for an unknown
        AZ."""
        nodes = [self._launcher.node(node) for node in self._launcher.nodes_of_az(az)]
        return [(node.host, node.port) for node in nodes if not node.journal_only]

    def client(self, **options: Any) -> Any:
        """Return a redis-py client that never resends a command by itself: a `Redis` for a router or a plain
        cluster, and otherwise a `RedisCluster`. It is closed with the cluster.

        `options` are passed to redis-py.
        """
        options = self._security(self.username) | options
        if self.plain or self._router is not None:
            wait_s = 0 if self._router is None else RouterPart().primary_wait_ms / 1000
            defaults: dict[str, Any] = {
                "decode_responses": True,
                "retry": Retry(NoBackoff(), 0),
                "socket_timeout": (SOCKET_TIMEOUT_S + wait_s) * slowness(),
            }
            client = redis.Redis(*self.address, **(defaults | options))
        else:
            client = wait_for_client(self.addresses, **options)
        self._clients.append(client)
        return client

    def admin_client(self, host: str, port: int, db: int = 0, **options: Any) -> Any:
        """Return a redis-py client for one node, with all permissions and without retries. The caller must
        close it."""
        security = self._security(self.username and WRITER)
        return redis.Redis(host, port, db, retry=Retry(NoBackoff(), 0), **security, **options)

    def _security(self, username: str | None) -> dict[str, Any]:
        """Return redis-py's options for TLS and for the login."""
        tls = {"ssl": True, "ssl_ca_certs": self.ca_file} if self.ca_file else {}
        return {**tls, **({"username": username, "password": PASSWORD} if username else {})}

    @property
    def primaries(self) -> dict[str, str]:
        """The id of the primary of each shard that has one now."""
        return {shard["id"]: shard["primary"] for shard in self._overview() if shard["primary"]}

    def primary(self, shard: str = "0001") -> str:
        """Return the id of the shard's primary, waiting until it has one. Raises ConfigError for an unknown
        shard."""
        if shard not in self.shards:
            raise ConfigError(f"no shard {shard!r}; this cluster has {', '.join(self.shards)}")
        found: list[str] = []

        def serves() -> bool:
            found[:] = [s["primary"] for s in self._overview() if s["id"] == shard and s["primary"]]
            return bool(found)

        wait_until(serves, f"shard {shard} has a primary")
        return found[0]

    def shard_of(self, key: str | bytes) -> str:
        """Return the id of the shard that owns the key's slot."""
        slot = key_slot(key if isinstance(key, bytes) else key.encode())
        return self._launcher.topology.shard_of_slot(slot).id

    def az_of(self, key: str | bytes) -> str:
        """Return the AZ of the primary that serves the key, waiting until there is a primary."""
        return self._launcher.node(self.primary(self.shard_of(key))).az

    def _overview(self) -> list[dict[str, Any]]:
        with self._admin_lock:
            shards: list[dict[str, Any]] = collect(self._launcher, self._admin)["shards"]
        return shards

    # -- failure and repair --------------------------------------------------------------------------------

    def kill_az(self, az: str) -> None:
        """Send SIGKILL to every process of the AZ. The AZ stays down until the caller restarts it.

        Raises ConfigError for an unknown AZ.
        """
        self._launcher.kill(self._launcher.nodes_of_az(az))

    def start_az(self, az: str) -> None:
        """Start the AZ's stopped nodes. Call `wait_healthy` to wait until they have caught up."""
        self._launcher.start(self._launcher.nodes_of_az(az))

    @contextmanager
    def az_down(self, az: str, *, silent: bool = False) -> Iterator[str]:
        """Kill the AZ for the duration of the `with` block, then restart it and wait until it has caught
        up. With `silent`, its connections get neither replies nor resets until then."""
        nodes = self._launcher.nodes_of_az(az)
        try:
            with self._dead(nodes, lambda: self.kill_az(az), silent=silent):
                yield az
        finally:
            self._restart_az(az)

    def _restart_az(self, az: str) -> None:
        self.start_az(az)
        self.wait_healthy()

    @contextmanager
    def _dead(self, nodes: Sequence[NodeId], kill: Callable[[], object], *, silent: bool) -> Iterator[None]:
        """Keep `nodes` from working during the `with` block. `kill` is called at its start, or with `silent`
        at its end: until then the processes are only paused, so their sockets stay open."""
        if not silent:
            kill()
            yield
            return
        before = self._silent
        self._silent = [*before, *((node.host, node.port) for node in map(self._launcher.node, nodes))]
        try:
            self._launcher.pause(nodes)
            yield
        finally:
            self._silent = before
            kill()

    def replace_node(self, node: str) -> str:
        """Replace `node`, which may be dead, with a new node at a new address. Return the new node's id."""
        try:
            return replace_node(self._launcher, node, lambda text: None).node.id
        finally:
            with self._admin_lock:
                self._admin.close()
                self._admin = self._launcher.admin()

    def repair(self) -> None:
        """Start every stopped node, and wait until all nodes have caught up with their primaries."""
        self._launcher.start(self._launcher.node_ids())
        self.wait_healthy()

    def reset(self) -> None:
        """Repair the cluster if a node is down, and return each primary to the zone in which it began. The
        data stays."""
        if self._launcher.running().keys() != set(self._launcher.node_ids()):
            self.repair()
        primaries = self.primaries
        for shard in self._launcher.topology.shards:
            az = self._first_azs.get(shard.id)
            home = next((node.id for node in shard.nodes if node.az == az and not node.journal_only), None)
            if home is not None and primaries.get(shard.id) != home:
                self.primary(shard.id)
                with self._launcher.admin() as admin:
                    fail_over(self._launcher, admin, shard.id, lambda text: None, to=home)
                self.wait_healthy()  # the former primary rebuilds its engine

    def wait_healthy(self, timeout_s: float = HEAL_TIMEOUT_S) -> None:
        """Wait until every node runs, every shard has a primary, and the replicas have caught up.

        A replica only has to apply the writes that were committed before this call, so clients may keep
        writing. Raises LaunchError on timeout.
        """
        targets: dict[str, int] = {}  # by shard: the offset that its replicas must reach
        wait_until(lambda: has_caught_up(self._overview(), targets), "all nodes have caught up", timeout_s)

    def flush(self) -> None:
        """Delete every key, and wait until each shard has acknowledged the flush."""
        for shard in self.shards:
            wait_until(partial(self._flush_shard, shard), f"shard {shard} is empty")

    def _flush_shard(self, shard: str) -> bool:
        spec = self._launcher.node(NodeId(self.primary(ShardId(shard))))
        with self.admin_client(spec.host, spec.port, socket_timeout=FLUSH_TIMEOUT_S) as node:
            try:
                return bool(node.flushall())
            except REDIS_ERRORS:
                return False  # the node may no longer be primary; a second flush is harmless


def wait_for_client(addresses: list[tuple[str, int]], **options: Any) -> Any:
    made: list[Any] = []

    def connected() -> bool:
        try:
            made.append(connect(addresses, **options))
        except REDIS_ERRORS:
            return False  # the node that the client asked for the slot map may have just died
        return True

    wait_until(connected, "a client connects")
    return made[0]


def placed(topology: Topology, hosts: Mapping[str, str]) -> Topology:
    """Return a copy of `topology` with the nodes' hosts replaced according to `hosts`, which maps AZ names to
    addresses. Nodes in other AZs are unchanged."""
    shards = tuple(
        replace(shard, nodes=tuple(replace(node, host=hosts.get(node.az, node.host)) for node in shard.nodes))
        for shard in topology.shards
    )
    return replace(topology, shards=shards)


def wait_until(true: Callable[[], bool], what: str, timeout_s: float = HEAL_TIMEOUT_S) -> None:
    """Poll the function `true` until it returns True. Raises LaunchError on timeout; `what` describes the
    condition in the error message."""
    Waiter(timeout_s * slowness(), error=LaunchError, clock=time).until(true, f"the condition that {what}")
