"""MONITOR at a router: passes on the lines of every shard's primary, which see all commands of its clients.

The client is disconnected when one of those connections ends, because it would silently miss commands.
"""

from collections.abc import Callable
from functools import partial

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.errors import ClientRefused
from azimuth.cluster.front.clients.client_errors import ContainedLanes
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.commands.monitor import Monitors
from azimuth.cluster.front.protocol.resp import OK, ReplySplitter, encode_command

HOLDS_SHARED_STATE = False


class RelayedMonitors(Monitors):
    """The connections of the clients that run MONITOR. The router itself reports no commands."""

    def __init__(self) -> None:
        super().__init__(wall_ms=lambda: 0)
        self._lanes: dict[int, list[Lane]] = {}

    def has(self, client: Client) -> bool:
        return client.id in self._lanes

    def remove(self, listener: Client) -> None:
        for lane in self._lanes.pop(listener.id, ()):
            lane.close()

    def start(self, client: Client, primaries: list[OpensLanes], on_done: Callable[[bytes], None]) -> None:
        """Send MONITOR to all `primaries`. `on_done` receives OK, or the first error."""
        self.remove(client)
        lanes = self._lanes[client.id] = []
        unanswered = set(range(len(primaries)))

        def on_data(number: int, splitter: ReplySplitter, data: bytes) -> None:
            for line in splitter.feed(data):
                if self._lanes.get(client.id) is not lanes:
                    return
                if number not in unanswered:
                    client.push(line)
                    continue
                unanswered.remove(number)
                if line != OK:
                    self.remove(client)
                if line != OK or not unanswered:
                    on_done(line)

        def on_closed() -> None:
            client.give_up(CloseReason.MESSAGES_MISSED)
            if unanswered and self._lanes.get(client.id) is lanes:
                self.remove(client)
                on_done(ClientRefused.because(CloseReason.MESSAGES_MISSED.text).resp())

        for number, primary in enumerate(primaries):
            receive = partial(on_data, number, ReplySplitter())
            lanes.append(ContainedLanes(primary, client).open_lane(receive, on_closed))
            lanes[-1].write(encode_command([b"MONITOR"]))
