"""A router (cluster/router/) on the machine of the simulated clients."""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from azimuth.cluster.front.commands.routes import Address
from azimuth.cluster.front.native.io import Dial, Dialed
from azimuth.cluster.front.session.native_client import Acceptor
from azimuth.cluster.router.host import CrossSlotMode, PipelineOrder, ReadFrom, RouterSettings
from azimuth.cluster.router.poller import SEEDS_CHECK_US
from azimuth.cluster.router.router import Router
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.front_links import FrontLink
from azimuth.cluster.sim.machine.process import Machine, SimProcess
from azimuth.cluster.sim.subjects import ClientSession, ClientTransport
from azimuth.cluster.sim.subjects.azimuth import make_data_loop
from azimuth.cluster.types import NodeId

ROUTER = NodeId("router")
LOAD_BALANCER: Address = ("load-balancer", 6379)


class _RefusedConnection:
    """A connection to the address of a new member that has never been started."""

    def __init__(self, process: SimProcess, on_closed: Callable[[], None]) -> None:
        self._is_open = True
        process.after(process.sim.config.delay_max_us, lambda: on_closed() if self._is_open else None)

    def close(self) -> None:
        self._is_open = False

    def write(self, data: bytes) -> None: ...


class _Host:
    """The `RouterHost` of a simulated process."""

    def __init__(self, process: SimProcess) -> None:
        self.now_us, self.call_soon, self.call_later = process.now_us, process.call_soon, process.call_later
        self._process = process
        self._rng = random.Random(f"load balancer {process.sim.config.seed}")

    def choose_node(self, address: Address) -> NodeId | None:
        """Return the node that a new connection to `address` reaches, if any.

        Even a node's own address may lead to another node, as after a pod has got the address of another.
        """
        sim, machines = self._process.sim, self._process.machine.peers
        if address == LOAD_BALANCER:
            sim.trace.marks["load_balancer_used"] += 1
        elif self._rng.random() * 100 < sim.config.misrouted_percent:
            sim.trace.marks["connection_misrouted"] += 1
        else:
            return sim.node_at.get(f"{address[0]}:{address[1]}")
        members = [node for nodes in sim.serving_nodes.values() for node in nodes]
        running = [node for node in members if (process := machines[node].process) and not process.paused]
        return self._rng.choice([node for node in running if node not in sim.client_cut] or members)

    def connect(
        self, address: Address, on_data: Callable[[bytes], None], on_closed: Callable[[], None]
    ) -> FrontLink | _RefusedConnection:
        if (node := self.choose_node(address)) is None:
            return _RefusedConnection(self._process, on_closed)
        return FrontLink(self._process, node, on_data, on_closed)


class RouterProcess(SimProcess):
    """A process that runs a router instead of a node. Only the methods for timers and clients may be used."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        config = self.sim.config
        addresses = tuple(node.client_address for node in self.sim.topology.nodes)
        settings = RouterSettings(
            (LOAD_BALANCER,) if config.load_balancer else addresses,
            primary_wait_us=config.primary_wait_us,
            pipeline_order=PipelineOrder(config.pipeline_order),
            cross_slot=CrossSlotMode(config.cross_slot),
            zone=config.router_zone,
            read_from=ReadFrom(config.read_from),
        )
        if config.command_bytes_max:
            settings = replace(settings, command_bytes_max=config.command_bytes_max)
        self._host = _Host(self)
        self.router = Router(self._host, settings, self.rng, self.log)
        self._clients: Acceptor[Any] = self.router
        if config.has_extension:
            self._use_data_loop(settings.command_bytes_max)

    def _use_data_loop(self, command_bytes_max: int) -> None:
        data_loop = make_data_loop(self, command_bytes_max)
        self.router.attach_native_path(data_loop.make_native_path)
        native_path = self.router.native_path
        assert native_path is not None
        self._clients = data_loop.accept_for(native_path, self.router)
        dial, draw = partial(self._dial, data_loop.dial), self.rng.random()
        if self.sim.config.reads_at_replicas:
            draw = 0.0  # positions are frames of multiplexed connections
        if draw < 0.85:  # otherwise Python does the I/O, as with TLS to nodes that refuse multiplexing
            native_path.upstreams.enable_sockets(dial)
        if draw < 0.7:
            native_path.upstreams.enable_multiplexing(dial, self.router.routes.identity_of)

    def _dial(
        self, dial: Dial, node: NodeId, request: bytes, on_done: Callable[[Dialed | None], None]
    ) -> None:
        """Call `dial` for the node that answers at the router's address of `node`."""
        if (reached := self._host.choose_node(self.router.routes.address_of(node))) is None:
            self.call_soon(partial(on_done, None))
        else:
            dial(reached, request, on_done)

    def boot(self) -> None:
        """Do nothing, because a router has no data directory to open."""

    def connect(self, transport: ClientTransport, address: str) -> ClientSession | None:
        """Open a client session. Returns None until a node has answered, because a real router listens only
        then."""
        if not self.router.has_contact:
            return None
        session: ClientSession = self._clients.open_session(transport, address)
        self.sessions.append((transport, session))
        return session

    def disconnect(self, session: ClientSession) -> None:
        self.sessions = [pair for pair in self.sessions if pair[1] is not session]
        self._clients.close_session(session)


def keep_seeds_current(sim: Environment, machine: Machine) -> None:
    """Give the router on `machine` the current addresses whenever it may lack them, as `--dir` does."""
    process = machine.process
    if isinstance(process, RouterProcess) and not process.paused and process.router.poller.may_lack_addresses:
        process.router.poller.seeds = tuple(node.client_address for node in sim.topology.nodes)
    sim.world.after(SEEDS_CHECK_US, partial(keep_seeds_current, sim, machine))
