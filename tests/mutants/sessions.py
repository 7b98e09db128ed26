"""Mutants of how a session handles transient errors and transactions."""

from tests.mutants import Mutant

DISPATCHER = "cluster/front/session/dispatcher.py"
TESTS = "tests/node/test_state_commands.py::"

MUTANTS = (
    Mutant(
        why="MULTI can time out, and the queued commands run one by one",
        file=DISPATCHER,
        old="if _takes_effect_anyway(command, transaction):",
        new='if name != "multi" and _takes_effect_anyway(command, transaction):',
        test=TESTS + "test_multi_takes_effect_before_the_engine_boots",
    ),
    Mutant(
        why="a transaction runs although its WATCH was refused",
        file="cluster/front/session/watch.py",
        old="return self.is_lost or bool(self._refused_keys)",
        new="return self.is_lost",
        test=TESTS + "test_exec_returns_null_after_a_refused_watch",
    ),
    Mutant(
        why="commands behind a refused SELECT run in the old database",
        file=DISPATCHER,
        old="        elif name in STATE_COMMANDS:\n",
        new="        elif False:\n",
        test=TESTS + "test_commands_behind_a_failed_state_change_are_refused",
    ),
    Mutant(
        why="a follower ignores that the leader refused a SELECT",
        file=DISPATCHER,
        old="count == len(self._replies) == 1 and is_transient(data):",
        new="False:",
        test=TESTS + "test_select_takes_effect_when_the_leader_refuses_it",
    ),
    Mutant(
        why="BUSY is cached as a denied permission",
        file="cluster/access/engine_users.py",
        old="    if is_transient(reply):\n        del rights[command]",
        new="    if False:\n        del rights[command]",
        test=TESTS + "test_busy_is_not_cached_as_a_denied_permission",
    ),
    Mutant(
        why="the node runs its commands of a transaction although EXEC returned null",
        file="cluster/front/session/after_exec.py",
        old='if data[:1] != b"*" or data.startswith(b"*-1"):',
        new='if data[:1] != b"*":',
        test="tests/node/test_transaction_subscriptions.py::test_subscription_depends_on_the_watched_key",
    ),
    Mutant(
        why="MULTI lets a user run a forbidden command that the node executes",
        file="cluster/front/session/transaction_commands.py",
        old=" or name in ASYNCHRONOUS",
        new="",
        test="tests/e2e/test_transaction_side_effects.py::test_transaction_does_not_bypass_permissions",
    ),
    Mutant(
        why="a node runs a change of the cluster before it has the primary's users",
        file="cluster/access/authority.py",
        old=" and self._context.users.access.version >= version",
        new="",
        test="tests/node/test_authority.py::test_change_that_waits_for_a_primary_is_checked_with_the_newest_users",
    ),
    Mutant(
        why="CONFIG SET is acknowledged before its commit",
        file="cluster/access/authority.py",
        old="if not changes.changes:",
        new="if True:",
        test="tests/node/test_authority.py::test_acknowledged_config_set_survives_an_immediate_crash",
    ),
    Mutant(
        why="a restarted node admits clients before it has caught up",
        file="cluster/access/authentication.py",
        old="return self.has_caught_up or ",
        new="return True or ",
        test="tests/node/test_authority.py::test_node_that_restarts_alone_admits_nobody_until_it_has_caught_up",
    ),
)
