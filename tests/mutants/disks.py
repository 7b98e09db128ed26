"""Mutants of the rule that a disk votes only if nothing contradicts it."""

from tests.mutants import Mutant

INCOMPLETE_LOG = "cluster/raft/incomplete_log.py"
DISK_STATES = "cluster/node/disk_states.py"
RAFT = "tests/raft/test_incomplete_log.py::"
NODE = "tests/node/test_disk_states.py::"
FAULTS = "tests/sim/faults/test_disk_damage.py::"

MUTANTS = (
    Mutant(
        why="a flipped bit in the last batch is taken for a torn write",
        file="cluster/wal/recovery.py",
        old="if is_bad and not may_be_torn(data, position, used):",
        new="if False:",
        test="tests/wal/test_torn_write.py::test_flipped_bit_in_a_completely_written_record_is_damage",
    ),
    Mutant(
        why="a node that has cut off the end of its log votes at once",
        file=DISK_STATES,
        old="            self._context.raft.on_log_incomplete(self._cut_end)\n",
        new="            pass\n",
        test=FAULTS + "test_damaged_last_batch_loses_no_write",
    ),
    Mutant(
        why="a member with an incomplete log votes for a log that ends before its cut",
        file=INCOMPLETE_LOG,
        old=" and last_entry >= self._required",
        new="",
        test=RAFT + "test_member_that_lost_an_acknowledged_entry_waits_for_its_other_copy",
    ),
    Mutant(
        why="a member with an incomplete log votes twice in a term",
        file=INCOMPLETE_LOG,
        old="return term > self._forgotten_term and ",
        new="return ",
        test=RAFT + "test_member_does_not_vote_in_a_term_in_which_it_may_have_voted",
    ),
    Mutant(
        why="members whose logs were torn by one power cut wait for each other",
        file=INCOMPLETE_LOG,
        old="        if answer.incarnation == self.incarnation:",
        new="        if answer.incarnation == self.incarnation and not answer.recovering:",
        test=RAFT + "test_power_cut_that_tears_every_log_ends_in_an_election",
    ),
    Mutant(
        why="a node on an old disk votes although a peer remembers more",
        file=DISK_STATES,
        old="                self._on_old_disk(remembered)\n",
        new="                pass\n",
        test=FAULTS + "test_old_copy_of_a_disk_loses_no_write",
    ),
    Mutant(
        why="a restart makes a node forget that its disk is old",
        file=DISK_STATES,
        old="self._setup.shell.mark_log_incomplete(True)",
        new="pass",
        test=NODE + "test_restarts_do_not_hide_an_old_disk_from_a_peer_that_has_seen_a_later_start",
    ),
    Mutant(
        why="a snapshot replaces committed entries that the shard has lost",
        file="cluster/node/node.py",
        old="elif self.disk_states.conflicts_with(sender) and ",
        new="elif False and ",
        test=NODE + "test_former_primary_keeps_committed_entries_that_its_shard_has_lost",
    ),
    Mutant(
        why="two histories that have used the same term are taken for one",
        file="cluster/raft/term_history.py",
        old="        return len({one.elected_ms, other.elected_ms} - {0}) > 1\n",
        new="        return False\n",
        test=NODE + "test_former_primary_keeps_committed_entries_that_its_shard_has_lost",
    ),
    Mutant(
        why="two of five voters that have lost their disks wait for each other",
        file="cluster/raft/recovery.py",
        old="        self._recovering_earlier |= self._recovering\n",
        new="",
        test=FAULTS + "test_two_of_five_voters_recover_from_the_loss_of_their_disks",
    ),
    Mutant(
        why="a recovering voter relies on terms from before another voter lost its disk",
        file="cluster/raft/recovery.py",
        old="        self.incarnation += 1\n",
        new="",
        test=RAFT + "test_terms_from_before_another_voter_lost_its_disk_do_not_count",
    ),
    Mutant(
        why="the previous release starts on storage format 6",
        file=DISK_STATES,
        old="self._settings.mark_storage_format()",
        new="pass",
        test=NODE + "test_settings_file_marks_the_storage_format",
    ),
)
