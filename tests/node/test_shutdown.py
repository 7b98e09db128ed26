"""Test graceful shutdown: a primary transfers leadership, and active clients are redirected first."""

import asyncio
from types import SimpleNamespace
from typing import Any

from azimuth.cluster.node.shutdown import leave


class FakeNode:
    """A fake node and listener, with only the methods that `leave` uses."""

    def __init__(self, *, leads: bool, successors: int, commands: int = 0) -> None:
        self.is_primary = leads
        self.successors = successors
        self.commands_left = commands  # clients send one of these each time the node polls
        self.seen = 0
        self.replica = SimpleNamespace(draining_to=None)
        self.did: list[str] = []
        self.host = SimpleNamespace(now_us=lambda: 0)
        self.clients = SimpleNamespace(
            sessions={1: SimpleNamespace(disconnect_if_silent=self.disconnect_if_silent)},
            info=SimpleNamespace(
                connections_received=lambda: 1,
                commands_seen=self.commands_seen,
                connections_open=lambda: len(self.clients.sessions),
            ),
            turns=SimpleNamespace(holds_commands=False),
            is_moving_blocked=False,
            dismiss_all=lambda: self.did.append("dismiss"),
            disconnect_all=lambda: self.did.append("disconnect"),
        )

    def disconnect_if_silent(self) -> None:
        self.did.append("silent ones")
        self.clients.sessions.clear()

    def commands_seen(self) -> int:
        if self.commands_left:
            self.commands_left -= 1
            self.seen += 1
        return self.seen

    def transfer(self, to: None, reason: str) -> None:
        if not self.successors:
            raise ValueError("no successor")
        self.is_primary = False

    async def close_gently(self) -> None:
        self.did.append("shut")

    def leave(self, *, has_active_clients: bool) -> FakeNode:
        node: Any = self
        asyncio.run(leave(node, asyncio.sleep, node, has_active_clients=has_active_clients))
        return self


def test_primary_transfers_leadership_and_then_closes_its_clients() -> None:
    node = FakeNode(leads=True, successors=2, commands=3).leave(has_active_clients=False)
    assert not node.is_primary and node.commands_left == 0
    assert node.did == ["dismiss", "shut", "silent ones", "disconnect"]


def test_replica_waits_only_for_active_clients() -> None:
    assert FakeNode(leads=False, successors=0, commands=3).leave(has_active_clients=True).commands_left == 0
    assert FakeNode(leads=False, successors=0, commands=3).leave(has_active_clients=False).commands_left == 3


def test_primary_without_a_successor_exits_at_once() -> None:
    assert FakeNode(leads=True, successors=0, commands=3).leave(has_active_clients=True).commands_left == 3


def test_a_primary_stays_until_its_blocked_clients_have_moved() -> None:
    node = FakeNode(leads=True, successors=2)
    node.clients.is_moving_blocked = True

    def finish() -> None:
        node.did.append("moved")
        node.clients.is_moving_blocked = False

    async def run() -> None:
        asyncio.get_running_loop().call_later(0.1, finish)
        await leave(node, asyncio.sleep, node, has_active_clients=False)

    asyncio.run(run())
    assert node.did[:2] == ["moved", "dismiss"]
