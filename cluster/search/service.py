"""Answers clients' search commands on any node.

| commands | executed by |
|---|---|
| FT.SEARCH, AGGREGATE, INFO, TAGVALS, SPELLCHECK, PROFILE | every shard's primary (fan_out.py) |
| FT._LIST, EXPLAIN, EXPLAINCLI, SYNDUMP, DICTDUMP, CONFIG GET | the first shard's primary |
| FT.CREATE, ALTER, DROPINDEX, ALIAS…, SYNUPDATE, DICTADD, DICTDEL | the sequencer (definitions.py) |
| FT.DROPINDEX … DD | every shard deletes its documents; then the sequencer drops the index |
| FT.CURSOR | this node |

The engines execute these with the node's own permissions, so the user's are checked here: the right to the
command, and to all keys with the index's prefixes (search/queries/permissions.py).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from azimuth.cluster.access.acl_rules import selectors_that_allow
from azimuth.cluster.errors import Err, InDoubt, NoPermission, ReplyError
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.memory_budget import MemoryBudget
from azimuth.cluster.front.clients.memory_meter import meter_of
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.commands.read_only import write_refused
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import OK
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.search.definitions import DROP_ALL, ClusterDefinitions
from azimuth.cluster.search.fan_out import FanOut, Gathered, Request
from azimuth.cluster.search.host import SearchHost
from azimuth.cluster.search.memory import SearchMemory
from azimuth.cluster.search.messages import (
    DefinitionsDiffer,
    Message,
    ShardAnswer,
    ShardDelay,
    ShardQuery,
    decode,
)
from azimuth.cluster.search.queries import summaries, valkey_search
from azimuth.cluster.search.queries.aggregation import plan_aggregate
from azimuth.cluster.search.queries.cursors import Cursors
from azimuth.cluster.search.queries.definitions import (
    Definitions,
    check_definition,
    check_name,
    deletes_documents,
    prefixes_to_create,
)
from azimuth.cluster.search.queries.document_deletion import NOTHING_LEFT
from azimuth.cluster.search.queries.hits import plan_search
from azimuth.cluster.search.queries.index_state import IndexState
from azimuth.cluster.search.queries.options import Option
from azimuth.cluster.search.queries.permissions import KeyAccess
from azimuth.cluster.search.queries.plan import Plan, RetryWithPlan, nothing_to_merge, only_reply
from azimuth.cluster.search.queries.rescan import plan_synonyms
from azimuth.cluster.search.queries.results import Result
from azimuth.cluster.search.shard_queries import ShardQueries
from azimuth.cluster.shard.ledger import RECORDED_REPLY_BYTES_MAX
from azimuth.cluster.shard.messages import SearchMessage
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.sequencer import OnReply, VersionStore
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = False

# A query waits this many times as long as a command waits for a primary: 4 s, which outlasts a failover and
# ends before the 5 s after which redis-py gives up.
WAIT_FACTOR: Final = 4
MERGE_COST: Final = 4  # merging a reply takes up to this many times as long as forwarding it (node/grace.py)
DELETION_TIMEOUT_MS: Final = 16_000  # added for each round of FT.DROPINDEX … DD (document_deletion.py)
TIMEOUT_MS_MAX: Final = 600_000  # also for TIMEOUT 0
_ABOUT_DEFINITIONS: Final = frozenset(
    {"ft._list", "ft.config", "ft.dictdump", "ft.explain", "ft.explaincli", "ft.syndump"}
)
_WITHOUT_INDEX: Final = frozenset({"ft._list", "ft.config", "ft.dictadd", "ft.dictdel", "ft.dictdump"})
# The least number of words. The module reports no arity.
_WORDS_MIN: Final = {"ft._list": 1, "ft.search": 3, "ft.aggregate": 3, "ft.aliasadd": 3, "ft.aliasupdate": 3}
_UNKNOWN_INDEX: Final = b"-Unknown Index name\r\n"  # the engine's text, by which clients recognize the error


@dataclass(slots=True)
class _Call:
    """A client's search command that is being answered."""

    name: str
    args: list[bytes]
    user: str
    protocol: int
    access: KeyAccess
    on_done: OnReply
    client: Client
    prefixes: Sequence[bytes] = ()  # of the index, once the shards have answered


