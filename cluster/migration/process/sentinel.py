"""Finds out whether Sentinels monitor a source, which must then not be paused.

A Sentinel publishes a hello message on the primary every two seconds. CLIENT PAUSE blocks that PUBLISH, and
the PINGs behind it. The Sentinels then fail over, and the new primary takes the writes that were to wait.
"""

import asyncio
import time
from typing import Final

from azimuth.cluster.migration.process.connection import SourceConnection, SourceRefused
from azimuth.cluster.migration.process.server_info import ServerInfo

HELLO_CHANNEL: Final = b"__sentinel__:hello"
HELLO_WINDOW_S: Final = 5.0  # a stream without a hello message for this long has no Sentinel


class SentinelWatch:
    """The times at which a node has seen a source's stream, and a hello message in it."""

    def __init__(self) -> None:
        self._first_data_at: float | None = None
        self._hello_at = float("-inf")

    def on_stream(self, data: bytes) -> None:
        if self._first_data_at is None:
            self._first_data_at = time.monotonic()
        if HELLO_CHANNEL in data:
            self._hello_at = time.monotonic()

    async def check_not_monitored(self, connection: SourceConnection, primary: ServerInfo) -> None:
        """Raise SourceRefused if a Sentinel monitors `primary`, to which `connection` leads."""
        if primary.is_cluster or primary.is_azimuth or not primary.number("pubsub_channels"):
            return
        match await connection.try_call("PUBSUB", "NUMSUB", HELLO_CHANNEL.decode()):
            case [_, int(subscribers)]:
                is_monitored = subscribers > 0
            case _:  # the user lacks the permission
                is_monitored = await self._has_recent_hello()
        if is_monitored:
            raise SourceRefused(
                f"Sentinel monitors {primary.address}, and would answer a pause with a failover, after which "
                "clients write again. Stop the clients and promote without --pause-source, or first run "
                "`SENTINEL REMOVE NAME` on every Sentinel"
            )

    async def _has_recent_hello(self) -> bool:
        watched_s = 0.0 if self._first_data_at is None else time.monotonic() - self._first_data_at
        await asyncio.sleep(max(0.0, HELLO_WINDOW_S - watched_s))
        return time.monotonic() - self._hello_at < HELLO_WINDOW_S
