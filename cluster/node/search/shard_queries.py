"""Executes other nodes' search queries on a shard's primary.

1. A query runs on a gated lane. So its answer shows only committed data, and every write that this shard
   acknowledged before the query arrived.
2. A query waits while the engine holds keys of slots that the shard does not serve, which happens during each
   step of a slot move. The answer names the shard's slots, and holds exactly their documents. Arriving keys
   cannot overtake a query, because a move drains all lanes before it writes the first key of a step.
3. Documents are deleted only while no slot is being copied, because a copy would bring them back.
4. With valkey-search, a new primary reports an index as being filled until its queue of writes has been empty
   once. Later writes are acknowledged only after they are indexed.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.module_commands import SEARCH_READS
from azimuth.cluster.front.search import replies, valkey_search
from azimuth.cluster.front.search.definition_store import command_to_read, read_definitions
from azimuth.cluster.front.search.document_deletion import command_to_delete_documents
from azimuth.cluster.front.search.index_state import command_to_check, read_state, without_version
from azimuth.cluster.front.search.plan import Words
from azimuth.cluster.node.search.memory import MEMORY_DELAY, NO_MEMORY, TOO_LARGE, SearchMemory
from azimuth.cluster.node.search.messages import Message, ShardAnswer, ShardDelay, ShardQuery
from azimuth.cluster.types import NodeId

HELD_US: Final = 2_000_000  # a waiting query is dropped unless its sender repeats it within this time
KNOWN_STATES_MAX: Final = 1_000  # the states of dropped indexes must not accumulate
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
    def is_copying_slots(self) -> bool: ...
    def has_valkey_search(self) -> bool: ...

    def transact(self, commands: list[Words], protocol: int, on_reply: Callable[[bytes], None]) -> None:
        """Execute `commands` as one transaction on the primary's engine, with all permissions. `on_reply`
        gets the reply to EXEC once it is committed, and is never called if the node stops serving. It gets
        `TOO_LARGE` or `NO_MEMORY` if the reply was discarded."""
        ...


@dataclass(slots=True)
class _Held:
    query: ShardQuery
    until_us: int


class ShardQueries:
    def __init__(self, host: ShardQueriesHost) -> None:
        self._host = host
        self._held: dict[tuple[NodeId, int], _Held] = {}
        self._running: set[tuple[NodeId, int]] = set()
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

    def on_query(self, sender: NodeId, query: ShardQuery) -> None:
        host, key = self._host, (sender, query.number)
        if not host.is_serving():
            return
        if key in self._running:
            host.send(sender, ShardDelay(query.number, "is still executing the query"))
        elif not _only_reads(query.words) or not _only_reads(query.expiry_check):
            host.send(sender, ShardAnswer(query.number, (), b"", Err("Not a search command").resp()))
        elif self._must_wait(query):
            if key in self._held:
                host.send(sender, ShardDelay(query.number, "is moving slots"))
            self._held[key] = _Held(query, host.now_us() + HELD_US)
        else:
            self._held.pop(key, None)
            self._execute(sender, query)

    def _must_wait(self, query: ShardQuery) -> bool:
        if query.deletes_with_stamp is not None and self._host.is_copying_slots():
            return True
        return query.reads_documents and self._host.has_foreign_keys()

    def run_held(self) -> None:
        """Execute the queries that have waited for a slot move, if that is possible now."""
        for key, held in list(self._held.items()):
            if held.until_us < self._host.now_us() or not self._host.is_serving():
                del self._held[key]
            elif not self._must_wait(held.query):
                del self._held[key]
                self._execute(key[0], held.query)

    def _execute(self, sender: NodeId, query: ShardQuery) -> None:
        self._running.add((sender, query.number))
        if query.index_name is None or query.deletes_with_stamp is None:
            self._run(sender, query, query.words)
        else:
            on_reply = partial(self._delete, sender, query, query.index_name, query.deletes_with_stamp)
            self._host.transact([command_to_read()], 2, on_reply)

    def _delete(self, sender: NodeId, query: ShardQuery, name: bytes, stamp: bytes, reply: bytes) -> None:
        """Delete documents of the index `name`, given the `reply` with the shard's definitions."""
        if self._must_wait(query):
            self._running.discard((sender, query.number))
            self.on_query(sender, query)
            return
        try:
            index = read_definitions(replies.decode(reply)[0]).indexes.get(name)
        except replies.UNEXPECTED_SHAPE:
            index = None  # the deletion works without the definition, but is slow for vectors
        self._run(sender, query, command_to_delete_documents(name, stamp, index))

    def _run(self, sender: NodeId, query: ShardQuery, words: Words, error: bytes = b"") -> None:
        """Execute the command `words`, if there is one, together with the check of the query's index. An
        `error` is sent instead of the command's reply."""
        commands = [words] if words else []
        if (name := query.index_name) is not None:
            waits = self._host.has_valkey_search() and name not in self._caught_up
            known = self._known_states.get(name, b"") if query.words else b""
            commands.insert(0, command_to_check(name, query.expiry_check, waits_for_queue=waits, known=known))
        is_guarded = name is not None and valkey_search.is_query(words) and self._host.has_valkey_search()
        if is_guarded:
            commands = valkey_search.guarded(*commands)
        on_reply = partial(self._on_reply, sender, query, self._host.own_slots(), is_guarded, error)
        self._host.transact(commands, query.protocol, on_reply)

    def _on_reply(
        self, sender: NodeId, query: ShardQuery, slots: Slots, is_guarded: bool, error: bytes, reply: bytes
    ) -> None:
        host = self._host
        self._running.discard((sender, query.number))
        if query.reads_documents and slots != host.own_slots():
            self.on_query(sender, query)  # keys may have been deleted before the query ran
            return
        if reply == TOO_LARGE and not error:  # the sender needs the state too, to check the permissions
            self._running.add((sender, query.number))
            self._run(sender, query, (), host.memory.reply_too_large().resp())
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
        host.send(sender, ShardAnswer(query.number, slots, state, error or bytes(reply[at:])))

    def _remember_state(self, name: bytes, content: bytes) -> None:
        if len(self._known_states) >= KNOWN_STATES_MAX:
            self._known_states.clear()
        self._known_states[name] = content


def _only_reads(words: Words) -> bool:
    return not words or words[0].lower().decode("ascii", "replace") in SEARCH_READS
