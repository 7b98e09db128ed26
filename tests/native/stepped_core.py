"""A C core whose turns and disk writes happen when a test says so. The test is the other end of all
sockets."""

import random
from collections import defaultdict
from functools import partial
from typing import NamedTuple

from azimuth.cluster import native

if native.core is None:
    InlineCore = object
else:
    from azimuth.cluster.native.inline_core import InlineCore


class ClientOutput(NamedTuple):
    client: int
    replies: bytes
    unread: bytes | None  # the remaining input if Python must take the client over


class Turn(NamedTuple):
    """What clients and the engine have received."""

    closed_lanes: list[int]
    for_lanes: dict[int, bytes]
    clients: list[ClientOutput]


class LogTurn(NamedTuple):
    """What the disk thread and the peers have received."""

    position: int  # of `batch` in the segment
    batch: bytes  # empty if no new batch is due
    outgoing: list[bytes]  # by peer number
    due_us: int  # when the next turn is due if no input arrives


class InstantFile:
    """A `BlockingFile` that forgets what it gets, and takes no time."""

    def __init__(self):
        self.callbacks = []
        self.when_done = self.callbacks.append

    def write(self, position, data, *, syncs):
        return len(data)

    def sync(self): ...


class SteppedCore(InlineCore):
    def __init__(self, command_bytes_max=1 << 30):
        self.time_us = 0
        super().__init__(command_bytes_max, lambda: self.time_us, random.Random())
        self.file = InstantFile()
        self._client_ends, self._lane_ends, self._log_ends = {}, {}, {}
        self._for_clients, self._for_lanes, self._for_peers = (defaultdict(bytes) for _ in range(3))
        self._closed_lanes = []
        self._seen_batch = 0, b""

    def _open(self, received, key, on_closed=lambda: None):
        def on_data(data):
            received[key()] += data

        return self.open_socket(on_data, on_closed)

    def _run(self, now_us):
        """Run turns of the data thread until it would wait."""
        self.time_us = now_us
        self.poll()
        while True:
            InlineCore.turn(self)
            self.pass_news()
            if not self.poll():
                return

    # -- clients and lanes --

    def adopt(self):
        end = self._open(self._for_clients, lambda: client)
        client = super().adopt(end.descriptor)
        self._client_ends[client] = end
        return client

    def end(self, client):
        """End the client's input, and let the core notice it."""
        self._client_ends[client].end()
        self._run(self.time_us)

    def reset_connection(self, client):
        """Reset the client's connection, and let the core notice it."""
        self._client_ends[client].reset()
        self._run(self.time_us)

    def attach(self, lane, socket=None):
        on_closed = partial(self._closed_lanes.append, lane)
        self._lane_ends[lane] = self._open(self._for_lanes, lambda: lane, on_closed)
        super().attach(lane, self._lane_ends[lane].descriptor)

    def socket_of(self, lane):
        return self._lane_ends[lane].descriptor

    def receive_from_engine(self, lane, data, now_us):
        """Let `data` arrive on a lane. The core reads it in its next turn."""
        self.time_us = now_us
        self._lane_ends[lane].put(data)

    def take_closed_lanes(self):
        closed = self._closed_lanes.copy()
        self._closed_lanes.clear()
        return closed

    def borrow_all(self, client):
        return b"".join(iter(partial(self.borrow, client, 1 << 30), b""))

    def turn(self, now_us):
        self._run(now_us)
        unread = {}
        while events := self.take_events():
            unread |= {event.client: self.borrow_all(event.client) for event in events if event.has_input}
        self.end_events()
        numbers = dict.fromkeys([*self._for_clients, *unread])
        clients = [ClientOutput(one, self._for_clients.pop(one, b""), unread.get(one)) for one in numbers]
        for_lanes = dict(self._for_lanes)
        self._for_lanes.clear()
        return Turn(self.take_closed_lanes(), for_lanes, clients)

    # -- the log --

    def hand_off_log(self, raft, wal, peers, stream):
        """Hand the log off, with new sockets for the peers and, on a leader, for the effects."""
        for number in range(-1, len(peers)):
            self._log_ends[number] = self._open(self._for_peers, partial(int, number))
        peers = [
            peer._replace(link=peer.link._replace(socket=self._log_ends[number].descriptor))
            for number, peer in enumerate(peers)
        ]
        tap = self._log_ends[-1].descriptor if raft.leads else -1
        super().hand_off_log(raft, wal, peers, stream._replace(tap=tap))

    def receive_for_log(self, peer, data, now_us):
        """Let the core read `data` from a peer now. With -1, `data` are effects, which the next turn
        reads."""
        self._log_ends[peer].put(data)
        if peer >= 0:
            self._run(now_us)

    def turn_log(self, written, now_us):
        """Run the data thread. With `written`, the disk thread first writes the batch that is due."""
        self.time_us = now_us
        if written:
            self.disk_turn()
            while self.file.callbacks:
                self.file.callbacks.pop(0)()
        self._run(now_us)
        seen, self._seen_batch = self._seen_batch, self.due_batch()
        position, batch = self._seen_batch
        outgoing = [self._for_peers.pop(number, b"") for number in range(len(self._log_ends) - 1)]
        return LogTurn(position, b"" if seen == self._seen_batch else batch, outgoing, self._thread.due_us)
