"""Bugs in the admission and the logins of clients without a session."""

from tests.mutants import Mutant

TESTS = "tests/native/test_sessionless.py::"
AT_ROUTER = "tests/router/test_sessionless.py::"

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
        file="cluster/access/user_log.py",
        old="        self._grant_missing_tickets()\n        if self._users.learn",
        new="        if self._users.learn",
        test=TESTS + "test_login_between_the_proposal_and_the_commit_of_a_new_password_outlasts_a_failover",
    ),
    Mutant(
        why="the client of a deleted user stays connected if it has no session",
        file="cluster/access/user_log.py",
        old="all_clients or record.state.user in ended",
        new="all_clients",
        test=TESTS + "test_client_of_a_deleted_user_is_disconnected",
    ),
    Mutant(
        why="a pipelined opening that arrives after its settlement runs its write a second time",
        file="cluster/node/settlement/service.py",
        old="        self.opening_epoch += 1\n",
        new="",
        test=AT_ROUTER + "test_opening_that_arrives_after_its_settlement_is_refused",
    ),
    Mutant(
        why="the commands behind a refused opening run as the user `default`",
        file="cluster/front/session/dispatcher.py",
        old="self.reject(error)\n                self._pipeline.close_when_drained()",
        new="self.reject(error)",
        test=AT_ROUTER + "test_node_runs_no_command_behind_a_refused_pipelined_opening",
    ),
    Mutant(
        why="a router repeats a login after its password has changed",
        file="cluster/router/native_clients.py",
        old="            self._sessionless.forget_decisions()\n",
        new="",
        test=AT_ROUTER + "test_remembered_login_ends_with_its_password_but_its_client_stays[plain]",
    ),
    Mutant(
        why="a router repeats a login after its lease has ended",
        file="cluster/native/c/reply_cache.c",
        old="now_us() >= front->admission.login_lease_end_us",
        new="false",
        test=AT_ROUTER + "test_old_password_is_refused_once_its_change_is_acknowledged",
    ),
    Mutant(
        why="a change of users is acknowledged during a login lease",
        file="cluster/node/router_leases.py",
        old="self._has_granted_login_lease = True",
        new="pass",
        test=AT_ROUTER + "test_old_password_is_refused_once_its_change_is_acknowledged",
    ),
)
