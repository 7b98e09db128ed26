"""Connects a user's program to the cluster of a live run, and adds its result to the run's record.

The program reaches every node through a proxy that counts its commands. The nodes announce the proxies'
ports, so redirects lead there too. The scenario's own clients bypass the proxies. `AZIMUTH_URL` is one more
proxy, which picks a node that is alive, so that address survives the loss of a zone. With a router, that is
the only proxy, and it leads to the router. The proxies also drop the bytes of a silent fault.
"""

import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import redis

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.live.app.commands import CommandKind, classify
from azimuth.cluster.live.app.program import APP_DIRECTORY, MARKER, Program, ProgramExit
from azimuth.cluster.live.app.result import (
    Period,
    ProgramRun,
    exit_check,
    exposure_check,
    interference,
    timeline,
)
from azimuth.cluster.live.app.traffic import ConnectionObserver, Place, TrafficMeter
from azimuth.cluster.live.clients.oplog import now_us
from azimuth.cluster.live.harness.cluster import LiveCluster
from azimuth.cluster.live.harness.result import STEP_MS, Record
from azimuth.cluster.live.harness.setup import PROGRAM_USER, create_program_user
from azimuth.cluster.live.load_balancer import Address, LoadBalancer, Tls
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.scenario.result.verdict import Check, Verdict
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER
from azimuth.cluster.sim.kernel.environment import BUG
from azimuth.cluster.system.config import bus_port
from azimuth.cluster.system.security.tls import Identity
from azimuth.cluster.types import ShardId

TIMEOUT_S: Final = 60.0
POLL_S: Final = 0.02
CLOSE_TIMEOUT_S: Final = 2.0  # for the proxies to notice that a program has ended


@dataclass(frozen=True, slots=True)
class NodeObservers:
    """The observers of the connections to a cluster's nodes. Any other address is the router's."""

    cluster: LiveCluster
    meter: TrafficMeter

    def _place(self, backend: Address) -> Place:
        topology = self.cluster.topology
        node = next((node for node in topology.nodes if (node.host, node.port) == backend), None)
        return Place(topology.shards[0].id, None) if node is None else Place(node.shard, node.id)

    def observe(self, backend: Address) -> ConnectionObserver:
        return self.meter.observe(self._place(backend), self.cluster.silence)

    def is_silent(self, backend: Address) -> bool:
        return self.cluster.silence.covers(self._place(backend).process)

    def on_refused(self, backends: Sequence[Address]) -> None:
        self.meter.add_refusal([self._place(backend).node for backend in backends])


