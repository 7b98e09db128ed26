"""Replication of the cluster-wide settings (shard/settings.py) through the log, gossip and a local file.

Rules:
1. Every leader appends the changes that its shard's log lacks. They are the payload of a NOOP entry
   (stored_formats.py).
2. Commands change settings at the leader of the first shard, and only if the setting has no newer version
   than the command has read. Such a change takes effect when it commits.
3. CONFIG SET and edits of a file take effect on their node at once, and are then sent to all nodes. An edit
   needs no majority. CONFIG SET needs a primary's confirmation first, and its reply waits for the commit
   (authority.py).
4. Gossip carries a digest of the record. A node that has another digest replies with the ids of its changes,
   and both then send only the changes that the other lacks.
5. A node saves its record beside its snapshots, in the same queue of file operations. The record is thus on
   disk before any snapshot that covers its entries, and a leader sends it ahead of a snapshot.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import msgpack

from azimuth.cluster.errors import AzimuthError, NotLeader
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.host import SnapshotSetup
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.settings import (
    STORAGE_FORMAT,
    Changes,
    LocalSettings,
    SettingsRecord,
    Values,
    decode_record,
)
from azimuth.cluster.shard.snapshot.store import SnapshotFiles, save_settings
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.wal.format import Directory

SAVE_RETRY_US: Final = 500_000
# Between two comparisons that a node begins with other shards. While a change spreads, most digests differ.
COMPARISON_INTERVAL_US: Final = 100_000


class SettingsConflict(AzimuthError):
    """A change was not proposed, because another change came first. The caller should read again and
    retry."""


@dataclass(slots=True)
class Proposal:
    """A command's change of settings that the leader has appended to its log."""

    index: Index
    term: Term
    is_committed: bool = False


class _Update(NamedTuple):
    """The part of a gossip message that is about settings."""

    digest: bytes
    is_current: bool  # the sender is current, and `record`, if any, has all that the receiver lacks
    wants_reply: bool
    record: bytes  # the changes that the receiver may lack, or empty
    change_ids: list[int] | None = None  # all that the sender has, if it asks for the others


