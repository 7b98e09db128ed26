"""`node replace` and `replica` when they are interrupted, overlap, or meet dead members.

The commands and their directories are real, and the nodes run in memory.
"""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local import host_probe, rejoin
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import PolledStatus, describe
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.admin import NodeAdmin
from azimuth.cluster.operations import change_members
from azimuth.cluster.operations.change_members import read_members
from azimuth.cluster.operations.replace_node import replace_node, undo_replacement
from azimuth.cluster.operations.replicas import change_each, plan_change, undo_each
from azimuth.cluster.operations.scaling import scale_replicas
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.raft.messages import RecoveryRequest
from azimuth.cluster.shard.routing.member_change import AGREEMENT, Change, UnhealthyMembers
from azimuth.cluster.shard.routing.members import members_of
from azimuth.cluster.shard.routing.slot_ownership import Reservation, SlotRecord
from azimuth.cluster.system.config import ClusterConfig
from tests.support.node_world import Member, World
from tests.support.statuses import node_status

SHARD = "0001"
ONE, TWO, THREE, FOUR, FIVE, SIX = (f"0001-00{number}" for number in range(1, 7))


class Interrupted(Exception):
    """The end of a command's process."""


def interrupt():
    raise Interrupted


def is_committed(raft):
    return raft.membership_index <= raft.commit_index and not raft.membership.outgoing


class WorldAdmin(AdminClient):
    """An admin client for the nodes of a world. With `lacks_goal`, logs look like those of 0.6.0."""

    def __init__(self, world, lacks_goal):
        super().__init__(())
        self.world, self.lacks_goal = world, lacks_goal
        self.before_request = lambda: None
        self.reservation = None

    def learn(self, nodes): ...

    def layouts(self, names):
        return {}

    def slots(self, names):
        return {ONE: SimpleNamespace(record=SlotRecord(reservation=self.reservation).encode())}

    def statuses(self, names, **options):
        return {
            name: self._status(it.node)
            for name, it in self.world.members.items()
            if it.alive and name in names
        }

    def _status(self, node):
        raft, members = node.raft, node.roster.members(node.raft.membership)
        return node_status(
            cluster_id=node.topology.cluster_id,
            node=node.node_id,
            shard=SHARD,
            version="1",
            serving=node.replica.serving.value,
            raft_role=raft.role.value,
            term=raft.term,
            confirmed=raft.lease_valid(self.world.now),
            voters=sorted(raft.membership.voters),
            learners=sorted(raft.membership.learners),
            members=(replace(members, goal=None) if self.lacks_goal else members).encode(),
            members_committed=is_committed(raft),
            slots=map(str, node.shard.slots),
        )

    def call(self, name, method, request, timeout_s):
        self.before_request()
        service = NodeAdmin(self.world.members[name].node, None, None)
        return asyncio.run(getattr(service, method)(request))


