"""An orderly end, as a supervisor asks for it with SIGTERM: no client is left in doubt.

A primary hands over first. Then the node goes on sending clients to the new one. Each that speaks gets its
reply, and its connection ends with that: it is waiting for us then, so nothing of it can be under way. When
all have gone, or have been silent for a moment, the node stops accepting, and the last connections end.
Only then does anything else: what a client says to a socket of a process that does not listen is in doubt.

So a restart costs clients no error, whatever causes it: systemd, an orchestrator, `azimuth upgrade`. Where
no member could take over, as when the whole cluster ends, it goes at once, and so it does at a second signal.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from azimuth.cluster.node import Node

HAND_OVER_S: Final = 5.0
QUIET_S: Final = 0.3
FAREWELL_S: Final = 3.0  # for clients that never wait for a reply
GOODBYE_S: Final = 1.0  # until the last connections have ended
POLL_S: Final = 0.01


async def leave(node: Node, shut: Callable[[], None], *, is_asked: bool) -> None:
    """`shut` stops accepting clients. `is_asked`: clients have sent commands just now."""
    clients = node.clients
    if node.is_primary:
        is_asked = True
        if not await _hand_over(node):
            return
    clients.dismiss_all()
    loop = asyncio.get_running_loop()
    deadline = loop.time() + FAREWELL_S
    while is_asked and clients.sessions and loop.time() < deadline:
        seen = clients.commands_seen()
        await asyncio.sleep(QUIET_S)
        is_asked = clients.commands_seen() != seen
    shut()
    for _ in range(round(GOODBYE_S / POLL_S)):
        for session in list(clients.sessions.values()):
            session.disconnect_if_silent()
        if not clients.sessions:
            break
        await asyncio.sleep(POLL_S)
    clients.disconnect_all()


async def _hand_over(node: Node) -> bool:
    """Whether another could take over."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + HAND_OVER_S
    while node.is_primary and loop.time() < deadline:
        if node.replica.draining_to is None:
            try:
                node.transfer(None)
            except ValueError:
                return False
        await asyncio.sleep(POLL_S)
    return not node.is_primary
