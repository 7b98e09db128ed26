"""A node that is told to end: a primary hands over, and clients that are at work are sent on first."""

import asyncio
from types import SimpleNamespace
from typing import Any

from azimuth.cluster.runtime.shutdown import leave


class Ending:
    """As much of a node and its door as is asked."""

    def __init__(self, *, leads: bool, successors: int, commands: int = 0) -> None:
        self.is_primary = leads
        self.successors = successors
        self.commands_left = commands  # that clients still send here, one each time the node looks
        self.seen = 0
        self.replica = SimpleNamespace(draining_to=None)
        self.did: list[str] = []
        self.clients = SimpleNamespace(
            sessions={1: SimpleNamespace(disconnect_if_silent=self.disconnect_if_silent)},
            totals=SimpleNamespace(sessions_opened=1),
            is_moving_blocked=False,
            commands_seen=self.commands_seen,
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

    def transfer(self, to: None) -> None:
        if not self.successors:
            raise ValueError("no successor")
        self.is_primary = False

    async def close_gently(self) -> None:
        self.did.append("shut")

    def leave(self, *, is_asked: bool) -> "Ending":
        node: Any = self
        asyncio.run(leave(node, node, is_asked=is_asked))
        return self


def test_a_primary_hands_over_and_sends_its_clients_on() -> None:
    node = Ending(leads=True, successors=2, commands=3).leave(is_asked=False)
    assert not node.is_primary and node.commands_left == 0
    assert node.did == ["dismiss", "shut", "silent ones", "disconnect"]


def test_a_replica_waits_only_for_clients_that_are_at_work() -> None:
    assert Ending(leads=False, successors=0, commands=3).leave(is_asked=True).commands_left == 0
    assert Ending(leads=False, successors=0, commands=3).leave(is_asked=False).commands_left == 3


def test_where_no_node_could_take_over_a_primary_goes_at_once() -> None:
    assert Ending(leads=True, successors=0, commands=3).leave(is_asked=True).commands_left == 3


def test_a_primary_stays_until_its_blocked_clients_have_moved() -> None:
    node = Ending(leads=True, successors=2)
    node.clients.is_moving_blocked = True

    def finish() -> None:
        node.did.append("moved")
        node.clients.is_moving_blocked = False

    async def run() -> None:
        asyncio.get_running_loop().call_later(0.1, finish)
        await leave(node, node, is_asked=False)

    asyncio.run(run())
    assert node.did[:2] == ["moved", "dismiss"]
