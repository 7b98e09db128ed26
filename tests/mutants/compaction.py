"""Bugs in the check of snapshot files, in the deadlines of jobs, and in the handling of full disks."""

from tests.mutants import Mutant

CHECK = "tests/runtime/valkey/test_rdb_check.py::"
RULES = "tests/shard/snapshot/test_compaction_rules.py::"
GUARD = "tests/node/test_disk_guard.py::"

MUTANTS = (
    Mutant(
        why="a file passes although the checker has not read all of it",
        file="cluster/runtime/valkey/rdb_check.py",
        old="        if not self._is_second_pass and not self._finish_checker():",
        new="        if self._finish_checker() is None:",
        test=CHECK + "test_large_value_does_not_hide_an_unloadable_one",
    ),
    Mutant(
        why="function libraries are not compiled",
        file="cluster/runtime/valkey/rdb_check.py",
        old="        if self._modules or _may_have_functions(header):",
        new="        if self._modules:",
        test=CHECK + "test_function_library_is_compiled",
    ),
    Mutant(
        why="the values of modules are left out of the trial",
        file="cluster/rdb/trial_file.py",
        old="self._keys is Keys.ALL or number == Type.MODULE",
        new="self._keys is Keys.ALL",
        test="tests/rdb/test_trial_file.py",
    ),
    Mutant(
        why="a check that asks for a second pass counts as passed",
        file="cluster/shard/snapshot/store.py",
        old="and not self._check.finish():",
        new="and self._check.finish() is None:",
        test=RULES + "test_log_is_kept_unless_the_check_has_passed",
    ),
    Mutant(
        why="a copy replaces the log without a check",
        file="cluster/shard/snapshot/manager.py",
        old="check=None if check_copy is None else partial(self._check_download, check_copy),",
        new="check=None,",
        test=RULES + "test_leaders_snapshot_replaces_the_log_only_after_the_followers_check",
    ),
    Mutant(
        why="a hung fork blocks all later snapshots",
        file="cluster/shard/snapshot/job.py",
        old="            if idle_us >= STALL_US or working_us >= WORK_US_MAX:",
        new="            if working_us >= WORK_US_MAX:",
        test=RULES + "test_fork_fails_when_its_file_stops_growing",
    ),
    Mutant(
        why="a follower accepts entries for which its disk has no room",
        file="cluster/node/disk_guard.py",
        old="        if snapshots.has_room_for([*unqueued, *message.entries]):",
        new="        if True:",
        test=RULES + "test_follower_without_room_drops_entries_until_there_is_room",
    ),
    Mutant(
        why="a snapshot that would free a full disk is refused for lack of space",
        file="cluster/shard/snapshot/manager.py",
        old="        if not self.needs_room:\n            return None\n",
        new="        if True:\n            return None\n",
        test=RULES + "test_snapshot_on_a_full_disk_may_use_the_reserve",
    ),
    Mutant(
        why="a slow reader keeps its file while the disk fills",
        file="cluster/shard/snapshot/manager.py",
        old="held = {} if self._is_short_of_space() else self._held",
        new="held = self._held",
        test=RULES + "test_held_snapshot_is_deleted_only_when_the_next_one_has_no_room",
    ),
    Mutant(
        why="one full disk stops a shard whose majority has ample space",
        file="cluster/node/disk_guard.py",
        old="    if 2 * len(ample) > len(voters) and",
        new="    if False and",
        test=GUARD + "test_full_disk_blocks_writes_unless_a_majority_has_ample_space",
    ),
    Mutant(
        why="messages fill the log of a shard that refuses writes",
        file="cluster/front/commands/disk_full.py",
        old=" or spec.name in _LOGGED_MESSAGES",
        new="",
        test=GUARD + "test_primary_refuses_additions_while_its_followers_report_full_disks",
    ),
)
