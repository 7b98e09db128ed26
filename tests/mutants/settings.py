"""Mutants of the cluster-wide settings."""

from tests.mutants import Mutant

RECORD = "tests/shard/test_settings.py::"
NODE = "tests/node/test_settings.py::"
SIM = "tests/sim/test_settings.py::"
MUTANTS = (
    Mutant(
        why="a stale file reverts a change that its node has missed",
        file="cluster/shard/settings.py",
        old="0 if at_startup else at_ms",
        new="at_ms",
        test=RECORD + "test_edit_found_at_startup_loses_to_a_change_that_the_node_missed",
    ),
    Mutant(
        why="an edit counts again on every host that gets the file",
        file="cluster/shard/settings.py",
        old="digest != record.file_digest(name) and ",
        new="",
        test=RECORD + "test_edit_that_reaches_another_host_later_counts_once",
    ),
    Mutant(
        why="a command overwrites a change that it has not read",
        file="cluster/node/settings.py",
        old="self.record.version(name) > expected[name]",
        new="False",
        test=SIM + "test_no_confirmed_change_is_lost_under_all_faults",
    ),
    Mutant(
        why="a new leader accepts commands before it has applied the earlier ones",
        file="cluster/node/settings.py",
        old=" and context.has_applied_entry_of_term()",
        new="",
        test=NODE + "test_new_leader_accepts_commands_only_after_it_has_applied_the_earlier_ones",
    ),
    Mutant(
        why="only the first shard has the settings in its log",
        file="cluster/node/settings.py",
        old="                self._append(missing)",
        new="                pass",
        test=NODE + "test_change_reaches_all_nodes_and_outlives_the_shard_that_made_it",
    ),
    Mutant(
        why="compaction removes the settings",
        file="cluster/shard/snapshot/store.py",
        old="install=not held, settings=settings",
        new="install=not held",
        test=SIM + "test_settings_are_in_force_at_startup_after_compaction_and_a_power_cut",
    ),
    Mutant(
        why="a follower installs a snapshot without the settings of the entries that it replaces",
        file="cluster/node/node.py",
        old="self.cluster_settings.send_record(to)",
        new="pass",
        test=SIM + "test_follower_has_the_settings_before_it_installs_a_snapshot",
    ),
    Mutant(
        why="a user keeps its old rules in an engine that refuses the new ones",
        file="cluster/access/engine_users.py",
        old="self._revoke(engine_name(name), partial(answered, None))",
        new="pass",
        test=NODE + "test_user_whose_new_rules_the_engine_rejects_loses_the_old_ones_and_is_reported",
    ),
)
