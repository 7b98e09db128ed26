"""The rule by which a supervisor may treat a node as ready, and so may stop another node of its shard, and an
HTTP port on which a node answers it."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Final

from azimuth.cluster.runtime.node_status import NodeStatus
from azimuth.cluster.runtime.pb import admin_pb2

PROBES_MAX: Final = 8  # at a time; the port has no login, and must not use up descriptors
PROBE_TIMEOUT_S: Final = 5.0
REQUEST_BYTES_MAX: Final = 8192


def why_not_ready(answer: NodeStatus) -> str:
    """Return why the node with the status `answer` does not count for its shard's majority, or "" if it
    serves, may vote and has a leader."""
    if not answer.is_serving:
        return answer.engine_trouble or f"it is {answer.serving}"
    if answer.recovering:
        return "it has lost its disk, and may not vote yet"
    if not answer.leader:
        return "it has no leader"
    if answer.is_primary and not answer.confirmed:
        return "no majority follows it"
    return ""


class ReadinessPort:
    """An HTTP server that answers every request with 200 if the node is ready, and otherwise with 503."""

    def __init__(self, status: Callable[[], Awaitable[admin_pb2.StatusReply]]) -> None:
        self._status = status
        self._probes: dict[asyncio.StreamWriter, None] = {}  # oldest first

    async def start(self, bound: socket.socket) -> asyncio.AbstractServer:
        return await asyncio.start_server(self._on_probe, sock=bound, limit=REQUEST_BYTES_MAX)

    async def _on_probe(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._probes) >= PROBES_MAX:  # silent callers must not shut out the supervisor
            oldest = next(iter(self._probes))
            del self._probes[oldest]
            oldest.close()
        self._probes[writer] = None
        with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await reader.readuntil(b"\r\n\r\n")
                answer = NodeStatus.from_reply(await self._status())
                status = b"503 Not ready" if why_not_ready(answer) else b"200 OK"
            if not writer.is_closing():
                writer.write(b"HTTP/1.1 %s\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % status)
        self._probes.pop(writer, None)