class UserApplication:
    """The user's program and its check, in one live run. It implements the runner's `Application`."""

    def __init__(
        self,
        command: str,
        check: str | None = None,
        timeout_s: float | None = None,
        *,
        router: bool = False,
        access: str | None = None,
    ) -> None:
        """Prepare to run the shell commands `command` and `check`. `timeout_s` limits each of three waits:
        for the program's first command, for its exit, and for the check. With `router`, both connect through
        `azimuth router`, as they do if the scenario has a router. With `access`, they log in as a user with
        that access string."""
        self._access = access
        self._has_router = router
        self._command = command
        self._check = check
        self._timeout_s = timeout_s or TIMEOUT_S * slowness()
        self._meter = TrafficMeter(now_us, self._kind_of)
        self._classify: Callable[[Sequence[bytes]], CommandKind] | None = None  # once the cluster runs
        self._cleanup = ExitStack()
        self._program: Program | None = None
        self._router: TemporaryRouter | None = None
        self._early_exit: ProgramExit | None = None  # set if the program ended before the steps

    def prepare(self, cluster: LiveCluster) -> None:
        """Put a proxy in front of each node. Call this before the cluster starts."""
        self._has_router = self._has_router or cluster.scenario.router is not None
        self._observers = NodeObservers(cluster, self._meter)
        self._tls = cache(partial(tls_of, cluster)) if cluster.scenario.setup.tls else None

        backends: dict[int, Address] = {}  # by announced port, which a later node may get again

        def listen_for(node: NodeSpec, port: int) -> int:
            if port not in backends:
                self._listen(lambda: [backends[port]], port)
            backends[port] = node.host, node.port
            return port

        def on_topology(topology: Topology) -> None:
            for node in topology.nodes:
                listen_for(node, node.announce_port)

        if not self._has_router:  # otherwise each command would be counted twice
            # An added node announces the next port, so these must not be ephemeral. Only a stock cluster
            # uses the bus ports.
            cluster.announce_ports(lambda node: listen_for(node, bus_port(node)))
            cluster.commands.before_saving.add(on_topology)

    def _kind_of(self, args: Sequence[bytes]) -> CommandKind:
        return CommandKind(args[0].lower()) if self._classify is None else self._classify(args)

    def _listen(self, backends: Callable[[], Sequence[Address]], port: int = 0) -> Address:
        proxy = LoadBalancer(backends, self._observers, self._tls, rotates=False, port=port)
        self._cleanup.callback(proxy.close)
        return proxy.address

    def start(self, cluster: LiveCluster, on_phase: Progress) -> None:
        """Start the program, and wait until one of its data commands is answered, or until it exits. After
        the timeout it is ended."""
        self._classify = partial(classify, command_table_of(cluster), cluster.topology)
        if self._access is not None:
            create_program_user(cluster.launcher, self._access)
        user = WRITER if self._access is None else PROGRAM_USER
        if self._has_router:
            arguments = [] if cluster.timeouts.router is None else cluster.timeouts.router.arguments()
            router = self._router = self._cleanup.enter_context(TemporaryRouter(cluster.launcher, *arguments))
            cluster.routers.append(router)
            address = self._listen(lambda: [router.address])
            self._variables = variables_of(cluster, address, user)
            self._variables["AZIMUTH_NODES"] = "{}:{}".format(*address)
        else:
            self._variables = variables_of(cluster, self._listen(primaries_first(cluster)), user)
        Path(self._variables[MARKER]).parent.mkdir(exist_ok=True)
        self._program = program = self._launch(self._command)
        on_phase("waiting for the program's first command")
        for _ in Waiter(self._timeout_s, poll_s=POLL_S, clock=time).polls():
            if not program.is_running:
                break
            if self._meter.count("answered"):
                return
        self._early_exit = program.finish(0)

    def has_deleted_keys(self) -> bool:
        return self._meter.count("flushes") > 0

    def busiest_shard(self) -> ShardId | None:
        return self._meter.busiest_shard()

    def answering_shards(self, since_us: int) -> set[ShardId]:
        return self._meter.answering_shards(since_us)

    def _run_of(self, end: ProgramExit) -> ProgramRun:
        """Return a program that has ended, with its traffic."""
        for _ in Waiter(CLOSE_TIMEOUT_S, poll_s=POLL_S, clock=time).polls():
            if not self._meter.open_connections:
                break
        return ProgramRun(end, self._meter.take())

    def _launch(self, command: str) -> Program:
        program = Program(command, self._variables)
        self._cleanup.callback(program.kill)
        return program

    def finish(self, cluster: LiveCluster, record: Record, on_phase: Progress) -> None:
        """Tell the program that the scenario is over, wait for its exit, run the check, and add the results
        to `record`. Call this once the cluster is healed, and its keys and logs have been read."""
        assert self._program is not None
        done_us = now_us()
        Path(self._variables[MARKER]).touch()
        on_phase(f"waiting up to {self._timeout_s:.0f} s for the program to exit")
        app = self._run_of(self._early_exit or self._program.finish(self._timeout_s))
        # A program that was ended because it never used the cluster has not failed a test.
        if not (self._early_exit and self._early_exit.timed_out):
            record.extra_checks.append(exit_check("app_exit", "the program", app.exit))
        record.extra_checks.append(exposure_check(app, record, done_us))
        record.why_unverifiable = interference(app.traffic, record, done_us)
        record.app_figures = app.figures(record)
        record.application = {
            **app.as_json(),
            "failovers": record.app_figures.failovers,
            "timeline": timeline(app.traffic, Period(record.began_us, record.ended_us), STEP_MS),
            "check": self._run_check(record, on_phase),
        }
        bugs = [] if self._router is None else self._router.bugs()
        record.violations += [Violation(BUG, "", f"the program's router {text}") for text in bugs]

    def _run_check(self, record: Record, on_phase: Progress) -> dict[str, Any] | None:
        """Run the check and return its JSON. Returns None if there is none, or the program never began."""
        if self._check is None:
            return None
        if self._early_exit is not None:
            reason = "it was not run, because the program ended before the scenario began"
            what = "the check exits with code 0"
            record.extra_checks.append(Check("app_check", what, Verdict.NOT_VERIFIED, reason))
            return None
        on_phase("running the check")
        check = self._run_of(self._launch(self._check).finish(self._timeout_s))
        record.extra_checks.append(exit_check("app_check", "the check", check.exit))
        return check.as_json()

    def close(self) -> None:
        """Kill the program's processes and close the proxies. Idempotent."""
        self._cleanup.close()


