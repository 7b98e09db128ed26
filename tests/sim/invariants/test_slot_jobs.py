"""The invariants for the keys and jobs of slot moves. tests/mutants/sim_slot_jobs.py shows that the runs
which pass here can fail."""

import pytest

from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import GONE_VERSION, Members
from azimuth.cluster.shard.routing.slot_ownership import Incoming, MoveId, Ownership, SlotRecord
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.faults.damaged_copies import DAMAGES, damage_copy
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.kernel.phases import MOVE_PHASES
from azimuth.cluster.sim.key_slots import tag_slot
from azimuth.cluster.sim.move_clients import MoveClients
from azimuth.cluster.slot_moves import cleanup, copier, verifier
from azimuth.cluster.slot_moves.messages import MovePiece
from tests.sim.regressions.stage import MS, SECOND, Stage

FIRST, SECOND_SHARD, THIRD = "0001", "0002", "0003"


class MoveStage(Stage):
    """A cluster with resting keys, in which one slot of the first shard moves."""

    def __init__(self, shards=2, resting_keys=24, **settings):
        super().__init__(shards=shards, resting_keys=resting_keys, **settings)
        self.slot, self.marks = tag_slot(self.sim, FIRST), self.sim.trace.marks

    def move(self, to=SECOND_SHARD):
        primary = self.sim.primary_of(self.sim.owner(self.slot))
        primary.process.guarded(lambda: primary.node.move_slots([self.slot], to))

    def plan(self, kind, phase, duration_us, amount=0.2):
        swarm.apply(self.sim, PlannedFault(0, kind, 0.9, duration_us, amount, phase))


def test_no_cleanup_outlives_its_record_when_commits_are_slow(monkeypatch):
    monkeypatch.setattr(cleanup, "SCAN_KEYS", 1)
    monkeypatch.setattr(cleanup, "NAMES_BYTES_MAX", -1)  # so that the cleanup scans
    stage = MoveStage(resting_keys=120, job_key_us=2 * MS)

    def script():
        stage.plan("slow_commits", "cleanup", SECOND)
        stage.move()
        stage.until(lambda: stage.marks["reached:cleanup"], "the cleanup begins")
        stage.go(50 * MS)
        assert not stage.marks["job:cleanup:50"]
        stage.settle()

    assert stage.play(script) == []
    assert stage.marks["job:cleanup:50"] == stage.marks["phase:cleanup:slow_commits"] == 1
    assert all(stage.marks[f"reached:{phase}"] for phase in MOVE_PHASES)


def test_leaders_that_cannot_commit_do_not_report_the_end_of_a_move(monkeypatch):
    monkeypatch.setattr("azimuth.cluster.slot_moves.target.SILENCE_US", 10 * MS)
    monkeypatch.setattr("azimuth.cluster.slot_moves.target.QUESTION_INTERVAL_US", 30 * MS)
    stage = MoveStage()

    def script():
        stage.plan("cut_leaders", "copy", SECOND)
        stage.move()
        stage.go(SECOND)

    assert stage.play(script) == []
    assert len(stage.sim.safety.shards[FIRST].leaders) > 2


def test_late_piece_is_refused_after_its_slot_was_passed_on():
    stage = MoveStage(shards=3)
    sim = stage.sim

    def script():
        stage.move()
        target = sim.primary_of(SECOND_SHARD)
        moves = target.node.inner.moves
        stage.until(lambda: moves.record.ownership.since(stage.slot), "the slot arrives")
        sim.faults.cut(stage.others(), [target])  # the target does not learn that the move has ended
        stage.move(THIRD)
        stage.until(lambda: moves.record.leftovers, "the slot is passed on")
        sender, piece = sim.safety.slot_jobs.recent_messages[SECOND_SHARD][1]
        assert isinstance(piece.body, MovePiece)
        moves.incoming.forget(is_primary=False)  # like a new primary
        target.process.guarded(lambda: moves.on_message(sender, piece))

    assert stage.play(script) == []


def test_second_execution_of_a_piece_is_reported_although_it_changes_nothing():
    stage = MoveStage()

    def script():
        stage.move()
        target = stage.sim.primary_of(SECOND_SHARD)
        moves = target.node.inner.moves
        stage.until(lambda: stage.marks["reached:verify"], "the keys are copied")
        sender, piece = stage.sim.safety.slot_jobs.recent_messages[SECOND_SHARD][1]
        target.process.guarded(lambda: moves.on_message(sender, piece))
        target.process.guarded(lambda: moves.engine.send(piece.body.writes))
        stage.settle()

    assert "executes a repeated piece again (29)" in stage.play(script)[0]


