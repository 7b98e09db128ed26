"""Mutants of the rules that keep an empty or outdated state from replacing a newer one."""

from tests.mutants import Mutant

SEQUENCER = "cluster/shard/sequencer.py"
HOOKS = "cluster/control/kubernetes/hooks.py"
FUNCTION_TESTS = "tests/shard/test_functions.py::"
NODE_TESTS = "tests/node/test_lost_shard.py::"
COMMAND_TESTS = "tests/control/local/test_lost_shard.py::"
HOOK_TESTS = "tests/control/kubernetes/test_hooks.py::"
E2E_TESTS = "tests/e2e/test_bootstrap.py::"

MUTANTS = (
    Mutant(
        why="an empty first shard deletes the other shards' functions",
        file=SEQUENCER,
        old="self._lacks_version and not self._has_collected",
        new="False",
        test=FUNCTION_TESTS + "test_shard_that_lost_its_log_gets_the_libraries_of_the_others",
    ),
    Mutant(
        why="a shard that lost its log never gets the functions",
        file=SEQUENCER,
        old='self._missing.setdefault(shard, "it has a new log")',
        new="pass",
        test=FUNCTION_TESTS + "test_shard_that_lost_its_log_gets_the_libraries_of_the_others",
    ),
    Mutant(
        why="the first shard takes outdated functions",
        file=SEQUENCER,
        old=" or version > _version_of(collection.newest)",
        new="",
        test=FUNCTION_TESTS + "test_empty_first_shard_waits_for_the_shard_with_the_newest_libraries",
    ),
    Mutant(
        why="a new primary forgets the version of its functions",
        file=SEQUENCER,
        old="max(_version_of(self._change), self._versions.version(self.subject))",
        new="_version_of(self._change)",
        test=FUNCTION_TESTS + "test_new_primary_refuses_the_delayed_change_of_a_deposed_sequencer",
    ),
    Mutant(
        why="the sequencer sends a version that it has not stored",
        file=SEQUENCER,
        old=" or not self._versions.maybe_store(versions, self._send_to_checked)",
        new="",
        test=FUNCTION_TESTS + "test_deletion_that_a_shard_has_missed_is_not_undone_by_the_next_sequencer",
    ),
    Mutant(
        why="a first shard on older disks imposes its functions",
        file=SEQUENCER,
        old="version if it in receivers else self._base(it)",
        new="version",
        test=FUNCTION_TESTS + "test_older_libraries_lose_also_after_changes_and_failovers_without_the_others",
    ),
    Mutant(
        why="a later leader replaces the history id",
        file="cluster/shard/history.py",
        old="self if self.history_id else later",
        new="later",
        test=NODE_TESTS + "test_history_id_changes_only_with_the_loss_of_all_disks",
    ),
    Mutant(
        why="a version aborts the upload of a data file",
        file="cluster/node/history.py",
        old=" and context.host.now_us() >= self._paused_until_us",
        new="",
        test=NODE_TESTS + "test_no_version_is_logged_between_the_pieces_of_an_upload",
    ),
    Mutant(
        why="the members of a lost log supersede those of the new one",
        file="cluster/node/history.py",
        old="elif version > roster.version_at(raft.membership_index):",
        new="elif False:",
        test=NODE_TESTS + "test_lost_shard_forms_with_its_last_members_and_supersedes_their_record",
    ),
    Mutant(
        why="a lost shard forms with its configured members",
        file="cluster/node/node.py",
        old="self.raft.bootstrap.on_membership(known[0])",
        new="pass",
        test=NODE_TESTS + "test_lost_shard_forms_with_its_last_members_and_supersedes_their_record",
    ),
    Mutant(
        why="a lost shard needs no login until the users arrive",
        file="cluster/node/node.py",
        old="self.users.version_min = self.users.inherited.version",
        new="pass",
        test=NODE_TESTS + "test_lost_shard_admits_nobody_until_it_has_the_users_again",
    ),
    Mutant(
        why="two lists of users get the same version",
        file="cluster/access/user_log.py",
        old="return is_applied and ",
        new="return ",
        test=NODE_TESTS + "test_no_change_of_users_gets_the_version_of_one_that_may_still_commit",
    ),
    Mutant(
        why="a loss is accepted while another shard is down",
        file="cluster/operations/accept_loss.py",
        old="if it.id not in able)",
        new="if False)",
        test=COMMAND_TESTS + "test_loss_is_not_accepted_until_the_other_shard_can_give_its_state",
    ),
    Mutant(
        why="a suspended command accepts a later loss",
        file="cluster/operations/accept_loss.py",
        old="accept_loss(node, status.incarnation)",
        new="accept_loss(node, 0)",
        test=E2E_TESTS + "test_suspended_command_does_not_accept_a_later_loss",
    ),
    Mutant(
        why="a suspended Job acts on its outdated state",
        file=HOOKS,
        old="self._stored.check_unchanged()",
        new="pass",
        test=HOOK_TESTS + "test_suspended_job_does_not_delete_the_next_shard_at_its_position",
    ),
    Mutant(
        why="a suspended Job deletes a newer volume of the same name",
        file=HOOKS,
        old=', resource["metadata"]["uid"]',
        new="",
        test=HOOK_TESTS + "test_suspended_job_does_not_delete_the_next_shard_at_its_position",
    ),
    Mutant(
        why="an upgrade forgets which shards have formed",
        file=HOOKS,
        old=", formed_shards=old.formed_shards",
        new="",
        test=HOOK_TESTS + "test_shards_are_kept_and_listed_as_formed_only_once_they_have_served",
    ),
)
