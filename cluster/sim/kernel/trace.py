"""The trace of a run: events with constant names and fields, as a node logs them in production.

Every event enters the trace hash. Events are formatted as text only if there is a `sink`, because a sweep
produces millions of them.
"""

import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import takewhile

from azimuth.cluster.scenario.result.observations import NOTED_EVENTS
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.types import NodeId, Subscribers

Sink = Callable[[int, str, str], None]  # true time, actor, text


class Trace:
    def __init__(self, world: World, sink: Sink | None = None) -> None:
        self._world = world
        self.sink = sink
        self.marks: Counter[str] = Counter()  # count of each event; tests use it to detect rare branches
        self.faults: list[tuple[int, str]] = []
        self.noted: list[tuple[int, str, str, dict[str, object]]] = []  # the events that a result needs
        self.on_debug = Subscribers[[NodeId, str, dict[str, object]]]()  # these events are not in the hash

    def of(self, node: NodeId) -> NodeLog:
        return NodeLog(self, node)

    def event(self, actor: str, name: str, fields: dict[str, object]) -> None:
        self.marks[name] += 1
        if name in NOTED_EVENTS:
            self.noted.append((self._world.now, actor, name, fields))
        self._world.note(zlib.crc32(f"{actor} {name}".encode()))
        self.write_to_sink(actor, name, fields)

    def write_to_sink(self, actor: str, name: str, fields: dict[str, object]) -> None:
        """Pass an event to the trace's output callback (`sink`), if there is one. The event is neither
        counted nor added to the run's checksum."""
        if self.sink is not None:
            details = " ".join(f"{key}={value}" for key, value in fields.items())
            self.sink(self._world.now, actor, f"{name} {details}".rstrip())

    def serving_changes(self, since_us: int) -> Iterator[tuple[NodeId, object, object]]:
        """Yield the node, the old state and the new state of each change of a node's serving state at or
        after the time `since_us`."""
        for _, actor, event, fields in takewhile(lambda noted: noted[0] >= since_us, reversed(self.noted)):
            if event == "serving_changed":
                yield NodeId(actor), fields["old"], fields["new"]

    def fault(self, text: str) -> None:
        """Record a fault that the simulator injected."""
        self.faults.append((self._world.now, text))
        self.event("fault", text, {})

    def phase(self, text: str) -> None:
        self.event("phase", text, {})


class NodeLog:
    """The logger of a simulated node. It writes the node's log events to the run's trace."""

    __slots__ = ("_node", "_trace")

    def __init__(self, trace: Trace, node: NodeId) -> None:
        self._trace = trace
        self._node = node

    def debug(self, event: str, **fields: object) -> None:
        self._trace.write_to_sink(self._node, event, fields)
        self._trace.on_debug.notify(self._node, event, fields)

    def info(self, event: str, **fields: object) -> None:
        self._trace.event(self._node, event, fields)

    warning = info
    error = info
