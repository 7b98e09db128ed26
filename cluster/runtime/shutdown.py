"""An orderly end, as a supervisor asks for it with SIGTERM: no client is left in doubt.

A command is in doubt if it crosses the end of its connection. So connections end when nothing is under way:

1. A primary hands over. The node goes on sending clients to the new one.
2. A client that speaks gets its reply and the end of its connection in one packet. It was waiting for us, and
   sees the end before it can say more.
3. When clients have been silent for a moment, the door closes. Those that are in get another moment, for a
   client that has just connected is about to speak.
4. The connections that are still silent end, and only then the rest of the node.

So a restart costs clients no error, be it by systemd, an orchestrator or `azimuth upgrade`. A primary without
a successor, as when the whole cluster ends, goes at once, and so does any node at a second signal.
"""

import asyncio
from typing import Final

from azimuth.cluster.node import Node
from azimuth.cluster.node.clients.manager import Clients
from azimuth.cluster.runtime.net.listener import Listener

HAND_OVER_S: Final = 5.0
BLOCKED_CLIENTS_S: Final = 60.0  # to recall thousands of blocked clients, and again to send them on
QUIET_S: Final = 0.3
FAREWELL_S: Final = 3.0  # for clients that never wait for a reply
GOODBYE_S: Final = 1.0  # until the last connections have ended
POLL_S: Final = 0.01


async def leave(node: Node, listener: Listener | None, *, is_asked: bool) -> None:
    """`is_asked`: clients have sent commands just now."""
    clients = node.clients
    if node.is_primary:
        is_asked = True
        if not await _hand_over(node):
            return
        await _until_blocked_clients_moved(clients)
    clients.dismiss_all()
    if is_asked:
        await _until_quiet(clients)
    opened = clients.totals.sessions_opened
    if listener is not None:
        await listener.close_gently()
    if is_asked or clients.totals.sessions_opened != opened:
        await _until_quiet(clients)
    for _ in range(round(GOODBYE_S / POLL_S)):
        for session in list(clients.sessions.values()):
            session.disconnect_if_silent()
        if not clients.sessions:
            break
        await asyncio.sleep(POLL_S)
    clients.disconnect_all()


async def _until_blocked_clients_moved(clients: Clients) -> None:
    await asyncio.sleep(POLL_S)  # the clients that waited for the new leader are looked at first
    for _ in range(round(BLOCKED_CLIENTS_S / POLL_S)):
        if not clients.is_moving_blocked:
            return
        await asyncio.sleep(POLL_S)


async def _until_quiet(clients: Clients) -> None:
    for _ in range(round(FAREWELL_S / QUIET_S)):
        seen = clients.commands_seen()
        if clients.sessions:
            await asyncio.sleep(QUIET_S)
        if clients.commands_seen() == seen:
            return


async def _hand_over(node: Node) -> bool:
    """Whether another could take over."""
    loop = asyncio.get_running_loop()
    deadline, has_waited = loop.time() + HAND_OVER_S, False
    while node.is_primary and loop.time() < deadline:
        if node.replica.draining_to is None:
            try:
                node.transfer(None)
            except ValueError:
                return False
        if node.clients.is_moving_blocked and not has_waited:
            await _until_blocked_clients_moved(node.clients)
            deadline, has_waited = loop.time() + HAND_OVER_S, True
        await asyncio.sleep(POLL_S)
    return not node.is_primary
