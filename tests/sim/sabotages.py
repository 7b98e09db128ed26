"""Every line of ours that `make mutants` changes so that it breaks a rule.

The file is long because it is one table, with a row for each rule.
"""

from dataclasses import dataclass

LEADERSHIP, ELECTIONS = "cluster/raft/leadership.py", "cluster/raft/elections.py"
NODE, LOG = "cluster/raft/node.py", "cluster/raft/log.py"
JOURNAL, DURABLE_LOG = "cluster/raft/journal.py", "cluster/raft/durable_log.py"
REPLICA, CUTTER, GATE = "cluster/shard/replica.py", "cluster/shard/cutter.py", "cluster/shard/gate.py"
SNAPSHOTS, SNAPSHOT_STORE = "cluster/shard/snapshots.py", "cluster/shard/snapshot_store.py"
RECOLLECTION, INSTALL = "cluster/raft/recollection.py", "cluster/shard/install.py"
STREAM, SHARD_MAP = "cluster/shard/stream.py", "cluster/shard/shard_map.py"
SLOT_MOVES, SLOT_EXPORT = "cluster/shard/slot_moves.py", "cluster/shard/slot_export.py"
SLOT_IMPORT, SLOT_LEDGER = "cluster/shard/slot_import.py", "cluster/shard/slot_ledger.py"
SEALING, STATE = "cluster/raft/sealing.py", "cluster/raft/state.py"
SESSION, LANES = "cluster/front/session.py", "cluster/node/lanes.py"


@dataclass(frozen=True, slots=True)
class Mutant:
    number: int  # of the regression that must turn red
    file: str
    old: str  # occurs once in the file
    new: str
    why: str  # what the sabotage does
    sweep: bool = True  # the random sweep must find it as well
    reason: str = ""  # why it need not
    behind: tuple[
        tuple[str, str, str], ...
    ] = ()  # file, old, new: second walls, which fall for the sweep only

    def apply(self, source: str) -> str:
        return sabotage(source, self.file, self.old, self.new)