class Search(Part):
    """A node's search service."""

    def __init__(
        self,
        context: NodeContext,
        lanes: Lanes,
        turns: Turns,
        table: Callable[[], CommandTable | None],
        write_refusal: Callable[[], str],
        budget: Callable[[], MemoryBudget],
        versions: VersionStore,
    ) -> None:
        """Create the service. `table` returns the node's current command table, `write_refusal` returns why
        the primary refuses writes, or "", and `budget` returns the clients' memory budget."""
        self._context, self._turns = context, turns
        self._table, self._write_refusal = table, write_refusal
        self._memory = SearchMemory(budget)
        host = self._host = SearchHost(context, lanes, table, self._receive, self._memory)
        shards = [shard.id for shard in context.topology.shards]
        self.definitions = ClusterDefinitions(host, shards, context.shard.id, host.now_us(), versions)
        self._fan_out = FanOut(host)
        self._queries = ShardQueries(host)
        self.has_postponed_queries = self._queries.has_postponed
        self._cursors = Cursors(host.now_us, lambda: self._memory.share_bytes)
        self._reading: set[object] = set()  # the clients' pending requests that wait for a query
        self._accesses: dict[tuple[str, str], KeyAccess] = {}  # by user and command
        self._accesses_for: tuple[object, object] = (None, None)  # the users and the command table

    # -- events ----------------------------------------------------------------------------------------------

    def run_held_queries(self) -> None:
        """Run the queries that were waiting for a slot move."""
        self._queries.run_held()

    def on_topology(self) -> None:
        self.definitions.set_shards([shard.id for shard in self._context.topology.shards])

    def on_slow_tick(self, now_us: int) -> None:
        self.definitions.on_tick()
        self._queries.run_held()
        self._cursors.remove_expired()

    def on_lanes_lost(self) -> None:
        """Drop the work of this node's engine, because it has stopped serving."""
        self.definitions.forget()
        self._memory.on_lanes_lost()
        self._queries.forget(has_engine_failed=self._context.raft.is_leader)

    def on_message(self, sender: NodeId, message: SearchMessage) -> None:
        try:
            decoded = decode(message.data)
        except ValueError as error:
            self._context.log.warning("peer_broke_protocol", peer=sender, reason=str(error))
            return
        self._receive(sender, decoded)

    def _receive(self, sender: NodeId, message: Message) -> None:
        if isinstance(message, ShardQuery):
            self._queries.on_query(sender, message)
        elif isinstance(message, ShardAnswer):
            self._fan_out.on_answer(message)
        elif isinstance(message, ShardDelay):
            self._fan_out.on_delay(message)
        elif isinstance(message, DefinitionsDiffer):
            self.definitions.resend()
        else:
            self.definitions.on_message(sender, shard_of(sender), message)

    # -- for sessions (`SearchService`)
    # ------------------------------------------------------------------------

    def held_bytes(self) -> int:
        """Return the memory of the cursors and of the replies to queries in progress."""
        return self._cursors.held_bytes + self._memory.held_bytes

    def is_reading_for(self, client: Client) -> bool:
        """Return whether `client` waits for a query. A query needs only the primaries, so it continues when
        this node changes its role or its engine."""
        return client.pending_request is not None and client.pending_request in self._reading

    def authorize(self, client: Client, spec: CommandSpec) -> KeyAccess:
        """Return the keys that the client may access with a search command. Raises NoPermission if it may not
        run the command."""
        users, table = self._context.users, self._table()
        assert table is not None, "the command was looked up"
        if self._accesses_for[0] is not users.access or self._accesses_for[1] is not table:
            self._accesses, self._accesses_for = {}, (users.access, table)
        is_refused = not users.is_open and users.engine is not None and client.user in users.engine.refused
        access = None if is_refused else self._accesses.get((client.user, spec.name))
        if access is None:
            user = None if is_refused else users.access.admitted().get(client.user)
            rules = "~* +@all" if users.is_open else "" if user is None else user.access
            if not (selectors := selectors_that_allow(rules, spec, table)):
                raise NoPermission(f"User {client.user} has no permissions to run the '{spec.name}' command")
            access = self._accesses[client.user, spec.name] = KeyAccess(client.user, selectors)
        return access

    def execute(self, client: Client, spec: CommandSpec, args: list[bytes], on_done: OnReply) -> None:
        """Run a search command, and pass its reply to `on_done`, which is not called before this returns."""
        on_done = partial(self._finish, client, client.pending_request, on_done)
        try:
            access = self.authorize(client, spec)
            call = _Call(spec.name, args, client.user, client.protocol, access, on_done, client)
            self._check(call, client.database)
            if spec.is_write:
                self._change(call)
                return
            self._reading.add(client.pending_request)
            self._check_earlier_replies(client)
            if spec.name == "ft.cursor":
                reply = self._cursors.answer(args, call.user, call.protocol, call.access.check)
                self._context.host.call_soon(partial(on_done, reply))
            else:
                self._read(call, self._plan(call))
        except ReplyError as error:
            self._context.host.call_soon(partial(on_done, error.resp()))

    def _finish(self, client: Client, request: object, on_done: OnReply, reply: bytes) -> None:
        """Charge `reply` to its client, and pass it to `on_done`. A transaction keeps it until its end."""
        self._reading.discard(request)
        if (meter := meter_of(client)) is not None:
            meter.add_arriving_reply(len(reply))
        on_done(reply)

    @property
    def spans_shards(self) -> bool:
        """Whether index definitions must be kept equal on several shards."""
        return not self._has_one_shard and self._host.can_record_definitions()

    def drop_definitions(self, on_done: OnReply) -> None:
        """Remove all index definitions from all shards, before this primary executes FLUSHALL. If it has
        none, no other shard is needed."""

        def on_read(found: Definitions) -> None:
            if found:
                self.definitions.ask(DROP_ALL, on_done)
            else:
                on_done(OK)

        self.definitions.read(on_read, on_done)

    # -- commands
    # ----------------------------------------------------------------------------------------------

    @property
    def _has_one_shard(self) -> bool:
        return len(self._context.topology.shards) == 1

    def _check(self, call: _Call, database: int) -> None:
        """Raise Err if a command cannot be run, whatever the state of its index."""
        name, args = call.name, call.args
        if len(args) < _WORDS_MIN.get(name, 2):
            raise Err(f"wrong number of arguments for '{name}' command")
        if database:
            raise Err(
                "Cannot create index on db != 0" if name == "ft.create" else "Indexes are in database 0"
            )
        if not self._has_one_shard and not self.spans_shards:
            raise Err(
                "This search module works only in a cluster of one shard: move all slots to one shard and "
                "remove the others, or restore a snapshot into such a cluster"
            )
        if name == "ft.config" and args[1].upper() not in (b"GET", b"HELP"):
            raise Err(
                "'ft.config|set' is refused: it would configure one engine only; pass the option as an "
                "argument of the module"
            )
        if name.startswith("ft.dict"):
            check_name(args[1], "dictionary")
        elif name in ("ft.create", "ft.aliasadd", "ft.aliasupdate"):
            check_name(args[1], "index" if name == "ft.create" else "alias")

    def _check_earlier_replies(self, client: Client) -> None:
        """Raise Err if the client's transaction has gathered too many replies for another query. The replies
        of a client that has gone are needed only as far as they can be recorded."""
        if (meter := meter_of(client)) is None:
            return
        bytes_max = RECORDED_REPLY_BYTES_MAX if meter.is_closed else self._memory.share_bytes
        if meter.reply_bytes > bytes_max:
            raise Err(
                f"The replies of this transaction are larger than {bytes_max >> 20} MB: send the queries "
                "outside MULTI, or raise client_memory_bytes_max"
            )

    def _ask(
        self,
        call: _Call,
        query: ShardQuery,
        on_gathered: Callable[[Gathered], None],
        *,
        timeout_ms: int | None = None,
        writes: bool = False,
        on_error: Callable[[ReplyError], None] | None = None,
    ) -> None:
        """Ask the shards, and check the user's right to read the index's documents, or with `writes` to
        delete them. An error is sent to the client, also one that `on_gathered` raises."""
        fail = on_error or (lambda error: call.on_done(error.resp()))

        def authorize(index: IndexState) -> None:
            call.access.check(index.prefixes, writes=writes)

        def answer(gathered: Gathered) -> None:
            try:
                on_gathered(gathered)
            except ReplyError as error:
                fail(error)

        def on_done(gathered: Gathered) -> None:
            call_for(call.client, answer, gathered)  # a bug in a merge ends only this connection

        timeout_us = WAIT_FACTOR * self._context.settings.unavailable_wait_us
        if timeout_ms is not None:
            timeout_us += 1000 * min(timeout_ms or TIMEOUT_MS_MAX, TIMEOUT_MS_MAX)
        needs_filled = query.reads_documents and call.name != "ft.info"
        self._fan_out.start(
            Request(query, timeout_us, authorize, on_done, fail, needs_filled, meter_of(call.client))
        )

    def _read(self, call: _Call, plan: Plan) -> None:
        index = None if call.name in _WITHOUT_INDEX else call.args[1]
        if self._host.has_valkey_search():
            valkey_search.check_timeout(plan.timeout_ms)

        def on_gathered(gathered: Gathered) -> None:
            if error := _first_error(gathered.replies):
                call.on_done(error)
            elif index is not None and gathered.state is None:
                call.on_done(_UNKNOWN_INDEX)  # no permission was checked
            else:
                call.prefixes = gathered.state.prefixes if gathered.state else ()
                self._turns.expect(MERGE_COST * sum(map(len, gathered.replies)))
                self._memory.check_merge(plan.memory_of(gathered.replies))
                try:
                    reply = plan.reply_from(gathered.replies)
                except RetryWithPlan as retry:
                    self._read(call, retry.plan)
                else:
                    call.on_done(reply)

        reads_documents = call.name not in _ABOUT_DEFINITIONS
        query = ShardQuery(0, index, plan.words, call.protocol, plan.expiry_check, reads_documents)
        self._ask(call, query, on_gathered, timeout_ms=plan.timeout_ms)

    def _plan(self, call: _Call) -> Plan:
        args, protocol, has_one_shard = call.args, call.protocol, self._has_one_shard
        match call.name:
            case "ft.search":
                return plan_search(args, protocol, has_one_shard=has_one_shard)
            case "ft.aggregate":
                open_cursor = partial(self._open_cursor, call)
                return plan_aggregate(
                    args,
                    protocol,
                    open_cursor,
                    has_one_shard=has_one_shard,
                    row_bytes_max=self._memory.share_bytes,
                )
            case "ft.info":
                return summaries.plan_info(args, protocol)
            case "ft.tagvals":
                return summaries.plan_tag_values(args, protocol)
            case "ft.spellcheck":
                return summaries.plan_spellcheck(args, protocol, has_one_shard=has_one_shard)
            case "ft.syndump":
                return plan_synonyms(args, protocol)
            case "ft.profile":
                return summaries.plan_profile(args, has_one_shard=has_one_shard)
            case _:
                assert call.name in _ABOUT_DEFINITIONS, call.name
                return Plan(tuple(args), only_reply, memory_of=nothing_to_merge)

    def _open_cursor(self, call: _Call, option: Option, result: Result) -> bytes:
        return self._cursors.open(
            option, result, user=call.user, prefixes=call.prefixes, protocol=call.protocol
        )

    # -- changes of definitions
    # --------------------------------------------------------------------------------

    def _change(self, call: _Call) -> None:
        name, args = call.name, call.args
        if refusal := self._write_refusal():
            raise write_refused(refusal)
        if self._host.has_valkey_search():
            valkey_search.check_change(args)
        if name == "ft.create":
            call.access.check(prefixes_to_create(args))
        else:
            check_definition(args)
        if deletes_documents(args):
            self._ask(call, ShardQuery(0, args[1], ()), partial(self._drop_with_documents, call), writes=True)
        elif name in _WITHOUT_INDEX or call.access.allows([b""]):
            self.definitions.ask(args, call.on_done)
        else:
            self._change_if_permitted(
                call, args[1:3] if name in ("ft.aliasadd", "ft.aliasupdate") else args[1:2]
            )

    def _change_if_permitted(self, call: _Call, names: list[bytes]) -> None:
        """Check the user's right to the indexes or aliases `names`, and then send the command to the
        sequencer. A new index needs that check too, because it would hide an alias of the same name."""

        def on_gathered(gathered: Gathered) -> None:
            if len(names) > 1:
                self._change_if_permitted(call, names[1:])
            elif gathered.state is None and call.name != "ft.create":
                call.on_done(b"-Alias does not exist\r\n" if call.name == "ft.aliasdel" else _UNKNOWN_INDEX)
            else:
                self.definitions.ask(call.args, call.on_done)

        self._ask(call, ShardQuery(0, names[0], (), reads_documents=False), on_gathered)

    def _drop_with_documents(self, call: _Call, checked: Gathered) -> None:
        """Delete the documents of an index in rounds, and then drop the index. `checked` shows that all
        shards are ready, and that the user is permitted."""
        if (index := checked.state) is None:
            call.on_done(_UNKNOWN_INDEX)
            return
        query = ShardQuery(0, index.name, (), deletes_with_stamp=index.stamp)

        def on_error(error: ReplyError) -> None:
            call.on_done(
                InDoubt(f"The index was not dropped, and some documents may be deleted: {error.text}").resp()
            )

        def on_deleted(before: list[bytes], gathered: Gathered) -> None:
            if error := _first_error(gathered.replies):
                raise Err(error[1:-2].decode("utf-8", "replace"))
            unfinished = [reply for reply in gathered.replies if reply != NOTHING_LEFT]
            if not unfinished:
                self.definitions.ask((b"FT.DROPINDEX", index.name), call.on_done)
            elif all(reply in before for reply in unfinished):
                raise Err(
                    "The index still lists documents after their deletion, for example keys of another "
                    "database: drop it without DD, and delete the keys with SCAN and UNLINK"
                )
            else:
                delete_more(gathered.replies)

        def delete_more(before: list[bytes]) -> None:
            on_gathered = partial(on_deleted, before)
            self._ask(
                call, query, on_gathered, timeout_ms=DELETION_TIMEOUT_MS, writes=True, on_error=on_error
            )

        delete_more([])


def _first_error(replies: Sequence[bytes]) -> bytes:
    return next((reply for reply in replies if reply[:1] == b"-"), b"")
