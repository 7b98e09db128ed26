"""One direction of one TCP connection through the hop, and what faults on its link do to it.

A *link* is a directed pair of names, with the faults that are on it now. A *flow* takes bytes from one socket
to another and belongs to a link. A connection that A dialed to B has two: what A sends takes the link A to B,
what B sends the link B to A. So it does not matter which side dials.

**What faults look like over TCP.** Nothing of a stream is ever missing or doubled, since TCP mends that; it
only comes later, and so does all that is behind it.
* *Cut*: bytes are held and nothing else happens, no reset, no end. On healing they pass, in order. The end or
  the reset of one side is held like its bytes; a reset takes back the bytes still held, as it discards a
  kernel's send buffer.
* *Slow*: each chunk passes so much later. Bandwidth is not limited, up to the bound below. What is under way
  comes at once when the link is mended.
* *Lossy*: for each 1,448 bytes of a chunk a draw; if one is lost, the chunk comes one retransmission timeout
  later, 200 ms, and if it is lost again another one of twice the time, and so on. Duplicated packets are
  invisible to users of TCP, so there is no such fault here.

**Where a real network differs.** After healing, a real sender waits for its next retransmission, up to as
long again as the cut lasted; held bytes pass here at once. The other direction of a one-way cut goes on here
for as long as it likes, while real TCP stops after some packets because their acknowledgements are lost. A
lost packet is never mended before the timeout (no fast retransmit). What the receiver's kernel has taken is
out of reach: a cut does not take it back. `cluster/live/faults/netns.py` has the real things.

**Bounds.** A flow holds BUFFER_BYTES_MAX and what one more read brings, then its source is not read any more
and the sender feels it. What a receiver's kernel does not take is held in the same way.
"""

import asyncio
import math
import random
import socket
import struct
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, cast

BUFFER_BYTES_MAX = 4 << 20  # what Linux lets a socket's send buffer grow to
RESUME_BYTES = BUFFER_BYTES_MAX // 2
PACKET_BYTES = 1448  # what fits into an Ethernet frame besides the headers
RETRANSMIT_S = 0.2  # the least that Linux waits before it sends a packet again
TIMEOUT_MAX_S = 120.0
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)

Ending = Literal["", "end", "reset"]


class Link:
    """One directed pair: the faults on it, and the flows that take it."""

    def __init__(self, rng: random.Random) -> None:
        self._random = rng.random
        self.cuts = 0
        self.delay_s = 0.0
        self.drop = 0.0  # chance that a packet is lost
        self.flows: set[Flow] = set()
        self.passed = 0  # bytes

    @property
    def is_clean(self) -> bool:
        return not self.cuts and not self.delay_s and not self.drop

    @property
    def waiting(self) -> int:
        """Bytes that have come from their senders and not passed yet."""
        return sum(flow.queued_bytes for flow in self.flows)

    def loses(self, packets: int = 1) -> bool:
        """Whether at least one of so many packets is lost."""
        return bool(self.drop) and self._random() >= (1 - self.drop) ** packets

    def flush(self) -> None:
        for flow in list(self.flows):
            flow.flush()


@dataclass(slots=True)
class Chunk:
    data: bytes
    ending: Ending = ""  # not "": nothing comes after it
    sent: float = 0.0  # monotonic seconds; in the future: when it will be sent again
    timeout_s: float = 0.0  # it was lost and is sent again so long afterwards; 0: it is under way