def test_first_shard_does_not_report_the_slots_of_a_removed_shard():
    stage = MoveStage()
    stage.sim._boot()
    node = stage.primary().node.inner
    node.on_members_record(MembersRecord(SECOND_SHARD, GONE_VERSION, Members((), 0).encode()))
    assert node.roster.orphans
    assert node.moves.owned() == ["0-8191"]


@pytest.mark.parametrize("is_verified", [True, False])
@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_copy_is_found_by_the_move_or_else_by_the_checker(monkeypatch, damage, is_verified):
    if not is_verified:
        monkeypatch.setattr(verifier.Verifier, "_examine_differences", lambda self: iter(()))
    stage = MoveStage(replicas=1)

    def script():
        stage.move()
        damage_copy(stage.sim, stage.primary().node, damage)
        stage.until(lambda: stage.marks["reached:end"], "the move ends")

    violations = stage.play(script)
    assert stage.marks[f"damaged_copy:{damage}"]
    assert violations == [] if is_verified else "resting:" in violations[0] and "(28)" in violations[0]


def test_changed_expiry_time_is_reported(monkeypatch):
    monkeypatch.setitem(DAMAGES, "time", lambda restore: [(*restore[:2], b"%d" % (1 << 43), *restore[3:])])
    monkeypatch.setattr(verifier.Verifier, "_examine_differences", lambda self: iter(()))
    stage = MoveStage(replicas=1)

    def script():
        stage.move()
        damage_copy(stage.sim, stage.primary().node, "time")
        stage.until(lambda: stage.marks["reached:end"], "the move ends")

    assert f"but 0002 has ({1 << 43}, " in stage.play(script)[0]


@pytest.mark.nightly
@pytest.mark.parametrize("followed_bytes", [1, 1000])
def test_slot_keeps_its_data_while_clients_use_it(monkeypatch, followed_bytes):
    monkeypatch.setattr(copier, "FOLLOWED_BYTES", followed_bytes)
    stage = MoveStage(job_key_us=300, sync_max_us=2 * MS)

    def script():
        MoveClients(stage.sim).start()
        stage.plan("duplicate_messages", "offer", 100 * SECOND, amount=0)
        for to in (SECOND_SHARD, FIRST) * 6:
            stage.move(to)
            stage.settle()

    assert stage.play(script) == []
    assert stage.marks["reached:decision_committed"] == 12 and stage.marks["undeclared_write_during_move"]
    assert stage.marks["listing_with_foreign_keys"]


def test_deletion_by_the_owner_is_reported():
    stage = MoveStage(shards=1)

    def script():
        stage.wire(stage.primary()).send("DEL", stage.primary().node.engine.keys()[0].decode())
        stage.go(SECOND)

    assert "0001 deletes resting:" in stage.play(script)[0]


def test_key_that_an_engine_lacks_is_reported_unless_its_loss_was_accepted():
    stage = MoveStage(shards=1)
    stage.sim._boot()
    owners, primary = stage.sim.owners, stage.primary()
    assert owners.left_behind([primary]) == []
    primary.node.engine.call([b"FLUSHALL"])
    assert "lacks resting:" in owners.left_behind([primary])[0]
    owners.accept_loss(FIRST)
    assert owners.left_behind([primary]) == []


def commit(owners, shard, **fields):
    index = owners.log_of(shard).index + 1
    payload = SlotRecord(index, **fields).encode()
    owners.on_committed(shard, Entry(index=index, term=1, kind=EntryKind.SLOTS, payload=payload))


def after_decision_for_added_shard():
    sim, given = MoveStage(shards=1).sim, Ownership().given([7], THIRD)
    commit(sim.owners, THIRD, incoming=Incoming(MoveId(FIRST, 1, 1), frozenset([7])))
    commit(sim.owners, FIRST, ownership=given)
    return sim, given


def test_claim_of_a_slot_that_is_not_arriving_is_reported():
    sim, given = after_decision_for_added_shard()
    commit(sim.owners, THIRD)
    with pytest.raises(AssertionError, match="0003 claims slot 7"):
        commit(sim.owners, THIRD, ownership=given)


def test_removed_shard_with_a_slot_is_reported():
    sim, _ = after_decision_for_added_shard()
    assert sim.owners.left_behind(sim.machines_in_order) == ["shard 0003 was removed with slots"]


def test_decision_that_only_a_lost_log_had_is_undone():
    sim, given = after_decision_for_added_shard()
    sim.owners.accept_loss(FIRST)
    commit(sim.owners, FIRST, first_owners=((FIRST, (0, 16383)),))
    assert sim.owner(7) == FIRST
    with pytest.raises(AssertionError, match="slot 7"):
        commit(sim.owners, THIRD, ownership=given)
