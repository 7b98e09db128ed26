"""Replicates the script cache (front/commands/script_cache.py) between the members of a shard, inside their
gossip.

Each node sends each other member the changes of its cache, one batch at a time, and the member acknowledges
the position that it has reached. A member that restarts has a new incarnation and gets everything again.

Scripts are not in the log: a shard whose nodes all restart has none, like a restarted Redis.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgpack

from azimuth.cluster.front.commands.script_cache import Script
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.types import NodeId

BATCH_BYTES_MAX: Final = 256 << 10
RETRY_US: Final = 500_000


class Update(NamedTuple):
    incarnation: int  # of the sender
    flushed: int  # the timestamp of the last SCRIPT FLUSH that the sender knows
    after: int  # `scripts` are the sender's changes after this position,
    last: int  # up to this one
    scripts: list[Script]
    acked_incarnation: int  # the receiver's incarnation, as known to the sender
    acked: int  # the sender has the receiver's changes up to this position
    wants_reply: bool


def decode_update(data: bytes) -> Update:
    """Decode a script cache update from another member. Raises ValueError if `data` is malformed."""
    try:
        match msgpack.unpackb(data):
            case [
                int(incarnation),
                int(flushed),
                int(after),
                int(last),
                list(rows),
                int(our),
                int(acked),
                wants,
                *_,
            ]:
                scripts = [Script(*row) for row in rows]
                if all(tuple(map(type, script)) == (int, bool, bytes) for script in scripts):
                    return Update(incarnation, flushed, after, last, scripts, our, acked, bool(wants))
    except (TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not an update of scripts: {error}") from None
    raise ValueError("not an update of scripts")


@dataclass(slots=True)
class _Peer:
    incarnation: int = -1  # not known yet
    flushed: int = 0
    received: int = 0  # a position in the peer's cache
    sent: int = 0  # `sent` and `acked` are positions in the local cache
    acked: int = 0
    sent_us: int = 0
    is_due: bool = False  # the next update carries local changes and asks for a reply


class ScriptReplication:
    def __init__(self, context: NodeContext, send_gossip: Callable[[NodeId], None]) -> None:
        """Set up replication of the Lua script cache to the shard's other members. `send_gossip(peer)` must
        send a gossip message that carries the pending cache changes for that peer (`update_for`)."""
        self._context = context
        self._cache = context.script_cache
        self._cache.on_local_change.add(self._push_soon)
        self._send_gossip = send_gossip
        self._incarnation = context.host.now_us()
        self._peers: defaultdict[NodeId, _Peer] = defaultdict(_Peer)
        self._push_scheduled = self._retry_scheduled = False

    def update_for(self, node: NodeId) -> bytes:
        """Encode the Lua script cache update to send to `node`: this node's cache changes, and an
        acknowledgement of the changes received. Returns b"" unless `node` is a member of this shard and has
        an engine."""
        if node not in self._members():
            return b""
        peer, cache = self._peers[node], self._cache
        scripts: list[Script] = []
        after = last = 0
        if peer.is_due and self._can_send(peer):
            after = peer.acked
            scripts, last = cache.changes_after(after, BATCH_BYTES_MAX)
            peer.sent, peer.sent_us = last, self._context.host.now_us()
        wants_reply, peer.is_due = peer.is_due, False
        update = Update(
            self._incarnation,
            cache.flushed,
            after,
            last,
            scripts,
            peer.incarnation,
            peer.received,
            wants_reply,
        )
        packed: bytes = msgpack.packb(update)
        return packed

    def on_update(self, node: NodeId, data: bytes) -> None:
        if not data or node not in self._members():
            return
        try:
            update = decode_update(data)
        except ValueError as error:
            self._context.log.warning("script_update_ignored", peer=node, reason=str(error))
            return
        peer = self._peers[node]
        has_restarted = update.incarnation != peer.incarnation
        if has_restarted:
            peer = self._peers[node] = _Peer(update.incarnation)
        peer.flushed = update.flushed
        self._cache.flush(update.flushed)
        for script in update.scripts:
            self._cache.merge(script)
        if update.after <= peer.received:
            peer.received = max(peer.received, update.last)
        was_waiting = peer.acked < peer.sent
        peer.acked = update.acked if update.acked_incarnation == self._incarnation else 0
        if peer.acked > peer.sent or self._context.host.now_us() - peer.sent_us >= RETRY_US:
            peer.sent = peer.acked
        peer.is_due = (has_restarted or was_waiting) and self._has_changes(peer)
        if peer.is_due or update.wants_reply:
            self._send_gossip(node)
        self._retry_later()

    def _members(self) -> list[NodeId]:
        context = self._context
        members = [node.id for node in context.shard.nodes if not node.journal_only]
        return [node for node in members if node != context.node_id] if context.node_id in members else []

    def _can_send(self, peer: _Peer) -> bool:
        return peer.sent == peer.acked < self._cache.position

    def _has_changes(self, peer: _Peer) -> bool:
        return self._can_send(peer) or peer.flushed < self._cache.flushed

    def _is_behind(self, peer: _Peer) -> bool:
        return peer.acked < self._cache.position or peer.flushed < self._cache.flushed

    def _push_soon(self) -> None:
        if not self._push_scheduled:
            self._push_scheduled = True
            self._context.host.call_soon(self._push)

    def _push(self) -> None:
        self._push_scheduled = False
        self._send_where(self._has_changes)

    def _retry_later(self) -> None:
        if not self._retry_scheduled and any(self._is_behind(self._peers[node]) for node in self._members()):
            self._retry_scheduled = True
            self._context.host.call_later(RETRY_US, self._retry)

    def _retry(self) -> None:
        """Send a script cache update to every member that has not acknowledged the whole local cache. This
        retries lost updates, and passes on scripts received from other members."""
        self._retry_scheduled = False
        self._send_where(self._is_behind)

    def _send_where(self, condition: Callable[[_Peer], bool]) -> None:
        for node in self._members():
            if condition(self._peers[node]):
                self._peers[node].is_due = True
                self._send_gossip(node)
        self._retry_later()
