"""A uvicorn server that ends the console's event streams on shutdown.

The streams never end by themselves, so uvicorn would wait for them and then log an error for each. The same
holds for clients that do not answer the TLS shutdown, so remaining connections are aborted after a grace
period.
"""

import asyncio
import socket
from collections.abc import Callable
from typing import Final

import uvicorn

from azimuth.cluster.service.service import Service

GRACE_S: Final = 1  # for requests in progress


class Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config, service: Service, on_ready: Callable[[], None]) -> None:
        super().__init__(config)
        self._service = service
        self._on_ready = on_ready

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start the server, then call `on_ready` to announce that it is listening.

        The announcement comes last because a script may react to it by sending SIGTERM at once, and uvicorn
        must be ready to handle that signal.
        """
        await super().startup(sockets)
        self._on_ready()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await asyncio.to_thread(self._service.take_leave)
        asyncio.get_running_loop().call_later(GRACE_S, self._hang_up)
        await super().shutdown(sockets)

    def _hang_up(self) -> None:
        for connection in list(self.server_state.connections):
            connection.transport.abort()
