"""Test the simulated operators: they run the real commands, and their checks can fail."""

from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from azimuth.cluster.archive.session import Session
from azimuth.cluster.archive.writer import ShardWriter
from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations import drain, failover, replace_node, shards
from azimuth.cluster.operations.find_unfinished import unfinished_operations
from azimuth.cluster.operations.replicas import change_replicas
from azimuth.cluster.operations.shards import add_shard, remove_shard
from azimuth.cluster.raft.membership import encode_membership
from azimuth.cluster.raft.messages import Entry, EntryKind, Membership
from azimuth.cluster.runtime.net.codec import decode_message, encode_message
from azimuth.cluster.shard.routing.members import Members
from azimuth.cluster.shard.routing.slot_ownership import Awaited
from azimuth.cluster.sim import replay
from azimuth.cluster.sim.faults.swarm import draw_config
from azimuth.cluster.sim.kernel.config import PlannedCommand, PlannedFault
from azimuth.cluster.sim.kernel.network import Network
from azimuth.cluster.sim.machine.process import Ending
from azimuth.cluster.sim.operators.choices import COMMANDS
from azimuth.cluster.sim.operators.commands import run_move, run_upgrade
from azimuth.cluster.sim.operators.draw import has_operators
from azimuth.cluster.sim.operators.meetings import never_met
from azimuth.cluster.sim.operators.platform import Directory, SimPlatform
from azimuth.cluster.sim.operators.runner import ignore
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.slot_moves.context import SlotLedger
from azimuth.cluster.slot_moves.operations.cancel_moves import cancel_moves
from tests.sim.regressions.stage import SECOND
from tests.sim.small_cluster import SMALL, booted


def run(*kinds, **changes):
    commands = tuple(PlannedCommand(0, kind, 1) for kind in kinds)
    return Simulation(replace(SMALL, commands=commands, **changes)).run()


@pytest.mark.ci
def test_shard_is_added_gets_slots_returns_them_and_is_removed_deterministically():
    first, second = (run("shard add", "slots move", "undo", "shard remove") for _ in range(2))
    assert first.violations == [] and first.trace_hash == second.trace_hash
    assert (first.marks["succeeded:slots move"], first.marks["succeeded:shard remove"]) == (4, 1)
    missing = never_met(first.marks)["operations"]
    assert ("shard add", "slots move") not in missing and ("failover", "slots move") in missing


