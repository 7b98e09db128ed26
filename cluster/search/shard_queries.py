"""Executes other nodes' search queries on a shard's primary.

1. A query runs on a gated lane. So its answer shows only committed data, and every write that this shard
   acknowledged before the query arrived.
2. The answer names the shard's slots, and holds exactly their documents. While the engine has keys of other
   slots too, queries are filtered (search/queries/slot_filter.py). These run one at a time, so that they
   leave the engine to other commands in between. A query that cannot be filtered is postponed until the
   foreign keys are gone, and the next part of a move waits for it.
3. No documents are deleted during the last pause of a slot move, because the target would keep its copies.
4. With valkey-search, a new primary reports an index as being filled until its queue of writes has been empty
   once. Later writes are acknowledged only after they are indexed.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.errors import Err, Loading, TryAgain
from azimuth.cluster.front.protocol.module_commands import SEARCH_READS
from azimuth.cluster.search.memory import MEMORY_DELAY, NO_MEMORY, TOO_LARGE, SearchMemory
from azimuth.cluster.search.messages import FILTER_DELAY, Message, ShardAnswer, ShardDelay, ShardQuery
from azimuth.cluster.search.queries import replies, valkey_search
from azimuth.cluster.search.queries.definition_store import command_to_read, read_definitions
from azimuth.cluster.search.queries.document_deletion import (
    DELETED_AT_ONCE,
    NOTHING_LEFT,
    command_to_delete_documents,
    command_to_list_documents,
)
from azimuth.cluster.search.queries.index_state import command_to_check, read_state, without_version
from azimuth.cluster.search.queries.plan import Words
from azimuth.cluster.search.queries.slot_filter import CannotFilter, SlotFilter, needs_filter
from azimuth.cluster.shard.routing.slots import keys_in, slots_in
from azimuth.cluster.types import NodeId

HELD_US: Final = 2_000_000  # a waiting query is dropped unless its sender repeats it within this time
KNOWN_STATES_MAX: Final = 1_000  # the states of dropped indexes must not accumulate
FILTER_COST: Final = 4  # filtering a reply takes this many times as long as forwarding it
WORD_COST_BYTES: Final = 32  # encoding a word of a command takes as long as forwarding so many bytes
Slots = tuple[tuple[int, int], ...]


class ShardQueriesHost(Protocol):
    memory: SearchMemory

    def now_us(self) -> int: ...
    def send(self, to: NodeId, message: Message) -> None: ...

    def is_serving(self) -> bool:
        """Return whether this node serves as its shard's primary."""
        ...

    def own_slots(self) -> Slots: ...
    def has_foreign_keys(self) -> bool: ...
    def is_move_stalled(self) -> bool: ...
    def awaits_slots(self) -> bool: ...
    def read_refusal(self) -> str: ...
    def is_paused_for_move(self) -> bool: ...
    def has_valkey_search(self) -> bool: ...

    def expect_work(self, size: int) -> None:
        """Ask the members to tolerate late heartbeats for as long as forwarding `size` bytes takes."""
        ...

    def transact(self, commands: list[Words], protocol: int, on_reply: Callable[[bytes], None]) -> None:
        """Execute `commands` as one transaction on the primary's engine, with all permissions. `on_reply`
        gets the reply to EXEC once it is committed, and is never called if the node stops serving. It gets
        `TOO_LARGE` or `NO_MEMORY` if the reply was discarded."""
        ...


@dataclass(slots=True)
class _Held:
    query: ShardQuery
    until_us: int
    is_postponed: bool  # it cannot be filtered


@dataclass(slots=True)
class _Execution:
    """A query that the engine is executing, and the state of the shard when it began."""

    sender: NodeId
    query: ShardQuery
    slots: Slots
    had_foreign_keys: bool
    is_postponed: bool
    filter: SlotFilter | None = None


