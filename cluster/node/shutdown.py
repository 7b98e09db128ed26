"""Graceful shutdown on SIGTERM, which leaves no client in doubt about a command.

A command is in doubt if its connection closes while the command is in flight. So connections are closed only
when nothing is in flight:

1. A primary transfers leadership. The node keeps redirecting clients to the new primary.
2. A client that sends a command gets the reply and the end of the connection in one packet. The client was
   waiting for the reply, so it sees the end before it can send more.
3. Once clients have been idle for a moment, the listener closes. Connected clients get another moment,
   because a client that has just connected is about to send a command.
4. The remaining idle connections are closed, and only then does the rest of the node stop.

A restart by systemd, an orchestrator or `azimuth upgrade` therefore causes no client errors. A primary
without a successor, as when the whole cluster stops, exits at once. So does any node on a second signal.
"""

from typing import Final, Protocol

from azimuth.cluster.front.clients.work_budget import RecurringPass
from azimuth.cluster.node.clients.manager import Clients
from azimuth.cluster.node.host import Sleep
from azimuth.cluster.node.node import Node

HAND_OVER_US: Final = 5_000_000
BLOCKED_CLIENTS_S: Final = 60.0  # to unblock thousands of blocked clients, and again to redirect them
QUIET_S: Final = 0.3
FAREWELL_S: Final = 3.0  # for clients that never wait for a reply
GOODBYE_S: Final = 1.0  # time limit for closing the last connections
POLL_S: Final = 0.01


class Listener(Protocol):
    async def close_gently(self) -> None: ...


async def leave(node: Node, sleep: Sleep, listener: Listener | None, *, has_active_clients: bool) -> None:
    """Prepare a graceful shutdown: transfer leadership, then drain and close all client connections. If
    `has_active_clients` is True, clients first get time to become idle."""
    clients = node.clients
    if node.is_primary:
        has_active_clients = True
        if not await _hand_over(node, sleep):
            return
        await _until_blocked_clients_moved(clients, sleep)
    clients.dismiss_all()
    if has_active_clients:
        await _until_quiet(clients, sleep)
    opened = clients.info.connections_received()
    if listener is not None:
        await listener.close_gently()
    if has_active_clients or clients.info.connections_received() != opened:
        await _until_quiet(clients, sleep)
    closing = RecurringPass(node.host)
    for _ in range(round(GOODBYE_S / POLL_S)):
        closing.maybe_start(lambda: list(clients.sessions.values()), lambda one: one.disconnect_if_silent())
        if not clients.info.connections_open():
            break
        await sleep(POLL_S)
    clients.disconnect_all()
    while clients.turns.holds_commands:
        await sleep(POLL_S)


async def _until_blocked_clients_moved(clients: Clients, sleep: Sleep) -> None:
    await sleep(POLL_S)  # let the clients that waited for the new leader be handled first
    for _ in range(round(BLOCKED_CLIENTS_S / POLL_S)):
        if not clients.is_moving_blocked:
            return
        await sleep(POLL_S)


async def _until_quiet(clients: Clients, sleep: Sleep) -> None:
    for _ in range(round(FAREWELL_S / QUIET_S)):
        seen = clients.info.commands_seen()
        if clients.info.connections_open():
            await sleep(QUIET_S)
        if clients.info.commands_seen() == seen:
            return


async def _hand_over(node: Node, sleep: Sleep) -> bool:
    """Transfer leadership, and return whether another node took over in time."""
    deadline_us, has_waited = node.host.now_us() + HAND_OVER_US, False
    while node.is_primary and node.host.now_us() < deadline_us:
        if node.replica.draining_to is None:
            try:
                node.transfer(None, "shutdown")
            except ValueError:
                return False
        if node.clients.is_moving_blocked and not has_waited:
            await _until_blocked_clients_moved(node.clients, sleep)
            deadline_us, has_waited = node.host.now_us() + HAND_OVER_US, True
        await sleep(POLL_S)
    return not node.is_primary
