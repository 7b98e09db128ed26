"""A leader's state and behavior for one term.

`Leadership` replicates (3.5) with pipelining (10.2), advances the commit index (3.6.2), detects the loss of
its quorum (6.2), confirms reads (6.4), changes the membership (4.3) and transfers leadership (3.10).
`RaftNode` creates it on election and drops it on stepping down, so no response from one term can count in
another.
"""

from collections.abc import Collection
from dataclasses import dataclass

from azimuth.cluster.raft.leader.lease import LeaderLease
from azimuth.cluster.raft.leader.progress import INFLIGHT_BYTES_MAX, Progress, ProgressState
from azimuth.cluster.raft.log import SLICE_ENTRIES_MAX
from azimuth.cluster.raft.membership import encode_membership, joint, left, reverted
from azimuth.cluster.raft.messages import (
    AppendEntries,
    AppendResponse,
    Entry,
    EntryKind,
    Membership,
    TimeoutNow,
)
from azimuth.cluster.raft.state import RaftState
from azimuth.cluster.types import Index, NodeId, Term

_NO_READ_ROUND = 0
_STALLS_MAX = 3  # election timeouts that a leader waits for its own disk when commits depend on it


@dataclass(slots=True)
class _Transfer:
    """A leadership transfer in progress (Raft thesis 3.10)."""

    to: NodeId
    give_up_ticked_us: int
    timeout_now_sent: bool = False


