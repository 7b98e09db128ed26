"""Carries the admin requests of a simulated command to the nodes, and their replies back."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.admin import CALL_ROUND_TRIPS, Admin, Unreachable
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.operations import OperationCheck
from azimuth.cluster.sim.machine.admin import SubjectAdmin
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.operators.process import CommandProcess
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId

# The requests that change something. Their arrival is a phase at which a fault can begin.
CHANGES: Final = (
    "MoveSlots",
    "ChangeMembers",
    "ChangeShards",
    "Introduce",
    "Transfer",
    "Access",
    "FirstStart",
    "AcceptLoss",
)
RECONNECT_S: Final = 0.1


class SimTransport(Admin):
    def __init__(
        self, sim: SimCluster, check: OperationCheck, process: CommandProcess, topology: Topology
    ) -> None:
        super().__init__(topology.nodes, topology.cluster_id, process)
        self._sim, self._check, self._process = sim, check, process

    def call(self, node: NodeId, method: str, request: object, timeout_s: float) -> Any:
        for _ in self.clock.waiter(timeout_s, poll_s=RECONNECT_S).polls():
            if self._listener(node) is not None:
                break
        if (reply := self.call_each({node: request}, method, timeout_s).get(node)) is None:
            raise Unreachable(f"node {node} does not answer on {self.addresses[node]}")
        return reply

    def call_each(
        self, requests: Mapping[NodeId, object], method: str, timeout_s: float
    ) -> dict[NodeId, Any]:
        process, world, is_change = self._process, self._sim.world, method in CHANGES
        process.step(is_change=is_change)
        for node, request in requests.items() if is_change else ():
            process.before_change((shard_of(node), str(request)))
        replies, wake = dict[NodeId, Any](), process.waker()
        loses_replies = process.maybe_interrupt("lost_replies", is_change=is_change)

        def on_reply(node: NodeId, reply: object) -> None:
            replies[node] = None if loses_replies and process.rng.random() < 0.6 else reply
            if len(replies) == len(requests):
                world.after(self._delay_us(), wake)

        for node, request in requests.items():
            is_late = is_change and process.maybe_interrupt("late_request", is_change=True)
            deliver = partial(self._deliver, node, method, request, partial(on_reply, node))
            world.after(process.draw_pause_us() if is_late else self._delay_us(), deliver)
        if requests:
            process.sleep(
                timeout_s * process.slowness() + CALL_ROUND_TRIPS * self._sim.config.raft.round_trip_us / 1e6
            )
        return {node: replies[node] for node in requests if replies.get(node) is not None}

    def _delay_us(self) -> int:
        return 1 + int(self._sim.config.client_delay_us * self._process.rng.random())

    def _listener(self, node: NodeId) -> SimProcess | None:
        """Return the process of `node` if it listens at the address that this client has for it."""
        machine, address = self._sim.machines.get(node), self.addresses[node]
        if machine is None or machine.node is None or self._sim.gets_only_log(node):
            return None
        return machine.process if address == f"{machine.spec.host}:{machine.spec.peer_port}" else None

    def _deliver(
        self, node: NodeId, method: str, request: object, on_reply: Callable[[object], None]
    ) -> None:
        if node in self._sim.client_cut:
            return
        if (target := self._listener(node)) is None:
            on_reply(None)
        else:
            target.guarded(lambda: target.run_task(self._answer(target, method, request), on_reply))

    async def _answer(self, target: SimProcess, method: str, request: object) -> object:
        if method in CHANGES:
            self._sim.phases.reach(method, target.spec.shard, target.id)
            self._check.on_request(target, method, request, self._process.began_us)
        return await answer(self._check, target, method, request)


async def answer(check: OperationCheck, target: SimProcess, method: str, request: object) -> object:
    """Return the reply of the node in `target`, or None if the real service would abort the call."""
    assert target.node is not None
    if isinstance(target.node, AzimuthNode):
        target.node.inner.refresh()
        if (handler := getattr(target.node.admin, method, None)) is not None:
            handler = partial(check.handle, target.node.inner, handler)
    else:
        handler = getattr(SubjectAdmin(target, target.node), method, None)
    try:
        return None if handler is None else await handler(request)
    except ConfigError:
        return None