class ShardQueries:
    def __init__(self, host: ShardQueriesHost) -> None:
        self._host = host
        self._held: dict[tuple[NodeId, int], _Held] = {}
        self._running: dict[tuple[NodeId, int], _Execution] = {}
        self._caught_up: set[bytes] = set()  # the indexes of valkey-search that have all replicated writes
        self._known_states: dict[bytes, bytes] = {}  # by index: the last reply to its check, with a version

    def forget(self, *, has_engine_failed: bool) -> None:
        """Drop all queries, because the engine has stopped serving. Their senders will repeat them, except
        those that were running when the engine failed: one of them might crash the next primary too."""
        for sender, number in sorted(self._running) if has_engine_failed else ():
            self._host.send(sender, ShardDelay(number, "lost its engine during this query", is_final=True))
        self._held.clear()
        self._running.clear()
        self._caught_up.clear()
        self._known_states.clear()

    def has_postponed(self) -> bool:
        """Return whether a query that cannot be filtered is waiting or running."""
        is_waiting = any(held.is_postponed for held in self._held.values())
        return is_waiting or any(run.is_postponed for run in self._running.values())

    def on_query(self, sender: NodeId, query: ShardQuery) -> None:
        host, key = self._host, (sender, query.number)
        if not host.is_serving():
            return
        if (run := self._running.get(key)) is not None:
            reason = FILTER_DELAY if run.filter or run.is_postponed else "is still executing the query"
            host.send(sender, ShardDelay(query.number, reason))
        elif not _only_reads(query.words) or not _only_reads(query.expiry_check):
            host.send(sender, ShardAnswer(query.number, (), b"", Err("Not a search command").resp()))
        elif query.reads_documents and (refusal := host.read_refusal()):
            host.send(sender, ShardAnswer(query.number, (), b"", Loading(refusal).resp()))
        elif (held := self._held.get(key)) is not None:
            held.until_us = host.now_us() + HELD_US
            if reason := self._why_wait(query, is_postponed=held.is_postponed):
                host.send(sender, ShardDelay(query.number, reason))
            else:
                self.run_held()
        elif self._why_wait(query):
            self._hold(sender, query)
        else:
            self._execute(sender, query)

    def _hold(self, sender: NodeId, query: ShardQuery, *, is_postponed: bool = False) -> None:
        self._running.pop((sender, query.number), None)
        self._held[sender, query.number] = _Held(query, self._host.now_us() + HELD_US, is_postponed)

    def _why_wait(self, query: ShardQuery, *, is_postponed: bool = False) -> str:
        """Return why `query` cannot be executed now, or "" if it can."""
        host, deletes = self._host, query.deletes_with_stamp is not None
        if (query.reads_documents and host.awaits_slots()) or (deletes and host.is_paused_for_move()):
            return "is moving slots"
        if not host.has_foreign_keys():
            return ""
        if is_postponed:
            return (
                "has slots arriving from a shard that does not answer"
                if host.is_move_stalled()
                else FILTER_DELAY
            )
        is_busy = any(one.filter for one in self._running.values())
        return FILTER_DELAY if is_busy and needs_filter(query.words, host.own_slots()) else ""

    def run_held(self) -> None:
        """Execute the queries that have waited for a slot move, if that is possible now."""
        for key, held in list(self._held.items()):
            if held.until_us < self._host.now_us() or not self._host.is_serving():
                del self._held[key]
            elif not self._why_wait(held.query, is_postponed=held.is_postponed):
                del self._held[key]
                self._execute(key[0], held.query, is_postponed=held.is_postponed)

    def _execute(self, sender: NodeId, query: ShardQuery, *, is_postponed: bool = False) -> None:
        run = _Execution(sender, query, self._host.own_slots(), self._host.has_foreign_keys(), is_postponed)
        self._running[sender, query.number] = run
        if query.index_name is not None and query.deletes_with_stamp is not None:
            self._prepare_deletion(run, query.index_name, query.deletes_with_stamp, 2 * DELETED_AT_ONCE)
            return
        if run.had_foreign_keys and needs_filter(query.words, run.slots):
            try:
                run.filter = SlotFilter(query.words, query.expiry_check, query.protocol, run.slots)
            except CannotFilter:
                self._hold(sender, query, is_postponed=True)
                return
            self._run(run, run.filter.commands)
        else:
            self._run(run, [query.words] if query.words else [])

    def _is_outdated(self, run: _Execution) -> bool:
        """Return whether slots or foreign keys have arrived, or slots have left, since a query began."""
        have_keys_arrived = self._host.has_foreign_keys() and not run.had_foreign_keys
        return run.query.reads_documents and (have_keys_arrived or run.slots != self._host.own_slots())

    def _prepare_deletion(self, run: _Execution, name: bytes, stamp: bytes, count: int) -> None:
        """Read the shard's definitions. If it has foreign keys, also list `count` documents of the index."""
        listing = [command_to_check(name, ()), command_to_list_documents(name, count)] * run.had_foreign_keys
        self._host.transact([command_to_read(), *listing], 2, partial(self._delete, run, name, stamp, count))

    def _delete(self, run: _Execution, name: bytes, stamp: bytes, count: int, reply: bytes) -> None:
        """Delete documents of the index `name`, given the `reply` to `_prepare_deletion`."""
        if self._why_wait(run.query) or self._is_outdated(run):
            self._hold(run.sender, run.query)
            self.run_held()
            return
        results = replies.decode(reply)
        try:
            index = read_definitions(results[0]).indexes.get(name)
        except replies.UNEXPECTED_SHAPE:
            index = None  # the deletion works without the definition, but is slow for vectors
        if not run.had_foreign_keys:
            self._run(run, [command_to_delete_documents(name, stamp, index)])
        elif reply[:1] != b"*" or not (isinstance(results[1], bytes) and isinstance(results[2], list)):
            self._hold(run.sender, run.query, is_postponed=True)
        elif keys := keys_in(slots_in(run.slots), results[2][1:]):
            self._run(run, [command_to_delete_documents(name, stamp, index, keys)])
        elif len(results[2]) > count:
            self._prepare_deletion(run, name, stamp, 3 * count)
        else:
            self._running.pop((run.sender, run.query.number), None)
            state = without_version(results[1])
            is_same = (found := read_state(state)) is not None and found.stamp == stamp
            result = NOTHING_LEFT if is_same else TryAgain("The index was changed meanwhile").resp()
            self._host.send(run.sender, ShardAnswer(run.query.number, run.slots, state, result))

    def _run(self, run: _Execution, commands: list[Words], error: bytes = b"") -> None:
        """Execute `commands` together with the check of the query's index. An `error` is sent instead of
        their reply."""
        query, words = run.query, commands[-1] if commands else ()
        self._running[run.sender, query.number] = run
        if (name := query.index_name) is not None:
            waits = self._host.has_valkey_search() and name not in self._caught_up
            known = self._known_states.get(name, b"") if query.words else b""
            expiry_check = query.expiry_check if words[:1] == query.words[:1] else ()
            commands = [command_to_check(name, expiry_check, waits_for_queue=waits, known=known), *commands]
        is_guarded = name is not None and valkey_search.is_query(words) and self._host.has_valkey_search()
        if is_guarded:
            commands = valkey_search.guarded(*commands)

        def on_reply(reply: bytes) -> None:
            try:
                self._on_reply(run, is_guarded, error, reply)
            except CannotFilter:
                self._hold(run.sender, query, is_postponed=True)
            self.run_held()

        self._host.transact(commands, query.protocol, on_reply)

    def _on_reply(self, run: _Execution, is_guarded: bool, error: bytes, reply: bytes) -> None:
        host, sender, query = self._host, run.sender, run.query
        self._running.pop((sender, query.number), None)
        if self._is_outdated(run):
            self._hold(sender, query, is_postponed=run.is_postponed)
            return
        if reply == TOO_LARGE and run.filter is not None:
            run.filter.on_too_large()
            self._continue_filter(run, run.filter)
            return
        if reply == TOO_LARGE and not error:  # the sender needs the state too, to check the permissions
            self._run(run, [], host.memory.reply_too_large().resp())
            return
        if reply == NO_MEMORY:
            host.send(sender, ShardDelay(query.number, MEMORY_DELAY))
            return
        if reply[:1] != b"*":
            host.send(sender, ShardDelay(query.number, "is busy with a script, or has no search module"))
            return
        if is_guarded:
            reply = valkey_search.checked_reply(reply)
        state, at = b"", reply.index(b"\r\n") + 2
        if query.index_name is not None:
            line_end = reply.index(b"\r\n", at)
            if reply[at : at + 1] != b"$":
                why = reply[at + 1 : line_end].decode("utf-8", "replace")
                host.send(sender, ShardDelay(query.number, f"cannot check the index: {why}"))
                return
            end = line_end + 2 + int(reply[at + 1 : line_end])
            content, at = bytes(reply[line_end + 2 : end]), end + 2
            state = without_version(content)
            if state != content:
                self._remember_state(query.index_name, content)
            if host.has_valkey_search() and (index := read_state(state)) and not index.is_filling:
                self._caught_up.add(query.index_name)
        if run.filter is None:
            host.send(sender, ShardAnswer(query.number, run.slots, state, error or bytes(reply[at:])))
            return
        host.expect_work(FILTER_COST * len(reply))
        if result := run.filter.on_replies(state, replies.split(bytes(reply))[1][1:]):
            host.send(sender, ShardAnswer(query.number, run.slots, state, result))
        else:
            self._continue_filter(run, run.filter)

    def _continue_filter(self, run: _Execution, rounds: SlotFilter) -> None:
        """Run the next round of a filtered query. The query begins again later if it must wait, or
        needs no filter any more."""
        if self._why_wait(run.query) or not self._host.has_foreign_keys():
            self._hold(run.sender, run.query)
        else:
            self._host.expect_work(WORD_COST_BYTES * len(rounds.commands[-1]))
            self._run(run, rounds.commands)

    def _remember_state(self, name: bytes, content: bytes) -> None:
        if len(self._known_states) >= KNOWN_STATES_MAX:
            self._known_states.clear()
        self._known_states[name] = content


def _only_reads(words: Words) -> bool:
    return not words or words[0].lower().decode("ascii", "replace") in SEARCH_READS
