"""Cluster-wide settings on whole nodes: commands, CONFIG SET and returning nodes."""

import msgpack
import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.errors import NotLeader
from azimuth.cluster.node.settings import Proposal, SettingsConflict
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.shard.envelope import Envelope, Tag
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.shard.settings import decode_record
from tests.support.node_world import Member, World, operator_settings, text_code

pytestmark = pytest.mark.nightly

SECOND = 1_000_000
DEFAULTS = {"timeout": "0", "hz": "10"}


def started(**options: int) -> tuple[World, Member]:
    world = World(**options)
    for shard in world.topology.shards:
        world.primary(shard.id)
    for member in world.members.values():
        member.node.clients.take_parameters(DEFAULTS)
    return world, leader_of(world)


def leader_of(world: World, but: str = "") -> Member:
    leader = world.primary(but=but)
    world.run_until(lambda: leader.node.cluster_settings.accepts_changes)
    return leader


def propose(leader: Member, changes: dict[str, str | None]) -> Proposal:
    settings = leader.node.cluster_settings
    return settings.propose(changes, {name: settings.record.version(name) for name in changes})


def wait_for_values(world: World, values: dict[str, str]) -> None:
    alive = [member for member in world.members.values() if member.alive]
    world.run_until(
        lambda: all(operator_settings(member.node.cluster_settings.values) == values for member in alive)
    )


def restart_all(world: World, shard: str = "") -> None:
    """Crash all nodes and start those of `shard` again. These nodes keep nothing but their logs."""
    for node in world.members:
        world.crash(node)
    for node in world.members:
        if node.startswith(shard):
            world.start(node)


def test_change_reaches_all_nodes_and_outlives_the_shard_that_made_it() -> None:
    world, leader = started(shards=2, replicas=1)
    assert world.journal_only
    propose(leader, {"network.allow": "10.0.0.0/8"})
    wait_for_values(world, {"network.allow": "10.0.0.0/8"})
    world.run(SECOND)
    restart_all(world, "0002")
    wait_for_values(world, {"network.allow": "10.0.0.0/8"})


def test_only_the_first_shards_leader_accepts_commands() -> None:
    world, leader = started(shards=2)
    for member in world.members.values():
        if member is not leader:
            with pytest.raises(NotLeader):
                propose(member, {"a": "1"})


def test_second_of_two_concurrent_commands_must_read_again() -> None:
    world, leader = started()
    settings = leader.node.cluster_settings
    seen = {"a": settings.record.version("a")}
    first = settings.propose({"a": "1"}, seen)
    with pytest.raises(SettingsConflict):
        settings.propose({"a": "2"}, seen)
    world.run_until(lambda: first.is_committed)
    with pytest.raises(SettingsConflict):
        settings.propose({"a": "2"}, seen)


def test_command_supersedes_the_change_that_it_has_read_from_a_node_that_is_cut_off() -> None:
    world, leader = started()
    away = next(member for member in world.members.values() if member is not leader)
    world.isolate(away.id)
    for value in "123":
        away.node.cluster_settings.set({"a": value})
    leader.node.cluster_settings.propose({"a": "3 4"}, {"a": away.node.cluster_settings.record.version("a")})
    world.heal()
    wait_for_values(world, {"a": "3 4"})


def test_command_without_a_majority_takes_no_effect() -> None:
    world, leader = started()
    world.isolate(leader.id)
    lost = propose(leader, {"a": "lost"})
    propose(leader_of(world, but=leader.id), {"b": "kept"})
    world.heal()
    wait_for_values(world, {"b": "kept"})
    world.run(2 * SECOND)
    assert not lost.is_committed and operator_settings(leader.node.cluster_settings.values) == {"b": "kept"}


def test_new_leader_accepts_commands_only_after_it_has_applied_the_earlier_ones() -> None:
    world, leader = started()
    committed = propose(leader, {"a": "1"})
    world.run_until(lambda: committed.is_committed)
    restart_all(world)
    nodes = [member.node.cluster_settings for member in world.members.values()]
    world.run_until(lambda: any(settings.accepts_changes for settings in nodes))
    assert [operator_settings(settings.values) for settings in nodes if settings.accepts_changes] == [
        {"a": "1"}
    ]


def test_config_set_survives_a_restart_of_all_nodes() -> None:
    world, _ = started(shards=2)
    primary = world.primary("0002")
    replica = next(it for it in world.members.values() if it.id.startswith("0002") and it is not primary)
    assert world.client(replica).call("CONFIG", "SET", "timeout", 300) == b"OK"
    wait_for_values(world, {"parameters.timeout": "300"})
    world.run(SECOND)
    restart_all(world)
    primary = world.primary()
    primary.node.clients.take_parameters(DEFAULTS)
    world.run(SECOND)
    assert primary.node.clients.parameters.values == {"timeout": "300", "hz": "10"}


