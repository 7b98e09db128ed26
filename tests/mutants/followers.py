"""Mutants of PSYNC and of the reader of the committed log."""

from tests.mutants import Mutant

SIM = "tests/sim/test_followers.py::"
RANDOM = SIM + "test_followers_get_exactly_the_committed_stream_under_all_faults[1]"
READER = "cluster/shard/log_reader.py"
FOLLOWER = "cluster/node/psync/client.py"
MUTANTS = (
    Mutant(
        why="a follower gets entries that are not committed",
        file=READER,
        old="        if self.has_caught_up or owner.installing:\n",
        new=(
            "        if not self.has_caught_up and not owner.installing:\n"
            "            self.check()\n"
            "            return owner.raft.entries(position.index + 1, owner.raft.last_index, bytes_max)\n"
            "        if self.has_caught_up or owner.installing:\n"
        ),
        test=RANDOM,
    ),
    Mutant(
        why="a follower that resumes inside an entry gets its beginning again",
        file=READER,
        old="skipped = self.offset - self.position.offset",
        new="skipped = 0",
        test=RANDOM,
    ),
    Mutant(
        why="an offset before the log, or before a restore, continues with a gap",
        file=READER,
        old="            if start <= offset:",
        new="            if True:",
        test=SIM + "test_stream_ends_at_a_restore_and_the_old_offset_gets_a_full_sync",
    ),
    Mutant(
        why="compaction ignores open readers",
        file="cluster/shard/snapshot/manager.py",
        old="up_to = min(up_to, *needed)",
        new="pass",
        test=SIM + "test_stalled_follower_holds_back_a_limited_amount_of_log",
    ),
    Mutant(
        why="a stalled reader keeps the log for ever",
        file="cluster/shard/snapshot/manager.py",
        old=" and self._behind(position) <= bytes_max",
        new="",
        test=SIM + "test_stalled_follower_holds_back_a_limited_amount_of_log",
    ),
    Mutant(
        why="a replica takes the snapshot before it has the primary's commit index",
        file=FOLLOWER,
        old=" or context.replica.stream.index < self._needed_index",
        new="",
        test=SIM + "test_replica_that_misses_entries_waits_for_the_index_in_the_primarys_answer",
    ),
    Mutant(
        why="the answer to an earlier probe confirms a request",
        file="cluster/node/psync/probes.py",
        old="index if answered >= number else None",
        new="index if answered else None",
        test=SIM + "test_lagging_replica_answers_only_after_it_has_the_acknowledged_writes",
    ),
    Mutant(
        why="an offset is trusted although it is from another history",
        file=FOLLOWER,
        old='if request.replication_id.decode(errors="replace") in services.branch_ends():',
        new='if request.replication_id != b"?":',
        test=SIM + "test_every_offset_in_the_log_resumes_after_a_restart_and_no_other_does",
    ),
    Mutant(
        why="a follower keeps its stream after losing the right to PSYNC",
        file=FOLLOWER,
        old="if is_allowed is False:",
        new="if False:",
        test=SIM + "test_follower_gets_nothing_after_its_right_is_revoked",
    ),
    Mutant(
        why="a damaged snapshot is sent",
        file="cluster/node/psync/full_sync.py",
        old="if end >= self.snapshot.size and ",
        new="if False and ",
        test=SIM + "test_damaged_snapshot_is_never_sent_completely",
    ),
    Mutant(
        why="a standby cluster gets the deletion of keys that have moved",
        file=FOLLOWER,
        old=" or moves.record.version == self._slots_version",
        new=" or self._slots_version >= 0",
        test=SIM + "test_follower_that_named_its_slots_is_stopped_before_moved_keys_are_deleted",
    ),
)
