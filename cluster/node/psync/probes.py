"""Probes that a node with PSYNC clients sends to its shard's primary, which may be the node itself.

The primary runs a command on its engine, and answers when the reply has passed the reply gate. At that moment
it has proven that it leads, so the index in its answer covers every write that was acknowledged before the
probe was sent (ReadIndex, Raft thesis 6.4). A probe has two more uses:

* It can ask for a PING in the log. Clients count every byte as part of their offset, so a keep-alive must
  have the same offset on all members.
* It lists the sender's PSYNC clients, because in a plain cluster the primary answers INFO for all nodes.

Probes are side messages of gossip. They may be lost, so the sender repeats them.
"""

from collections.abc import Callable, Sequence
from dataclasses import astuple
from functools import partial
from typing import Final

import msgpack

from azimuth.cluster.front.commands.info import ReplicaInfo
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.types import Index, NodeId

REPORT_VALID_US: Final = 3_000_000
_PROBE, _ANSWER = 1, 2  # kinds of messages; others are from a newer release, and are ignored
_PING: Final = (b"PING",)
_REPLICATED_PING: Final = (b"DEBUG", b"REPLICATE", b"PING")


class Probes:
    """Both sides of the probes on one node."""

    def __init__(
        self, context: NodeContext, lanes: Lanes, send_gossip: Callable[[NodeId, bytes], None]
    ) -> None:
        self._send_gossip = send_gossip
        self._context = context
        self._lanes = lanes
        # A probe's number is the time of its sending, so that an earlier process has used other numbers.
        self.sent_us = 0
        self._answered = (0, Index(0))  # the newest answered probe, and the index in the answer
        self._reports: dict[NodeId, tuple[int, list[ReplicaInfo]]] = {}  # with the time of arrival

    def send(self, clients: Sequence[ReplicaInfo], *, wants_keepalive: bool) -> int:
        """Send a probe to the leader, if one is known, and return the probe's number."""
        context = self._context
        number = self.sent_us = max(context.host.now_us(), self.sent_us + 1)
        if context.raft.leader == context.node_id:
            self._on_probe(context.node_id, number, wants_keepalive)
        elif context.raft.leader is not None:
            message = [_PROBE, number, wants_keepalive, [astuple(client) for client in clients]]
            self._send_gossip(context.raft.leader, msgpack.packb(message))
        return number

    def commit_index_after(self, number: int) -> Index | None:
        """Return a commit index that the primary had after probe `number` was sent, or None if neither that
        probe nor a later one has been answered."""
        answered, index = self._answered
        return index if answered >= number else None

    def clients_of_peers(self) -> list[ReplicaInfo]:
        """Return the PSYNC clients that other members have recently reported to this node."""
        oldest_us = self._context.host.now_us() - REPORT_VALID_US
        reports = (report for _, report in sorted(self._reports.items()))
        return [client for at_us, clients in reports if at_us >= oldest_us for client in clients]

    def on_message(self, sender: NodeId, data: bytes) -> None:
        """Handle a probe or an answer from a peer's gossip."""
        try:
            kind, number, *fields = msgpack.unpackb(data)
            if kind == _PROBE:
                clients = [ReplicaInfo(*client) for client in fields[1]]
                self._reports[sender] = self._context.host.now_us(), clients
            number, value = int(number), int(fields[0])
        except (ValueError, TypeError, IndexError, msgpack.UnpackException) as error:
            self._context.log.warning("probe_not_understood", peer=sender, reason=str(error))
            return
        if kind == _PROBE:
            self._on_probe(sender, number, bool(value))
        elif kind == _ANSWER:
            self._on_answer(number, Index(value))

    def _on_probe(self, sender: NodeId, number: int, wants_keepalive: bool) -> None:
        if self._context.served_term() is not None and not self._context.installing:
            command = _REPLICATED_PING if wants_keepalive else _PING
            self._lanes.execute(command, partial(self._answer, sender, number))

    def _answer(self, sender: NodeId, number: int, reply: bytes) -> None:
        if reply[:1] == b"-":  # a script blocks the engine, and this reply has not passed the gate
            return
        index = self._context.replica.stream.index
        if sender == self._context.node_id:
            self._on_answer(number, index)
        else:
            self._send_gossip(sender, msgpack.packb([_ANSWER, number, index]))

    def _on_answer(self, number: int, index: Index) -> None:
        if self._answered[0] < number <= self.sent_us:
            self._answered = number, index
