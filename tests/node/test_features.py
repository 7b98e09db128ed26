"""Feature negotiation between whole nodes: side messages and log records with mixed feature sets."""

import pytest

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.node import legacy
from azimuth.cluster.node.features import ALL_FEATURES, Feature, Handshake
from azimuth.cluster.raft.messages import Membership
from azimuth.cluster.shard.envelope import Envelope, decode_envelope
from azimuth.cluster.shard.routing.gossip import Gossip
from tests.support.node_world import Member, World, operator_settings

pytestmark = pytest.mark.nightly

SECOND = 1_000_000
TAG = Feature.CONFIRMATIONS  # stands for a feature with log records
RECORD = Envelope(TAG, b"body")


class RecordWorld(World):
    """A world whose nodes collect the log records of `TAG`, if they have that feature."""

    def __init__(self) -> None:
        self.applied: dict[str, list[bytes]] = {}
        super().__init__()

    def start(self, node_id) -> None:
        super().start(node_id)
        member, self.applied[node_id] = self.members[node_id], []
        member.node.clients.take_parameters({"timeout": "0", "hz": "10"})
        if TAG in member.features:
            member.node.records.add_handler(TAG, self.applied[node_id].append)

    def restart(self, member: Member, features: frozenset[Feature]) -> None:
        self.crash(member.id)
        member.features = features
        self.start(member.id)
        self.run(2 * SECOND)


def started() -> tuple[RecordWorld, Member, Member]:
    world = RecordWorld()
    leader = world.primary()
    world.converge()
    return world, leader, next(member for member in world.members.values() if member is not leader)


def all_have(world: World, member: Member, feature: Feature) -> bool:
    return member.node.features.all_have(world.members, feature)


def test_features_follow_the_last_handshake_and_outlast_a_lost_connection() -> None:
    world, leader, follower = started()
    world.crash(follower.id)
    world.run(5 * SECOND)
    assert all_have(world, leader, TAG)
    world.restart(follower, legacy.FEATURES_OF_0_3)
    assert not all_have(world, leader, TAG)
    world.restart(follower, ALL_FEATURES)
    assert all_have(world, leader, TAG)


def test_restarted_node_assumes_nothing_about_an_unreachable_member() -> None:
    world, leader, follower = started()
    world.crash(follower.id)
    world.restart(leader, ALL_FEATURES)
    assert not all_have(world, leader, TAG)
    assert leader.node.features.known_to_lack(world.members, TAG) == []


def test_unknown_feature_of_a_newer_peer_is_not_usable() -> None:
    _, leader, follower = started()
    leader.node.on_handshake(follower.id, Handshake((*follower.handshake.features, "later")))
    assert leader.node.features.has(follower.id, TAG) and not leader.node.features.has(follower.id, "later")


def test_features_of_a_peer_without_a_list_are_derived_from_its_gossip() -> None:
    _, leader, follower = started()
    node = leader.node

    def features_after(gossip: Gossip) -> set[Feature]:
        node.on_handshake(follower.id, legacy.HANDSHAKE)
        node.on_peer_messages(follower.id, [gossip])
        return {feature for feature in Feature if node.features.has(follower.id, feature)}

    assert features_after(Gossip((), settings=node.cluster_settings.update())) == legacy.FEATURES_OF_0_3
    assert features_after(Gossip(())) == set()


def test_peer_gets_only_the_encodings_and_tags_that_it_knows() -> None:
    world, leader, old = started()
    (other,) = (member for member in world.members.values() if member not in (leader, old))
    world.restart(old, legacy.FEATURES_OF_0_3)
    world.restart(other, ALL_FEATURES - {Feature.SCRIPTS, Feature.HEALTH})
    sent, deliver = {}, world.deliver

    def record(sender: Member, to: str, message: object) -> None:
        if sender is leader and isinstance(message, Gossip):
            sent[to] = message
        deliver(sender, to, message)

    world.deliver = record
    world.run_until(lambda: len(sent) == 2)
    assert sent[old.id].settings and sent[old.id].scripts and not sent[old.id].envelopes
    assert {tag for tag, _ in sent[other.id].envelopes} == {"settings", "memory", "modules"}
    assert not sent[other.id].settings and not sent[other.id].scripts


@pytest.mark.parametrize("primary_is_old", [False, True])
def test_side_messages_cross_between_releases(primary_is_old: bool) -> None:
    world, *_ = started()
    old = world.members["0001-001"]
    world.restart(old, legacy.FEATURES_OF_0_3)
    new = world.members["0001-002"]
    primary, replica = (old, new) if primary_is_old else (new, old)
    if world.primary() is not primary:
        world.primary().node.transfer(primary.id)
        world.run_until(lambda: primary.node.is_primary)
    world.converge()

    assert world.client(replica).call("CONFIG", "SET", "hz", "50") == b"OK"  # needs a confirmation
    assert operator_settings(primary.node.cluster_settings.values) == {"parameters.hz": "50"}
    replica.node.script_cache.add(b"script", is_loaded=True)
    replica.node.clients.parameters.memory.report(500)
    world.run_until(lambda: len(primary.node.script_cache) == 1)
    assert primary.node.clients.parameters.memory.smallest_reported(world.members) == (500, replica.id)


def test_side_message_with_an_unknown_tag_does_not_hide_the_others() -> None:
    _, leader, follower = started()
    envelopes = (Envelope("later", b"?"), Envelope(TAG, b"\xc1"), Envelope(Feature.MEMORY, b"500"))
    leader.node.on_peer_messages(follower.id, [Gossip((), envelopes=envelopes)])
    assert leader.node.clients.parameters.memory.smallest_reported([follower.id]) == (500, follower.id)


def test_record_is_written_only_if_all_members_have_its_feature() -> None:
    world, leader, follower = started()
    world.restart(follower, legacy.FEATURES_OF_0_3)
    assert leader.node.records.maybe_propose(RECORD) is None
    world.restart(follower, ALL_FEATURES)
    assert leader.node.records.maybe_propose(RECORD) is not None
    world.run(SECOND)
    world.restart(follower, ALL_FEATURES)
    assert list(world.applied.values()) == [[b"body"]] * 3
    assert world.client(leader).call("SET", "k", "v") == b"OK"
    world.converge()


def test_record_waits_for_the_handshake_of_a_new_learner() -> None:
    _, leader, _ = started()
    raft = leader.node.raft
    now = raft.membership
    raft.change_membership(Membership(now.voters, learners=frozenset({"0001-004"}), details=now.details))
    assert leader.node.records.maybe_propose(RECORD) is None
    leader.node.on_handshake("0001-004", leader.handshake)
    assert leader.node.records.maybe_propose(RECORD) is not None


def test_downgraded_node_stops_at_a_record_that_it_cannot_apply() -> None:
    world, leader, follower = started()
    world.crash(follower.id)
    index = leader.node.records.maybe_propose(RECORD)
    with pytest.raises(NewerFormat, match=f"entry {index} needs the feature 'confirmations'.*upgrade"):
        world.restart(follower, ALL_FEATURES - {TAG})
    assert follower.node.replica.stream.index < index


def test_encoding_of_an_envelope_is_fixed() -> None:
    assert Envelope(Feature.MEMORY, b"5").encode() == b"\x92\xa6memory\xc4\x015"
    assert decode_envelope(b"\x92\xa6memory\xc4\x015") == ("memory", b"5")


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x01", b"\x92\x01\x02", b"\x92\xa1a", b"\x81\x90\x01"])
def test_malformed_envelope_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError):
        decode_envelope(data)
