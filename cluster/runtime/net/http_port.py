"""A small HTTP server on the event loop, for probes and scrapes. It answers one request a connection."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Final, NamedTuple

PROBES_MAX: Final = 8  # at a time; the port has no login, and must not use up descriptors
PROBE_TIMEOUT_S: Final = 5.0
REQUEST_BYTES_MAX: Final = 8192


class Response(NamedTuple):
    status: HTTPStatus
    body: bytes = b""
    content_type: str = "text/plain; charset=utf-8"

    def encode(self) -> bytes:
        head = (
            f"HTTP/1.1 {self.status.value} {self.status.phrase}\r\nContent-Type: {self.content_type}\r\n"
            f"Content-Length: {len(self.body)}\r\nConnection: close\r\n\r\n"
        )
        return head.encode() + self.body


class HttpPort:
    """A server that gets each response from `respond(path)`. The path has no query."""

    def __init__(self, respond: Callable[[bytes], Awaitable[Response]]) -> None:
        self._respond = respond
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
                request = await reader.readuntil(b"\r\n\r\n")
                target = request.partition(b" ")[2].partition(b" ")[0]
                response = await self._respond(target.partition(b"?")[0])
            if not writer.is_closing():
                writer.write(response.encode())
        self._probes.pop(writer, None)