class Operator(Launcher):
    """A copy of the cluster's directory, whose commands start and kill the nodes of a world."""

    def __init__(self, directory, world, lacks_goal):
        super().__init__(directory)
        self.world, self.client, self.deleted = world, WorldAdmin(world, lacks_goal), []
        self.before_start = lambda: None
        self.create(ClusterConfig(world.topology))

    def admin(self, **options):
        return nullcontext(self.client)

    def running(self):
        return {name: None for name, member in self.world.members.items() if member.alive}

    def start(self, nodes, *, are_logged=False):
        self.before_start()
        self.world.topology = self.topology
        self.world.journal_only |= {name for name in nodes if self.node(name).journal_only}
        for name in sorted({*nodes} - {*self.running()}):
            self.world.start(name)

    def kill(self, nodes):
        for name in nodes:
            self.world.crash(name)

    def delete_node(self, node):
        raft = self.world.primary().node.raft
        assert node not in raft.memberships.at(raft.commit_index)[1].members
        self.deleted.append(node)

    def run(self, command):
        match command.removeprefix("azimuth ").split():
            case ["node", "replace", node, *undo]:
                return (undo_replacement if undo else replace_node)(self, node, print)
            case ["replica", verb, shard, "--undo"]:
                return undo_each(self, [shard], 1 if verb == "add" else -1, print)
            case ["replica", verb, shard, *zone]:
                by = 1 if verb == "add" else -1
                return list(change_each(self, [shard], by, zone[-1] if zone else None, print, None))
        raise AssertionError(command)

    def run_until_goal_is_logged(self, command):
        self.before_start = interrupt
        with pytest.raises(Interrupted):
            self.run(command)
        self.before_start = lambda: None

    def pause_before_next_request(self, meanwhile):
        actions = [meanwhile]
        self.client.before_request = lambda: actions and actions.pop()()

    def status(self):
        return describe(
            self, PolledStatus(self.topology, {}, set(), self.client.statuses(self.node_ids()), {})
        )


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    def make(replicas=2, lacks_goal=False):
        """Return a world whose first node is the primary, and two operators."""
        world = World(replicas=replicas)
        world.converge()
        if (primary := world.primary()).id != ONE:
            world.run(100_000)
            primary.node.transfer(ONE)
            world.run_until(lambda: world.members[ONE].node.is_primary)
        world.run(100_000)
        for name in (f"0001-00{number}" for number in range(4, 9)):
            world.members.setdefault(name, Member(name))

        def sleep(waiter):
            assert world.now < 20_000_000, "the command does not end"
            world.run(20_000)

        monkeypatch.setattr(Waiter, "sleep", sleep)
        monkeypatch.setattr(host_probe, "port_is_free", lambda host, port: True)
        return world, Operator(tmp_path / "a", world, lacks_goal), Operator(tmp_path / "b", world, lacks_goal)

    return make


def members(world):
    return sorted(world.primary().node.raft.membership.members)


def apply(world, change):
    """Send `change` to the primary until it is complete, without any check by a command."""
    world.run_until(lambda: not world.members[ONE].node.member_changes.advance(change, can_serve=True))


RESULTS = {
    f"node replace {TWO}": [ONE, THREE, FOUR],
    "replica add 0001": [ONE, TWO, THREE, FOUR, FIVE],
    "replica remove 0001 --az az-b": [ONE, THREE, FOUR],
}


@pytest.mark.parametrize("action", ["finish", "undo"])
@pytest.mark.parametrize("command", RESULTS)
def test_another_directory_sees_an_interrupted_change_and_ends_it(cluster, command, action):
    world, first, second = cluster()
    first.run_until_goal_is_logged(command)
    (unfinished,) = second.status()["unfinished"]
    for other in [*sorted(RESULTS.keys() - {command}), f"node replace {THREE}"]:
        with pytest.raises(ConfigError, match=f"finish that with `{unfinished['finish']}`"):
            second.run(other)
    for operator in (second, first):  # the repetition only updates the first directory
        operator.run(unfinished[action])
        assert (
            operator.node_ids()
            == members(world)
            == (RESULTS[command] if action == "finish" else [ONE, TWO, THREE])
        )
        assert (operator.status()["verdict"], operator.status()["unfinished"]) == ("ok", [])


@pytest.mark.parametrize("is_logged", [False, True])
@pytest.mark.parametrize("command", RESULTS)
def test_change_without_a_reported_goal_is_resumed(cluster, command, is_logged):
    world, first, _ = cluster(lacks_goal=is_logged)
    if not is_logged:
        first.pause_before_next_request(interrupt)
    first.run_until_goal_is_logged(command)
    if is_logged:
        with pytest.raises(ConfigError, match="first finish that"):
            first.run("replica remove 0001 --az az-c")
    first.run(first.status()["unfinished"][0]["finish"])
    assert first.node_ids() == members(world) == RESULTS[command]


def test_paused_command_is_refused_after_another_has_changed_the_voters(cluster):
    world, first, second = cluster(replicas=3)
    first.pause_before_next_request(lambda: second.run(f"node replace {THREE}"))
    with pytest.raises(ConfigError, match="another command has changed the shard's voters"):
        first.run("replica remove 0001")
    assert members(world) == [ONE, TWO, FOUR, FIVE, SIX]
    assert not first.deleted and not first.status()["unfinished"]