class Leadership:
    def __init__(self, node: RaftState) -> None:
        """Start the term of a newly elected leader and append its no-op entry."""
        self._node = node
        self._log = node.log
        self._clock = node.clock
        self._events = node.events
        self.timing = node.shortest_timing()
        lease_us = self.timing.lease_ms * 1000
        self.lease = LeaderLease(node.node_id, node.peers, node.quorum, lease_us, node.round)
        self.progress: dict[NodeId, Progress] = {peer: self._new_progress() for peer in node.peers}
        self.transfer: _Transfer | None = None
        self.send_wanted = False  # the next Ready should call `send_appends`
        self.read_wanted = False
        self._read_sent_round = _NO_READ_ROUND  # the last round started for ReadIndex
        self.committed_us = 0  # when the commit index last advanced
        self._commit_seen = self._log.commit_index  # for detecting stalled commits in `_is_stalled_by_disk`
        self._commit_moved_ticked_us = self._clock.ticked_us
        self.noop_index = self.append(EntryKind.NOOP, b"")  # the first entry of this term

    def _new_progress(self) -> Progress:
        next_index = Index(self._log.last_index + 1)
        inflight_max = self._node.config.inflight_messages_max
        return Progress(next_index, inflight_max, self.lease.round, self._clock.ticked_us)

    # ── time ────────────────────────────────────────────────────────────────────────────────────────────────

    def update_timing(self) -> None:
        """Adapt the lease and the heartbeat interval to a change of the members or of their timeouts."""
        self.timing = self._node.shortest_timing()
        self.lease.set_duration(self.timing.lease_ms * 1000, self._clock.now_us)

    def quiesce_us(self) -> int:
        """Return how many microseconds the leader may skip ticks: the time until the next heartbeat is due,
        or 0 if work is pending."""
        if self.transfer is not None or self._log.commit_index < self._log.last_index:
            return 0
        sent_us = self._clock.now_us
        for progress in self.progress.values():
            if progress.heartbeat_due:
                continue  # the heartbeat is sent with the next Ready
            if progress.sent_commit < self._log.commit_index or progress.sent_at_us is None:
                return 0
            sent_us = min(sent_us, progress.sent_at_us)
        return max(0, sent_us + self.timing.heartbeat_ms * 1000 - self._clock.now_us)

    def tick(self) -> bool:
        """Schedule due heartbeats and check timeouts. Return False if the leader must step down, because it
        has lost its quorum or its own disk has stalled commits."""
        node, clock = self._node, self._clock
        if self.transfer is not None and clock.ticked_us >= self.transfer.give_up_ticked_us:
            self._events.warning("transfer_aborted", term=node.term, to=self.transfer.to)
            self.transfer = None
        self._maybe_leave_joint()
        if self._has_lost_quorum():
            self._events.warning("quorum_lost", term=node.term)
            return False
        if self._is_stalled_by_disk():
            self._events.warning("durable_quorum_lost", term=node.term, stable_index=self._log.stable_index)
            return False
        commit_index, transfer = self._log.commit_index, self.transfer
        for peer in node.peers:
            progress = self.progress[peer]
            if self.is_heartbeat_late(peer) or progress.sent_commit < commit_index:
                progress.heartbeat_due = True
                self.send_wanted = True
                if transfer is not None and transfer.timeout_now_sent and peer == transfer.to:
                    node.messages.append((peer, TimeoutNow(node.term)))  # the first one may have been lost
        return True

    def is_heartbeat_late(self, peer: NodeId) -> bool:
        """Return whether nothing has been sent to `peer` within the heartbeat interval."""
        sent_us = self.progress[peer].sent_at_us
        return sent_us is None or self._clock.now_us - sent_us >= self.timing.heartbeat_ms * 1000

    def announce_commit(self) -> None:
        """Schedule a heartbeat for each follower that has not been sent the commit index."""
        for progress in self.progress.values():
            if progress.sent_commit < self._log.commit_index:
                progress.heartbeat_due = self.send_wanted = True

    def _has_lost_quorum(self) -> bool:
        """Return whether no quorum has responded within the maximum election timeout (check-quorum, Raft
        thesis 6.2)."""
        cutoff_us = self._clock.ticked_us - self._clock.timeout_max_us - self._clock.grace_us()
        for progress in self.progress.values():
            if progress.responded_ticked_us < cutoff_us:
                break
        else:
            return False  # the usual case: every peer has responded
        responded = {peer: progress.responded_ticked_us for peer, progress in self.progress.items()}
        responded[self._node.node_id] = self._clock.ticked_us
        return self._node.quorum.value(responded) < cutoff_us

    def _is_stalled_by_disk(self) -> bool:
        """Return whether the leader should step down because its own stalled disk blocks commits.

        True if entries have waited several election timeouts without any commit, and none of them is durable
        on the leader. In that state, too few followers respond to form a quorum without the leader. Another
        member might reach a quorum, but it cannot be elected until this leader stops sending heartbeats.
        """
        log, ticked_us = self._log, self._clock.ticked_us
        if log.commit_index == log.last_index or log.commit_index > self._commit_seen or not self.progress:
            self._commit_seen = log.commit_index
            self._commit_moved_ticked_us = ticked_us
            return False
        waited_us = ticked_us - self._commit_moved_ticked_us - self._clock.grace_us()
        return log.stable_index <= log.commit_index and waited_us >= _STALLS_MAX * self._clock.timeout_max_us

    # ── reads ───────────────────────────────────────────────────────────────────────────────────────────────

    def lease_until_us(self) -> int:
        """Return the time at which the leader lease expires. Returns 0 during a leadership transfer, and
        until this term's no-op entry is committed."""
        if self.transfer is not None or self._log.commit_index < self.noop_index:
            return 0
        return max(0, self.lease.until_us)

    def read_round(self) -> int:
        """Schedule heartbeats that confirm leadership for a linearizable read (ReadIndex). Returns the
        heartbeat sequence number that a quorum must acknowledge."""
        self.read_wanted = True
        self.send_wanted = True
        return self.lease.round + 1

    def read_confirmed(self, round_: int) -> bool:
        """Return whether a ReadIndex check has succeeded: a quorum has answered heartbeat number `round_` or
        a later one, and this term's no-op entry is committed."""
        return self._log.commit_index >= self.noop_index and self.lease.confirms(round_)

    # ── entries and members ─────────────────────────────────────────────────────────────────────────────────

    def append(self, kind: EntryKind, payload: bytes) -> Index:
        index = Index(self._log.last_index + 1)
        self._log.append(Entry(index, self._node.term, kind, payload))
        self.send_wanted = True
        return index

    def change_membership(self, wanted: Membership) -> Index:
        """Start changing the membership to `wanted`, and return the index of the appended membership entry.
        Raises ValueError if the change is not allowed now."""
        node, commit_index = self._node, self._log.commit_index
        current = node.membership
        if commit_index < self.noop_index:
            raise ValueError("this leader has committed nothing yet")
        if current.outgoing or node.membership_index > commit_index:
            raise ValueError("another change is under way")
        if not wanted.voters:
            raise ValueError("no member would vote")
        for peer in sorted(wanted.voters - current.voters):
            if not self.has_caught_up(peer):
                raise ValueError(f"{peer} has not caught up")
        step = wanted if wanted.voters == current.voters else joint(current, wanted)
        return self._append_membership(step)

    def _append_membership(self, membership: Membership) -> Index:
        index = self.append(EntryKind.MEMBERSHIP, encode_membership(membership))
        node, known = self._node, self.progress
        node.memberships.append(index, membership)
        node.apply_newest_membership()
        self.lease.change_quorum(node.peers, node.quorum)
        self.update_timing()
        self.progress = {peer: known[peer] if peer in known else self._new_progress() for peer in node.peers}
        return index

    def _maybe_leave_joint(self) -> None:
        """Finish a joint consensus change by appending the final membership to the log.

        Does nothing until the joint membership and an entry of this term are committed. Also does nothing
        during a leadership transfer, or if the change removes this leader.
        """
        if self._can_end_joint() and not self._node.must_hand_over:
            self._append_membership(left(self._node.membership))

    def revert_membership(self) -> None:
        """Start returning from the joint membership to its outgoing voters. Raises ValueError if that is not
        allowed now."""
        if not self._can_end_joint():
            raise ValueError("this leader has no committed joint membership, or hands over")
        self._append_membership(reverted(self._node.membership))
        self._events.warning("membership_reverted", voters=sorted(self._node.membership.voters))

    def _can_end_joint(self) -> bool:
        node, commit_index = self._node, self._log.commit_index
        return (
            bool(node.membership.outgoing)
            and node.membership_index <= commit_index
            and commit_index >= self.noop_index
            and self.transfer is None
        )

    # ── responses ───────────────────────────────────────────────────────────────────────────────────────────

    def on_append_response(self, from_node: NodeId, message: AppendResponse) -> None:
        """Handle a peer's AppendEntries response: update its replication progress, the lease and the commit
        index. The caller must have handled responses with a higher term already."""
        progress, term = self.progress.get(from_node), self._node.term
        if message.term < term or progress is None or self._ignore_foreign_ack(from_node, message):
            return
        progress.responded_ticked_us = self._clock.ticked_us
        self.lease.answered(from_node, message.round)
        if message.success:
            progress.has_lost_entries = False
            rose = progress.maybe_match(message.match_index, message.round)
            if rose and message.match_index > self._log.commit_index:
                self.maybe_commit()
        elif not progress.ignore_rejection(message.round):
            self._back_up(from_node, progress, message)
        self._maybe_send_timeout_now(from_node)
        if progress.next_index <= self._log.last_index and progress.can_send():
            self.send_wanted = True
        if self.read_wanted and self.lease.confirms(self._read_sent_round):
            self.send_wanted = True

    def _ignore_foreign_ack(self, from_node: NodeId, message: AppendResponse) -> bool:
        """Return whether an AppendEntries response must be ignored because it acknowledges an entry that the
        leader's log does not contain. Logs a warning in that case."""
        log = self._log
        if not message.success or log.first_index - 1 > message.match_index:
            return False
        if message.match_index <= log.last_index and log.term(message.match_index) == message.match_term:
            return False
        self._events.warning("ack_ignored", from_node=from_node, match_index=message.match_index)
        return True

    def _back_up(self, peer: NodeId, progress: Progress, message: AppendResponse) -> None:
        """Handle a rejected AppendEntries by moving the peer's next index back (Raft thesis 3.5). If the
        required entries are compacted, mark the peer as needing a snapshot."""
        compacted = Index(self._log.first_index - 1)
        if message.hint_index < compacted and progress.match_index < compacted:  # else it is stale
            self._needs_snapshot(peer, progress)
            return
        high = min(message.hint_index, self._log.last_index)
        next_index = Index(self._log.newest_of_term(high, message.hint_term) + 1)
        stuck = progress.state is ProgressState.PROBE and (
            max(next_index, progress.match_index + 1) >= progress.next_index
        )
        progress.become_probe(min(next_index, progress.next_index), self.lease.round)
        if stuck:
            # The peer rejects entries that it acknowledged. Keep its match index, and retry only with
            # heartbeats.
            self._events.warning("peer_forgot_entries", peer=peer, match_index=progress.match_index)
            progress.has_lost_entries = True
            progress.probe_sent = True

    def on_recovery_request(self, from_node: NodeId, incarnation: int) -> None:
        """Reset the replication progress of a peer that reports the loss of its disk.

        The peer repeats its request, but the progress is reset only once per `incarnation`, a random id that
        the peer chooses at each process start.
        """
        progress = self.progress.get(from_node)
        if progress is not None and progress.incarnation != incarnation:
            self._events.warning("peer_lost_its_memory", peer=from_node, match_index=progress.match_index)
            progress.forget(incarnation, Index(self._log.last_index + 1), self.lease.round)

    def maybe_commit(self) -> None:
        """Advance the commit index to the highest index that is durable on a quorum, if that entry is of the
        current term (Raft thesis 3.6.2)."""
        node, now_us = self._node, self._clock.now_us
        matched = {peer: int(progress.match_index) for peer, progress in self.progress.items()}
        matched[node.node_id] = self._log.stable_index
        index = Index(node.quorum.value(matched))
        if index <= self._log.commit_index or self._log.term(index) != node.term:
            return
        if now_us - self.committed_us >= self._clock.tick_us:
            # After an idle period, no further entries may follow to carry the commit index. Send it now,
            # because clients read from replicas.
            self.send_wanted = True
            for progress in self.progress.values():
                progress.heartbeat_due = True
        self.committed_us = now_us
        self._log.maybe_commit(index)
        self._maybe_leave_joint()

    # ── sending ─────────────────────────────────────────────────────────────────────────────────────────────

    def send_appends(self) -> None:
        """Send pending log entries to each peer, as far as flow control allows. A peer that gets no entries
        gets a heartbeat if one is due."""
        self.send_wanted = False
        node = self._node
        if self.read_wanted and (
            self._read_sent_round == _NO_READ_ROUND or self.lease.confirms(self._read_sent_round)
        ):
            self.read_wanted = False
            self._read_sent_round = self.lease.round + 1
            for peer in node.peers:
                self.progress[peer].heartbeat_due |= peer in node.quorum.voters
        last_index = self._log.last_index
        for peer in node.peers:
            progress = self.progress[peer]
            turn_end = progress.next_index + SLICE_ENTRIES_MAX
            while progress.next_index <= last_index and progress.can_send():
                if progress.next_index >= turn_end:  # a peer that catches up must not delay writes
                    self.send_wanted = True
                    break
                self._send_entries(peer, progress)
            if progress.heartbeat_due:
                self._send_heartbeat(peer, progress)

    def _send_entries(self, peer: NodeId, progress: Progress) -> None:
        if progress.next_index < self._log.first_index:
            self._needs_snapshot(peer, progress)
            return
        entries = self._log.slice_to_send(progress.next_index, self._node.config.message_bytes_max)
        size = sum(len(entry.payload) for entry in entries)
        if size > INFLIGHT_BYTES_MAX and progress.state is ProgressState.PROBE:
            # A probe's entries can be sent again before the peer has written them, so this one has none.
            self._send_heartbeat(peer, progress)
            progress.probe_sent = True
        elif size > INFLIGHT_BYTES_MAX and progress.inflight:
            progress.is_next_large = True
        else:
            self._send_append(peer, progress, Index(progress.next_index - 1), entries)
            progress.sent_entries(entries[-1].index, size)

    def _send_heartbeat(self, peer: NodeId, progress: Progress) -> None:
        if progress.next_index < self._log.first_index:
            self._needs_snapshot(peer, progress)
        at_start = progress.state is ProgressState.SNAPSHOT  # all logs match at index 0
        prev_index = Index(0) if at_start else Index(progress.next_index - 1)
        self._send_append(peer, progress, prev_index, ())

    def _send_append(
        self, peer: NodeId, progress: Progress, prev_index: Index, entries: tuple[Entry, ...]
    ) -> None:
        now_us, commit_index = self._clock.now_us, self._log.commit_index
        round_ = self.lease.draw(peer, now_us)
        prev_term = self._log.term(prev_index) if prev_index else Term(0)
        append = AppendEntries(self._node.term, prev_index, prev_term, entries, commit_index, round_)
        self._node.messages.append((peer, append))
        progress.sent_at_us = now_us
        progress.sent_commit = commit_index
        progress.heartbeat_due = False

    def _needs_snapshot(self, peer: NodeId, progress: Progress) -> None:
        if progress.state is ProgressState.SNAPSHOT:
            return
        progress.become_snapshot()
        self._events.warning("peer_needs_snapshot", peer=peer, first_index=self._log.first_index)

    # ── leadership transfer ─────────────────────────────────────────────────────────────────────────────────

    def is_responsive(self, peer: NodeId) -> bool:
        """Return whether `peer` has responded within the minimum election timeout. This includes responses
        that the C extension received while Python was skipping ticks."""
        progress, clock = self.progress.get(peer), self._clock
        if progress is None or not self._has_answered(peer):
            return False
        is_recent = self.lease.last_answer(peer)[1] + clock.stickiness_us >= clock.now_us
        return is_recent or progress.responded_ticked_us + clock.stickiness_us >= clock.ticked_before_us

    def is_awaited(self, peer: NodeId) -> bool:
        """Return whether `peer` has not responded in this term, but has had less than the minimum election
        timeout to do so."""
        since_us = self._clock.ticked_before_us - self.progress[peer].responded_ticked_us
        return not self._has_answered(peer) and since_us <= self._clock.stickiness_us

    def _has_answered(self, peer: NodeId) -> bool:
        """Return whether `peer` has responded in this term. `responded_ticked_us` does not show that, because
        it starts at the time of the election."""
        return self.lease.last_answer(peer)[0] > 0

    def has_caught_up(self, peer: NodeId) -> bool:
        """Return whether `peer` is responsive and has been sent every entry (Raft thesis 4.2.1)."""
        return self.replicates(peer) and self.is_responsive(peer)

    def replicates(self, peer: NodeId) -> bool:
        """Return whether `peer` is in the REPLICATE state and has been sent every entry."""
        progress = self.progress.get(peer)
        return (
            progress is not None
            and progress.state is ProgressState.REPLICATE
            and progress.next_index == self._log.last_index + 1
        )

    def successors(self) -> list[NodeId]:
        """Return the responsive voters that need no snapshot, the most caught up first."""
        live = [
            peer
            for peer, progress in self.progress.items()
            if peer in self._node.membership.voters
            and self.is_responsive(peer)
            and progress.state is not ProgressState.SNAPSHOT  # could not take over in time
        ]
        return sorted(live, key=lambda peer: -self.progress[peer].match_index)

    def hand_over(self, to: NodeId | None, avoid: Collection[NodeId]) -> NodeId:
        """Start a leadership transfer to the voter `to`, and return the target. If `to` is None, the most
        caught-up voter is chosen, preferably one that is not in `avoid`. Raises ValueError if the transfer
        cannot start."""
        if self.transfer is not None:
            raise ValueError(f"{self._node.node_id} is already handing over to {self.transfer.to}")
        target = self._transfer_target(to, avoid)
        self.transfer = _Transfer(target, self._clock.ticked_us + self._clock.timeout_max_us)
        self._events.info("transfer_started", term=self._node.term, to=target)
        self._maybe_send_timeout_now(target)
        return target

    def _transfer_target(self, to: NodeId | None, avoid: Collection[NodeId]) -> NodeId:
        """Validate `to` as the transfer target, or choose one if `to` is None. Raises ValueError if there is
        no suitable target."""
        live = self.successors()
        if to is None:
            if not live:
                raise ValueError("no other voter answers")
            return next((peer for peer in live if peer not in avoid), live[0])
        if to == self._node.node_id:
            raise ValueError(f"{to} is the leader already")
        if to not in self._node.membership.voters:
            raise ValueError(f"{to} is not a voter of this shard")
        if to not in live:
            raise ValueError(f"{to} does not answer")
        return to

    def _maybe_send_timeout_now(self, peer: NodeId) -> None:
        """Send TimeoutNow if `peer` is the transfer target and has the whole log."""
        transfer = self.transfer
        if transfer is None or peer != transfer.to or transfer.timeout_now_sent:
            return
        if self.progress[peer].match_index == self._log.last_index:
            transfer.timeout_now_sent = True
            self.lease.void = True  # before the message is sent, and for the rest of this term
            if self.progress[peer].sent_commit < self._log.commit_index:
                self._send_heartbeat(peer, self.progress[peer])  # so that it can serve immediately
            self._node.messages.append((peer, TimeoutNow(self._node.term)))
