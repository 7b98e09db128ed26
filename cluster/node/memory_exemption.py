"""Lets the node reload a function library while its engine is at `maxmemory` (shard/functions.py).

A full engine also refuses transactions and cannot exempt one connection. So the node removes the limit for a
moment, and holds all clients' commands meanwhile. The log gets no trace of that, because replicas and a
replay ignore the limit.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.front.commands.parameters import MAXMEMORY, POLICY
from azimuth.cluster.node.clients.manager import Clients
from azimuth.cluster.node.part import Part
from azimuth.cluster.slot_moves.barrier import Settling

_BUSY: Final = b"-BUSY The engine is still running earlier commands\r\n"


class MemoryExemption(Part):
    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._settling: Settling | None = None  # identifies the current request

    def run(self, send: Callable[[], None], on_error: Callable[[bytes], None]) -> None:
        """Call `send` when the clients' commands have finished. The commands that it passes to
        `Lanes.execute` run without `maxmemory`. A later request or a loss of the lanes cancels the call."""
        clients, execute = self._clients, self._clients.lanes.execute

        def on_settled(is_settled: bool) -> None:
            if is_settled and settling is self._settling and not clients.has_unfenced_commands():
                execute((b"CONFIG", b"GET", MAXMEMORY.encode(), POLICY.encode()), on_limits)
            else:
                on_limits(_BUSY)

        def on_limits(reply: bytes) -> None:
            if settling is self._settling and reply[:1] == b"-":
                self._end(settling)
                on_error(reply)
            elif settling is self._settling:
                execute((b"CONFIG", b"SET", MAXMEMORY.encode(), b"0"), lambda _: None)
                send()
                # An old limit with a new policy could evict all keys, so both are restored together.
                execute((b"CONFIG", b"SET", *reply.split(b"\r\n")[2::2]), lambda _: self._end(settling))

        clients.is_memory_unlimited = True
        self._settling = settling = clients.settle(frozenset(), on_settled)

    def _end(self, settling: Settling | None) -> None:
        if settling is not None and settling is self._settling:
            self._settling = None
            self._clients.parameters.say({})  # sends the limits again, which may have changed meanwhile
            self._clients.is_memory_unlimited = False
            self._clients.retry_soon()

    def on_tick(self, now_us: int) -> None:
        if self._settling is not None:
            self._settling.look()

    def on_lanes_lost(self) -> None:
        self._end(self._settling)