def test_command_that_loses_the_race_for_an_id_leaves_its_directory_unchanged(cluster):
    _, first, second = cluster()
    before = first.config_path.read_text()
    first.pause_before_next_request(lambda: second.run_until_goal_is_logged(f"node replace {THREE}"))
    with pytest.raises(ConfigError, match=f"azimuth node replace {THREE}"):
        first.run(f"node replace {TWO}")
    assert first.config_path.read_text() == before and FOUR not in first.running()


def test_paused_undo_does_not_remove_nodes_that_have_become_voters(cluster):
    world, first, second = cluster()
    first.run_until_goal_is_logged("replica add 0001")
    first.pause_before_next_request(lambda: second.run("replica add 0001"))
    with pytest.raises(ConfigError, match="another command"):
        first.run("replica add 0001 --undo")
    assert len(members(world)) == 5 and not first.deleted


def test_paused_removal_fails_if_its_nodes_have_been_replaced(cluster):
    _, first, second = cluster(replicas=3)
    plan = plan_change(first, SHARD, -1, None)
    first.pause_before_next_request(lambda: [second.run(f"node replace {node}") for node in plan.goes])
    with pytest.raises(ConfigError, match="another command"):
        first.run("replica remove 0001")
    assert not first.status()["unfinished"]
    assert first.run("replica remove 0001")[0].replicas == 2


@pytest.mark.parametrize(
    "afterwards", [[], ["replica add 0001 --az az-b"]], ids=["alone", "other zone grows"]
)
def test_paused_addition_fails_if_its_node_has_become_a_replacement(cluster, afterwards):
    _, first, second = cluster(replicas=3)
    (journal,) = plan_change(first, SHARD, 1, "az-c").goes
    commands = (f"node replace {THREE}", f"node replace {journal}", *afterwards)
    first.pause_before_next_request(lambda: [second.run(command) for command in commands])
    with pytest.raises(ConfigError, match="another command"):
        first.run("replica add 0001 --az az-c")


def test_paused_undo_fails_if_the_new_nodes_have_become_voters_and_have_been_replaced(cluster):
    _, first, second = cluster()
    first.run_until_goal_is_logged("replica add 0001")
    commands = ("replica add 0001", f"node replace {FOUR}", f"node replace {FIVE}")
    first.pause_before_next_request(lambda: [second.run(command) for command in commands])
    with pytest.raises(ConfigError, match="another command"):
        first.run("replica add 0001 --undo")


def test_resumed_command_is_refused_if_the_number_of_replicas_has_changed_otherwise(cluster):
    _, first, second = cluster(replicas=3)
    first.pause_before_next_request(interrupt)
    first.run_until_goal_is_logged("replica remove 0001")
    second.run("replica add 0001")
    with pytest.raises(ConfigError, match="replicas of shard 0001 to 4"):
        first.run("replica remove 0001")
    assert first.run("replica remove 0001")[0].replicas == 3


@pytest.mark.parametrize("is_old_note", [False, True])
@pytest.mark.parametrize("zone", ["az-b", "az-c"])
def test_interrupted_addition_counts_only_for_its_zone(cluster, zone, is_old_note):
    _, first, second = cluster(replicas=0)
    first.run_until_goal_is_logged("replica add 0001 --az az-b")
    if is_old_note:
        first.note_begun("replica add 0001", {SHARD: 0})
    second.run("replica add 0001 --az az-b")
    assert [it["finish"] for it in first.status()["unfinished"]] == ["azimuth replica add 0001"]
    if zone != "az-b":
        with pytest.raises(ConfigError, match=f"in another zone than {zone}"):
            first.run(f"replica add 0001 --az {zone}")
    first.run(f"replica add 0001 --az {zone}")
    assert read_members(first, SHARD).count_engines(zone) == 1


def test_removal_that_an_earlier_release_began_counts_only_for_its_zone(cluster):
    _, first, second = cluster(replicas=2)
    first.note_begun("replica remove 0001", {SHARD: 2})
    second.run("replica remove 0001 --az az-b")
    with pytest.raises(ConfigError, match="in another zone than az-c"):
        first.run("replica remove 0001 --az az-c")


