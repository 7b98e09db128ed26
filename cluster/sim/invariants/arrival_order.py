"""Invariant 27: commands of different clients take effect in the order in which a node or router read them.

That holds for two commands that name the same key or channel, if one of them writes. The check knows nothing
of the product's marks. It gets the commands of one round (sim/racing_clients.py) as they are read, and sees
when a forwarder sends them and when the primary's engine executes them. Without a multiplexed connection the
network may reorder a forwarder's commands, so only the order of sending is checked then, unless the run cuts
the data thread's writes short.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.session.host import Route
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.interception import intercept
from azimuth.cluster.sim.machine.front_links import links_to
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.machine.router import RouterProcess
from azimuth.cluster.sim.native.forwarding import StreamObservers
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId

OVERTAKEN: Final = "overtaken_command"
ADDRESS: Final = "racer:1"  # of the clients of a round
# The manual's limits, which are repeated here so that a change of the product's constants is noticed
OUTAGE_US: Final = 10_000_000
OTHER_SHARD_US: Final = 250_000
_SENT, _EXECUTED = "sent", "executed"


class Probe(NamedTuple):
    """A command whose place is checked. Its first three words identify it."""

    words: tuple[bytes, ...]
    writes: bool


@dataclass(eq=False, slots=True)
class Round:
    """Some commands for one key or channel, which `entry` reads and `primary` executes."""

    entry: SimProcess
    primary: SimProcess
    has_pipeline: bool  # a command follows another on its connection
    began_us: tuple[int, int]  # on the clocks of the two processes
    faults_before: int
    is_multiplexed: bool
    probes: list[Probe] = field(default_factory=list)  # in the order in which they were read
    seen: dict[str, Counter[int]] = field(default_factory=lambda: {_SENT: Counter(), _EXECUTED: Counter()})
    has_outage: bool = False


def _host_of(process: SimProcess) -> Any:
    """Return the router of `process`, or the client manager of its node."""
    if isinstance(process, RouterProcess):
        return process.router
    assert isinstance(process.node, AzimuthNode), "the subject is Azimuth"
    return process.node.inner.clients


class ArrivalOrderCheck:
    """The observer of one round at a time."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._round: Round | None = None
        self._has_short_writes = sim.config.has_extension and sim.config.split_percent > 0
        self._observed: WeakSet[object] = WeakSet()
        if sim.settlement is not None:
            sim.settlement.on_forwarded.add(self._on_forwarded)

    def begin(self, entry: SimProcess, primary: SimProcess, *, has_pipeline: bool) -> Round:
        """Begin a round, before its clients connect. The caller must append each probe when `entry` has read
        it, and set `has_outage` if a client gets an error or is disconnected."""
        assert primary.node is not None and primary.node.engine is not None, "a primary has an engine"
        engine, links = primary.node.engine, links_to(primary)
        self._round = round_ = Round(
            entry,
            primary,
            has_pipeline,
            (entry.now_us(), primary.now_us()),
            len(self._sim.trace.faults),
            any(link.process is entry and isinstance(link.observer, StreamObservers) for link in links),
        )
        round_.has_outage = bool(engine.busy_reply)
        if engine not in self._observed:
            self._observed.add(engine)
            intercept(engine, "_call", partial(self._on_call, primary))
        for process in (entry, primary):
            host = _host_of(process)
            round_.has_outage |= host.native_path is not None and host.native_path.closed
            if host not in self._observed:
                self._observed.add(host)
                self._observe_outages(process, host)
        return round_

    # -- outages -------------------------------------------------------------------------------------------

    def _observe_outages(self, process: SimProcess, host: Any) -> None:
        """Notice when the process makes a command wait for a primary, or loses connections."""
        on_loss = partial(self._on_loss, process)
        intercept(host, "route", partial(self._on_route, process))
        if host.engine_host is not None:
            intercept(host, "close_lanes", on_loss)
        if host.native_path is not None:
            intercept(host.native_path, "lose", on_loss)
            intercept(host.native_path, "serve", on_loss)
        if host.forwarder is not None:
            for method in ("open_link", "take_over_link"):
                intercept(host.forwarder, method, partial(self._on_link_opened, on_loss))

    def _record_outage(self, process: SimProcess) -> None:
        if self._round is not None and process in (self._round.entry, self._round.primary):
            self._round.has_outage = True

    def _on_loss(self, process: SimProcess, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        self._record_outage(process)
        return method(*args, **options)

    def _on_route(
        self, process: SimProcess, route: Callable[..., Route], *args: Any, **options: Any
    ) -> Route:
        try:
            found = route(*args, **options)
        except ReplyError:
            self._record_outage(process)
            raise
        if found is Route.WAIT:
            self._record_outage(process)
        return found

    def _on_link_opened(
        self, on_loss: Callable[..., Any], open_link: Callable[..., Any], session: Any, *args: Any
    ) -> Any:
        if session.address == ADDRESS:
            intercept(session, "on_outage", on_loss)
        return open_link(session, *args)

    # -- the order -----------------------------------------------------------------------------------------

    def _on_forwarded(self, forwarder: NodeId, leader: NodeId, args: Sequence[bytes]) -> None:
        round_ = self._round
        if round_ is None or forwarder != round_.entry.id or (place := _place(round_, args)) is None:
            return
        round_.has_outage |= leader != round_.primary.id or place in round_.seen[_SENT]
        if round_.is_multiplexed or not self._has_short_writes:
            self._check(round_, _SENT, place)

    def _on_call(
        self, process: SimProcess, call: Callable[..., Any], lane: object, name: bytes, args: list[bytes]
    ) -> Any:
        round_ = self._round
        if round_ is not None and process is round_.primary:
            place = _place(round_, args)
            if place is not None and (round_.entry is process or round_.is_multiplexed):
                self._check(round_, _EXECUTED, place)
        return call(lane, name, args)

    def _check(self, round_: Round, stage: str, place: int) -> None:
        """Check that no conflicting command behind the probe at `place` has reached `stage` before it."""
        seen, probe, marks = round_.seen[stage], round_.probes[place], self._sim.trace.marks
        seen[place] += 1
        if seen[place] > 1:
            return
        marks["arrival_order_checked"] += not round_.has_outage
        for later in (round_.probes[other] for other in seen if other > place):
            if not (probe.writes or later.writes):
                continue
            if not Excuse.OVERTAKEN_IN_OUTAGE.use_if(self._has_outage(round_), marks):
                first, second = (b" ".join(one.words).decode() for one in (probe, later))
                text = f"{round_.entry.id} has read {first} before {second}, which is {stage} first"
                self._sim.violate(Violation(OVERTAKEN, round_.entry.id, text))

    def _has_outage(self, round_: Round) -> bool:
        """Return whether the round has met an outage, or a pipeline at a router has waited for a shard."""
        clocks = zip((round_.entry, round_.primary), round_.began_us, strict=True)
        elapsed_us = max(process.now_us() - began_us for process, began_us in clocks)
        has_shards = isinstance(round_.entry, RouterProcess) and not self._sim.config.plain
        limit_us = OTHER_SHARD_US if has_shards and round_.has_pipeline else OUTAGE_US
        return (
            round_.has_outage or elapsed_us >= limit_us or len(self._sim.trace.faults) > round_.faults_before
        )


def _place(round_: Round, args: Sequence[bytes]) -> int | None:
    """Return the position of the command `args` among the round's probes, or None if it is another one."""
    words = (args[0].upper(), *args[1:3])
    return next((place for place, probe in enumerate(round_.probes) if probe.words[:3] == words), None)
