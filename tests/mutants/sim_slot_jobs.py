"""Bugs that let a job of a slot move act without permission from its shard's log."""

from tests.mutants import SLOT_JOB_TESTS, Mutant

MUTANTS = (
    Mutant(
        why="a second cleanup begins while the end of the first is uncommitted",
        file="cluster/shard/slot_moves/manager.py",
        old="not (is_exporting or self.is_changing):",
        new="not is_exporting:",
        test=f"{SLOT_JOB_TESTS}test_no_cleanup_outlives_its_record_when_commits_are_slow",
    ),
    Mutant(
        why="a new primary reports the end of a move before an entry of its term has committed",
        file="cluster/shard/slot_moves/manager.py",
        old="self.awaits_owners or not self.host.has_applied_entry_of_term():",
        new="self.awaits_owners:",
        test=f"{SLOT_JOB_TESTS}test_leaders_that_cannot_commit_do_not_report_the_end_of_a_move",
    ),
    Mutant(
        why="a late piece is restored into a slot that was received and given away again",
        file="cluster/shard/slot_moves/target.py",
        old=" == ledger.own or slot in ledger.record.leftovers",
        new=" == ledger.own",
        test=f"{SLOT_JOB_TESTS}test_late_piece_is_refused_after_its_slot_was_passed_on",
    ),
    Mutant(
        why="the first shard reports the slots of a removed shard as its own",
        file="cluster/shard/slot_moves/context.py",
        old="{slot for slot in self.host.orphans if self.record.ownership.since(slot) is None}:",
        new="set():",
        test=f"{SLOT_JOB_TESTS}test_first_shard_does_not_report_the_slots_of_a_removed_shard",
        not_swept="`shard remove` first writes the new owners of these slots into the first shard's log",
    ),
)
