"""A router (cluster/router/) on the machine of the simulated clients. No fault hits this machine."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from azimuth.cluster.front.commands.routes import Address
from azimuth.cluster.front.session.native_client import Acceptor
from azimuth.cluster.router.host import RouterSettings
from azimuth.cluster.router.router import Router
from azimuth.cluster.sim.machine.front_links import FrontLink
from azimuth.cluster.sim.machine.process import Machine, SimProcess
from azimuth.cluster.sim.subjects import ClientSession, ClientTransport
from azimuth.cluster.sim.subjects.azimuth import make_data_loop
from azimuth.cluster.types import NodeId

ROUTER = NodeId("router")


class _Host:
    """The `RouterHost` of a simulated process."""

    def __init__(self, process: SimProcess) -> None:
        self.now_us, self.call_soon, self.call_later = process.now_us, process.call_soon, process.call_later
        self._process = process
        self._node_at = {node.client_address: node.id for node in process.sim.all_specs}

    def connect(
        self, address: Address, on_data: Callable[[bytes], None], on_closed: Callable[[], None]
    ) -> FrontLink:
        return FrontLink(self._process, self._node_at[address], on_data, on_closed)


class RouterProcess(SimProcess):
    """A process that runs a router instead of a node. Only the methods for timers and clients may be used."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        config = self.sim.config
        settings = RouterSettings(tuple(node.client_address for node in self.sim.topology.nodes))
        if config.command_bytes_max:
            settings = replace(settings, command_bytes_max=config.command_bytes_max)
        self.router = Router(_Host(self), settings, self.rng, self.log)
        self._clients: Acceptor[Any] = self.router
        if config.has_extension:
            self._use_data_loop(settings.command_bytes_max)

    def _use_data_loop(self, command_bytes_max: int) -> None:
        data_loop = make_data_loop(self, command_bytes_max)
        self.router.attach_native_path(data_loop.make_native_path)
        native_path = self.router.native_path
        assert native_path is not None
        self._clients = data_loop.accept_for(native_path, self.router)
        if self.rng.random() < 0.75:  # otherwise Python does the I/O, as with TLS to the nodes
            native_path.upstreams.enable_sockets(data_loop.dial)

    def connect(self, transport: ClientTransport, address: str) -> ClientSession:
        session: ClientSession = self._clients.open_session(transport, address)
        return session

    def disconnect(self, session: ClientSession) -> None:
        self._clients.close_session(session)