@pytest.mark.parametrize(("zone", "error"), [("az-c", "in another zone"), ("az-x", "no availability zone")])
def test_command_for_another_zone_keeps_the_progress_in_all_shards(cluster, monkeypatch, zone, error):
    _, first, second = cluster(replicas=0)
    second.run("replica add 0001 --az az-b")
    zones = {"0001 az-a": 1, "0001 az-b": 0, "0001 az-c": 0}
    first.note_begun("replica add 0001 0002", {SHARD: 0, "0002": 0, **zones})
    notes = first.load_notes()
    monkeypatch.setattr("azimuth.cluster.operations.replicas.check_shard", lambda _, shard: shard)
    with pytest.raises(ConfigError, match=error):
        list(change_each(first, [SHARD, "0002"], 1, zone, print, None))
    assert first.load_notes() == notes


def test_members_of_an_interrupted_removal_are_deleted_only_after_its_commit(cluster):
    world, first, _ = cluster(replicas=3)
    first.note_begun("replica remove 0001", {SHARD: 3})
    world.primary().node.member_changes.advance(plan_change(first, SHARD, -1, None), can_serve=True)
    first.run("replica remove 0001")
    assert first.deleted == [FOUR, FIVE]


def test_removal_with_two_dead_voters_is_refused_until_they_are_replaced(cluster):
    world, first, _ = cluster(replicas=3)
    first.kill([TWO, THREE])
    world.run(400_000)
    with pytest.raises(ConfigError, match=f"no majority while {TWO}, {THREE} cannot vote"):
        first.run("replica remove 0001")
    with pytest.raises(UnhealthyMembers):
        apply(world, Change([], [FOUR, FIVE]))
    for command in (f"node replace {TWO}", f"node replace {THREE}", "replica remove 0001"):
        first.run(command)
    assert world.client(world.primary()).call("SET", "key", 1) == b"OK"


def lose_successor(world, first):
    """Begin to replace the only engine, and kill the new node during the joint membership."""
    first.run_until_goal_is_logged(f"node replace {ONE}")
    first.start([FOUR])
    node = world.members[ONE].node
    change = Change([first.node(FOUR)], [ONE])
    world.run(500_000)
    world.run_until(lambda: node.member_changes.advance(change, can_serve=True) == AGREEMENT)
    world.crash(FOUR)
    world.run(2_000_000)
    assert node.raft.must_hand_over


@pytest.mark.parametrize("returns", [False, True])
def test_change_is_reverted_if_the_only_engine_that_would_stay_is_lost(cluster, returns):
    world, first, _ = cluster(replicas=0)
    lose_successor(world, first)
    if returns:
        world.start(FOUR)
    world.run_until(lambda: is_committed(world.primary().node.raft))
    assert members(world) == ([TWO, THREE, FOUR] if returns else [ONE, TWO, THREE])
    assert first.run(f"node replace {ONE}").node.id == (FOUR if returns else FIVE)
    assert first.node_ids() == members(world) and ONE not in members(world)


def test_command_waits_longer_for_a_revert_than_for_an_election(cluster, monkeypatch):
    world, first, _ = cluster(replicas=0)
    lose_successor(world, first)
    monkeypatch.setattr(first.clock, "monotonic", lambda: world.now / 1e6)
    monkeypatch.setattr(change_members, "LEADER_S", 1.0)
    assert first.run(f"node replace {ONE} --undo").id == FOUR
    assert first.node_ids() == [ONE, TWO, THREE]


def test_node_of_a_reverted_change_is_not_started(cluster):
    world, first, _ = cluster(replicas=0)
    lose_successor(world, first)
    world.run_until(lambda: is_committed(world.primary().node.raft))
    with pytest.raises(ConfigError, match=f"the addition of {FOUR} was cancelled"):
        rejoin.start(first, [FOUR])
    assert FOUR not in first.running()


def test_dead_replica_is_removed_first(cluster):
    _, first, _ = cluster()
    first.kill([TWO])
    first.run("replica remove 0001")
    assert first.deleted == [TWO]


def test_leader_waits_for_a_voter_that_has_reported_a_lost_disk(cluster):
    world, _, _ = cluster(replicas=3)
    node, change = world.primary().node, Change([], [FOUR, FIVE])
    node.raft.step(TWO, RecoveryRequest(node.raft.term, 7), world.now)
    assert node.member_changes.advance(change, can_serve=True) == "all members to respond"
    apply(world, change)


