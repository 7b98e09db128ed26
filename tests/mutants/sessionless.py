"""Bugs in the admission and the logins of clients without a session."""

from tests.mutants import Mutant

TESTS = "tests/native/test_sessionless.py::"

MUTANTS = (
    Mutant(
        why="C runs the commands of a client that has not logged in",
        file="cluster/native/c/dispatch.c",
        old=" || client->needs_login)",
        new=")",
        test=TESTS + "test_client_that_has_not_logged_in_may_run_nothing",
    ),
    Mutant(
        why="a client without a session gets no ticket before its password changes",
        file="cluster/node/node.py",
        old="        self.clients.before_users_change()\n",
        new="",
        test=TESTS + "test_login_outlasts_a_change_of_the_password_and_a_failover_of_a_plain_cluster",
    ),
    Mutant(
        why="the client of a deleted user stays connected if it has no session",
        file="cluster/node/clients/manager.py",
        old="all_clients or not users.may_stay(client.user)",
        new="all_clients",
        test=TESTS + "test_client_of_a_deleted_user_is_disconnected",
    ),
)
