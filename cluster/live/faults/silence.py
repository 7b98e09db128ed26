"""Decides which nodes are silent for a user's program: they send neither replies nor resets, as when a zone
loses power. The program's proxies (app/traffic.py) drop the bytes.

A real zone can fail after a write is committed and before its reply is delivered. Few faults at a random
moment do, so a silent fault waits for that moment. It prefers the kind of write whose lost reply can do most
harm, among those that the program has sent lately.
"""

import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.scenario.schema import Action
from azimuth.cluster.types import NodeId

RECENT_S: Final = 3.0  # a kind of write that the program has not sent for this long is not awaited
WRITE_TIMEOUT_S: Final = 3.0
OTHER_WRITES_S: Final = 0.1  # the time in which the program's other connections lose a reply too


@dataclass(eq=False, slots=True)
class _Fault:
    nodes: set[NodeId]
    repaired_by: Action | None


class Silence:
    """The thread-safe set of silent nodes. A risk is a positive number, and higher is more harmful."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._faults: list[_Fault] = []
        self._written_s: dict[tuple[NodeId, int], float] = {}  # by node and risk
        self._risk_least: dict[NodeId, int] = {}  # the nodes whose next such reply is dropped
        self._has_dropped = threading.Event()

    def covers(self, node: NodeId) -> bool:
        with self._lock:
            return any(node in fault.nodes for fault in self._faults)

    def on_write(self, node: NodeId, risk: int) -> bool:
        """Record that `node` has acknowledged a write, and return whether the reply must be dropped."""
        with self._lock:
            self._written_s[node, risk] = time.monotonic()
            if is_dropped := node in self._risk_least and risk >= self._risk_least[node]:
                self._has_dropped.set()
            return is_dropped

    def begin(self, nodes: Collection[NodeId], repaired_by: Action | None) -> Callable[[], None]:
        """Make `nodes` silent, and return the function that undoes it. If the program writes to them, this
        first waits up to WRITE_TIMEOUT_S for a reply to drop."""
        with self._lock:
            since_s = time.monotonic() - RECENT_S
            risks = [
                risk for (node, risk), at_s in self._written_s.items() if node in nodes and at_s > since_s
            ]
            risks = [] if any(fault.nodes >= set(nodes) for fault in self._faults) else risks
            self._has_dropped.clear()
        if risks:
            self._drop_replies(nodes, max(risks))
            self._has_dropped.wait(WRITE_TIMEOUT_S)
            self._drop_replies(nodes, 1)
            time.sleep(OTHER_WRITES_S)
        fault = _Fault(set(nodes), repaired_by)
        with self._lock:
            self._faults.append(fault)
            for node in nodes:
                self._risk_least.pop(node, None)

        def undo() -> None:
            with self._lock:
                fault.nodes.clear()

        return undo

    def _drop_replies(self, nodes: Collection[NodeId], risk_least: int) -> None:
        with self._lock:
            self._risk_least.update(dict.fromkeys(nodes, risk_least))

    def repair(self, action: Action, nodes: Collection[NodeId] | None) -> None:
        """End the silence of the faults that `action` repairs, on `nodes` or else on all nodes."""
        with self._lock:
            for fault in self._faults:
                if fault.repaired_by == action:
                    fault.nodes -= set(fault.nodes if nodes is None else nodes)
            self._faults = [fault for fault in self._faults if fault.nodes]
