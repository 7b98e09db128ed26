"""Mutants of feature negotiation."""

from tests.mutants import Mutant

NODE = "tests/node/test_features.py::"
MUTANTS = (
    Mutant(
        why="an unreachable member is assumed to have every feature",
        file="cluster/node/features.py",
        old="else (node, feature) in self.recorded",
        new="else True",
        test=NODE + "test_restarted_node_assumes_nothing_about_an_unreachable_member",
    ),
    Mutant(
        why="a record is written that a learner cannot apply",
        file="cluster/node/records.py",
        old="membership.members",
        new="membership.voters",
        test=NODE + "test_record_waits_for_the_handshake_of_a_new_learner",
    ),
    Mutant(
        why="a log record with an unknown tag is skipped",
        file="cluster/node/records.py",
        old="if tag not in self._handlers:",
        new="if tag not in self._handlers:\n            return",
        test=NODE + "test_downgraded_node_stops_at_a_record_that_it_cannot_apply",
    ),
    Mutant(
        why="a node of an earlier release gets envelopes",
        file="cluster/node/gossip.py",
        old="if features.has(peer, Feature.ENVELOPES):",
        new="if True:",
        test=NODE + "test_peer_gets_only_the_encodings_and_tags_that_it_knows",
    ),
)