def primaries_first(cluster: LiveCluster) -> Callable[[], list[Address]]:
    """Return a function that lists the nodes' addresses, beginning with those that are primaries now.

    A program that reaches a plain cluster through a follower would not lose its connection with the primary.
    """
    primaries = [node for node, status in cluster.statuses().items() if status.is_primary]
    first = [(node.host, node.port) for node in map(cluster.topology.node, primaries)]
    return lambda: sorted(cluster.addresses(), key=lambda address: address not in first)


def command_table_of(cluster: LiveCluster) -> CommandTable:
    """Ask a node for its commands. Raises AzimuthError if none answers."""
    setup, failure = cluster.scenario.setup, None
    options: dict[str, Any] = {"username": WRITER, "password": PASSWORD} if setup.users else {}
    if setup.tls:
        options |= {"ssl": True, "ssl_ca_certs": str(identity_of(cluster).authority)}
    for host, port in primaries_first(cluster)():
        with redis.Redis(host, port, protocol=2, socket_timeout=TIMEOUT_S, **options) as client:
            client.set_response_callback("COMMAND", lambda reply, **_: reply)
            try:
                reply = client.execute_command("COMMAND")
                return CommandTable.from_engine(reply, together=setup.plain)
            except redis.RedisError as error:
                failure = error
    raise AzimuthError(f"no node lists its commands: {failure}")


def identity_of(cluster: LiveCluster) -> Identity:
    """Return the certificate files of one node. All nodes have the same host, so any suits any proxy."""
    launcher = cluster.launcher
    node = next(node for node in launcher.topology.nodes if not node.journal_only)
    return Identity(launcher.config.tls_in(launcher.directory), launcher.topology.cluster_id, node.id)


def tls_of(cluster: LiveCluster) -> Tls:
    identity = identity_of(cluster)
    return Tls(identity.client_port(), ssl.create_default_context(cafile=identity.authority))


def variables_of(cluster: LiveCluster, address: Address, user: str) -> dict[str, str]:
    """Return the environment variables for a program that connects to the cluster at `address` as `user`."""
    setup, (host, port) = cluster.scenario.setup, address
    login = f"{user}:{PASSWORD}@" if setup.users else ""
    nodes = [node.client_address for node in cluster.topology.nodes if not node.journal_only]
    return {
        "AZIMUTH_URL": f"{'rediss' if setup.tls else 'redis'}://{login}{host}:{port}",
        "AZIMUTH_HOST": host,
        "AZIMUTH_PORT": str(port),
        "AZIMUTH_NODES": ",".join(f"{host}:{port}" for host, port in nodes),
        MARKER: str(cluster.launcher.directory.parent / APP_DIRECTORY / "done"),
        **({"AZIMUTH_USER": user, "AZIMUTH_PASSWORD": PASSWORD} if setup.users else {}),
        **({"AZIMUTH_CA_FILE": str(identity_of(cluster).authority)} if setup.tls else {}),
    }
