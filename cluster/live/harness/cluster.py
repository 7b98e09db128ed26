"""Injects faults into a cluster of real processes: the live implementation of a scenario's actions.

| fault | mechanism |
|---|---|
| kill, pause, resume, restart, start, engine_kill, engine_hang | signals, to nodes or routers |
| isolate, cut, slow, lossy | a proxy between the nodes (`faults/links.py`), or `faults/netns.py` |
| power_cut, disk_full, disk_stall, disk_slow, clock faults | a shim in the node (`faults/shim.py`) |
| disk_full, if mounting is allowed | also a small file system that is filled (`faults/tmpfs.py`) |
| transfer | the admin service |
| operations | the operator's commands, in threads (`commands.py`) |
| the option `silent` | the proxies of a user's program (`faults/silence.py`) |

Only the tools that the scenario needs are set up: there is no proxy without link faults or distant
regions, and no shim without disk or clock faults. `FaultTools.words` describes the setup.

As in the simulator, each method that injects a fault returns a function that undoes only that fault.
"""

import itertools
import json
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from azimuth.cluster.az.regions import NO_REGIONS
from azimuth.cluster.az.topology import NodeSpec, Topology, links_between_regions, plan_topology
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import NODE_COMMAND
from azimuth.cluster.control.local.processes import ProcessRef, identify, is_alive, send_signal
from azimuth.cluster.control.local.up import HOST, free_base_port, without_journals
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.clients.oplog import now_us
from azimuth.cluster.live.clients.raw_client import Address, Security
from azimuth.cluster.live.faults.async_links import async_links, async_listeners
from azimuth.cluster.live.faults.engine_clock import compile_library
from azimuth.cluster.live.faults.links import Links, ProxyLinks
from azimuth.cluster.live.faults.netns import CLIENTS, NetnsLinks, NetnsNetwork, remove_leftovers
from azimuth.cluster.live.faults.power_cut import NothingSurvives
from azimuth.cluster.live.faults.power_cut import lose_unsynced as lose_unsynced_of
from azimuth.cluster.live.faults.shim_control import ShimControl
from azimuth.cluster.live.faults.silence import Silence
from azimuth.cluster.live.faults.tmpfs import SmallDisk, can_mount
from azimuth.cluster.live.harness.commands import LiveCommands
from azimuth.cluster.live.harness.crashes import logged_bugs, unreported_crash
from azimuth.cluster.live.harness.launcher import LiveLauncher
from azimuth.cluster.live.harness.setup import configured, create_users, with_announced_ports
from azimuth.cluster.live.harness.timeouts import Timeouts, timeouts_for
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.modules import await_modules
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.scenario.effects import REPAIRS
from azimuth.cluster.scenario.schema import ACTIONS, CHANGES_NODES, ROUTER, Action, Scenario, Step
from azimuth.cluster.scenario.snapshots import needs_frequent_snapshots
from azimuth.cluster.shard.routing.slots import parse_slot_range, slots_in
from azimuth.cluster.system.config import (
    RETURN_AFTER_S,
    SEGMENT_BYTES_MIN,
    TLS_NAME,
    ClusterConfig,
    Durability,
    load,
)
from azimuth.cluster.system.security.tls import AUTHORITY
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from azimuth.cluster.types import NodeId, ShardId

Undo = Callable[[], None]