@pytest.mark.ci
def test_two_voters_that_have_lost_their_disks_together_recover_without_an_operator():
    faults = tuple(PlannedFault(0, "wipe", pick, SECOND // 10) for pick in (0.0, 0.9))
    sim = Simulation(replace(SMALL, commands=(PlannedCommand(0, "failover", 1),), replicas=4, faults=faults))
    outcome = sim.run()
    assert outcome.violations == []
    assert outcome.marks["disk_lost"] == 2 and "succeeded:node replace" not in outcome.marks
    assert sim.go(5 * SECOND, lambda: not any(it.node.raft.recovering for it in sim.members_of("0001")))


def test_cancelled_learner_without_a_goal_is_no_member():
    sim = Simulation(SMALL)
    (shard,) = sim.topology.shards
    voters = frozenset(node.id for node in shard.nodes)
    learner = replace(shard.nodes[0], id="0001-004", port=7100)

    def commit(*learners):
        details = Members((*shard.nodes, *learners), 4).encode()
        members = Membership(voters, learners=frozenset(it.id for it in learners), details=details)
        sim.safety.on_committed.notify(
            shard.id, Entry(1, 1, EntryKind.MEMBERSHIP, encode_membership(members))
        )

    commit(learner)
    machine = sim.add_member(learner)
    commit()
    assert machine not in sim.machines_in_order and sim.removed == {learner.id}


def refuse(*arguments):
    raise AzimuthError("refused")


@pytest.mark.parametrize(
    ("command", "invariant"),
    [
        (lambda platform, node, _: platform.delete_node(node), 30),
        (lambda platform, node, _: platform.stop(platform.node_ids()[:2]), 32),
        (lambda platform, node, _: None, 36),
        (refuse, 37),
    ],
)
def test_wrong_command_breaks_an_invariant(monkeypatch, command, invariant):
    monkeypatch.setattr(replace_node, "replace_node", command)
    assert f"({invariant})" in run("node replace").violations[0].text


@pytest.mark.ci
@pytest.mark.parametrize(
    ("guard", "result", "changes", "text"),
    [
        ("shard.routing.member_change._check_placement", None, {}, "acts on a request"),
        ("shard.routing.member_change._check_id", None, {}, "same id"),
        ("node.history.HistoryLog.maybe_store", True, {"shards": 2}, "sends functions"),
        ("node.shard_changes.check_has_no_slots", None, {"shards": 2, "seed": 2}, "closed with slots"),
    ],
)
def test_missing_guard_of_a_node_breaks_an_invariant(monkeypatch, guard, result, changes, text):
    monkeypatch.setattr(f"azimuth.cluster.{guard}", lambda *arguments, **options: result)
    assert text in run("function load", *["node replace"] * 5, **changes).violations[0].text


def test_killed_command_releases_its_lock_and_changes_nothing_more():
    def command(platform):
        with platform.locked():
            try:
                platform.clock.sleep(60)
            finally:
                platform.store_notes({"late": {}})

    sim = Simulation(SMALL)
    job, directory = sim.operators.run("test", command), sim.operators.directory
    assert sim.go(SECOND, lambda: directory.is_locked)
    job.kill()
    assert (directory.is_locked, directory.notes, job.is_done) == (False, {}, False)


def test_half_of_the_seeds_have_operations_and_every_command_is_drawn():
    runs, planned = (
        [draw_config(seed) for seed in range(100)],
        ("move_slots", "empty_shard", "replace", "replace_several"),
    )
    assert sum(bool(it.commands) or any(fault.kind in planned for fault in it.faults) for it in runs) >= 50
    assert {command.kind for it in runs for command in it.commands} >= {*COMMANDS}
    config = next(it for it in runs if it.commands)
    assert replay.load(replay.dump(config, "azimuth"), "file") == (config, "azimuth")


def test_seeds_plan_every_fault_at_every_phase_and_unrelated_commands_and_an_archive():
    runs = [draw_config(seed) for seed in filter(has_operators, range(1000))]
    planned = {f"phase:{fault.phase}:{fault.kind}" for it in runs for fault in it.faults}
    assert never_met(planned)["phases_and_faults"] == []
    assert any(it.archive and it.varies_archive and "slots" in it.plot for it in runs)
    beside_moves = {command.kind for it in runs if it.plot == "operators (slots)" for command in it.commands}
    assert beside_moves >= {"upgrade", "replica add", "function load"}


@pytest.mark.ci
def test_loss_of_a_shard_is_accepted_although_a_node_is_killed_at_the_request():
    fault = PlannedFault(0, "kill", 0.5, SECOND // 10, phase="AcceptLoss")
    outcome = run("failover", shards=2, starts_empty=True, loses_a_shard=True, faults=(fault,))
    assert outcome.violations == []
    assert outcome.marks["phase:AcceptLoss:kill"] == 1 and outcome.marks["succeeded:shard accept-loss"]


def first_error(job, sim):
    assert sim.go(30 * SECOND, lambda: job.is_done or job.error)
    return job.error


@pytest.mark.ci
def test_move_does_not_succeed_because_an_outdated_node_says_that_the_slot_is_in_place():
    sim = booted(shards=2)
    *others, outdated = sim.machines_in_order
    sim.go(SECOND)
    sim.faults.isolate([outdated])
    assert not first_error(sim.planned.move([SlotRange(0, 0)], "0002"), sim)
    sim.faults.kill(others, lose_unsynced=False)
    assert "no primary to confirm" in first_error(sim.planned.move([SlotRange(0, 0)], "0001"), sim)


@pytest.mark.ci
def test_cancellation_ends_a_command_that_is_suspended_before_its_request():
    def move(platform):
        platform.process.on_change.add(lambda number: platform.clock.sleep(1))
        run_move([SlotRange(0, 0)], "0002", 0, platform)

    sim = booted(shards=2)
    sim.go(SECOND)
    job = sim.operators.run("slots move", move)
    sim.go(SECOND // 2)
    assert not first_error(sim.operators.run("slots cancel", cancel_moves), sim)
    assert "was cancelled" in first_error(job, sim)
    moves = sim.primary_of("0001").node.inner.moves
    assert (moves.export, moves.last) == (None, None)
    assert sim.go(30 * SECOND, lambda: job.is_done)  # a new command is not affected


@pytest.mark.ci
def test_shard_can_be_added_after_another_directory_has_cancelled_an_addition():
    sim = booted()
    other = Directory("other", sim.topology)
    job = sim.operators.run("shard add", lambda it: add_shard(it, ignore))
    assert sim.go(5 * SECOND, lambda: "0002" in sim.shards)
    job.kill()
    assert not first_error(
        sim.operators.run("shard remove", lambda it: remove_shard(it, "0002", ignore), other), sim
    )
    assert not first_error(sim.operators.run("shard add", lambda it: add_shard(it, ignore)), sim)
    assert sim.shards == ["0001", "0003"]
    other.notes = {"replica add 0003": {"0003": 1}}  # from a command that was killed before it saved the file
    assert not first_error(sim.operators.run("replica add", lambda it: it.node("0003-001"), other), sim)


def with_recovering_replicas():
    """Return a cluster of five members, and two that have lost their disks and get no answer from each
    other."""
    sim = booted(replicas=4, primaries_return_after_us=0)
    lost = [it for it in sim.machines_in_order if not it.node.leads][:2]
    for machine in lost:
        machine.is_stopped = True
        machine.end(Ending.POWER)
        machine.wipe()
    sim.faults.cut(lost, lost)
    sim.start_stopped_members()
    sim.go(3 * SECOND)
    assert all(it.node.raft.recovering for it in lost)
    return sim, lost


@pytest.mark.ci
def test_failover_does_not_choose_a_replica_that_may_not_campaign():
    sim, lost = with_recovering_replicas()
    old = sim.primary_of("0001")
    job = sim.operators.run("failover", lambda it: failover.fail_over(it, it.admin(), "0001", ignore))
    assert not first_error(job, sim) and sim.primary_of("0001") not in (old, *lost)


@pytest.mark.ci
def test_failover_to_a_replica_that_may_not_campaign_names_the_cause(monkeypatch):
    monkeypatch.setattr(failover, "READY_S", 1.0)
    sim, (to, _) = with_recovering_replicas()
    job = sim.operators.run("failover", lambda it: failover.fail_over(it, it.admin(), "0001", ignore, to.id))
    assert f"{to.id} is replica and may not vote yet" in first_error(job, sim)


@pytest.mark.ci
def test_automatic_handover_does_not_choose_a_replica_that_may_not_campaign():
    sim, lost = with_recovering_replicas()
    primary = sim.primary_of("0001")
    replicas = [it for it in sim.machines_in_order if it is not primary]
    assert [it for it in replicas if not primary.node.inner.health.is_fit_to_lead(it.id)] == lost


def replace_from_another_directory(sim, node):
    other = Directory("other", sim.topology)
    job = sim.operators.run("node replace", lambda it: replace_node.replace_node(it, node, ignore), other)
    assert not first_error(job, sim)


@pytest.mark.ci
def test_drain_stops_a_node_that_another_directory_added_while_it_waited_for_the_lock():
    sim = booted(replicas=2, primaries_return_after_us=0)
    sim.operators.directory.is_locked = True
    job = sim.operators.run("az drain", lambda it: drain.drain(it, "az-a", ignore))
    replace_from_another_directory(sim, "0001-001")
    sim.operators.directory.is_locked = False
    assert not first_error(job, sim) and not sim.machines["0001-004"].alive


@pytest.mark.ci
def test_drain_fails_if_another_directory_adds_a_node_to_its_zone_meanwhile():
    def drain_slowly(platform):
        def wait_for_the_addition(text):
            while "stopping" in text and not replaced:
                platform.clock.sleep(0.1)

        drain.drain(platform, "az-a", wait_for_the_addition)

    sim, replaced = booted(replicas=2, primaries_return_after_us=0), False
    job = sim.operators.run("az drain", drain_slowly)
    sim.go(2 * SECOND)
    replace_from_another_directory(sim, "0001-001")
    replaced = True
    assert "has added 0001-004 to az-a" in first_error(job, sim)


@pytest.mark.ci
def test_upgrade_fails_if_another_directory_adds_a_node_with_the_old_engine_meanwhile():
    sim = booted(replicas=2, primaries_return_after_us=0)
    sim.operators.directory.is_locked = True
    job = sim.operators.run("upgrade", run_upgrade)
    other = Directory("other", sim.topology)
    added = sim.operators.run("shard add", lambda it: add_shard(it, ignore), other)
    assert not first_error(added, sim)
    sim.operators.directory.is_locked = False
    assert "has added 0002-001, 0002-002, 0002-003 to the cluster" in first_error(job, sim)


def with_replaced_member():
    """Return a cluster in which 0002-004 has replaced 0002-003, and a directory from before that."""
    sim = booted(primaries_return_after_us=0)
    assert not first_error(sim.operators.run("shard add", lambda it: add_shard(it, ignore)), sim)
    outdated = Directory("other", sim.topology)
    assert not first_error(sim.planned.replace([sim.machines["0002-003"]]), sim)
    return sim, outdated


@pytest.mark.ci
@pytest.mark.parametrize("is_synced", [False, True])
def test_resumed_addition_starts_neither_a_removed_member_nor_one_that_runs_elsewhere(monkeypatch, is_synced):
    (sim, other), started = with_replaced_member(), []
    other.notes, other.topology = {"shard add": {"0002": 0}}, sim.topology if is_synced else other.topology
    monkeypatch.setattr(SimPlatform, "running", lambda _: sorted({*sim.machines} - {"0002-003", "0002-004"}))
    monkeypatch.setattr(SimPlatform, "unrecorded_nodes", lambda _: [])
    monkeypatch.setattr(SimPlatform, "start", lambda _, nodes: started.extend(nodes))
    assert not first_error(sim.operators.run("shard add", lambda it: add_shard(it, ignore), other), sim)
    assert (sim.shards, started, other.notes) == (["0001", "0002"], ["0002-001", "0002-002"], {})


@pytest.mark.ci
@pytest.mark.parametrize("is_killed", [False, True])
def test_resumed_removal_deletes_a_member_that_its_directory_lacked(monkeypatch, is_killed):
    def announce_and_kill(admin, *arguments, announce=shards._announce_removal):
        monkeypatch.undo()
        announce(admin, *arguments)
        raise AzimuthError("killed")

    sim, other = with_replaced_member()
    other.notes = {"shard remove": {"0002": 0}}
    if is_killed:
        monkeypatch.setattr(shards, "_announce_removal", announce_and_kill)
    job = sim.operators.run("shard remove", lambda it: remove_shard(it, "0002", ignore), other)
    assert sim.go(30 * SECOND, lambda: job.is_done)
    assert sim.machines["0002-004"].gone and other.notes == {}


@pytest.mark.ci
def test_finished_removal_can_be_repeated_without_a_first_primary():
    sim = booted(primaries_return_after_us=0)
    assert not first_error(sim.operators.run("shard add", lambda it: add_shard(it, ignore)), sim)
    assert not first_error(
        sim.operators.run("shard remove", lambda it: remove_shard(it, "0002", ignore)), sim
    )
    sim.faults.kill(sim.members_of("0001")[:2], lose_unsynced=False)
    sim.go(SECOND)
    assert not first_error(
        sim.operators.run("shard remove", lambda it: remove_shard(it, "0002", ignore)), sim
    )


@pytest.mark.parametrize("awaited", [Awaited.FIRST_SHARD, Awaited.ALL_SHARDS])
def test_new_log_reports_no_slots_until_it_has_learned_their_owners(awaited):
    moves = booted().primary_of("0001").node.inner.moves
    moves.record = replace(moves.record, awaited=awaited)
    assert moves.owned() == []


@pytest.mark.nightly
def test_archive_gets_the_first_slots_although_its_snapshot_is_older_than_their_record(monkeypatch):
    sim, snapshots, initial = Simulation(replace(SMALL, shards=2, resting_keys=0, functions=False)), [], []
    reconnect = sim.faults.isolate(sim.members_of("0001"))
    sim._boot()
    primary = sim.primary_of("0002")
    node = primary.node.inner
    assert sim.go(SECOND, lambda: node.moves.record.awaited)
    primary.process.guarded(lambda: node.snapshots.take(lambda it, why: snapshots.append(it)))
    assert sim.go(SECOND, lambda: snapshots) and not snapshots[0].slots
    reconnect()
    assert sim.go(5 * SECOND, lambda: node.moves.record.first_owners)
    session = MagicMock(_context=node, _snapshots=node.snapshots)
    monkeypatch.setattr(ShardWriter, "begin", lambda it, **options: initial.extend(options["initial_slots"]))
    Session._begin_generation(session, snapshots[0].index)
    session._run.call_args.args[0](None)
    assert initial == ["8192-16383"]


@pytest.mark.nightly
def test_status_names_no_replacement_whose_new_id_another_command_has_used():
    def replace_until_first_request(platform):
        platform.process.on_change.add(lambda number: job.kill())
        replace_node.replace_node(platform, replica.id, ignore)

    def read_status(platform):
        assert unfinished_operations(platform, platform.admin().statuses(platform.node_ids())) == []

    sim = booted(primaries_return_after_us=0)
    sim.go(SECOND)
    replica = next(it for it in sim.machines_in_order if not (it.spec.journal_only or it.node.leads))
    other = Directory("other", sim.topology)
    job = sim.operators.run("node replace", replace_until_first_request, other)
    assert first_error(job, sim) and other.topology.node("0001-004").joining
    removal = sim.operators.run("replica remove", lambda it: change_replicas(it, "0001", -1, None, ignore))
    assert not first_error(removal, sim)
    assert not first_error(sim.operators.run("status", read_status, other), sim)


@pytest.mark.ci
def test_messages_of_operations_pass_the_real_codec(monkeypatch):
    def send_encoded(network, sender, to, message, send=Network.send):
        send(network, sender, to, decode_message(encode_message(message)))

    monkeypatch.setattr(Network, "send", send_encoded)
    kinds = ("function load", "slots move", "user create")
    restart = PlannedFault(SECOND // 10, "power_cut_all", 0.0, SECOND // 10)
    outcome = run(*kinds, *kinds, "node replace", shards=2, users=True, faults=(restart,))
    assert outcome.violations == [] and outcome.marks["succeeded:function load"] == 2


@pytest.mark.ci
def test_change_of_members_finds_a_leader_that_its_directory_lacks():
    sim = booted(primaries_return_after_us=0)
    other = Directory("other", sim.topology, notes={"node replace": {"0001": 0}})
    for old in sim.machines_in_order[:2]:
        assert not first_error(sim.planned.replace([old]), sim)
    job = sim.operators.run(
        "node replace", lambda it: replace_node.replace_node(it, "0001-001", ignore), other
    )
    assert not first_error(job, sim)


def test_command_says_that_its_file_may_be_outdated_if_no_node_of_the_shard_answers():
    sim = Simulation(SMALL)
    job = sim.operators.run("node replace", lambda it: replace_node.replace_node(it, "0001-001", ignore))
    assert "copy cluster.toml" in first_error(job, sim)


@pytest.mark.nightly
def test_new_member_is_replaced_from_an_outdated_directory_with_an_unfinished_replacement():
    sim = booted(primaries_return_after_us=0)
    other = Directory("other", sim.topology, notes={"node replace": {"0001": 0}})
    assert not first_error(sim.planned.replace(sim.machines_in_order[2:]), sim)
    job = sim.operators.run(
        "node replace", lambda it: replace_node.replace_node(it, "0001-004", ignore), other
    )
    assert not first_error(job, sim)


@pytest.mark.nightly
def test_reported_slots_come_from_the_record_before_the_topology_has_its_first_owners():
    sim = booted(shards=2)
    node = sim.primary_of("0001").node.inner
    owners = (("0001", SlotRange(0, 9)), ("0002", SlotRange(10, 16383)))
    ledger = SlotLedger(node.moves.host, node.shard_map, "0001")
    ledger.record = replace(ledger.record, first_owners=owners)
    assert ledger.owned() == ["0-9"]


@pytest.mark.nightly
def test_new_member_replays_first_owners_that_its_file_no_longer_has():
    sim = booted(shards=2)
    sim.go(SECOND)
    assert not first_error(sim.planned.move([SlotRange(8192, 16383)], "0001"), sim)
    assert not first_error(
        sim.operators.run("shard remove", lambda it: remove_shard(it, "0002", ignore)), sim
    )
    job = sim.operators.run("node replace", lambda it: replace_node.replace_node(it, "0001-002", ignore))
    assert not first_error(job, sim) and not sim.violations


@pytest.mark.nightly
@pytest.mark.parametrize("failovers", [1, 3])
def test_other_shards_find_the_primary_of_a_shard_whose_older_disks_are_accepted(failovers):
    sim = booted(shards=2, primaries_return_after_us=0, commands=(PlannedCommand(0, "node sync", 1),))
    assert not first_error(sim.planned.move([SlotRange(0, 0)], "0002"), sim)
    for _ in range(failovers):
        sim.faults.transfer(sim.primary_of("0002"))
        sim.go(SECOND)
    assert not sim._random_operators.revert_disks()
    first = sim.primary_of("0001").node.inner
    assert sim.go(5 * SECOND, lambda: first.primary_of("0002") == sim.primary_id_of("0002"))
