"""Mutants of the rules by which a shard forms, and by which commands leave supervised nodes alone."""

from tests.mutants import Mutant

BOOTSTRAP = "cluster/raft/bootstrap.py"
TESTS = "tests/raft/test_bootstrap.py::"

MUTANTS = (
    Mutant(
        why="the request for a first start is not used up, so a repeated `up` forms a lost shard again",
        file="cluster/operations/first_start.py",
        old="if is_requested and step in (Step.START, Step.USE_UP):",
        new="if False:",
        test="tests/operations/test_first_start.py::test_request_is_used_up_before_the_voters_may_start",
    ),
    Mutant(
        why="a command forms a shard without a request",
        file="cluster/operations/first_start.py",
        old="if is_requested or BootstrapPhase.PREPARED in phases else",
        new="if True else",
        test="tests/sim/faults/test_first_start.py::test_shard_without_its_volumes_waits_for_them_and_loses_nothing",
    ),
    Mutant(
        why="a Helm upgrade forms a shard that has lost its volumes",
        file="cluster/control/kubernetes/hooks.py",
        old="is_new and shard.id not in config.formed_shards.split()",
        new="True",
        test="tests/control/kubernetes/test_hooks.py::test_only_an_installation_and_an_addition_form_shards",
    ),
    Mutant(
        why="a shard forms without a request, for example while its volumes are not mounted",
        file=BOOTSTRAP,
        old="BootstrapPhase.EMPTY if history.may_prepare else BootstrapPhase.WAITING",
        new="BootstrapPhase.EMPTY",
        test=TESTS + "test_group_does_not_form_until_every_voter_has_the_request",
    ),
    Mutant(
        why="a shard elects a leader before the request for its first start is used up",
        file=BOOTSTRAP,
        old="(all_prepared and self._history.may_start)",
        new="all_prepared",
        test=TESTS + "test_prepared_group_survives_a_restart_and_elects_only_after_the_second_request",
    ),
    Mutant(
        why="a delayed first start forms a shard that has lost its disks since",
        file="cluster/node/admin.py",
        old="if request.incarnation == self._node.settings.incarnation:",
        new="if True:",
        test="tests/node/test_lost_shard.py::test_first_start_reaches_only_the_process_that_the_command_has_seen",
    ),
    Mutant(
        why="a member with an empty disk votes before every voter has answered",
        file=BOOTSTRAP,
        old="is_new = all_answered and everyone",
        new="is_new = everyone",
        test=TESTS + "test_empty_member_does_not_vote_while_the_members_with_the_write_are_down",
    ),
    Mutant(
        why="a delayed answer from the first start counts after a disk is lost",
        file=BOOTSTRAP,
        old="if answer.incarnation != self._incarnation:",
        new="if False:",
        test=TESTS + "test_answers_from_the_first_start_do_not_count_after_a_disk_is_lost",
    ),
    Mutant(
        why="the first election does not wait until every voter has started",
        file=BOOTSTRAP,
        old="elif all_answered and not everyone & NOT_STARTED and",
        new="elif all_answered and",
        test=TESTS + "test_first_election_waits_until_every_voter_has_started",
    ),
    Mutant(
        why="a member starts before all are prepared, so that a crash can block the group for ever",
        file=BOOTSTRAP,
        old="all_prepared = all_answered and everyone == {BootstrapPhase.PREPARED}",
        new="all_prepared = all_answered",
        test=TESTS + "test_group_forms_despite_crashes_a_bad_network_and_one_member_that_loses_disks",
    ),
    Mutant(
        why="a shard that is known to have had data forms again, empty",
        file=BOOTSTRAP,
        old="if history.formed_before and not history.loss_accepted:",
        new="if False:",
        test=TESTS + "test_evidence_on_one_member_stops_the_group_until_the_loss_is_accepted",
    ),
    Mutant(
        why="a command starts a second copy of a supervised node that is down",
        file="cluster/operations/platform.py",
        old="self._refuse([node for node in missing if self.is_supervised(node)])",
        new="pass",
        test="tests/control/local/test_supervised_directory.py::test_no_command_starts_a_supervised_node_that_is_down",
    ),
)