class ClusterSettings(Part):
    """A node's copy of the cluster-wide settings, which it keeps in step with the other nodes."""

    def __init__(
        self,
        context: NodeContext,
        setup: SnapshotSetup | None,
        files: SnapshotFiles | None,
        send: Callable[[NodeId, bytes], None],
    ) -> None:
        """Start from the settings that `setup` found on disk. If `setup` is None, the log is never compacted
        and nothing is saved. `send(peer, update)` sends gossip that carries `update`."""
        self.observers: list[Callable[[], None]] = []  # called after each change of the record
        self.commit_observers: list[Callable[[], None]] = []  # called after each change of `committed`
        self.save_failure = ""  # why the last attempt to save the record failed
        self._context = context
        self._files = files
        self._send = send
        self._local = self._saved = LocalSettings() if setup is None else setup.found.settings
        self._is_save_queued = False
        self._next_save_us = 0
        self._committed = SettingsRecord()  # the changes that are known to be in this shard's log
        self._own_changes = SettingsRecord()  # those of `set`
        self._appended = (Term(0), b"")  # the term and the record's digest at the last check of the log
        self._proposal: Proposal | None = None
        self._is_current = False
        self._next_comparison_us = 0

    @property
    def record(self) -> SettingsRecord:
        return self._local.record

    @property
    def values(self) -> Values:
        return self._local.record.values

    @property
    def committed(self) -> SettingsRecord:
        """The changes that this node has read from its shard's log since it started."""
        return self._committed

    @property
    def uncommitted(self) -> SettingsRecord:
        """The changes of `set` that are not in `committed` yet, and are not superseded there."""
        return self._own_changes.newer_than(self._committed)

    @property
    def is_saved(self) -> bool:
        return self._files is None or self._saved == self._local

    @property
    def is_current(self) -> bool:
        """Whether this node has received the changes that were made while it was down."""
        return self._is_current

    def on_tick(self, now_us: int) -> None:
        context = self._context
        if not self._is_current and context.has_applied_log():
            # The log of a newly added shard, which has no slots yet, may still lack the settings.
            self._is_current = bool(context.shard_map.slots_of(context.shard.id))
        if self.save_failure and context.host.now_us() >= self._next_save_us:
            self._save()
        self._append_missing()

    # -- changes that begin on this node -------------------------------------------------------------------

    def set(self, changes: Changes) -> None:
        """Change settings on this node at once, and send the changes to all other nodes."""
        record = self.record.successors(changes, self._context.wall_ms())
        self._own_changes = self.uncommitted.merged(record)
        self.merge(record)
        self._send_to_all(record)

    def read_file(self, values: Values, holds: Callable[[str], bool], edited_ms: int | None) -> None:
        """Turn the edits of a configuration file into changes.

        `values` are the settings in the file, and `holds(name)` returns whether a setting belongs in that
        file. `edited_ms` is the file's modification time, or None when the node reads the file at startup.
        """
        before, now_ms = self.record, self._context.wall_ms()
        at_ms = now_ms if edited_ms is None else min(edited_ms, now_ms)
        self._use(self._local.after_reading(values, holds, at_ms, at_startup=edited_ms is None))
        if edited_ms is not None and self.record is not before:
            self._send_to_all(self.record.newer_than(before))

    @property
    def accepts_changes(self) -> bool:
        """Whether this node leads the first shard and knows all changes that earlier leaders committed."""
        context = self._context
        return context.shard.id == context.topology.shards[0].id and self._can_append()

    def propose(self, changes: Changes, expected: Mapping[str, int]) -> Proposal:
        """Append a command's `changes` to the log. `expected` holds the version of each of these settings
        that the command has read.

        Raises NotLeader unless `accepts_changes`. Raises SettingsConflict if a setting has a newer version
        by now, or an earlier proposal is not committed yet.
        """
        context, last = self._context, self._proposal
        if not self.accepts_changes:
            raise NotLeader(f"{context.node_id} does not lead shard {context.topology.shards[0].id}")
        is_busy = last is not None and last.term == context.raft.term and not last.is_committed
        if is_busy or any(self.record.version(name) > expected[name] for name in changes):
            raise SettingsConflict("another change of the settings came first")
        # The command may have read a change from another node that this node does not have yet.
        at_ms = max([self._context.wall_ms(), *(expected[name] + 1 for name in changes)])
        index = self._append(self.record.successors(changes, at_ms))
        self._proposal = Proposal(index, context.raft.term)
        return self._proposal

    # -- the log ---------------------------------------------------------------------------------------------

    def on_committed(self, entry: Entry, changes: SettingsRecord) -> None:
        """Apply the `changes` that a committed entry holds."""
        self._committed = self._committed.merged(changes)
        self.merge(changes)
        for observer in self.commit_observers:
            observer()
        proposal = self._proposal
        if proposal is not None and (proposal.index, proposal.term) == (entry.index, entry.term):
            proposal.is_committed = True
            self._send_to_all(changes)

    def _can_append(self) -> bool:
        context, raft = self._context, self._context.raft
        is_settled = raft.transferring_to is None and not context.installing
        return raft.is_leader and is_settled and context.has_applied_entry_of_term()

    def _append_missing(self) -> None:
        """On a leader, append the changes that the shard's log lacks. This happens once for each term and
        state of the record."""
        state = (self._context.raft.term, self.record.digest)
        if state != self._appended and self._can_append():
            self._appended = state
            if (missing := self.record.newer_than(self._committed)).changes:
                self._append(missing)

    def _append(self, changes: SettingsRecord) -> Index:
        index = self._context.raft.propose(EntryKind.NOOP, changes.encode())
        self._context.touch()
        return index

    # -- gossip ----------------------------------------------------------------------------------------------

    def update(
        self, lacked: SettingsRecord | None = None, *, with_ids: bool = False, wants_reply: bool = False
    ) -> bytes:
        """Encode the part of a gossip message that is about settings. `lacked` must have all changes that the
        receiver lacks. `with_ids` asks for those that this node lacks."""
        record, ids = b"" if lacked is None else lacked.encode(), self.record.change_ids if with_ids else None
        update = _Update(self.record.digest, self._is_current, wants_reply, record)
        packed: bytes = msgpack.packb(update if ids is None else update._replace(change_ids=list(ids)))
        return packed

    def on_update(self, sender: NodeId, data: bytes) -> None:
        """Merge the settings in a peer's gossip, and reply if one of the two nodes lacks changes."""
        try:
            update = _Update(*msgpack.unpackb(data)[: len(_Update._fields)])
            changes = decode_record(update.record) if update.record else None
            ids = None if update.change_ids is None else set(update.change_ids)
        except (ValueError, TypeError, KeyError, msgpack.UnpackException) as error:
            self._context.log.warning("settings_not_understood", peer=sender, reason=str(error))
            return
        if changes is not None:
            self.merge(changes)
            if ids is None and changes.digest == update.digest:  # the sender's whole record
                ids = set(changes.change_ids)
        differs = update.digest != self.record.digest
        if changes is not None or not differs:
            self._is_current |= update.is_current is True
        if not differs:
            if update.wants_reply:
                self._send(sender, self.update())
        elif ids is not None:
            lacks_some = update.change_ids is not None and not self.record.change_ids.keys() >= ids
            self._send(sender, self.update(self.record.without(ids), with_ids=lacks_some))
        elif update.wants_reply:
            self._send(sender, self.update(self.record))
        elif self._maybe_begin_comparison(sender):
            self._send(sender, self.update(with_ids=True))

    def _maybe_begin_comparison(self, peer: NodeId) -> bool:
        """Return whether to send `peer` the ids of this node's changes, and note the time if so."""
        now_us = self._context.host.now_us()
        if shard_of(peer) == self._context.shard.id:
            return True
        if now_us < self._next_comparison_us:
            return False
        self._next_comparison_us = now_us + COMPARISON_INTERVAL_US
        return True

    def ask_peers(self) -> None:
        """Ask the shard's members and the first shard's for their settings, to become current sooner than by
        replaying the log."""
        context = self._context
        asked = {node.id for node in (*context.shard.nodes, *context.topology.shards[0].nodes)}
        self.ask(sorted(asked - {context.node_id}))

    def ask(self, peers: Iterable[NodeId]) -> None:
        """Send gossip to `peers`, and ask for their gossip and settings in return."""
        update = self.update(with_ids=True, wants_reply=True)
        for peer in peers:
            self._send(peer, update)

    def send_record(self, peer: NodeId) -> None:
        """Send the settings to `peer`, unless there are none."""
        if self.record.changes:
            self._send(peer, self.update(self.record))

    def _send_to_all(self, changes: SettingsRecord) -> None:
        update: bytes = msgpack.packb(_Update(self.record.digest, False, False, changes.encode()))
        for peer in self._context.peers:
            self._send(peer, update)

    # -- the local copy --------------------------------------------------------------------------------------

    def merge(self, changes: SettingsRecord) -> None:
        """Apply those of `changes` that are newer than this node's."""
        self._use(self._local.merged(changes))

    def mark_storage_format(self) -> None:
        """Record in the settings file that the data directory has this release's storage format, so that an
        older release refuses it."""
        if self._local.storage_format != STORAGE_FORMAT:
            self._use(replace(self._local, storage_format=STORAGE_FORMAT))

    def _use(self, local: LocalSettings) -> None:
        if local == self._local:
            return
        before, self._local = self.record, local
        self._save()
        if local.record is before:
            return
        names = [
            name for name in sorted(local.record.changes) if self.values.get(name) != before.values.get(name)
        ]
        if names:  # without the values, which may be secret
            self._context.log.info("settings_changed", names=names)
        for observer in self.observers:
            observer()
        self._context.call_later(0, self._append_missing)

    def _save(self) -> None:
        """Queue a write of the settings file, unless one is queued that has not begun."""
        if self._files is not None and not self._is_save_queued:
            self._is_save_queued = True
            self._next_save_us = self._context.host.now_us() + SAVE_RETRY_US
            self._files.run(self._write, self._on_saved)

    def _write(self, directory: Directory) -> LocalSettings:
        """Write the newest settings and return them. This may run in another thread."""
        self._is_save_queued = False  # first, so that a change that this write misses queues the next one
        local = self._local
        save_settings(directory, local.encode(self._context.topology.cluster_id))
        return local

    def _on_saved(self, result: LocalSettings | Exception) -> None:
        if not isinstance(result, Exception):
            self._saved, self.save_failure = result, ""
            return
        if not self.save_failure:
            self._context.log.error("settings_not_saved", reason=str(result))
        self.save_failure = str(result)
