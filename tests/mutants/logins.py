"""Bugs in the tickets that let a login outlast its password, and in their limits."""

from tests.mutants import ROUTER_TESTS, Mutant

TESTS = "tests/router/test_tickets.py::"
SERVICE, COMMANDS = "cluster/access/tickets/service.py", "cluster/access/tickets/commands.py"
REVOCATIONS = "cluster/access/tickets/revocations.py"

MUTANTS = (
    Mutant(
        why="a forwarder logs in with the client's password instead of its ticket",
        file="cluster/forwarder/handshake.py",
        old='[RESUME, ticket] if ticket else [b"AUTH"]',
        new='[b"AUTH"]',
        test=ROUTER_TESTS + "test_login_outlasts_changes_of_its_password[sharded]",
    ),
    Mutant(
        why="a valid password replaces a revoked ticket",
        file=COMMANDS,
        old="if validity is Validity.ENDED:",
        new="if False:",
        test=TESTS + "test_killed_client_is_ended_on_all_shards_although_its_password_is_valid",
    ),
    Mutant(
        why="a ticket is valid again when its user is created again",
        file=REVOCATIONS,
        old="self._admitted_since.get(user, next_version)",
        new="0",
        test=TESTS + "test_removal_of_the_user_ends_its_logins_also_at_a_shard_that_has_missed_it",
    ),
    Mutant(
        why="a node that may be behind issues tickets",
        file=SERVICE,
        old="elif not self._has_current_users:",
        new="elif False:",
        test=TESTS + "test_primary_without_a_lease_issues_tickets_after_a_confirmation",
    ),
    Mutant(
        why="a follower makes a ticket without a confirmation of its users",
        file=SERVICE,
        old="        if self._has_current_users:\n            self._grant_if_accepted(session)",
        new="        if True:\n            self._grant_if_accepted(session)",
        test=TESTS + "test_follower_that_is_cut_off_makes_no_ticket_from_an_old_password",
    ),
    Mutant(
        why="a ticket lasts as long without the renewal secret as with it",
        file=SERVICE,
        old="(LIFETIME_MS if secret is None else RENEWABLE_MS)",
        new="RENEWABLE_MS",
        test=TESTS + "test_ticket_expires_and_only_the_routers_secret_renews_it",
    ),
)
