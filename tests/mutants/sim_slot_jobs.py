"""Bugs that let a job of a slot move act without permission from its shard's log, or give away a wrong
copy."""

from tests.mutants import SLOT_JOB_TESTS, Mutant

_WITH_CLIENTS = f"{SLOT_JOB_TESTS}test_slot_keeps_its_data_while_clients_use_it"
_WITH_DAMAGE = f"{SLOT_JOB_TESTS}test_damaged_copy_is_found_by_the_move_or_else_by_the_checker"

MUTANTS = (
    Mutant(
        why="a second cleanup begins while the end of the first is uncommitted",
        file="cluster/slot_moves/manager.py",
        old="self._sweeping is None and not self.is_changing",
        new="self._sweeping is None",
        test=f"{SLOT_JOB_TESTS}test_no_cleanup_outlives_its_record_when_commits_are_slow",
    ),
    Mutant(
        why="a new primary reports the end of a move before an entry of its term has committed",
        file="cluster/slot_moves/manager.py",
        old="self.awaits_owners or not self.host.has_applied_entry_of_term():",
        new="self.awaits_owners:",
        test=f"{SLOT_JOB_TESTS}test_leaders_that_cannot_commit_do_not_report_the_end_of_a_move",
    ),
    Mutant(
        why="a late piece of an earlier move is executed",
        file="cluster/slot_moves/target.py",
        old=" and self.pieces.move == request.move",
        new="",
        test=_WITH_CLIENTS,
    ),
    Mutant(
        why="a repeated piece is executed again",
        file="cluster/slot_moves/pieces.py",
        old="        elif number in self._answers:\n",
        new="        elif number in self._answers:\n            self._engine.send(piece.writes)\n",
        test=_WITH_CLIENTS,
    ),
    Mutant(
        why="scripts of other slots run during the last pause",
        file="cluster/slot_moves/manager.py",
        old="return self.export is not None and self.export.is_pausing",
        new="return False",
        test=_WITH_CLIENTS,
    ),
    Mutant(
        why="a renewed expiry time is not copied",
        file="cluster/slot_moves/writes.py",
        old="self.mark_dirty([it[1] for it in effects])",
        new="self.mark_dirty([it[1] for it in effects if it[0].upper() not in _SETTING_EXPIRY])",
        test=_WITH_CLIENTS,
    ),
    Mutant(
        why="a followed key can expire at the target",
        file="cluster/slot_moves/copier.py",
        old="if is_followed or expires_ms",
        new="if expires_ms",
        test="tests/node/test_slot_copy.py::test_followed_key_does_not_expire_at_the_target_before_the_pause",
    ),
    Mutant(
        why="the values of the copy are not compared",
        file="cluster/slot_moves/verifier.py",
        old="if our_digest != their_digest:",
        new="if False:",
        test=_WITH_DAMAGE,
    ),
    Mutant(
        why="the target is not searched for extra keys",
        file="cluster/slot_moves/verifier.py",
        old="if call.replies != [len(keys)]:",
        new="if False:",
        test=_WITH_DAMAGE,
    ),
    Mutant(
        why="listings show left-over keys",
        file="cluster/slot_moves/table.py",
        old="return self.left_over if incoming is None",
        new="return frozenset() if incoming is None",
        test=_WITH_CLIENTS,
    ),
    Mutant(
        why="listings show arriving keys",
        file="cluster/slot_moves/table.py",
        old="self.left_over | (incoming.slots - self.received)",
        new="self.left_over",
        test=_WITH_CLIENTS,
    ),
    Mutant(
        why="DBSIZE counts foreign keys",
        file="cluster/front/session/listings.py",
        old='served.correct_size if name == "dbsize" else rewrite',
        new="rewrite",
        test=_WITH_CLIENTS,
    ),
    Mutant(
        why="the first shard reports the slots of a removed shard as its own",
        file="cluster/slot_moves/context.py",
        old="{slot for slot in self.host.orphans if self.record.ownership.since(slot) is None}:",
        new="set():",
        test=f"{SLOT_JOB_TESTS}test_first_shard_does_not_report_the_slots_of_a_removed_shard",
    ),
)