def sabotage(source: str, file: str, old: str, new: str) -> str:
    assert source.count(old) == 1, f"{file}: {source.count(old)} times {old!r}"
    return source.replace(old, new)


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        1,
        ELECTIONS,
        "        node.after_persist.append((from_node, VoteResponse(node.term, granted)))",
        "        node.messages.append((from_node, VoteResponse(node.term, granted)))",
        "a vote leaves before it is durable",
    ),
    Mutant(
        1,
        STATE,
        "        self.vote = storage.hard_state.vote",
        "        self.vote = None",
        "a restarted node has forgotten its vote",
    ),
    Mutant(
        2,
        "cluster/raft/journal_format.py",
        "data[at + _PREFIX.size : start]), payload) != crc:",
        "data[at + _PREFIX.size : start]), payload) == 0:",
        "records are believed without their checksum",
    ),
    Mutant(
        3,
        JOURNAL,
        "        at = self._put_hard_state(pieces, at, batch, self._hard_state)\n",
        "",
        "a new segment does not repeat term and vote, and the old one is removed",
    ),
    Mutant(
        3,
        JOURNAL,
        "        self._end_batch(pieces, batch, at)\n        self._snapshot = mark\n",
        "        self._snapshot = mark\n",
        "the log is cut before the mark is durable that a snapshot covers what goes",
    ),
    Mutant(
        4,
        REPLICA,
        "            if raft.leader is None or raft.term_at(raft.commit_index) != raft.term:",
        "            if raft.leader is None:",
        "a restarted replica serves before it knows what is committed",
    ),
    Mutant(
        4,
        DURABLE_LOG,
        "        self.hard_state = found.hard_state",
        "        self.hard_state = type(found.hard_state)(Term(0), None)",
        "a restarted node has forgotten its term",
    ),
    Mutant(
        5,
        NODE,
        "        durable = reply.match_index <= self.log.stable_index and self.durable_term == self.term",
        "        durable = self.durable_term == self.term",
        "a follower acknowledges entries before they are durable",
    ),
    Mutant(
        6,
        "cluster/raft/journal_format.py",
        "    directory.rename(temporary_name(number), segment_name(number))\n    directory.sync_dir()",
        "    directory.rename(temporary_name(number), segment_name(number))",
        "a segment's name is not synced",
    ),
    Mutant(
        6,
        JOURNAL,
        "        self._directory.unlink(segment_name(oldest))\n        self._directory.sync_dir()\n",
        "        self._directory.unlink(segment_name(oldest))\n",
        "segments are removed without a sync between them, and any of them may come back",
    ),
    Mutant(
        7,
        "cluster/raft/journal_recovery.py",
        "            if later is not None and later.batch > position:",
        "            if later is not None:",
        "a torn last batch is taken for rot, and the node refuses to start",
    ),
    Mutant(
        7,
        JOURNAL,
        "        if found.cut_bytes:\n",
        "        if False:\n",
        "what was cut off stays on the disk behind the end of the log",
    ),
    Mutant(
        7,
        JOURNAL,
        "        if not self._says_all:\n            self._say_all()\n",
        "",
        "a segment whose first batch was torn does not say again what went with those before it",
    ),
    Mutant(
        8,
        "cluster/raft/journal_recovery.py",
        "            if later is not None and later.batch > position:",
        "            if later is None and position < 0:",
        "rot in the middle of the log is cut off like a torn tail",
    ),
    Mutant(
        8,
        NODE,
        "        self._listens = not recovering  # False",
        "        self._listens = True  # False",
        "a member that has lost its disk follows the peer that speaks first",
    ),
    Mutant(
        8,
        NODE,
        "        if recollection.suffices(self.term, self.leader, held):",
        "        if self._listens:",
        "a member that has lost its disk votes as soon as it knows the term",
    ),
    Mutant(
        8,
        RECOLLECTION,
        " or held < said.leads_to:",
        ":",
        "a member that has lost its disk votes before it holds again what it may have acknowledged",
    ),
    Mutant(
        8,
        SNAPSHOT_STORE,
        "            if file.size() != snapshot.size or crc != snapshot.crc32c:",
        "            if file.size() != snapshot.size:",
        "a snapshot is believed without its checksum",
    ),
    Mutant(
        8,
        SNAPSHOTS,
        "        elif all(one.index < self._raft.first_index - 1 for one in self.kept) and self._raft.first_index > 1:",
        "        elif False:",
        "an engine that nothing is left for stays down",
    ),
    Mutant(
        8,
        SNAPSHOTS,
        "        oldest = min([due[0], *in_use], key=lambda one: one.index)",
        "        oldest = due[-1]",
        "the log is cut behind the newest snapshot, and the other one is of no use",
    ),
    Mutant(
        9,
        JOURNAL,
        "        if found.batch:",
        "        if False:",
        "after a failed fsync the page cache is believed",
    ),
    Mutant(
        10,
        LEADERSHIP,
        "        matched[node.node_id] = self._log.stable_index",
        "        matched[node.node_id] = self._log.last_index",
        "a leader counts itself before its own disk has written",
    ),
    Mutant(
        10,
        SNAPSHOTS,
        "        return self._host.free_bytes() - size >= self._policy.reserve_bytes",
        "        return True",
        "a snapshot may take the last free space",
    ),
    Mutant(
        11,
        LOG,
        "                if entry.index < self.first_index or self.term(entry.index) == entry.term:",
        "                if entry.index < self.first_index:",
        "an append that arrives late cuts matching entries",
    ),
    Mutant(
        12,
        LEADERSHIP,
        "        if message.term < term or progress is None or self._ignore_foreign_ack(from_node, message):",
        "        if progress is None:",
        "acks are believed whatever term and log they are of",
    ),
    Mutant(
        13,
        LEADERSHIP,
        "        if index <= self._log.commit_index or self._log.term(index) != node.term:",
        "        if index <= self._log.commit_index:",
        "entries of older terms are committed by counting",
    ),
    Mutant(
        14,
        ELECTIONS,
        "        self._votes = {}  # our own vote counts once it is durable, see `persisted`",
        "        # our own vote counts once it is durable, see `persisted`",
        "pre-votes count as votes",
    ),
    Mutant(
        14,
        ELECTIONS,
        "        elif node.role is Role.CANDIDATE and message.term == node.term:",
        "        elif node.role is Role.CANDIDATE:",
        "votes of older terms count",
    ),
    Mutant(
        14,
        ELECTIONS,
        "            and node.vote in (None, from_node)",
        "            and node.vote != node.node_id",
        "a node votes for every candidate that asks",
    ),
    Mutant(
        15,
        NODE,
        "        self.log.maybe_commit(min(message.commit_index, verified))",
        "        self.log.maybe_commit(min(message.commit_index, self.log.last_index))",
        "a follower commits what it has not compared",
    ),
    Mutant(
        15,
        LOG,
        "        if index <= self.commit_index:\n            return False\n",
        "",
        "commit_index follows whatever it is told, also back",
    ),
    Mutant(
        16,
        LEADERSHIP,
        "        if commit_index < self.noop_index:",
        "        if False:",
        "a leader that has committed nothing begins a change of members",
        sweep=False,
        reason="a change is joint from its beginning, and a second one beside it is refused besides",
    ),
    Mutant(
        17,
        STATE,
        "        self.quorum = Quorum(membership)",
        "        self.quorum = Quorum(self.memberships._found[0][1])",
        "a member that was removed still counts",
    ),
    Mutant(
        18,
        LEADERSHIP,
        "        step = wanted if wanted.voters == current.voters else joint(current, wanted)",
        "        step = wanted",
        "a change does not ask for a majority of the old members",
    ),
    Mutant(
        19,
        SNAPSHOTS,
        "        if snapshot.index <= self._raft.commit_index:\n            self._keep(snapshot)",
        "        if False:\n            self._keep(snapshot)",
        "a snapshot that the log has overtaken takes the place of what is newer",
    ),
    Mutant(
        19,
        SNAPSHOT_STORE,
        "install=not held)",
        "install=False)",
        "an installation that was interrupted is not finished",
    ),
    Mutant(
        19,
        SNAPSHOT_STORE,
        "    if seal(directory, part) != (snapshot.size, snapshot.sha256, snapshot.crc32c):",
        "    if seal(directory, part)[0] != snapshot.size:",
        "what was received is believed without its checksum",
    ),
    Mutant(
        19,
        INSTALL,
        "        if google_crc32c.value(chunk.data) != chunk.crc:",
        "        if False:",
        "a piece that was damaged on the way is taken",
    ),
    Mutant(
        19,
        INSTALL,
        "            if same or self._checking or (self._source == leader and not silent):",
        "            if same or self._checking:",
        "each newer snapshot that is offered begins the transfer anew",
    ),
    Mutant(
        19,
        "cluster/raft/journal_index.py",
        "            return mark.index <= self.last_index and self.term(mark.index) == mark.term",
        "            return mark.index <= self.last_index",
        "an entry that conflicts with an installed snapshot stays",
    ),
    Mutant(
        20,
        GATE,
        "        if leased and not self._parked and offset <= self.committed:",
        "        if not self._parked and offset <= self.committed:",
        "replies leave without proof that this node still leads",
    ),
    Mutant(
        21,
        LEADERSHIP,
        "        lease_us = node.config.lease_ms * 1000",
        "        lease_us = node.config.lease_ms * 2000",
        "the lease is longer than the promises it rests on",
    ),
    Mutant(
        22,
        "cluster/shard/uncommitted.py",
        "        return max(self._all_until, self._until.get(key, 0)) <= self._committed",
        "        return True",
        "a read leaves before the change is committed that it shows",
    ),
    Mutant(
        22,
        LEADERSHIP,
        "self.transfer is not None or self._log.commit_index < self.noop_index:",
        "self.transfer is not None:",
        "a lease counts before the no-op of its term is committed",
    ),
    Mutant(
        22,
        REPLICA,
        "        if not raft.inherited_committed:",
        "        if False:",
        "a new primary serves before it has what others have left in its log",
    ),
    Mutant(
        23,
        "cluster/front/connection.py",
        "    return in_doubt if mark == Mark.WRITE else try_again",
        "    return try_again",
        "a write that was under way is answered as if it had not happened",
    ),
    Mutant(
        23,
        SESSION,
        "        self._inflight.append(Mark.WRITE if transaction.writes else Mark.READ)",
        "        self._inflight.append(Mark.READ)",
        "a transaction that was under way is answered as if it had not happened",
    ),
    Mutant(
        24,
        REPLICA,
        "        skip = self._fed_offset - start  # > 0 when the engine resumed in the middle of an entry",
        "        skip = 0",
        "an engine whose feed broke inside an entry is fed the whole entry again",
    ),
    Mutant(
        24,
        REPLICA,
        "            clean = self.raft.term_at(covering[0]) == covering[1]",
        "            clean = True",
        "effects that a newer leader replaced stay in the engine",
    ),
    Mutant(
        25,
        LEADERSHIP,
        "        return self._node.quorum.value(heard) < impatient_before_us",
        "        return False",
        "a leader that hears no peer leads on",
    ),
    Mutant(
        25,
        ELECTIONS,
        " and not node.has_promised() and could_lead",
        " and could_lead",
        "a pre-vote is granted although a leader is alive",
    ),
    Mutant(
        26,
        LEADERSHIP,
        "        if self.transfer is not None and clock.ticked_us >= self.transfer.give_up_ticked_us:",
        "        if self.transfer is not None and clock.ticked_us < 0:",
        "a transfer is never given up",
    ),
    Mutant(
        27,
        NODE,
        "        changed = truncated is not None and self.memberships.truncate(truncated)",
        "        changed = False",
        "a membership that was cut off with its entry still holds",
        sweep=False,
        reason="a member that goes by it asks too many: it cannot lead, and others can",
    ),
    Mutant(
        28,
        LANES,
        "        if self._context.replica.cutter.wants_boundary:",
        "        if False:",
        "an expiry without a client never gets into the log",
    ),
    Mutant(
        28,
        REPLICA,
        "        if can_apply(self._series, series):",
        "        if True:",
        "an engine goes on with what a newer one wrote, and leaves out what it does not know",
    ),
    Mutant(
        28,
        STREAM,
        "        if start != self.offset or crc != self.crc:",
        "        if False:",
        "a replica goes on with a stream that is not its own",
    ),
    Mutant(
        29,
        REPLICA,
        "        if self.applied_offset == self.stream.offset:\n            self._promote_sent = True",
        "        if self._feeding:\n            self._promote_sent = True",
        "an engine is promoted before it has applied what it was fed",
    ),
    Mutant(
        29,
        REPLICA,
        "        if self._rebuild_offset is not None and self.applied_offset >= self._rebuild_offset:",
        "        if self._rebuild_offset is not None:",
        "a replica serves before its new engine holds what the old one held",
    ),
    Mutant(
        30,
        CUTTER,
        "        self.tapped = Offset(self.tapped + len(data))\n",
        "        self.tapped = Offset(self.tapped + len(data))\n        self._boundaries.append(self.tapped)\n",
        "an entry may end wherever the tap was cut",
    ),
    Mutant(
        31,
        NODE,
        "        index = verified if message.entries else min(verified, log.stable_index)\n",
        "        index = verified\n"
        "        if not message.entries:\n"
        "            reply = AppendResponse(self.term, True, index, log.term(index), message.round)\n"
        "            self.messages.append((leader, reply))\n"
        "            return\n",
        "a heartbeat is answered with what is in memory",
    ),
    Mutant(
        32,
        LOG,
        "        return (last_term, last_index) >= (self.last_term, self.last_index)",
        "        return True",
        "a node without the data may win",
    ),
    Mutant(
        33,
        LEADERSHIP,
        "            self.lease.void = True  # before the message leaves, and for the rest of this term\n",
        "",
        "the lease comes back when a transfer is given up, though the successor may still hear of it",
    ),
    Mutant(
        33,
        REPLICA,
        "        if self.draining_to is None or len(self.gate) or not self.cutter.idle or self._host.lanes_busy():",
        "        if self.draining_to is None:",
        "leadership is handed over while commands are under way",
    ),
    Mutant(
        34,
        SHARD_MAP,
        "        if known is None or term > known.term:",
        "        if known is None:",
        "a node believes the first leader of a shard for ever",
    ),
    Mutant(
        35,
        SLOT_LEDGER,
        "        return self.change(ownership=given, leftovers=self.record.leftovers | slots)",
        "        self.host.broadcast(SlotNews(given.encode()))\n"
        "        return self.change(ownership=given, leftovers=self.record.leftovers | slots)",
        "the target serves before the source has committed that it gives the slot away",
    ),
    Mutant(
        35,
        SLOT_MOVES,
        "            held |= self._behind[0]",
        "            held |= frozenset()",
        "a replica shows a slot that has come before its engine has the keys",
        sweep=False,
        reason="few runs read from replicas, and a slot has to come back to one that had shown it before",
    ),
    Mutant(
        36,
        SLOT_EXPORT,
        "        self._settling = self._host.settle(step, lambda settled: self._on_settled(step, settled))",
        "        self._on_settled(step, True)",
        "a slot is copied while older commands for it are still on their way to the engine",
        sweep=False,
        reason="its clients all speak RESP2, and so share a connection to the engine with the copy",
    ),
    Mutant(
        36,
        SLOT_EXPORT,
        "                self._missed = self._missed or keys is None",
        "                self._missed = False",
        "a key whose effect does not name it stays behind when its slot moves",
        sweep=False,
        reason="it takes engines of two versions and a write in the moment before the copy: one seed in thousands",
    ),
    Mutant(
        35,
        SLOT_MOVES,
        "            held |= self.export.step",
        "            held |= frozenset()",
        "clients go on writing to a slot that is being copied away",
    ),
    Mutant(
        36,
        SLOT_EXPORT,
        "            self._ask(MovePiece(self._pieces.popleft()), self._copy)",
        "            self._ask(MovePiece(self._pieces.popleft()), lambda: None)\n            self._copy()",
        "the source gives a slot away before the target has committed all of its keys",
    ),
    Mutant(
        37,
        SLOT_MOVES,
        "            found = [key for key in keys if key_slot(key) in slots]",
        "            found = [key for key in keys if key_slot(key) not in range(16384)]",
        "what a move that was given up has left behind is not deleted",
    ),
    Mutant(
        37,
        SLOT_IMPORT,
        "        elif record.incoming is None and not record.leftovers & offer.slots:",
        "        elif record.incoming is None:",
        "a slot is taken again before the leftovers of the last time are gone",
    ),
    Mutant(
        38,
        SEALING,
        "        salt = self._chance(_SALT_BYTES)",
        "        salt = bytes(_SALT_BYTES)",
        "what is written again at the same place of a log has the same nonce",
        sweep=False,
        reason="reading the log is no part of a run",
    ),
    Mutant(
        38,
        "cluster/raft/journal_format.py",
        """            raise corrupt(self.number, record.position, "the record was altered") from None""",
        "            return record._replace(payload=record.payload[8:-16])",
        "a record that was altered with its checksum is believed",
        sweep=False,
        reason="the disks of a run are damaged, not forged",
    ),
    Mutant(
        38,
        "cluster/raft/journal_copy.py",
        "    target.write([(source.hard_state, [])])\n",
        "",
        "a node whose log becomes an encrypted one has forgotten its vote",
        sweep=False,
        reason="the disks of a run are encrypted from the beginning, or never",
    ),
    Mutant(
        38,
        "cluster/raft/journal_copy.py",
        "        target.mark_snapshot(source.snapshot.index, source.snapshot.term)",
        "        pass",
        "a node whose log becomes an encrypted one has forgotten which snapshot covers what was cut",
        sweep=False,
        reason="the disks of a run are encrypted from the beginning, or never",
    ),
    Mutant(
        39,
        "cluster/az/lost.py",
        "    return lost.id if any(node not in silent for node in zone) else None",
        "    return lost.id",
        "nodes are replaced while their zone as a whole is away",
        sweep=False,
        reason="an operator of the simulator replaces nodes, and asks no node",
    ),
    Mutant(
        39,
        "cluster/az/lost.py",
        "    if len(away) != 1:",
        "    if not away:",
        "two members of a shard are replaced at a time",
        sweep=False,
        reason="likewise",
    ),
    Mutant(
        40,
        "cluster/shard/succession.py",
        "            if loads and self._all_load(successors):",
        "            if False:",
        "leaders whose engines load hand over to others whose engines load",
        sweep=False,
        reason="the engines of a run load at once",
    ),
    Mutant(
        40,
        SNAPSHOTS,
        "(ROOM_RETRY_US if self._lacked_room else self._policy.retry_us)",
        "self._policy.retry_us",
        "a disk that was full gets room, and its log takes that before it is cut",
        sweep=False,
        reason="the next snapshot of a run is never far",
    ),
    Mutant(
        40,
        SNAPSHOTS,
        "        keeps = 1 if can_recover and not self._has_room_for_next() else store.KEPT",
        "        keeps = store.KEPT",
        "two snapshots are kept, and the log behind both, where there is no room for a third",
        sweep=False,
        reason="it costs time and no promise",
    ),
    Mutant(
        40,
        "cluster/az/balance.py",
        "load[best.az] + 2 <= load[now.az]",
        "load[best.az] <= load[now.az]",
        "primaries move to zones that have as many",
        sweep=False,
        reason="it costs time and no promise",
    ),
    Mutant(
        41,
        "cluster/az/replicas.py",
        "        where = min(azs, key=lambda az: (load[az], azs.index(az)))",
        "        where = azs[0]",
        "members that only keep the log come to any zone",
        sweep=False,
        reason="the number of replicas stays as it is in a run",
    ),
    Mutant(
        41,
        REPLICA,
        "        if can_apply(self._series, series):",
        "        if True:",
        "an older engine is fed what a newer one wrote",
    ),
)
