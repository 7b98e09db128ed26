"""Committed effects of our engine that concern other shards: publications, and keys that are not ours."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from azimuth.cluster.errors import NoPermission
from azimuth.cluster.front.engine.client_state import Client
from azimuth.cluster.front.engine.lane import Receiver, ScriptReply
from azimuth.cluster.front.protocol.resp import encode_integer
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.cross_shard_writes import CrossShardWrites
from azimuth.cluster.shard.migration.source import DELETING
from azimuth.cluster.shard.publications import publications_in
from azimuth.cluster.shard.routing.gossip import Publication
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.uncommitted import KeysOf
from azimuth.cluster.types import Slot


class CrossShardEffects:
    def __init__(
        self, context: NodeContext, lanes: Lanes, sessions: Mapping[int, Session], keys_of: KeysOf
    ) -> None:
        self._context = context
        self._sessions = sessions
        self._lanes = lanes
        self._strays = CrossShardWrites(keys_of, self._is_ours, self._remove)
        self._told: Counter[tuple[bytes, bytes]] = Counter()  # messages of other shards, for our engine

    def forget(self) -> None:
        """The lanes are gone, and with them what was asked on them."""
        self._told.clear()
        self._strays.forget()

    def on_committed(self, payload: bytes) -> None:
        """An EFFECTS entry of ours."""
        context = self._context
        if len(context.topology.shards) == 1:
            return
        self._strays.on_committed(payload)
        for publication in publications_in(payload):
            if self._take_told(publication):
                continue  # we have it from another shard, and need not tell
            for shard in context.topology.shards:
                leader = context.primary_of(shard.id)
                if shard.id != context.shard.id and leader is not None:
                    context.host.send(leader, Publication(*publication))

    # -- PUBLISH ---------------------------------------------------------------------------------------

    def publish_from_replica(
        self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]
    ) -> None:
        """Its shard's primary tells the subscribers here, too. As in Redis Cluster, the reply counts only
        those of this node; ours leaves patterns out."""
        context = self._context
        channel, message = words[1:]

        def answered(reply: bytes) -> None:
            if reply != b"+OK\r\n":
                on_done(reply if reply[:1] == b"-" else NoPermission(_text_of(reply)).resp())
                return
            for shard in context.topology.shards:
                leader = context.primary_of(shard.id)
                if leader is not None:
                    context.host.send(leader, Publication(channel, message))
            known = (one.subscriptions for one in self._sessions.values())
            on_done(encode_integer(sum(each is not None and each.hears(channel) for each in known)))

        if context.users.is_open:  # not at once: a pipeline of them would nest
            context.host.call_soon(partial(answered, b"+OK\r\n"))
        else:
            assert context.users.engine is not None
            context.users.engine.ask_whether(session.user, words, answered)

    def on_publication(self, publication: Publication) -> None:
        """From another shard: our engine tells our subscribers, on all nodes of the shard."""
        if self._context.is_primary and self._context.replica.draining_to is None:
            told = publication.channel, publication.message
            self._told[told] += 1
            self._lanes.execute((b"PUBLISH", *told), partial(self._on_told, told))

    def _on_told(self, told: tuple[bytes, bytes], reply: bytes) -> None:
        if reply[:1] == b"-":  # a script keeps it busy: so there will be no effect
            self._take_told(told)

    def _take_told(self, told: tuple[bytes, bytes]) -> bool:
        """Was it another shard's? Then one fewer is awaited."""
        count = self._told.pop(told, 0)
        if count > 1:
            self._told[told] = count - 1
        return count > 0

    # -- scripts ---------------------------------------------------------------------------------------

    def script_receiver(self, receiver: Receiver) -> Receiver:
        """Mark a receiver as a script's. The script may write another shard's keys, or too much."""
        if len(self._context.topology.shards) == 1:
            return ScriptReply(receiver, lambda script, begin, end: None, apart=False)
        return ScriptReply(receiver, self._strays.on_executed, apart=self._strays.found)

    def _is_ours(self, key: bytes, command: bytes) -> bool:
        """Or is that command one of shard/migration/manager.py, for a slot on its way, here or from here?"""
        moves = self._context.moves
        slot, record, export = key_slot(key), moves.record, moves.export
        if command in DELETING and slot in record.leftovers:
            return True
        if command == b"RESTORE" and record.incoming is not None and slot in record.incoming.slots:
            return True
        is_given = export is not None and not export.can_stop and slot in export.step
        owned = self._context.shard_map.owner(slot) == self._context.shard.id
        return owned and (command in DELETING or not is_given)

    def _remove(self, keys: Sequence[bytes]) -> None:
        incoming = self._context.moves.record.incoming
        coming = frozenset[Slot]() if incoming is None else incoming.slots
        strays = [key for key in keys if key_slot(key) not in coming]  # there it may be what was copied
        if strays:
            self._lanes.execute((b"UNLINK", *strays), lambda reply: None)


def _text_of(bulk: bytes) -> str:
    """What ACL DRYRUN says: a bulk string."""
    return bulk.partition(b"\r\n")[2].strip().decode("utf-8", "replace")
