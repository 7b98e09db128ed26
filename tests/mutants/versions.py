"""Mutants of the version number and of the record of a shard's version."""

from tests.mutants import Mutant

NODE = "tests/node/test_versions.py::"
MUTANTS = (
    Mutant(
        why="an unreachable member is assumed to have the leader's version",
        file="cluster/node/shard_version.py",
        old="context.peer_versions.get(peer, recorded)",
        new="context.peer_versions.get(peer, VERSION)",
        test=NODE + "test_restarted_nodes_keep_the_version_of_a_member_that_is_down",
    ),
    Mutant(
        why="a log record with an unknown tag is skipped",
        file="cluster/node/records.py",
        old="if tag not in self._handlers:",
        new="if tag not in self._handlers:\n            return",
        test=NODE + "test_committed_record_with_an_unknown_tag_is_not_skipped",
    ),
    Mutant(
        why="a router uses a node that is too old",
        file="cluster/front/commands/routes.py",
        old="version_of_report(fields)) < OLDEST_VERSION",
        new="version_of_report(fields)) < 0",
        test=NODE + "test_router_accepts_a_report_of_the_previous_release_and_refuses_an_older_one",
    ),
)
