"""Bugs in the claims of drains and restarts, and commands that report a goal that is not reached."""

from tests.mutants import MAINTENANCE_TESTS, Mutant

MUTANTS = (
    Mutant(
        why="two drains or restarts stop nodes of one shard at once",
        file="cluster/operations/maintenance.py",
        old="others = [it for it in claims if not (wanted.node and it.node and it.owner == wanted.owner)]",
        new="others = []",
        test=MAINTENANCE_TESTS + "test_two_drains_at_once_leave_a_majority",
    ),
    Mutant(
        why="a drained zone counts as up while its supervised nodes run",
        file="cluster/operations/drain.py",
        old="if not change.left:",
        new="if True:",
        test=MAINTENANCE_TESTS + "test_drained_zone_counts_as_down_while_its_supervised_nodes_run",
        not_swept="random runs have no supervised nodes",
    ),
    Mutant(
        why="an undrain ends the claim of a command that still runs",
        file="cluster/operations/maintenance.py",
        old='not (force or claim.owner in ("", platform.owner))',
        new="False",
        test=MAINTENANCE_TESTS + "test_undrain_leaves_the_claim_of_a_command_that_still_runs",
        not_swept="three commands must meet while the first is paused",
    ),
    Mutant(
        why="a rollout releases its claim while the evicted pod still serves",
        file="cluster/control/kubernetes/rollout.py",
        old="it.node not in replacing and ",
        new="",
        test=MAINTENANCE_TESTS
        + "test_rollout_holds_its_claim_while_the_evicted_pod_serves_and_the_next_one_ends_it",
        not_swept="random runs have no rollout",
    ),
    Mutant(
        why="an upgrade succeeds without the nodes that `shard add` has reserved",
        file="cluster/operations/topology_refresh.py",
        old="for node in reserved:",
        new="for node in reserved[:0]:",
        test=MAINTENANCE_TESTS + "test_upgrade_fails_while_another_directory_has_reserved_nodes",
        not_swept="few runs have both commands, and the reservation must last for a whole upgrade",
    ),
    Mutant(
        why="a change of users succeeds although a node lacks it",
        file="cli/security/users.py",
        old="raise click.exceptions.Exit(EXIT_PENDING)",
        new="pass",
        test="tests/cli/security/test_users.py",
    ),
    Mutant(
        why="repeating an unverified promotion succeeds",
        file="cli/cluster/replication.py",
        old="result.was_needed or PROMOTION in",
        new="result.was_needed or None in",
        test="tests/cli/test_promotion_exit_code.py",
    ),
    Mutant(
        why="`keys status` succeeds while a node writes clear text",
        file="cluster/control/operations/keys.py",
        old="problems.append(NOT_ENCRYPTED)",
        new="pass",
        test="tests/e2e/test_supervised.py::test_supervised_nodes_are_encrypted_one_after_the_other",
    ),
)
