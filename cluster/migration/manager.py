"""The migration of one node's shard: its committed record, the operator's requests, and the source readers.

1. Every member applies the record from the committed log. While the migration is active, clients' writes,
   slot moves and restores are refused, and the engine expires and evicts nothing (Valkey's `import-mode`).
2. Only the serving primary follows. It starts from the committed positions, once it has committed an entry of
   its own term.
3. An entry that changes the state is proposed only when all batches are committed and no reader runs. So no
   command of a source comes after a promotion in the log.
4. A request ends with NotLeader if the node stops being primary. It may still commit, and can be repeated.
5. While a source has no complete copy, every member refuses reads.

Requests are generators, like the readers. `_poll` resumes them after each event and on a timer.
"""

from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Final

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.errors import AzimuthError, NotLeader
from azimuth.cluster.migration import logged_copy
from azimuth.cluster.migration.applier import Applier
from azimuth.cluster.migration.command_filter import pack
from azimuth.cluster.migration.completeness import (
    ENDED_INCOMPLETE,
    restored_record,
    why_ended_incomplete,
    why_incomplete,
)
from azimuth.cluster.migration.errors import describe
from azimuth.cluster.migration.indexes import definition_queries
from azimuth.cluster.migration.link import Links
from azimuth.cluster.migration.record import Definition, Position, Record, State, decode
from azimuth.cluster.migration.scope import Scope
from azimuth.cluster.migration.source_reader import SourceReader
from azimuth.cluster.migration.status import MigrationRefused, MigrationStatus, SourceStatus
from azimuth.cluster.node.clients.manager import Clients
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.shard_version import ShardVersion
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.search.service import Search
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.stream import decode_header
from azimuth.cluster.types import Index, NodeId

POLL_US: Final = 50_000
ENGINE_POLL_US: Final = 5_000
OnDone = Callable[[AzimuthError | None], None]
Request = Generator[None]


