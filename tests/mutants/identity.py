"""Mutants of the check of a node's identity, and of a router's recovery when it cannot serve."""

from tests.mutants import Mutant

ADDRESSES = "tests/router/test_addresses.py::"
BALANCED = ADDRESSES + "test_writes_count_once_if_every_connection_goes_through_a_load_balancer"
LOGINS = "tests/router/test_logins.py::"
MUTANTS = (
    Mutant(
        why="a node accepts a connection that is meant for another node of its cluster",
        file="cluster/front/forwarding/identity.py",
        old='OTHER_NODE if any(differs) else ""',
        new='""',
        test=BALANCED,
    ),
    Mutant(
        why="a follower does not check the identity of its leader",
        file="cluster/node/clients/follower_view.py",
        old="self.identity_of = context.identity_of",
        new='self.identity_of = lambda node: context.identity_of(node)._replace(cluster_id="", node="")',
        test="tests/router/test_follower_addresses.py",
    ),
    Mutant(
        why="a node runs the commands behind a refused AZIMUTH.EXPECT",
        file="cluster/front/session/dispatcher.py",
        old="WrongNode(mismatch).resp())\n            self._pipeline.close_when_drained()",
        new="WrongNode(mismatch).resp())",
        test=ADDRESSES + "test_node_runs_no_command_of_a_connection_that_expects_another",
    ),
    Mutant(
        why="a router whose cluster was replaced keeps running",
        file="cluster/router/poller.py",
        old="elif now_us - self._other_cluster_since_us >= OTHER_CLUSTER_US:",
        new="elif False:",
        test=ADDRESSES + "test_router_never_serves_another_cluster_and_says_that_it_must_be_restarted",
    ),
    Mutant(
        why="a router without a valid login keeps its clients, so that none logs in again",
        file="cluster/router/router.py",
        old="if self.poller.awaits_login and self.routes.lacks_primary:",
        new="if False:",
        test=LOGINS
        + "test_client_whose_login_has_become_invalid_is_disconnected_when_the_router_loses_a_shard",
    ),
    Mutant(
        why="the refusal of a node that is behind makes a login invalid",
        file="cluster/access/router/logins.py",
        old="if may_be_behind and self._next is not None:",
        new="if False:",
        test=LOGINS + "test_other_shard_accepts_logins_but_refuses_none_while_the_first_is_down",
    ),
)
