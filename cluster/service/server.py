"""uvicorn, which tells open pages good-bye. They follow events for ever, and it would wait for them, and then
complain about each. So it would about clients that are silent when TLS says good-bye."""

import asyncio
import socket
from collections.abc import Callable
from typing import Final

import uvicorn

from azimuth.cluster.service.service import Service

GRACE_S: Final = 1  # for what is being answered


class Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config, service: Service, on_ready: Callable[[], None]) -> None:
        super().__init__(config)
        self._service = service
        self._on_ready = on_ready

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """A program that is told that it is ready may end it at once, and uvicorn must hear that."""
        await super().startup(sockets)
        self._on_ready()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await asyncio.to_thread(self._service.take_leave)
        asyncio.get_running_loop().call_later(GRACE_S, self._hang_up)
        await super().shutdown(sockets)

    def _hang_up(self) -> None:
        for connection in list(self.server_state.connections):
            connection.transport.abort()
