"""Forwards one direction of a TCP connection through the proxy, and applies the faults of its link.

A *link* is a directed pair of node names, with its current faults. A *flow* carries bytes from one socket to
another and belongs to a link. A connection between A and B has two flows: A's bytes use the link from A to B,
and B's bytes the link from B to A. It therefore does not matter which side dials.

**Faults as seen over TCP.** A stream never loses or duplicates bytes, because TCP repairs that. Affected
bytes only arrive later, as does everything behind them.
* *Cut*: bytes are held, without a reset or EOF, and pass in order on healing. A side's EOF or reset is held
  like its bytes. A reset discards the bytes still held, as it discards a kernel's send buffer.
* *Slow*: each chunk is delayed. Bandwidth is limited only by the buffer bound below. Delayed data arrives at
  once when the link is healed.
* *Lossy*: each 1,448 bytes of a chunk are lost with a given probability. A chunk with a loss is delayed by
  one retransmission timeout of 200 ms, which doubles with each further loss. Duplicated packets are invisible
  to users of TCP, so there is no such fault.

**Differences from a real network.** After healing, a real sender waits for its next retransmission, up to as
long again as the cut lasted; here held bytes pass at once. The reverse direction of a one-way cut keeps
working, while real TCP stalls after some packets because their acknowledgements are lost. There is no fast
retransmit. A cut does not affect bytes that the receiver's kernel already has. `cluster/live/faults/netns.py`
provides the real behaviour.

**Bounds.** A flow queues at most BUFFER_BYTES_MAX plus one read. It then stops reading its source, which
applies backpressure to the sender. Bytes that the receiver's kernel does not accept are queued in the same
way.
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

BUFFER_BYTES_MAX = 4 << 20  # the maximum size of a socket's send buffer on Linux
RESUME_BYTES = BUFFER_BYTES_MAX // 2
PACKET_BYTES = 1448  # TCP payload of one Ethernet frame
RETRANSMIT_S = 0.2  # Linux's minimum retransmission timeout
TIMEOUT_MAX_S = 120.0
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)

Ending = Literal["", "end", "reset"]


class Link:
    """The network path from one node to another through the proxy, with its current faults and the TCP
    streams (flows) that use it."""

    def __init__(self, rng: random.Random) -> None:
        self._random = rng.random
        self.cuts = 0
        self.delay_s = 0.0
        self.drop = 0.0  # probability that a packet is lost
        self.flows: set[Flow] = set()
        self.passed = 0  # bytes forwarded

    @property
    def is_clean(self) -> bool:
        return not self.cuts and not self.delay_s and not self.drop

    @property
    def waiting(self) -> int:
        """The number of bytes received from senders and not yet forwarded."""
        return sum(flow.queued_bytes for flow in self.flows)

    def loses(self, packets: int = 1) -> bool:
        """Decide at random whether at least one of `packets` packets is lost."""
        return bool(self.drop) and self._random() >= (1 - self.drop) ** packets

    def flush(self) -> None:
        for flow in list(self.flows):
            flow.flush()


@dataclass(slots=True)
class Chunk:
    data: bytes
    ending: Ending = ""  # if set, this is the flow's last chunk
    sent: float = 0.0  # monotonic send time in seconds; in the future if a retransmission is pending
    timeout_s: float = 0.0  # the retransmission timeout if the chunk was lost; 0 if it is in transit


class Flow:
    """One direction of a proxied TCP connection: a bounded queue of bytes from a source socket to a sink
    socket. Nothing is forwarded until `open` is called."""

    def __init__(self, link: Link, source: Side, sink: Side) -> None:
        self.link = link
        self.source = source
        self.sink = sink
        self.queue: deque[Chunk] = deque()
        self.queued_bytes = 0
        self.is_over = False  # the EOF or reset was forwarded, or the receiver is gone
        self._is_open = False
        self._timer: asyncio.TimerHandle | None = None
        link.flows.add(self)

    def open(self) -> None:
        """Start forwarding data once the proxied connection is established. Data that is already queued is
        sent first."""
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
        """Queue an EOF or a TCP reset from the source socket, to be forwarded like data. A reset discards the
        bytes that are still queued."""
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
        """Forward the queued bytes that the link's faults allow now, and set a timer for delayed bytes. Call
        this whenever the faults change or the receiving socket becomes writable."""
        self._stop_timer()
        while self.queue and self._is_open and self.sink.writable and not self.link.cuts:
            chunk = self.queue[0]
            wait_s = self._wait_s(chunk)
            if wait_s > 0:
                # Round up, because the loop's timers count whole milliseconds and must not fire early.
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
        """Return how many seconds the proxy must still hold `chunk` to simulate delay and packet loss.

        A result of 0 or less means that the chunk can be delivered now.

        Also simulates retransmission: when a lost chunk's timeout has expired, the chunk is resent and may
        randomly be lost again.
        """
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
        """Stop forwarding, and discard queued data and any further data from the source. Idempotent."""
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
    """One of the two sockets of a proxied connection. Bytes read from it go into the queue `out`, and bytes
    from the queue `inbound` are written to it."""

    def __init__(self, on_made: Callable[[Side], None] | None = None) -> None:
        self._on_made = on_made
        self._transport: asyncio.Transport | None = None
        self._reads = True
        self.out: Flow | None = None
        self.inbound: Flow | None = None
        self.early = b""  # what it has read before it had the queue `out`
        self.listening_port = 0
        self.writable = False
        self.is_gone = False  # the remote end has sent EOF or a reset
        self.on_gone: Callable[[], object] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        transport.set_write_buffer_limits(high=0)  # data that the kernel does not accept stays in the flow
        self.writable = True
        if self._on_made is not None:
            self.listening_port = transport.get_extra_info("sockname")[1]
            self._on_made(self)

    def address(self) -> tuple[str, int]:
        """Return the IP address and port of the remote end, or ("", 0) if it has already disconnected."""
        assert self._transport is not None
        peer = self._transport.get_extra_info("peername")
        return (str(peer[0]), int(peer[1])) if peer else ("", 0)

    def data_received(self, data: bytes) -> None:
        if self.out is not None:
            self.out.push(data)
        else:
            self.early += data

    def eof_received(self) -> bool:
        self._end("end")
        return True  # keep the other direction open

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
        """Resume reading from the socket if `wanted`, otherwise pause reading to apply backpressure to the
        sender."""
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
        """Send EOF on this socket. If the opposite direction has already ended, close both sockets of the
        proxied connection."""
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
        """Close the socket with a TCP reset."""
        transport = self._transport
        if transport is None:
            return
        connected = transport.get_extra_info("socket")
        if connected is not None and not transport.is_closing():
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        transport.abort()