class Flow:
    """A bounded queue between two sockets. Nothing passes before `open`."""

    def __init__(self, link: Link, source: "Side", sink: "Side") -> None:
        self.link = link
        self.source = source
        self.sink = sink
        self.queue: deque[Chunk] = deque()
        self.queued_bytes = 0
        self.is_over = False  # its end has been passed on, or the receiver is gone
        self._is_open = False
        self._timer: asyncio.TimerHandle | None = None
        link.flows.add(self)

    def open(self) -> None:
        """The connection is established: what waited for that is sent now."""
        self._is_open = True
        for chunk in self.queue:
            self._send(chunk)
        self.flush()

    def push(self, data: bytes) -> None:
        if self.is_over:
            return
        if not self.queue and self._is_open and self.sink.writable and self.link.is_clean:
            self._deliver(data)
            return
        self._enqueue(Chunk(data))
        if self.queued_bytes >= BUFFER_BYTES_MAX:
            self.source.read(False)

    def end(self, ending: Ending) -> None:
        """The source has sent all that it will. A reset takes back what has not passed."""
        if self.is_over:
            return
        if ending == "reset":
            self.queue.clear()
            self.queued_bytes = 0
        elif self.queue and self.queue[-1].ending:
            return
        self._enqueue(Chunk(b"", ending))

    def _enqueue(self, chunk: Chunk) -> None:
        self.queue.append(chunk)
        self.queued_bytes += len(chunk.data)
        if self._is_open:
            self._send(chunk)
            self.flush()

    def _send(self, chunk: Chunk) -> None:
        chunk.sent = time.monotonic()
        chunk.timeout_s = 0.0
        if self.link.loses(math.ceil(len(chunk.data) / PACKET_BYTES) or 1):
            chunk.timeout_s = RETRANSMIT_S
            chunk.sent += RETRANSMIT_S

    def flush(self) -> None:
        """Forward all bytes that may pass now. Call this after removing an obstacle."""
        self._stop_timer()
        while self.queue and self._is_open and self.sink.writable and not self.link.cuts:
            chunk = self.queue[0]
            wait_s = self._wait_s(chunk)
            if wait_s > 0:
                # The loop's timers count whole milliseconds; too early would be another turn.
                wait_s = math.ceil(wait_s * 1000) / 1000
                self._timer = asyncio.get_running_loop().call_later(wait_s, self.flush)
                break
            self.queue.popleft()
            self.queued_bytes -= len(chunk.data)
            if chunk.ending:
                self._deliver_end(chunk.ending)
            else:
                self._deliver(chunk.data)
        if self.queued_bytes <= RESUME_BYTES:
            self.source.read(True)

    def _wait_s(self, chunk: Chunk) -> float:
        """How long until there is something to do about it; 0 or less: it has arrived. It is the link as it
        is now that counts, so what is under way comes at once when a slow link is mended."""
        now = time.monotonic()
        if chunk.timeout_s and chunk.sent <= now:
            chunk.timeout_s = min(2 * chunk.timeout_s, TIMEOUT_MAX_S) if self.link.loses() else 0.0
            chunk.sent = now + chunk.timeout_s
        return chunk.sent - now if chunk.timeout_s else chunk.sent + self.link.delay_s - now

    def _deliver(self, data: bytes) -> None:
        self.link.passed += len(data)
        self.sink.write(data)

    def _deliver_end(self, ending: Ending) -> None:
        self.close()
        if ending == "reset":
            self.sink.abort()
        else:
            self.sink.write_end()

    def close(self) -> None:
        """Nothing passes any more; what still comes from the source is dropped. Idempotent."""
        self.is_over = True
        self.queue.clear()
        self.queued_bytes = 0
        self.link.flows.discard(self)
        self._stop_timer()
        self.source.read(True)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class Side(asyncio.Protocol):
    """One of a connection's two sockets: the source of the flow `out`, the sink of the flow `inbound`."""

    def __init__(self, on_made: Callable[["Side"], None] | None = None) -> None:
        self._on_made = on_made
        self._transport: asyncio.Transport | None = None
        self._reads = True
        self.out: Flow | None = None
        self.inbound: Flow | None = None
        self.writable = False
        self.is_gone = False  # it has sent all that it will
        self.on_gone: Callable[[], object] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        transport.set_write_buffer_limits(high=0)  # what the kernel does not take waits in the flow
        self.writable = True
        if self._on_made is not None:
            self._on_made(self)

    def address(self) -> str:
        """Of the other end; "" if it is gone already."""
        assert self._transport is not None
        peer = self._transport.get_extra_info("peername")
        return str(peer[0]) if peer else ""

    def data_received(self, data: bytes) -> None:
        if self.out is not None:
            self.out.push(data)

    def eof_received(self) -> bool:
        self._end("end")
        return True  # the other direction goes on

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.writable = False
        if self.inbound is not None:
            self.inbound.close()
        self._end("end" if exc is None else "reset")

    def _end(self, ending: Ending) -> None:
        self.is_gone = True
        if self.out is not None:
            self.out.end(ending)
        if self.on_gone is not None:
            self.on_gone()

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = self._transport is not None
        if self.inbound is not None:
            self.inbound.flush()

    def read(self, wanted: bool) -> None:
        """Read on, or leave it in the kernel so that the sender has to wait."""
        if wanted == self._reads or self._transport is None or self._transport.is_closing():
            return
        self._reads = wanted
        if wanted:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def write(self, data: bytes) -> None:
        assert self._transport is not None
        self._transport.write(data)

    def write_end(self) -> None:
        """Close half of it; both sockets whole, if the other direction is over, too."""
        assert self.out is not None
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write_eof()
        if self.out.is_over:
            self.close()
            self.out.sink.close()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close it with a reset."""
        transport = self._transport
        if transport is None:
            return
        connected = transport.get_extra_info("socket")
        if connected is not None and not transport.is_closing():
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        transport.abort()