class Migration(Part):
    def __init__(
        self,
        context: NodeContext,
        clients: Clients,
        search: Search,
        rng: Random,
        pass_effects: Callable[[bytes], None],
        shard_version: ShardVersion,
        transfer: Callable[[NodeId | None, str], NodeId],
    ) -> None:
        """Create the node's part of a migration. `pass_effects` hands the engine's effects to the log."""
        self.links: Links | None = None  # set by the runtime or the simulator
        self.record = Record()
        self.now_us = context.host.now_us
        self._context = context
        self._clients = clients
        self._search = search
        self._rng = rng
        self._pass_effects = pass_effects
        self._shard_version = shard_version
        self._transfer = transfer
        self._left_copies = set[int]()  # the `logged_after` of each copy for which this node has failed over
        self._engine: Engine | None = None
        self._is_import_mode = False
        self._applier: Applier | None = None
        self._readers: list[SourceReader] = []
        self._scopes: tuple[object, dict[int, Scope]] = (None, {})  # with the inputs that they come from
        self._requests: list[tuple[Request, OnDone]] = []
        self._renamed_at: tuple[Position, ...] = ()  # the positions when the operator last changed the URL
        self._is_starting = False
        self._is_changing = False  # a request has stopped the readers to change the record
        self._is_stopping = False
        self._other_refusal = ""
        self._copied_offset = 0  # an engine that has applied the stream up to here has the complete copies
        self._is_poll_scheduled = self._is_timer_set = False

    # -- the record ----------------------------------------------------------------------------------------

    def restore(self, encoded: str, engine: Engine | None) -> None:
        """Start from the record in a snapshot's manifest, which is in hex or empty."""
        self.close()
        self._engine, self._copied_offset = engine, 0
        self._use(decode(bytes.fromhex(encoded)) if encoded else Record())

    @property
    def encoded(self) -> str:
        """The record for a snapshot's manifest. It is empty if the shard has never followed."""
        return "" if self.record.state is State.NONE else self.record.encode().hex()

    @property
    def incomplete_reason(self) -> str:
        """Why the committed data are incomplete, or "" (completeness.py)."""
        record = self.record
        if not record.is_active:
            return why_ended_incomplete(record.reason)
        return why_incomplete(record.reason, self._sources_without_copy())

    def _sources_without_copy(self) -> list[str]:
        sources, positions = self.record.definition.sources, self.record.positions
        return [sources[number].name for number in self._needed() if not positions[number].replication_id]

    @property
    def is_replacing(self) -> bool:
        """Whether this primary is replacing keys with those of a new copy. That does not count while
        its engine refuses them, which may last for ever."""
        is_stuck = self._applier is None or self._applier.problem
        return not is_stuck and any(reader.is_replacing for reader in self._readers)

    @property
    def _is_leaving_copy(self) -> bool:
        """Whether a failover is under way after which the next primary may finish the switch to a copy."""
        return self._context.replica.draining_to is not None and self.needed_index is not None

    @property
    def needed_index(self) -> Index | None:
        """The index after which the log holds a new copy that the next primary may need."""
        return min((Index(it.logged_after) for it in self.record.positions if it.logged_after), default=None)

    def on_record_entry(self, new: Record) -> None:
        self._use(self.record.after_entry(new))

    def on_effects_entry(self, payload: bytes) -> None:
        before, self.record = self.record, self.record.after_effects(payload)
        if self.record is not before and _have_copies(self.record) != _have_copies(before):
            self._copied_offset = decode_header(payload)[2]
            self._update_read_refusal()

    def _update_read_refusal(self) -> None:
        context, refusal = self._context, ""
        if self.record.is_active and (names := self._sources_without_copy()):
            refusal = f"{why_incomplete('', names)}: see `azimuth replication status`"
        elif context.read_refusal and not context.is_primary and self._is_engine_behind():
            context.replica.poll_offset()
            context.host.call_later(ENGINE_POLL_US, self._update_read_refusal)
            return
        if refusal != context.read_refusal:
            context.read_refusal = refusal
            self._clients.publish_state()

    def _is_engine_behind(self) -> bool:
        return self._engine is not None and self._context.replica.applied_offset < self._copied_offset

    def _use(self, record: Record) -> None:
        self.record = record
        if self._engine is not None and record.is_active != self._is_import_mode:
            self._is_import_mode = record.is_active
            self._engine.set_import_mode(record.is_active)
        self._update_read_refusal()
        self._update_refusal()

    def refuse_writes(self, reason: str) -> None:
        """Refuse writes and slot moves for `reason` as a migration does, or with "" end that."""
        self._other_refusal = reason
        self._update_refusal()

    def _update_refusal(self) -> None:
        refusal = self._other_refusal
        if self.record.is_active or self._is_starting:
            refusal = "the cluster follows another server until `azimuth replication promote` or `cancel`"
        self._clients.write_refusal = refusal
        # The mark belongs to the shard, so a slot that moved would lose it.
        if not refusal and (reason := self.incomplete_reason):
            refusal = (
                f"shard {self._context.shard.id} has incomplete data ({reason}): finish the restore, or "
                "keep them with `azimuth replication cancel --accept-incomplete`"
            )
        self._context.moves.refusal = refusal

    def status(self) -> MigrationStatus:
        record, definition = self.record, self.record.definition
        sources = [reader.status() for reader in self._readers] or [
            SourceStatus.of(definition.sources[number], record.positions[number]) for number in self._needed()
        ]
        return MigrationStatus(
            state=record.state,
            id=definition.id,
            url=definition.url,
            started_ms=definition.started_ms,
            reason=record.reason,
            is_primary=self._context.is_primary,
            sources=tuple(sources),
        )

    def _needed(self) -> dict[int, Scope]:
        """Return the scope of each source that this shard follows, by the source's index."""
        context, sources = self._context, self.record.definition.sources
        if not sources:
            return {}
        slots = context.shard_map.slots_of(context.shard.id)
        is_first = context.shard.id == context.topology.shards[0].id
        if self._scopes[0] != (sources, slots, is_first):
            scopes = [
                Scope(source, slots, self._clients.databases, is_first_shard=is_first) for source in sources
            ]
            needed = {number: scope for number, scope in enumerate(scopes) if scope.has_slots or is_first}
            self._scopes = (sources, slots, is_first), needed
        return self._scopes[1]

    # -- requests ------------------------------------------------------------------------------------------

    def start(self, definition: Definition, on_done: OnDone) -> None:
        """Make this empty shard follow the sources of `definition`.

        If the migration with that id is already active, replace its address and credentials, keep its
        positions, and resume it if it has stopped. For this and the other requests, `on_done` is called once,
        with None after the commit or with the error.
        """
        self._submit(self._start(definition), on_done)

    def catch_up(self, migration_id: str, timeout_us: int, on_done: OnDone) -> None:
        """Wait until this shard has committed everything that its sources have executed so far."""
        self._submit(self._catch_up(migration_id, timeout_us), on_done)

    def promote(self, migration_id: str, timeout_us: int, on_done: OnDone, *, force: bool = False) -> None:
        """Catch up with the sources, end the migration and accept writes. With `force`, do not catch up."""
        self._submit(self._promote(migration_id, timeout_us, force=force), on_done)

    def cancel(self, migration_id: str, on_done: OnDone, *, discard: bool = False) -> None:
        """End the migration and accept writes. With `discard`, delete the keys and libraries that it
        copied."""
        self._submit(self._cancel(migration_id, discard=discard), on_done)

    def accept_incomplete(self, migration_id: str, on_done: OnDone) -> None:
        """Remove the mark of incomplete data that the ended migration or a restore has left."""
        self._submit(self._accept_incomplete(migration_id), on_done)

    def mark_incomplete(self, restore_id: str, reason: str, on_done: OnDone) -> None:
        """Mark the data as incomplete, for a restore from a backup that has the mark."""
        self._submit(self._mark_incomplete(restored_record(restore_id, reason)), on_done)

    def replace_connection(self, old: bytes, new: bytes) -> None:
        """Commit `new` as `Definition.connection`, without interrupting the links. Does nothing unless this
        primary still follows with `old` when the request runs."""
        self._submit(self._replace_connection(old, new), lambda _: None)

    def _submit(self, request: Request, on_done: OnDone) -> None:
        if self._context.served_term() is None:
            on_done(self._not_leader())
        else:
            self._requests.append((request, on_done))
            self.wake()

    def _not_leader(self) -> NotLeader:
        return NotLeader(f"{self._context.node_id} is not the primary of shard {self._context.shard.id}")

    def _refused(self, reason: str) -> MigrationRefused:
        return MigrationRefused(f"shard {self._context.shard.id} {reason}")

    def _start(self, definition: Definition) -> Request:
        while self._is_starting:
            yield
        if self.record.definition.id == definition.id:
            yield from self._resume(definition)
            return
        self._check_can_start()
        yield from self._check_empty()  # first, so that a mistaken request does not interrupt clients
        if self._is_starting:
            yield from self._start(definition)
            return
        self._is_starting = True
        try:
            self._update_refusal()
            self._check_can_start()
            yield from self._drain_clients()
            yield from self._check_empty()
            token, positions = f"{self._rng.getrandbits(128):032x}", (Position(),) * len(definition.sources)
            yield from self._commit(Record(State.FOLLOWING, definition, token, positions))
            self._context.log.info("following_started", url=definition.url)
        finally:
            self._is_starting = False
            self._update_refusal()

    def _check_can_start(self) -> None:
        table = self._clients.table
        if self._other_refusal:
            raise self._refused(f"refuses writes: {self._other_refusal}")
        if self.record.is_active:
            raise self._refused(f"already follows {self.record.definition.url}")
        if self._context.moves.busy:
            raise self._refused("is moving slots: wait until that has finished")
        if self.links is None or table is None or not table.name_of([b"client", b"import-source"]):
            engine = self._context.replica.engine_version
            raise self._refused(f"runs {engine}, and following needs Valkey 8.1 or later")

    def _check_empty(self) -> Iterator[None]:
        replies = yield from self._read(range(self._clients.databases), [b"DBSIZE"])
        if errors := [reply for reply in replies if reply[:1] != b":"]:
            raise self._refused(f"cannot count its keys: {errors[0][1:].decode(errors='replace').strip()}")
        if count := sum(int(reply[1:]) for reply in replies):
            keys = "1 key" if count == 1 else f"{count} keys"
            raise self._refused(f"has {keys}, and only an empty cluster can follow another server")
        # The other shards have the first shard's definitions, which may already be those of the source.
        context, table = self._context, self._clients.table
        if table is None or context.shard.id != context.topology.shards[0].id:
            return
        for what, words, read_names in definition_queries(table):
            (reply,) = yield from self._read([0], words)
            if names := read_names(reply):
                raise self._refused(
                    f"has the search {what}{describe(b'', names[:1])}, and only an empty cluster can follow "
                    "another server: run FLUSHALL on the primary of each shard"
                )

    def _read(self, databases: Sequence[int], words: Sequence[bytes]) -> Generator[None, None, list[bytes]]:
        """Run the command `words` in each of `databases`, and return the encoded replies."""
        replies: list[bytes] = []

        def on_reply(reply: bytes) -> None:
            replies.append(reply)
            self.wake()

        for database in databases:
            self._clients.lanes.execute_in(database, pack(words), on_reply)
        while len(replies) < len(databases):
            yield
        return replies

    def _drain_clients(self) -> Iterator[None]:
        """Wait for the clients' commands in flight, and interrupt blocked ones, which would pop copied
        data."""
        replica, is_drained = self._context.replica, False

        def on_drained() -> bool:
            nonlocal is_drained
            is_drained = True
            self.wake()
            return False

        if replica.draining_to is not None:
            raise self._not_leader()
        replica.drain(self._context.node_id, on_drained)
        while replica.draining_to is not None:
            yield
        if not is_drained:
            raise self._refused("is busy with its clients' commands: try again")

    def _resume(self, definition: Definition) -> Iterator[None]:
        def decide() -> Record | None:
            record = self._active(definition.id)
            if definition.sources != record.definition.sources:
                raise self._refused("follows a source with other shards or slots: cancel the migration first")
            wanted = replace(definition, started_ms=record.definition.started_ms)
            resumed = replace(record, state=State.FOLLOWING, definition=wanted, reason="")
            if wanted.url != record.definition.url:
                self._renamed_at = record.positions
            return None if resumed == record else resumed

        yield from self._change(decide)

    def _active(self, migration_id: str) -> Record:
        """Return the record. Raises MigrationRefused unless the migration `migration_id` is active."""
        if self.record.definition.id != migration_id:
            raise self._refused("does not take part in this migration")
        if not self.record.is_active:
            raise self._refused(f"was already {self.record.state.value}")
        return self.record

    def _has_ended(self, migration_id: str, state: State) -> bool:
        return (self.record.definition.id, self.record.state) == (migration_id, state)

    def _catch_up(self, migration_id: str, timeout_us: int) -> Request:
        deadline_us = self.now_us() + timeout_us
        wanted: dict[SourceReader, int] = {}  # the number of the first request for the offset after this call
        while not self._has_ended(migration_id, State.PROMOTED):
            if self._active(migration_id).state is State.STOPPED:
                raise self._refused(f"has stopped following: {self.record.reason}")
            for reader in self._readers:
                if reader not in wanted:
                    wanted[reader] = reader.lag.ask_soon()
                    self.wake()
            behind = [one.status() for one in self._readers if one.lag.reached_request < wanted[one]]
            if not behind and len(self._readers) == len(self._needed()):
                return
            if self.now_us() > deadline_us:
                raise self._refused(f"has not caught up{''.join(map(_why_behind, behind[:1]))}")
            yield

    def _promote(self, migration_id: str, timeout_us: int, *, force: bool) -> Request:
        def decide() -> Record | None:
            if self._has_ended(migration_id, State.PROMOTED):
                return None
            record = self._active(migration_id)
            if record.state is State.STOPPED and not force:
                raise self._refused(f"has stopped following: {record.reason}")
            for number in self._needed():
                position = record.positions[number]
                if not (position.replication_id or (force and position.is_mixed)):
                    raise self._refused(
                        f"has no complete copy of {record.definition.sources[number].name}. `azimuth "
                        "replication cancel` keeps the keys that were copied so far"
                    )
            return self._marked(record.ended(State.PROMOTED))

        if not force:
            yield from self._catch_up(migration_id, timeout_us)
        yield from self._change(decide)

    def _cancel(self, migration_id: str, *, discard: bool) -> Request:
        def decide() -> Record | None:
            if self._has_ended(migration_id, State.CANCELLED):
                return None
            ended = self._active(migration_id).ended(State.CANCELLED)
            return ended if discard else self._marked(ended)

        yield from self._change(decide, self._discard() if discard else None)

    def _marked(self, ended: Record) -> Record:
        """Return the record that ends the active migration, with a mark if its data are incomplete."""
        reason = self.incomplete_reason
        return replace(ended, reason=ENDED_INCOMPLETE + reason) if reason else ended

    def _inactive(self) -> Generator[None, None, Record]:
        """Return the record once no migration is starting. Raises MigrationRefused if one is active."""
        while self._is_starting:
            yield
        if self.record.is_active:
            raise self._refused(f"still follows {self.record.definition.url}")
        return self.record

    def _mark_incomplete(self, marked: Record) -> Request:
        if (yield from self._inactive()) != marked:
            yield from self._commit(marked)
        if self._context.moves.export or self._context.moves.record.incoming:  # none starts after the commit
            raise self._refused("is moving slots: wait until that has finished")

    def _accept_incomplete(self, migration_id: str) -> Request:
        record = yield from self._inactive()
        if record.definition.id == migration_id and (reason := self.incomplete_reason):
            yield from self._commit(replace(record, reason=""))
            self._context.log.info("incomplete_data_accepted", reason=reason)

    def _replace_connection(self, old: bytes, new: bytes) -> Request:
        record = self.record
        is_steady = record.state is State.FOLLOWING and not (self._is_changing or self._is_stopping)
        if is_steady and record.definition.connection == old:
            self._is_changing = True
            try:
                yield from self._commit(
                    replace(record, definition=replace(record.definition, connection=new))
                )
            finally:
                self._is_changing = False
                self.wake()

    def _discard(self) -> Iterator[None]:
        """Delete the copied keys and libraries. The positions are reset first, so that an interrupted request
        is followed by a new copy."""
        applier, record = self._applier, self.record
        assert applier is not None
        names = sorted({name for position in record.positions for name in position.libraries})
        for number, old in enumerate(record.positions):
            position = old._replace(replication_id="", has_keys=False, logged_after=0)
            yield from applier.execute([pack(record.marker(number, position))])
        yield from applier.execute([pack([b"FLUSHALL"])])
        self.on_indexes_changed()
        if names:
            markers = [record.marker(number, Position(copies=1)) for number in range(len(record.positions))]
            deletions = [(b"FUNCTION", b"DELETE", name) for name in names]
            yield from applier.execute([pack(words) for words in (*deletions, *markers)])
            self.on_functions_changed()

    def _change(self, decide: Callable[[], Record | None], first: Iterator[None] | None = None) -> Request:
        """Stop the readers, run `first`, and commit the record that `decide` returns.

        `decide` returns None if there is nothing to change, or raises. It is also called before the readers
        are stopped, so that a refused request does not interrupt a copy.
        """
        while self._is_changing or (first is None and (self.is_replacing or self._is_leaving_copy)):
            yield
        if decide() is None:
            return
        self._is_changing = True
        try:
            self._close_readers()
            yield from self._wait_until_idle()
            yield from first or ()
            yield from self._wait_until_idle()
            if (record := decide()) is not None:
                yield from self._commit(record)
                self._log_change(record)
        finally:
            self._is_changing = False
            self.wake()

    def _wait_until_idle(self) -> Iterator[None]:
        while self.is_busy:
            yield

    def _commit(self, record: Record) -> Iterator[None]:
        context = self._context
        index = context.raft.propose(EntryKind.NOOP, record.encode())
        context.touch()
        while context.replica.stream.index < index:  # losing leadership ends the request, so it is our entry
            yield

    def _log_change(self, record: Record) -> None:
        log = self._context.log
        if record.state is State.STOPPED:
            log.error("following_stopped", reason=record.reason)
        elif record.state is State.FOLLOWING:
            log.info("following_started", url=record.definition.url)
        else:
            log.info("following_ended", state=record.state.value, url=record.definition.url)

    # -- stopping ------------------------------------------------------------------------------------------

    def _stop(self, reason: str) -> None:
        """Stop following, and commit `reason`. If that does not commit, the next primary meets the same
        command and stops too."""

        def decide() -> Record | None:
            is_following = self.record.state is State.FOLLOWING
            return replace(self.record, state=State.STOPPED, reason=reason) if is_following else None

        def on_done(error: AzimuthError | None) -> None:
            self._is_stopping = False

        self._close_readers()
        self._is_stopping = True
        self._requests.append((self._change(decide), on_done))
        self.wake()

    def _on_rejected(self, reason: str, was_executed: bool) -> None:
        if not was_executed:
            self._stop(reason)
            return
        stopped = replace(self.record, state=State.STOPPED, reason=reason)
        with suppress(NotLeader):
            self._context.raft.propose(EntryKind.NOOP, stopped.encode())
            self._context.touch()
            self._log_change(stopped)
        self._context.replica.restart_engine()  # the only way to undo the other commands of the batch

    # -- events of the node --------------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        """Whether commands of a source are in the engine and not committed yet."""
        return self._applier is not None and not self._applier.is_idle

    @property
    def needs_effects(self) -> bool:
        """Whether the log must stay in Python, where the engine's effects go through `on_effects`."""
        return self._applier is not None or bool(self._requests)

    def on_effects(self, data: bytes) -> None:
        if self._applier is None:
            self._pass_effects(data)
        else:
            self._applier.on_effects(data)

    def on_serving_changed(self, serving: Serving) -> None:
        self.on_progress()

    def on_stop(self) -> None:
        self.close()

    def on_progress(self) -> None:
        """Handle a commit or a change of the serving state."""
        if not self._context.is_primary:
            self.close()
        elif self.record.is_active or self._requests:
            self.wake()

    def close(self) -> None:
        """Close all links, and end all requests with NotLeader."""
        self._close_readers()
        self._close_applier()
        requests, self._requests = self._requests, []
        for request, on_done in requests:
            request.close()
            on_done(self._not_leader())

    def _close_readers(self) -> None:
        readers, self._readers = self._readers, []
        for reader in readers:
            reader.close()

    def _close_applier(self) -> None:
        if self._applier is not None:
            self._applier.close()
            self._applier = None

    def wake(self) -> None:
        if not self._is_poll_scheduled:
            self._is_poll_scheduled = True
            self._context.host.call_soon(self._poll)

    def _on_timer(self) -> None:
        self._is_timer_set = False
        self.wake()

    def _poll(self) -> None:
        self._is_poll_scheduled = False
        context = self._context
        if context.is_primary and (self.record.is_active or self._requests):
            context.raft.reclaim_log()  # the applier needs the engine's effects in Python
        if not context.is_primary or context.installing:
            return
        if context.has_applied_entry_of_term():
            self._open_or_close()
            self._poll_readers()
            self._poll_requests()
        if (self._requests or self.record.state is State.FOLLOWING) and not self._is_timer_set:
            self._is_timer_set = True
            context.host.call_later(POLL_US, self._on_timer)

    def _open_or_close(self) -> None:
        """Open or close the applier and the readers, as the committed record requires."""
        context, table = self._context, self._clients.table
        if not self.record.is_active:
            self._close_applier()
            return
        if self._applier is None:
            self._applier = Applier(
                context,
                keys_of=self._clients.keys_of,
                pass_effects=self._pass_effects,
                wake=self.wake,
                on_rejected=self._on_rejected,
            )
        may_follow = self.record.state is State.FOLLOWING and not (self._is_changing or self._is_stopping)
        if may_follow and not self._readers and not self.is_busy and self.links and table:
            self._readers = [
                SourceReader(
                    number,
                    scope,
                    host=self,
                    applier=self._applier,
                    links=self.links,
                    table=table,
                    log=context.log,
                )
                for number, scope in self._needed().items()
            ]

    def _poll_readers(self) -> None:
        for reader in self._readers:
            reader.poll()
        failure = next((reader.failure for reader in self._readers if reader.failure), "")
        if failure and not self.is_replacing:
            self._stop(failure)
        elif not any(reader.is_replacing for reader in self._readers):
            self._leave_unfinished_copies()

    def _leave_unfinished_copies(self) -> None:
        """Fail over, once for each logged copy to which the readers could not switch. Another member may
        still have its entries, or room for it."""
        positions = [reader.position for reader in self._readers]
        unfinished = {it.logged_after for it in positions if it.logged_after and not it.replication_id}
        if not unfinished <= self._left_copies:
            with suppress(ValueError):  # no other member can take over yet
                self._transfer(None, "new_copy")
                self._left_copies |= unfinished

    def _poll_requests(self) -> None:
        for entry in list(self._requests):
            request, on_done = entry
            try:
                next(request)
                continue
            except StopIteration:
                error = None
            except (MigrationRefused, NotLeader) as refusal:
                error = refusal
            self._requests.remove(entry)
            on_done(error)

    # -- for the readers (`SourceReaderHost`) ----------------------------------------------------------------

    def is_newly_named(self, position: Position) -> bool:
        """Return whether the operator has named another server at `position`, and so has chosen its data."""
        return position in self._renamed_at

    def index_for_copy(self) -> int:
        """Return an index that precedes all further entries, or 0 if a member cannot read a logged copy."""
        return self._context.replica.stream.index * (
            self._shard_version.committed >= logged_copy.SINCE_VERSION
        )

    def read_copy(self, channel: bytes, after: int) -> Iterator[logged_copy.Part]:
        last = self._context.replica.stream.index
        return logged_copy.read_logged(self._context.raft, channel, after, last, self.expect_work)

    def libraries_of_other_sources(self, number: int) -> Collection[bytes]:
        return {name for one in self._readers if one.number != number for name in one.position.libraries}

    def expect_work(self, size: int) -> None:
        """Ask for a grace period if handling `size` bytes at once could cause an election (grace.py)."""
        self._clients.turns.expect(size)

    def edit_library(self, code: bytes) -> bytes:
        edit = self._clients.server_state.scripts.library_editor()
        return code if edit is None else edit(code)

    def on_functions_changed(self) -> None:
        self._context.functions.review()

    def new_index_stamp(self) -> bytes:
        return self._search.definitions.new_stamp()

    def on_indexes_changed(self) -> None:
        self._search.definitions.review()


def _have_copies(record: Record) -> list[bool]:
    return [bool(position.replication_id) for position in record.positions]


def _why_behind(status: SourceStatus) -> str:
    if status.problem:
        return f" with {status.name}: {status.problem}"
    if not status.has_copy:
        return f" with {status.name}: the copy is not complete"
    if status.source_offset is None:
        return f" with {status.name}: it does not report its offset"
    return f" with {status.name}: it is at offset {status.source_offset}, and this shard at {status.offset}"
