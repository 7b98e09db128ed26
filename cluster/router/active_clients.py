"""Reports to the primaries which clients are active although they read at replicas.

A primary sees such a client as idle, so CLIENT KILL IDLE would end it. The IDs of the clients follow the
layout's ID in the router's polls (front/commands/routes.py).
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from azimuth.cluster.front.commands.routes import ACTIVE_IDS_MAX
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

COLLECT_US: Final = 300_000  # well below the second in which CLIENT LIST counts


class ActiveClients:
    """The IDs that each primary has still to receive."""

    def __init__(self) -> None:
        self._collected_us = 0
        self._unsent: dict[NodeId, dict[int, None]] = {}

    def on_tick(self, now_us: int, readers: Iterable[Session], primaries: Iterable[NodeId]) -> None:
        """Collect the IDs of the `readers` that have sent something since the last collection."""
        if now_us >= self._collected_us + COLLECT_US:
            since_us, self._collected_us = self._collected_us, now_us
            received_us = {one.client_id: one.connection_record.received_us for one in readers}
            active = dict.fromkeys(number for number, at_us in received_us.items() if at_us >= since_us)
            self._unsent = {
                node: dict.fromkeys(filter(received_us.__contains__, self._unsent.get(node, ()))) | active
                for node in primaries
            }

    def take_for(self, node: NodeId) -> list[int]:
        """Remove and return the IDs for the next poll of `node`."""
        unsent = self._unsent.get(node, {})
        taken = list(islice(unsent, ACTIVE_IDS_MAX))
        for number in taken:
            del unsent[number]
        return taken
