"""The adapter that gives the parts of search access to other nodes, the slot map and the engine."""

from collections.abc import Callable, Mapping
from functools import partial

from azimuth.cluster.errors import ClusterDown, Loading, ReplyError
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.host import Route
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.search.memory import MeteredReply, SearchMemory
from azimuth.cluster.search.messages import Message, encode
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.plan import Words
from azimuth.cluster.search.shard_queries import Slots
from azimuth.cluster.shard.messages import SearchMessage
from azimuth.cluster.types import NodeId, ShardId

_MULTI, _EXEC = encode_command([b"MULTI"]), encode_command([b"EXEC"])


class SearchHost:
    """The `FanOutHost`, `ShardQueriesHost` and `DefinitionsHost` of a node."""

    def __init__(
        self,
        context: NodeContext,
        lanes: Lanes,
        table: Callable[[], CommandTable | None],
        receive: Callable[[NodeId, Message], None],
        memory: SearchMemory,
    ) -> None:
        """`receive` gets the messages that this node sends to itself."""
        self._context, self._lanes, self._table, self._receive = context, lanes, table, receive
        self.memory = memory
        self.now_us, self.call_later = context.host.now_us, context.host.call_later
        self.primary_of, self.served_term = context.primary_of, context.served_term
        self.awaits_slots = context.awaits_slots
        self.execute, self.send_functions = lanes.execute, self.send

    def send(self, to: NodeId, message: Message) -> None:
        if to == self._context.node_id:
            self._context.host.call_soon(partial(self._receive, to, message))
        else:
            self._context.host.send(to, SearchMessage(encode(message)))

    def has_command(self, name: str) -> bool:
        table = self._table()
        return table is not None and name in table.specs

    def can_record_definitions(self) -> bool:
        return self.has_command("ft.dictadd")

    def has_valkey_search(self) -> bool:
        return self.has_command("ft.search") and not self.can_record_definitions()

    def read_refusal(self) -> str:
        return self._context.read_refusal

    def is_serving(self) -> bool:
        return not self._context.installing and self.served_term() is not None

    def own_slots(self) -> Slots:
        return self.slot_owners().get(self._context.shard.id, ())

    def slot_owners(self) -> Mapping[ShardId, Slots]:
        shard_map, shards = self._context.shard_map, self._context.topology.shards
        return shard_map.cached(
            "search slots",
            lambda: {it.id: tuple((a, b) for a, b in shard_map.slots_of(it.id)) for it in shards},
        )

    def has_foreign_keys(self) -> bool:
        return self._context.moves.table.has_foreign_keys

    def is_move_stalled(self) -> bool:
        return self._context.moves.incoming.is_stalled

    def is_paused_for_move(self) -> bool:
        return self._context.moves.blocks_writes_to_any_key

    def unavailable(self, text: str) -> ReplyError:
        return ClusterDown(text) if self._context.cluster_enabled else Loading(text)

    def expect_work(self, size: int) -> None:
        self._lanes.turns.expect(size)

    def transact(self, commands: list[Words], protocol: int, on_reply: Callable[[bytes], None]) -> None:
        block = b"".join([_MULTI, *(replies.encode(list(words), 2) for words in commands), _EXEC])
        lane = self._lanes.shared(Route.PRIMARY, protocol, None)
        lane.submit_block(MeteredReply(self.memory, on_reply), block, skipped=len(commands) + 1)
