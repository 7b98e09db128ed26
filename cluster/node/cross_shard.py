"""Handles the messages that other nodes pass to this one, and removes keys written to other shards' slots."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Final

from azimuth.cluster.access.engine_users import DEFAULT
from azimuth.cluster.errors import ClusterDown, NoPermission, ReplyError
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.lanes.lane import ClientLane, Receiver, ScriptReply
from azimuth.cluster.front.lanes.lane_completions import Completion
from azimuth.cluster.front.protocol.channel_patterns import matches
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import Command, encode_integer
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.messages.confirmations import Confirmations
from azimuth.cluster.node.messages.publishers import Publishers
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.shard_version import ShardVersion
from azimuth.cluster.shard.cross_shard_writes import CrossShardWrites
from azimuth.cluster.shard.ledger import MAY_PUBLISH, SPLIT_VERSION, CommandId
from azimuth.cluster.shard.routing.gossip import Publication
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.shard.uncommitted import KeysOf
from azimuth.cluster.slot_moves.effects import DELETING
from azimuth.cluster.slot_moves.table import SlotState
from azimuth.cluster.types import NodeId, Offset

PATTERNS_PER_TURN_MAX: Final = 16  # matched in one iteration of the event loop


class CrossShardEffects(Part):
    def __init__(
        self,
        context: NodeContext,
        lanes: Lanes,
        sessions: Mapping[int, Session],
        keys_of: KeysOf,
        on_executed: Callable[[str, str, Offset, Offset], None],
        confirmations: Confirmations,
        shard_version: ShardVersion,
    ) -> None:
        """Start without pending work. `on_executed` gets the user, the address and the offsets of each
        executed script, for the log of flushes."""
        self._on_executed = on_executed
        self._confirmations = confirmations
        self._shard_version = shard_version
        self._context = context
        self._sessions = sessions
        self._lanes = lanes
        self.relay = confirmations.relay
        self.publishers = Publishers(context, lanes.execute)
        self._strays = CrossShardWrites(keys_of, self._is_ours, self._remove)
        self.awaiting_primary: set[object] = set()  # the requests whose PUBLISH this replica passes on

    def on_lanes_lost(self) -> None:
        """Clear the record of the keys of other shards that scripts wrote here."""
        self._strays.forget()

    def on_committed(self, payload: bytes) -> None:
        """Delete the keys of other shards that a Lua script has written in the committed `payload`."""
        if len(self._context.topology.shards) > 1:
            self._strays.on_committed(payload)

    # -- PUBLISH ---------------------------------------------------------------------------------------

    def publisher_receiver(
        self,
        receiver: Receiver,
        lane: ClientLane,
        commands: Sequence[tuple[Command, CommandSpec]],
        scripts: Scripts,
        completion: Completion | None,
    ) -> Receiver:
        """Wrap the `receiver` of the reply to `commands` and mark their record, if they may publish."""
        if not (self._context.is_primary and self.publishers.may_publish(commands, scripts)):
            return receiver
        if any(spec.name == "fcall" for _, spec in commands):
            self.publishers.read_libraries()
        if completion is not None and self._shard_version.committed >= SPLIT_VERSION:
            completion.command = CommandId(completion.command.key, completion.command.number | MAY_PUBLISH)
        return lane.as_publisher(receiver, self.relay.after_relay)

    def publish_from_replica(
        self, session: Client, words: list[bytes], on_done: Callable[[bytes], None]
    ) -> None:
        """Handle PUBLISH on a replica by sending it to this shard's primary, and reply after its relay.

        As in Redis Cluster, the reply counts only this node's subscriptions.
        """
        context = self._context
        channel, message = words[1:]
        request = session.pending_request
        self.awaiting_primary.add(request)  # a lost check of the permission is answered too, with TRYAGAIN

        def answered(reply: bytes) -> None:
            if reply != b"+OK\r\n":
                self.awaiting_primary.discard(request)
                on_done(reply if reply[:1] == b"-" else NoPermission(_text_of(reply)).resp())
                return
            self._send_from_replica(channel, message, on_published)

        def on_published(error: ReplyError | None) -> None:
            self.awaiting_primary.discard(request)
            if error is not None:
                on_done(error.resp())
                return
            known = [each for one in self._sessions.values() if (each := one.subscriptions) is not None]
            patterns = chain.from_iterable(each.patterns for each in known)
            add_patterns(sum(each.has_channel(channel) for each in known), patterns)

        def add_patterns(count: int, patterns: Iterator[bytes]) -> None:
            some = list(islice(patterns, PATTERNS_PER_TURN_MAX))
            count += sum(matches(pattern, channel) for pattern in some)
            if len(some) < PATTERNS_PER_TURN_MAX:
                on_done(encode_integer(count))
            else:
                context.host.call_soon(partial(add_patterns, count, patterns))

        if context.users.is_open:  # deferred, or a pipeline of these would recurse
            context.host.call_soon(partial(answered, b"+OK\r\n"))
        else:
            assert context.users.engine is not None
            context.users.engine.ask_whether(session.user, words, answered)

    def _send_from_replica(
        self, channel: bytes, message: bytes, on_done: Callable[[ReplyError | None], None]
    ) -> None:
        """Have the shard's primary publish a message. `on_done` gets None if the message is committed."""
        context = self._context
        leader = context.raft.leader
        if leader is None or leader == context.node_id:
            on_done(ClusterDown("The shard has no serving primary"))
        else:
            number = self._confirmations.await_answer(on_done)
            context.host.send(
                leader, Publication(channel, message, number, context.raft.term, is_from_replica=True)
            )

    def on_publication(self, sender: NodeId, publication: Publication) -> None:
        """Run a PUBLISH that another node forwarded to this primary. The message then reaches the subscribers
        on all nodes of the shard."""
        positions = self._confirmations.positions
        if not publication.is_from_replica:
            positions.on_publication(sender, publication)
        elif positions.maybe_record_as_new(sender, publication):
            answer = partial(self._confirmations.answer, sender, publication.number)
            if self._context.is_primary and self._context.replica.draining_to is None:
                words = b"PUBLISH", publication.channel, publication.message
                self._lanes.execute(words, partial(self._on_published, answer))
            else:
                answer(False)

    def _on_published(self, answer: Callable[[bool], None], reply: bytes) -> None:
        self.relay.after_relay(self._context.replica.stream.offset, partial(answer, reply[:1] != b"-"))

    # -- scripts ---------------------------------------------------------------------------------------

    def script_receiver(self, receiver: Receiver, client: Client | None = None) -> Receiver:
        """Wrap the `receiver` of a Lua script's reply, to track which writes the script made. Tracking is
        needed because a script may write another shard's keys, or more data than a log entry can hold, or
        flush. `client` has sent the script."""
        has_other_shards = len(self._context.topology.shards) > 1
        caller = None if client is None else (client.user or DEFAULT, client.address)

        def on_executed(script: ScriptReply, begin: Offset, end: Offset) -> None:
            if caller is not None:
                self._on_executed(*caller, begin, end)
            if has_other_shards:
                self._strays.on_executed(script, begin, end)

        return ScriptReply(receiver, on_executed, apart=has_other_shards and self._strays.found)

    @property
    def has_found_strays(self) -> bool:
        """Whether a script has written another shard's key, so that each script must be checked alone."""
        return self._strays.found

    def on_stray_keys(self, keys: Sequence[bytes]) -> None:
        """Delete the keys of other shards that a script on the native path has written."""
        self._strays.found = True
        self._remove([key for key in dict.fromkeys(keys) if not self._is_ours(key, b"UNLINK")])

    def _is_ours(self, key: bytes, command: bytes) -> bool:
        """Return whether `command` may write `key` on this shard. Keys that are arriving or left over may
        only be deleted, as by their expiry."""
        state = self._context.moves.table.state_of(key_slot(key))
        return state.is_served or (command in DELETING and state is not SlotState.ABSENT)

    def _remove(self, keys: Sequence[bytes]) -> None:
        # A changed arriving key fails its move, unless that is decided already.
        strays = [
            key for key in keys if self._context.moves.table.state_of(key_slot(key)) is not SlotState.ARRIVING
        ]
        if strays:
            self._lanes.execute((b"UNLINK", *strays), lambda reply: None)


def _text_of(bulk: bytes) -> str:
    """Extract the text from a RESP bulk string. Used for the denial message of ACL DRYRUN."""
    return bulk.partition(b"\r\n")[2].strip().decode("utf-8", "replace")
