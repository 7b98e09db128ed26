"""Keeps a shard's history record (shard/history.py) in its log.

1. The first leader of a log without the record commits its own random incarnation as the history id. In a
   new shard, that happens before the first write.
2. A sequencer's version is committed here before it is used (shard/sequencer.py).
3. After the loss of all disks, other shards may hold a member list whose version is an index of the lost log.
   The leader then commits a higher epoch, and its members again, so that its own lists supersede that one.
4. After a start from older disks, other shards may know a leader of a later term, and ignore the real one.
   Once the loss is accepted, the shard continues above that term. Before that, the newer disks may return.
5. A restart of all nodes cannot be told from a start from older disks. So a primary begins a branch before
   its first write, unless the log already has a write of a leader that this process has known.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.shard_version import ShardVersion
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.history import TAG, HistoryRecord, Version, decode
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.member_directory import INDEX_BITS
from azimuth.cluster.types import Index, Term

UPLOAD_PAUSE_US: Final = 5_000_000
BRANCHES_SINCE_VERSION: Final = 8  # an older member would serve a branch under the id of the previous one


class HistoryLog(Part):
    """A node's copy of the history record, and the leader's changes of it. Implements `VersionStore`."""

    def __init__(self, context: NodeContext, shard_version: ShardVersion) -> None:
        self.record = HistoryRecord()
        self._context = context
        self._shard_version = shard_version
        self._first_term: Term | None = None  # the first in which this process has known a leader
        self._served_term: Term | None = None  # the last in which it has served as the primary
        self._proposed = (Term(0), HistoryRecord())  # all that this node has proposed in that term
        self._waiting: dict[str, Callable[[], None]] = {}  # by subject
        self._paused_until_us = 0
        self.is_loss_accepted = False  # an operator has sent that to this process

    @property
    def encoded(self) -> str:
        """The record in hex, for a snapshot's manifest, or "" if none is committed."""
        return self.record.encode().hex() if self.record.history_id else ""

    @property
    def is_enabled(self) -> bool:
        """Whether the log has the record already, or may get it."""
        return bool(self.record.history_id or self._context.settings.incarnation)

    def origin_id(self) -> int | None:
        """Return the record's `origin_id`, or None while a new log is still waiting for its id."""
        is_known = self.record.history_id or self._context.replica.stream.offset or not self.is_enabled
        return self.record.origin_id if is_known else None

    def learn(self, data: bytes) -> None:
        """Apply a record from a committed entry or a snapshot."""
        self.record = self.record.merged(decode(data))
        self._context.roster.epoch = self.record.members_epoch
        waiting, self._waiting = self._waiting, {}
        for retry in waiting.values():
            self._context.call_later(0, retry)

    def pause_for_upload(self) -> None:
        """Propose nothing for some seconds, because any other entry would abort the upload of a data file."""
        self._paused_until_us = self._context.host.now_us() + UPLOAD_PAUSE_US

    def on_start(self) -> None:
        self._paused_until_us = 0

    def on_serving_changed(self, serving: Serving) -> None:
        context = self._context
        if (term := context.served_term()) in (None, self._served_term):
            return
        self._served_term = term
        if self.origin_id() is None:
            self._propose(HistoryRecord())  # before the new primary runs a command
        elif self._needs_branch():
            start = context.replica.stream.offset
            self._propose(self.record.next_branch(start, context.settings.incarnation))

    def _needs_branch(self) -> bool:
        """Return whether this primary's log may end before writes that the shard has committed."""
        context, stream = self._context, self._context.replica.stream
        if not context.settings.incarnation or self._shard_version.lowest < BRANCHES_SINCE_VERSION:
            return False
        if self.is_loss_accepted or self._first_term is None:
            return True
        index = max(stream.last_index_within(stream.offset) or 0, context.raft.first_index - 1)
        return context.raft.term_at(Index(index)) < self._first_term

    def on_tick(self, now_us: int) -> None:
        if self._first_term is None and self._context.raft.leader is not None:
            self._first_term = self._context.raft.term
        if not self._may_propose():
            return
        raft, roster = self._context.raft, self._context.roster
        if (
            self.is_loss_accepted
            and not self._context.moves.missing
            and self._is_hidden_by_lost_leader(now_us)
        ):
            raft.step_down_above(self._context.shard_map.term(self._context.shard.id))
            self._context.touch()
            return
        version = roster.changed_members_version
        if not self.record.history_id:
            self._propose(HistoryRecord())
        elif version > roster.version_at(raft.membership_index):
            self._propose(HistoryRecord(members_epoch=(version >> INDEX_BITS) + 1))
        elif (
            version >> INDEX_BITS < roster.epoch
            and raft.membership_index <= self._context.replica.stream.index
        ):
            details = roster.members(raft.membership).encode()
            with suppress(ValueError):  # another change is in progress, which has the same effect
                raft.change_membership(replace(raft.membership, outgoing=frozenset(), details=details))
                self._context.touch()

    def _is_hidden_by_lost_leader(self, now_us: int) -> bool:
        """Return whether gossip names a leader of a lost log in place of this one. A valid lease proves that
        the current log has no newer leader."""
        context, raft, shard = self._context, self._context.raft, self._context.shard.id
        term, named = context.shard_map.term(shard), context.shard_map.last_leader(shard)
        is_hidden = term > raft.term or (term == raft.term and (named is None or named.id != raft.node_id))
        return is_hidden and raft.lease_valid(now_us)

    def version(self, subject: str) -> Version:
        return self.record.version(subject)

    def maybe_store(self, versions: Mapping[str, Version], retry: Callable[[], None]) -> bool:
        higher = {subject: it for subject, it in versions.items() if it > self.version(subject)}
        if not (self.is_enabled and higher):
            return True
        self._waiting[min(versions)] = retry
        if self._may_propose():
            self._propose(HistoryRecord(versions=higher))
        return False

    def _may_propose(self) -> bool:
        context, raft = self._context, self._context.raft
        leads = raft.is_leader and raft.transferring_to is None and not context.installing
        is_due = leads and self.is_enabled and context.host.now_us() >= self._paused_until_us
        return is_due and context.has_applied_entry_of_term()

    def _propose(self, change: HistoryRecord) -> None:
        """Append the record with `change` to the log, unless this leader has done so already."""
        context, (term, proposed) = self._context, self._proposed
        before = proposed if term == context.raft.term else self.record
        is_empty = not context.replica.stream.offset
        wanted = before.merged(
            replace(change, history_id=context.settings.incarnation, precedes_data=is_empty)
        )
        if wanted != before:
            self._proposed = context.raft.term, wanted
            context.raft.propose(EntryKind.RECORD, Envelope(TAG, wanted.encode()).encode())
            context.touch()