def test_status_is_degraded_by_an_unsafe_placement_unless_it_is_allowed(cluster):
    world, first, _ = cluster(replicas=3)
    apply(world, Change([], [THREE, FIVE], allow_unsafe_placement=True))
    assert first.status()["verdict"] == "degraded" and "without az-a only 1" in first.status()["reason"]
    with first.locked():
        first.change(replace(first.config, allow_unsafe_placement=True))
    assert first.status()["verdict"] == "ok"


def test_status_is_degraded_if_nodes_could_not_start_from_the_file(cluster):
    world, first, _ = cluster()
    with first.locked():
        first.change_nodes(SHARD, first.topology.nodes[:2])
    status = first.status()
    assert status["verdict"] == "degraded"
    assert f"lacks {THREE}" in status["reason"] and "could not start again" in status["reason"]
    with first.using_topology(world.topology):
        assert "could not start again" in first.status()["reason"]


def test_status_shows_a_committed_replacement_until_its_directory_is_updated(cluster):
    _, first, second = cluster()
    first.run_until_goal_is_logged(f"node replace {TWO}")
    second.run(f"node replace {TWO}")
    with first.using_topology(second.topology):
        (unfinished,) = first.status()["unfinished"]
        assert (unfinished["finish"], unfinished["undo"]) == (f"azimuth node replace {TWO}", None)
        assert first.run(unfinished["finish"]).node.id == FOUR
    assert (first.deleted, first.node_ids()) == ([TWO], [ONE, THREE, FOUR])


def test_command_that_ended_before_its_first_request_can_be_cancelled(cluster):
    world, first, _ = cluster(replicas=3)
    first.note_begun("replica remove 0001", {SHARD: 3})
    first.run(first.status()["unfinished"][0]["undo"])
    assert len(members(world)) == 5 and not first.status()["unfinished"]


@pytest.mark.parametrize(("option", "result"), [("--undo", [ONE, TWO, THREE]), ("", [ONE, THREE, FIVE])])
def test_change_can_end_after_another_shard_has_taken_the_address_of_its_new_node(cluster, option, result):
    world, first, second = cluster()
    first.run_until_goal_is_logged(f"node replace {TWO}")
    (shard,) = second.topology.shards
    other = replace(first.node(FOUR), id="0002-001", shard="0002", joining=False)
    with second.locked():
        second.change(replace(second.config, allow_unsafe_placement=True))
        second.change_shards([shard, replace(shard, id="0002", slots=(), nodes=(other,))])
    world.members[other.id] = Member(other.id)
    second.run(f"node replace {TWO} {option}")
    assert members(world) == result


@pytest.mark.parametrize("command", [f"node replace {TWO}", "replica add 0001"])
@pytest.mark.parametrize("is_concurrent", [False, True])
def test_new_node_does_not_start_at_an_address_that_another_shard_has_logged(cluster, command, is_concurrent):
    world, first, _ = cluster()
    last = first.node(THREE)
    other = replace(last, id="0002-001", shard="0002", port=last.port + 1, peer_port=last.peer_port + 1)

    def reserve():
        first.client.reservation = Reservation("0002", members_of([other]).encode())

    if is_concurrent:
        first.pause_before_next_request(reserve)
    else:
        reserve()
    first.run(command)
    assert members(world) == first.node_ids() and (FOUR in members(world)) != is_concurrent
    assert other.port not in {node.port for node in world.topology.nodes}
    assert not first.status()["unfinished"]


def test_scaling_cancels_an_opposite_change_only_on_request(cluster):
    _, first, second = cluster()
    first.run_until_goal_is_logged("replica add 0001")
    with pytest.raises(ConfigError, match="replica add"):
        scale_replicas(second, SHARD, 1, print)
    scale_replicas(second, SHARD, 1, print, cancel_opposite=True)
    assert sum(not node.journal_only for node in second.saved_topology.nodes) == 2


def test_scaling_counts_the_committed_members_and_not_those_in_an_outdated_file(cluster):
    world, first, second = cluster()
    scale_replicas(first, SHARD, 3, print)
    assert len(members(world)) == 5
    scale_replicas(second, SHARD, 2, print)
    assert len(members(world)) == 3