LINK_ACTIONS: frozenset[Action] = frozenset(REPAIRS["heal"])
# Network namespaces can cut a link, but only the proxy can impair one.
PROXY_ONLY: frozenset[Action] = frozenset(each for each in LINK_ACTIONS if ACTIONS[each].impact == "impaired")
SHIM_ACTIONS: frozenset[Action] = frozenset(
    {"power_cut", "disk_stall", "disk_slow", "clock_jump", "clock_drift"}
)
DISK_MB = 256  # size of each node's tmpfs
DISK_LOG_BYTES = 16 << 20  # with longer logs, such a disk would be short of space without any fault
SNAPSHOT_AGE_S = 2  # with frequent snapshots
SNAPSHOT_KEYS_PER_S = 10_000  # preloaded keys lengthen that interval
LOG_BYTES_PER_KEY = 40  # so that loading the keys causes only a few snapshots
NOT_ASYNC: frozenset[Action] = frozenset(
    {"disk_full", "disk_stall", "disk_slow", "corrupt", "disk_heal", "clock_jump", "clock_drift"}
)
SHIM_MODULE = "azimuth.cluster.live.faults.shim"
WRAPPER_COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.live.faults.node_wrapper")
ASYNC_COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.runtime.async_node")
STATUS_TIMEOUT_S = 0.4
ANSWER_S = 5.0  # how long a step waits for a node to answer
RETRY_S = 0.1


def nothing() -> None:
    """Do nothing. This is the undo function of actions that need no undoing."""


@dataclass(frozen=True, slots=True)
class FaultTools:
    """The fault injection mechanisms that are enabled for a test run.

    The choices are a TCP proxy, network namespaces, patched file and clock calls, and small file systems for
    full-disk faults.
    """

    proxy: bool = False  # links go through a proxy process that can cut and delay them
    namespaces: bool = False  # each AZ has a network namespace, and the kernel cuts links
    shim: bool = False  # the nodes' file and clock calls go through the shim
    small_disks: bool = False  # node directories are on small file systems that can be filled
    engine_clock: bool = False  # clock jumps also reach the engines, whose keys expire
    round_trip_ms: int = 0  # the proxy delays the links between regions by half of this
    frequent_snapshots: bool = False  # faults find snapshots, a compacted log and small segments
    snapshot_age_s: int = SNAPSHOT_AGE_S

    def words(self) -> list[str]:
        """Return a one-line description of each enabled fault injection mechanism, to show to the user."""
        found = []
        if self.namespaces:
            found.append("each AZ in a network namespace of its own; links are cut for real")
        if self.proxy:
            found.append("links between nodes go through a proxy that can cut them, and delay or drop data")
        if self.round_trip_ms:
            found.append(f"the proxy adds {self.round_trip_ms} ms to each round trip between regions")
        if self.small_disks:
            found.append(f"node directories are tmpfs of {DISK_MB} MB, to be filled for real")
        if self.shim:
            found.append("a wrapper in each node intercepts its file and clock calls, to inject faults")
        if self.engine_clock:
            found.append("a preloaded library makes clock jumps reach Valkey")
        if self.frequent_snapshots:
            found.append(
                f"each node takes a snapshot about every {self.snapshot_age_s} s, and compacts its log"
            )
        return found


def fault_tools_for(scenario: Scenario, *, durability: Durability, netns: bool) -> FaultTools:
    """Return the fault injection mechanisms that the steps of `scenario` need.

    Raises ConfigError if a step cannot run with the given durability mode and use of network namespaces
    (`netns`). The error names the first such step.
    """
    actions = {step.action for step in scenario.steps}
    for step in scenario.steps:
        if (why := why_not(step, durability=durability, netns=netns)) is not None:
            raise ConfigError(f"{scenario.name}: line {step.line}: {step.action}: {why}")
    if durability == "async" and scenario.azimuth_features:
        raise ConfigError(
            f"{scenario.name}: only Azimuth can run a file with {scenario.azimuth_features[0]}; leave "
            "--compare out"
        )
    if scenario.router is not None and netns:
        raise ConfigError(
            f"{scenario.name}: a router is not possible with network namespaces; leave --netns out"
        )
    round_trip_ms = scenario.cluster.round_trip_ms
    if round_trip_ms and netns:
        raise ConfigError(
            f"{scenario.name}: round_trip_ms is not possible with network namespaces; leave --netns out"
        )
    full = "disk_full" in actions
    loses = any(step.action == "kill" and step.options.lose_unsynced for step in scenario.steps)
    journal = durability == "journal"
    return FaultTools(
        proxy=bool(actions & LINK_ACTIONS or round_trip_ms) and not netns,
        namespaces=netns,
        shim=journal and (bool(actions & SHIM_ACTIONS) or loses or full),
        small_disks=journal and full and actions.isdisjoint(CHANGES_NODES) and can_mount(),
        engine_clock="clock_jump" in actions and any(work.kind == "session" for work in scenario.workloads),
        round_trip_ms=round_trip_ms,
        frequent_snapshots=journal and needs_frequent_snapshots(scenario),
        snapshot_age_s=SNAPSHOT_AGE_S + scenario.preload_keys // SNAPSHOT_KEYS_PER_S,
    )


