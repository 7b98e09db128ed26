"""The HTTP port for readiness probes."""

import asyncio
import socket

from azimuth.cluster.runtime.net.http_port import PROBES_MAX
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.readiness import ReadinessPort


async def test_probe_gets_the_current_readiness_although_silent_callers_fill_the_port() -> None:
    reply = admin_pb2.StatusReply(serving="replica", leader="0001-002")

    async def status():
        return reply

    async def probe() -> bytes:
        reader, writer = await asyncio.open_connection(*address)
        writer.write(b"GET / HTTP/1.1\r\nHost: pod\r\n\r\n")
        answer = await reader.read()
        writer.close()
        return answer.split()[1]

    bound = socket.create_server(("127.0.0.1", 0))
    address, server = bound.getsockname(), await ReadinessPort(status).start(bound)
    silent = [await asyncio.open_connection(*address) for _ in range(2 * PROBES_MAX)]
    assert await silent[0][0].read() == b""
    assert await probe() == b"200"
    reply.leader = ""
    assert await probe() == b"503"
    for _, writer in silent:
        writer.close()
    server.close()