def test_edit_of_one_file_applies_without_a_majority_and_spreads_afterwards() -> None:
    world, leader = started()
    assert world.client(leader).call("CONFIG", "SET", "hz", 20, "timeout", 5) == b"OK"
    wait_for_values(world, {"parameters.hz": "20", "parameters.timeout": "5"})
    world.isolate(leader.id)
    leader.node.cluster_settings.read_file({"parameters.hz": "30"}, lambda name: True, edited_ms=0)
    assert leader.node.clients.parameters.values == {"timeout": "5", "hz": "30"}
    world.run(SECOND)
    world.heal()
    wait_for_values(world, {"parameters.hz": "30", "parameters.timeout": "5"})


def test_restarted_node_is_current_only_when_it_has_the_changes_that_it_missed() -> None:
    world, leader = started(shards=2)
    away = [node for node in world.members if node.startswith("0002")][:1]
    world.crash(away[0])
    propose(leader, {"a": "1"})
    wait_for_values(world, {"a": "1"})
    world.isolate(away[0])
    world.start(away[0])
    settings = world.members[away[0]].node.cluster_settings
    world.run(SECOND)
    assert not settings.is_current
    world.heal()
    settings.ask_peers()
    world.run_until(lambda: settings.is_current)
    assert operator_settings(settings.values) == {"a": "1"}


def test_settled_cluster_appends_nothing_more() -> None:
    world, leader = started(shards=2)
    propose(leader, {"a": "1"})
    world.run(2 * SECOND)
    before = [member.node.raft.last_index for member in world.members.values()]
    world.run(5 * SECOND)
    assert [member.node.raft.last_index for member in world.members.values()] == before


def test_change_is_logged_as_a_noop_entry() -> None:
    _, leader = started()
    proposal = propose(leader, {"a": "1"})
    (entry,) = leader.node.raft.entries(proposal.index, proposal.index, 1)
    assert entry.kind is EntryKind.NOOP


def test_gossip_that_is_not_understood_is_ignored() -> None:
    world, leader = started()
    for data in (b"\xc1", b"\x01", b"\x90", b"\x80", b"\x94\xc4\x00\xc2\xc2\xc4\x01\x02"):
        leader.node.on_peer_messages(
            max(world.members), [Gossip((), envelopes=(Envelope(Tag.SETTINGS, data),))]
        )
    assert operator_settings(leader.node.cluster_settings.values) == {}


def test_user_whose_new_rules_the_engine_rejects_loses_the_old_ones_and_is_reported() -> None:
    world, leader = started()

    def set_rules(version: int, rules: str) -> None:
        leader.node.user_log.propose(Access(version, {"default": User("default", rules)}))
        world.run(SECOND)

    set_rules(1, "~* +@all")
    client = world.client(leader)
    assert client.call("SET", "k", 1) == b"OK"
    set_rules(2, "~* +get +command-of-a-newer-engine")
    assert text_code(client.call("SET", "k", 2)) == "NOPERM"
    (problem,) = leader.node.users.problems()
    assert "user default" in problem and "command-of-a-newer-engine" in problem
    set_rules(3, "~* +get")
    assert (client.call("GET", "k"), leader.node.users.problems()) == (b"1", [])


def record_sent_changes(world: World) -> list[tuple[str, str]]:
    """Return a list that gets the receiver and the name of each change that gossip carries from now on."""
    sent, deliver = [], world.deliver

    def record_and_deliver(sender, to, message):
        for tag, body in getattr(message, "envelopes", ()):
            if tag == Tag.SETTINGS and (record := msgpack.unpackb(body)[3]):
                sent.extend((to, name) for name in decode_record(record).changes)
        deliver(sender, to, message)

    world.deliver = record_and_deliver
    return sent


def test_gossip_carries_only_the_changes_that_a_peer_lacks() -> None:
    world, leader = started(shards=3)
    old = {f"old{number}": "1" for number in range(20)}
    propose(leader, old)
    world.run(5 * SECOND)
    sent = record_sent_changes(world)
    propose(leader, {"sent": "1"})
    for shard in ("0002", "0003"):
        settings = world.primary(shard).node.cluster_settings
        settings.merge(settings.record.successors({shard: "1"}, 1))
    wait_for_values(world, old | {"sent": "1", "0002": "1", "0003": "1"})
    assert {name for _, name in sent} == {"sent", "0002", "0003"}


def test_peer_that_sends_its_whole_record_gets_only_what_it_lacks() -> None:
    """Release 0.7.0 replies in that way to another digest, and knows no ids of changes."""
    world, leader = started()
    settings, peer = leader.node.cluster_settings, next(it for it in world.members if it != leader.id)
    settings.set({"both": "1"})
    theirs = settings.record.merged(settings.record.successors({"theirs": "1"}, 1))
    settings.set({"ours": "1"})
    sent = record_sent_changes(world)
    settings.on_update(peer, msgpack.packb([theirs.digest, True, False, theirs.encode()]))
    assert sent == [(peer, "ours")] and settings.values["theirs"] == "1"