def why_not(step: Step, *, durability: Durability, netns: bool) -> str | None:
    """Return why the scenario step `step` is unsupported on a real cluster, or None if it is supported.

    Support depends on the durability mode and on whether network namespaces are used (`netns`).
    """
    if durability == "async" and step.action in NOT_ASYNC:
        return "disk and clock faults cannot be injected into stock Valkey without persistence"
    if step.options.clients and not netns:
        return "clients can only be cut off with --netns"
    if netns and step.action in (*PROXY_ONLY, "add_shard", "replace"):
        return "is not possible with network namespaces; leave --netns out"
    if netns and step.action in LINK_ACTIONS:
        kinds = {end.kind for end in step.targets}
        if kinds & {"node", "primary", "replica", "random_node"}:
            return "with --netns only whole AZs can be cut off"
    return None


class LiveCluster:
    """A test cluster of real processes, with methods that inject faults. Its files are in `directory`, and
    `close` stops it."""

    def __init__(
        self, scenario: Scenario, directory: Path, *, durability: Durability, tools: FaultTools, seed: int,
        ports: Sequence[int] = (),
    ) -> None:  # fmt: skip
        self.scenario = scenario
        self.tools = tools
        self.durability = durability
        self.timeouts: Timeouts = timeouts_for(scenario, durability)
        self.chance = random.Random(f"live {scenario.name} {seed}")
        self.node_logs: dict[NodeId, bytes] = {}  # read at shutdown, before the directories are unmounted
        self.down: set[NodeId] = set()  # nodes that a step has stopped on purpose
        self.silence = Silence()
        self.routers: list[
            TemporaryRouter
        ] = []  # a step on the router acts on all; their creators close them
        self._directory = directory
        self._network: NetnsNetwork | None = None
        self._links: Links | None = None
        self._disks: dict[NodeId, SmallDisk] = {}
        self._controls: dict[NodeId, ShimControl] = {}
        self._extra: list[str] = []
        self.seed = seed
        self._power_cuts = itertools.count(seed)  # every second one loses all unsynced data
        self._ports = ports
        self.launcher = LiveLauncher(directory, argv_of=self._argv)
        self.has_operator = False  # commands in other processes start and stop nodes
        self._exits: dict[ProcessRef, tuple[NodeId, str]] = {}  # that no step caused; "" if it was no crash
        self.corrupted: set[NodeId] = set()  # nodes whose write-ahead log a fault has damaged
        self._filled: set[NodeId] = set()  # nodes whose log may lack lines, because their disk was full
        self.known: dict[NodeId, NodeSpec] = {}  # every node that has ever been a member
        self.admin: AdminClient
        self._admin_lock = threading.Lock()  # steps run in several threads
        self.commands = LiveCommands(self.launcher, self.down)
        self.removed_us: dict[NodeId, int] = {}  # when nodes left cluster.toml
        self._topology: Topology | None = None
        self._topology_lock = threading.Lock()
        self._config_bytes = b""
        self._announced_port_of: Callable[[NodeSpec], int] | None = None

    @property
    def topology(self) -> Topology:
        """The cluster's current topology. It is reloaded whenever cluster.toml changes, because background
        maintenance tasks add and remove nodes."""
        path = self.launcher.config_path
        with self._topology_lock:
            contents = path.read_bytes()
            if self._topology is None or contents != self._config_bytes:
                # An asynchronous cluster's file has no regions, but the steps refer to them.
                self._topology = replace(load(path).topology, regions=self.scenario.cluster.regions)
                self._config_bytes = contents
                self.known.update({node.id: node for node in self._topology.nodes})
                gone = self.known.keys() - {node.id for node in self._topology.nodes}
                self.removed_us = {node: self.removed_us.get(node, now_us()) for node in gone}
            return self._topology

    @property
    def works(self) -> bool:
        """Whether an operator's command may be running."""
        return self.has_operator or self.commands.is_busy

    # -- startup and shutdown ------------------------------------------------------------------------------

    def announce_ports(self, port_of: Callable[[NodeSpec], int]) -> None:
        """Make each node announce the port `port_of(node)`, such as that of a proxy. Call this
        before `up`."""
        self._announced_port_of = port_of

    def up(self, say: Progress) -> None:
        """Set up fault injection, start the nodes, and wait until every shard serves. `say` receives progress
        messages.

        Raises AzimuthError on failure. The caller must call `close` either way.
        """
        part = self.scenario.cluster
        engine = find_engine(None)
        check_engine(engine)
        topology = plan_topology(
            name="azimuth",
            cluster_id=f"live{random.SystemRandom().getrandbits(32):08x}",
            shards=part.shards,
            replicas=part.replicas,
            azs=part.azs,
            host=HOST,
            base_port=free_base_port(part.shards, part.replicas, part.azs, self._ports),
            regions=part.regions,
        )
        if self.tools.namespaces:
            say("making network namespaces")
            remove_leftovers()
            self._network = network = NetnsNetwork(part.azs)
            network.create()
            topology = network.place(topology)
            self.launcher.reachable = False
        if self.durability == "async":
            topology = replace(without_journals(topology), regions=NO_REGIONS)
        if self._announced_port_of is not None:
            topology = with_announced_ports(topology, self._announced_port_of)
        return_after_s = part.primaries_return_after_s
        config = ClusterConfig(
            topology, self.timeouts.raft, part.read_mode, durability=self.durability,
            limits=self.timeouts.limits,
            primaries_return_after_s=RETURN_AFTER_S if return_after_s is None else return_after_s,
            allow_insecure_network=self._network is not None,  # the namespaces are private to this run
        )  # fmt: skip
        config = configured(config, self.scenario.setup, self._directory)
        if self.tools.frequent_snapshots:
            log_bytes = max(SEGMENT_BYTES_MIN, self.scenario.preload_keys * LOG_BYTES_PER_KEY)
            frequent = replace(config.snapshots, age_s=self.tools.snapshot_age_s, log_bytes=log_bytes)
            config = replace(config, snapshots=frequent)
        if self.tools.small_disks:
            log_bytes = min(config.snapshots.log_bytes, DISK_LOG_BYTES)
            config = replace(config, snapshots=replace(config.snapshots, log_bytes=log_bytes))
        self.launcher.create(config)
        self._make_disks()
        self._controls_of(self.known)
        if self.tools.engine_clock:
            self._extra += ["--engine-clock", str(compile_library(self._directory))]
        self._make_links()
        self.admin = self.launcher.admin()
        self.launcher.start(self.launcher.node_ids())
        self.launcher.wait_serving(on_progress=say)
        if config.modules:
            await_modules(self.launcher, say)
        if self.scenario.setup.users:
            create_users(self.launcher)

    def _make_disks(self) -> None:
        for node in self.topology.nodes:
            directory = self.launcher.node_directory(node.id)
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if self.tools.small_disks:
                self._disks[node.id] = disk = SmallDisk(directory, DISK_MB)
                disk.mount()

    def _controls_of(self, nodes: Iterable[NodeId]) -> list[ShimControl]:
        """Return the controls for the disks and clocks of those `nodes` that have a directory."""
        found = []
        for node in nodes if self.tools.shim else ():
            if node not in self._controls:
                with suppress(ConfigError):  # it has not been started yet, or has been deleted
                    self._controls[node] = ShimControl.create(self.launcher.node_directory(node) / "shim")
            found += [self._controls[node]] if node in self._controls else []
        return found

    def _make_links(self) -> None:
        if self._network is not None:
            self._links = NetnsLinks(self._network, self.topology)
            self._links.start()
        elif self.tools.proxy:
            listeners = [] if self.durability == "journal" else async_listeners(self.launcher)
            self._links = proxy = ProxyLinks(self.topology, listeners, seed=self.seed)
            proxy.start()
            if self.tools.round_trip_ms:
                distant = links_between_regions(self.topology.regions, self.topology.nodes)
                proxy.set_distance(distant, self.tools.round_trip_ms / 2)
            if self.durability == "journal":
                self._extra += ["--link-proxy", str(proxy.lookup_port)]
            else:
                path = self.launcher.directory / "nodes" / "links.json"
                path.write_text(json.dumps(async_links(listeners, proxy.listening)))
                self._extra = ["--links", str(path)]

    @property
    def node_command(self) -> list[str]:
        """The part of the command line that all nodes share."""
        if self.durability == "async":
            return [*ASYNC_COMMAND, *self._extra]
        if self.tools.shim or self.tools.proxy:
            return [*WRAPPER_COMMAND, SHIM_MODULE if self.tools.shim else NODE_COMMAND[-1], *self._extra]
        return [*NODE_COMMAND]

    def _argv(self, node: NodeId) -> list[str]:
        config, data = self.launcher.config_path, self.launcher.node_directory(node)
        argv = [*self.node_command, "--config", str(config), "--node", node, "--data", str(data)]
        return argv if self._network is None else self._network.argv(self.topology.node(node).az, argv)

    def close(self) -> None:
        """Stop and remove everything that this cluster created, whatever state it is in. Idempotent."""
        with ExitStack() as undo:  # runs in reverse order, even if a step fails
            if self._network is not None:
                undo.callback(self._network.close)
            for disk in self._disks.values():
                undo.callback(disk.close)
            for control in self._controls.values():
                undo.callback(control.close)
            if self._links is not None:
                undo.callback(self._links.close)
            if self.launcher.exists():
                undo.callback(self._read_logs)
                undo.callback(self._kill_all)
                undo.callback(self.commands.kill_all)
            if hasattr(self, "admin"):
                undo.callback(self.admin.close)

    def _kill_all(self) -> None:
        nodes = sorted({*self.launcher.reloaded().node_ids(), *self.known})
        self.launcher.strike(nodes)
        self.launcher.kill(nodes)

    def _read_logs(self) -> None:
        for node in self.known:
            with suppress(OSError):
                self.node_logs[node] = self.launcher.readable_log(node).read_bytes()

    # -- cluster state -------------------------------------------------------------------------------------

    def statuses(
        self, admin: AdminClient | None = None, timeout_s: float = STATUS_TIMEOUT_S
    ) -> dict[NodeId, NodeStatus]:
        nodes, client = self.topology.nodes, admin or self.admin
        client.learn(nodes)
        return client.statuses([node.id for node in nodes], timeout_s=timeout_s)

    def primaries_by_slot(self) -> dict[int, Address]:
        """Return the address of the primary that claims each slot."""
        with self._admin_lock:
            primaries = primaries_by_shard(self.statuses(timeout_s=ANSWER_S).values()).values()
        addresses = {it.node: (self.known[it.node].host, self.known[it.node].port) for it in primaries}
        return {
            slot: addresses[it.node]
            for it in primaries
            for slot in slots_in([*map(parse_slot_range, it.slots or ())])
        }

    @property
    def security(self) -> Security:
        """The login and TLS settings of a client."""
        setup, certificates = self.scenario.setup, self._directory / TLS_NAME
        return Security(setup.users, str(certificates / f"{AUTHORITY}.crt") if setup.tls else None)

    def client_argv(self, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs `argv` in the clients' network namespace. If this run uses no
        namespaces, return `argv` unchanged."""
        return list(argv) if self._network is None else self._network.argv(CLIENTS, argv)

    def addresses(self) -> list[tuple[str, int]]:
        """Return the host and port of every node that clients can connect to."""
        return [(node.host, node.port) for node in self.topology.nodes if not node.journal_only]

    def ended(self) -> list[NodeId]:
        """Return the nodes that have exited although no step or command has stopped them."""
        self.launcher.running()  # reaps the processes that have exited
        dead = {node for node, ref in self.launcher.state().nodes.items() if not is_alive(ref)}
        return [node.id for node in self.topology.nodes if node.id in dead - self.down]

    def record_exits(self) -> None:
        """Record why nodes have exited by themselves. Call this before they are started again."""
        for node, ref in self.launcher.state().nodes.items():
            if not (is_alive(ref) or ref in self.launcher.killed or ref in self._exits or self.works):
                is_logged = self.durability == "journal" and node not in (*self._filled, *self.removed_us)
                self._exits[ref] = node, unreported_crash(self._log_of(node)) if is_logged else ""

    def bugs(self) -> list[tuple[NodeId, str]]:
        """Return each node that has crashed or logged a bug so far, with a description of that."""
        self.record_exits()
        logged = [
            (node, text)
            for node in sorted(self.known)
            for text in logged_bugs(self._log_of(node), was_corrupted=node in self.corrupted)
        ]
        return list(dict.fromkeys([*logged, *((node, text) for node, text in self._exits.values() if text)]))

    def _log_of(self, node: NodeId) -> str:
        try:
            return self.launcher.readable_log(node).read_text(encoding="utf-8", errors="replace")
        except OSError:  # the node has never started
            return ""

    # -- processes -------------------------------------------------------------------------------------

    def restart(self, node: NodeId) -> bool:
        """Restart a node that has exited. Returns True if it was restarted, and False if it is still running.

        Raises LaunchError if the node cannot be started now, for example because another command holds the
        cluster directory's lock. The caller should then retry later.
        """
        supervisor = self.launcher.reloaded()
        supervisor.lock_timeout_s = 0
        with supervisor.locked():  # a command may have stopped the node on purpose meanwhile
            return node in supervisor.state().nodes and bool(supervisor.start([node]))

    def kill(self, nodes: Sequence[NodeId], *, lose_unsynced: bool) -> Undo:
        if ROUTER in nodes:
            for router in self.routers:
                router.kill()
            return lambda: self.start(nodes)
        self.down.update(nodes)
        self.launcher.strike(nodes)
        if lose_unsynced:
            # A missing sync shows only if a cut loses all copies, which independent draws rarely do.
            chance = NothingSurvives() if next(self._power_cuts) % 2 else self.chance
            for node in nodes if self.tools.shim else ():
                with self.launcher.disk_locked(node) as directory:
                    lose_unsynced_of(directory, chance)
        return lambda: self.start(nodes)

    def start(self, nodes: Sequence[NodeId]) -> None:
        if ROUTER in nodes:
            with ThreadPoolExecutor() as threads:
                list(threads.map(lambda router: router.start(self._has_running_node), self.routers))
        else:
            self.record_exits()
            self.down.difference_update(nodes)
            self.launcher.start_concurrently(nodes)
        self.silence.repair("start", nodes)

    def _has_running_node(self) -> bool:
        """Return whether a node that serves clients is neither dead nor paused."""
        awake = set(self.launcher.running()) - self.launcher.paused()
        return any(node.id in awake and not node.journal_only for node in self.topology.nodes)

    def pause(self, nodes: Sequence[NodeId]) -> Undo:
        stopped = self.launcher.set_paused(nodes, True)
        return lambda: self.resume(stopped)

    def resume(self, nodes: Sequence[NodeId]) -> None:
        self.launcher.set_paused(nodes, False)

    def _engines(self, nodes: Sequence[NodeId]) -> list[ProcessRef]:
        """Return the Valkey (engine) processes of `nodes`, skipping nodes that are dead or paused. Each node
        is asked for its engine's pid, with retries for up to ANSWER_S in case it is busy."""
        launcher, found = self.launcher, dict[NodeId, ProcessRef | None]()
        awake = set(launcher.running()) - launcher.paused()
        wanted = {node for node in nodes if node in awake and not self.known[node].journal_only}
        deadline = time.monotonic() + ANSWER_S * slowness()
        while wanted - found.keys() and time.monotonic() < deadline:
            with self._admin_lock:
                answers = self.statuses()
            for node, answer in answers.items():
                if node in wanted:
                    found[node] = identify(answer.engine_pid)
        return [ref for ref in found.values() if ref is not None]

    def kill_engines(self, nodes: Sequence[NodeId]) -> Undo:
        for ref in self._engines(nodes):
            send_signal(ref, signal.SIGKILL)
        return nothing

    def hang_engines(self, nodes: Sequence[NodeId]) -> Undo:
        engines = self._engines(nodes)
        for ref in engines:
            send_signal(ref, signal.SIGSTOP)

        def wake() -> None:
            for ref in engines:
                send_signal(ref, signal.SIGCONT)

        return wake

    def transfer(self, primary: NodeId) -> bool:
        """Ask `primary` for a planned failover, and return whether it accepted within ANSWER_S."""
        # It refuses while another failover is in progress, or no replica has caught up yet.
        for _ in Waiter(ANSWER_S * slowness(), poll_s=RETRY_S, clock=time).polls():
            try:
                with self._admin_lock:
                    self.admin.learn(self.topology.nodes)
                    reply = self.admin.transfer(primary)
                if reply.accepted or reply.is_final:
                    return reply.accepted
            except Unreachable:
                break  # the primary has died, so there is nothing to transfer
        return False

    # -- links -----------------------------------------------------------------------------------------

    @property
    def links(self) -> Links:
        assert self._links is not None, "fault_tools_for has seen no step that needs them"
        return self._links

    def isolate(self, nodes: Sequence[NodeId], direction: str, *, clients: bool) -> Undo:
        inside = set(nodes)
        pairs = [
            (a, b)
            for a, b in self._pairs()
            if (a in inside) != (b in inside)
            and (direction == "both" or (direction == "out") == (a in inside))
        ]
        undo = self.links.cut(pairs)
        if not clients:
            return undo
        assert isinstance(self._links, NetnsLinks), "fault_tools_for has refused it"
        let_in = self._links.cut_clients({self.topology.node(node).az for node in inside})

        def undo_both() -> None:
            undo()
            let_in()

        return undo_both

    def cut(self, senders: Sequence[NodeId], receivers: Sequence[NodeId]) -> Undo:
        return self.links.cut([(a, b) for a in senders for b in receivers if a != b])

    def slow(self, nodes: Sequence[NodeId], delay_ms: int) -> Undo:
        inside = set(nodes)
        pairs = [(a, b) for a, b in self._pairs() if (a in inside) != (b in inside)]
        return self.links.slow(pairs, delay_ms)

    def lossy(self, nodes: Sequence[NodeId], drop_percent: int) -> Undo:
        inside = set(nodes)
        return self.links.lossy(
            [(a, b) for a, b in self._pairs() if a in inside or b in inside], drop_percent
        )

    def heal(self, nodes: Sequence[NodeId] | None) -> Undo:
        if self._links is not None:
            self._links.heal(nodes)
        self.silence.repair("heal", nodes)
        return nothing

    def _pairs(self) -> list[tuple[NodeId, NodeId]]:
        nodes = [node.id for node in self.topology.nodes]
        return [(a, b) for a in nodes for b in nodes if a != b]

    # -- disks and clocks ------------------------------------------------------------------------------

    def disk_full(self, nodes: Sequence[NodeId]) -> Undo:
        # Space that the WAL has preallocated stays writable on a full tmpfs, so use the shim as well.
        for control in self._controls_of(nodes):
            control.disk_full(True)
        for node in nodes:
            if node in self._disks:
                self._filled.add(node)
                self._disks[node].fill()
        return lambda: self.disk_heal(nodes)

    def disk_heal(self, nodes: Sequence[NodeId]) -> None:
        for node in nodes:
            if node in self._disks:
                self._disks[node].free()
            if node in self._controls:
                self._controls[node].disk_free()

    def disk_stall(self, nodes: Sequence[NodeId], stall_ms: int) -> Undo:
        for control in self._controls_of(nodes):
            control.disk_stall(stall_ms)
        return nothing

    def disk_slow(self, nodes: Sequence[NodeId], delay_ms: int) -> Undo:
        def change(by_ms: int) -> None:
            for control in self._controls_of(nodes):
                control.add_sync_delay(by_ms)

        change(delay_ms)
        return lambda: change(-delay_ms)

    def clock_jump(self, nodes: Sequence[NodeId], jump_ms: int) -> Undo:
        for control in self._controls_of(nodes):
            control.clock_jump(jump_ms)
        return nothing

    def correct_wall_clocks(self) -> None:
        for control in self._controls.values():
            control.correct_wall_clock()

    def clock_drift(self, nodes: Sequence[NodeId], percent: int) -> Undo:
        for control in self._controls_of(nodes):
            control.clock_drift(percent)

        def stop() -> None:
            for control in self._controls_of(nodes):
                control.clock_drift(0)

        return stop

    # -- healing, and dispatching steps --------------------------------------------------------------------

    def heal_everything(self) -> None:
        """Heal all links and disks, end clock drift, resume paused nodes and start dead ones."""
        self.admin.learn(self.topology.nodes)
        self.heal(None)
        all_nodes = [node.id for node in self.topology.nodes]
        self.disk_heal(all_nodes)
        for control in self._controls.values():
            control.clock_drift(0)
        self.resume(all_nodes)
        self.start(all_nodes)
        self.start([ROUTER])

    def act(self, step: Step, nodes: Sequence[NodeId]) -> Undo:
        """Apply a scenario step's action, such as a kill or a partition, to `nodes`. Return the function that
        undoes it.

        The caller performs `cut`, `transfer`, `restart`, `lose_disk`, `corrupt` and `engine_slow` itself, and
        starts operations through `commands`.
        """
        if not step.options.silent:
            return self._apply(step, nodes)
        end_silence = self.silence.begin(nodes, ACTIONS[step.action].repaired_by)
        undo = self._apply(step, nodes)

        def undo_both() -> None:
            undo()
            end_silence()

        return undo_both

    def _apply(self, step: Step, nodes: Sequence[NodeId]) -> Undo:
        options = step.options
        match step.action:
            case "kill" | "power_cut":
                return self.kill(nodes, lose_unsynced=options.lose_unsynced)
            case "start":
                self.start(nodes)
            case "pause":
                return self.pause(nodes)
            case "resume":
                self.resume(nodes)
            case "isolate":
                return self.isolate(nodes, options.direction, clients=options.clients)
            case "slow":
                return self.slow(nodes, options.delay_ms)
            case "lossy":
                return self.lossy(nodes, options.drop_percent)
            case "heal":
                return self.heal(nodes if step.target is not None else None)
            case "disk_full":
                return self.disk_full(nodes)
            case "disk_heal":
                self.disk_heal(nodes)
            case "disk_stall":
                return self.disk_stall(nodes, options.stall_ms)
            case "clock_jump":
                return self.clock_jump(nodes, options.jump_ms)
            case "clock_drift":
                return self.clock_drift(nodes, options.percent)
            case "engine_kill":
                return self.kill_engines(nodes)
            case "engine_hang":
                return self.hang_engines(nodes)
            case "disk_slow":
                return self.disk_slow(nodes, options.delay_ms)
            case _:
                raise AssertionError(f"{step.action} is done elsewhere")
        return nothing


def shard_ranges(topology: Topology) -> dict[ShardId, list[list[int]]]:
    return {shard.id: [[first, last] for first, last in shard.slots] for shard in topology.shards}
