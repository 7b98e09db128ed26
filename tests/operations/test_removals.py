"""Removing a shard deletes only nodes that are no longer needed. The nodes run in memory."""

from contextlib import nullcontext
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.shard_changes import ShardStep, take_step
from azimuth.cluster.operations import shards, waiting
from azimuth.cluster.runtime.pb.admin_pb2 import ArchiveReply, LayoutReply
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord
from azimuth.cluster.slot_moves import source
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, THIRD, key_of, move, stop, with_shards
from tests.support.sleep_clock import SleepClock

pytestmark = pytest.mark.nightly


class WorldAdmin:
    """An admin client that reads the nodes of a world. The `late` ones miss requests to several nodes."""

    def __init__(self, world):
        self.world, self.late, self.archives = world, set(), False

    def running(self, names):
        return {name: self.world.members[name].node for name in names if self.world.members[name].alive}

    def statuses(self, names):
        return {
            name: SimpleNamespace(
                node=name,
                cluster_id=node.topology.cluster_id,
                is_primary=node.is_primary,
                is_leader=node.raft.is_leader,
                term=node.raft.term,
                loss_accepted=False,
                shards_lacking_functions=node.functions.shards_behind(),
                confirmed=node.raft.lease_valid(self.world.now),
                serving=node.replica.serving.value,
                version="1",
                shard=node.shard.id,
                closed_shards=node.moves.record.closed,
                awaits_slots=node.moves.awaits_owners,
                archive_enabled=self.archives,
                slots=node.shard_map.slots_of(node.shard.id),
                voters=sorted(node.raft.membership.voters),
            )
            for name, node in self.running(names).items()
        }

    def layouts(self, names):
        return {name: LayoutReply() for name in names if len(names) == 1}

    def change_shards(self, name, request):
        node = self.world.members[name].node
        waits_for = take_step(node, ShardStep(request.step), request.shard, request.expected)
        return SimpleNamespace(accepted=True, waits_for=waits_for, slots=node.moves.owned())

    def slots(self, names):
        return {
            name: SimpleNamespace(
                ownership=node.shard_map.ownership.encode(),
                record=node.moves.record.encode(),
            )
            for name, node in self.running(names).items()
            if len(names) == 1 or name not in self.late
        }


def control(world, monkeypatch):
    """Return a launcher and an admin client for `world`, which runs while a command waits."""
    admin, launcher = WorldAdmin(world), MagicMock(topology=world.topology)
    launcher.clock = admin.clock = SleepClock()
    launcher.config.plain = False
    launcher.electable_shards = lambda answers: {it.shard for it in answers.values()}
    launcher.admin, launcher.locked = lambda: nullcontext(admin), lambda *_: nullcontext()
    launcher.node_ids = lambda: list(world.members)
    launcher.supervised = launcher.answering_elsewhere = lambda *_: []
    launcher.stop = launcher.kill = lambda names: [world.crash(name) for name in names]

    def introduce(admin, others, record, on_progress):
        for node in admin.running(world.members).values():
            node.on_members_record(record)
        return []

    monkeypatch.setattr(shards, "introduce", introduce)
    monkeypatch.setattr(waiting.Waiter, "sleep_or_raise", lambda *_, **__: world.run(SECOND // 10))
    return launcher, admin


def give_all(world, shard, to):
    node = world.primary(shard).node
    ranges = node.shard_map.slots_of(shard)
    return node.moves.start([slot for first, last in ranges for slot in range(first, last + 1)], to)


def test_shard_that_has_just_received_a_slot_stays_although_a_stale_node_reports_none(monkeypatch):
    world = with_shards()
    launcher, admin = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(SECOND)
    stale = next(name for name in world.members if name.startswith(FIRST) and name != world.primary().id)
    world.isolate(stale)
    move(world, key_of(world, FIRST), FIRST, SECOND_SHARD)
    admin.late = set(world.members) - {stale}
    with pytest.raises(ConfigError, match="owns 1 slots"):
        shards.remove_shard(launcher, SECOND_SHARD, print)
    launcher.delete_node.assert_not_called()


def test_shard_that_was_down_during_its_closing_gets_no_slot_while_the_command_is_suspended(monkeypatch):
    world = with_shards()
    launcher, _ = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(SECOND)
    stop(world, SECOND_SHARD)

    def start_and_move(names):
        for name in names:
            world.start(name)
        world.run(SECOND)
        move(world, key_of(world, FIRST), FIRST, SECOND_SHARD)

    launcher.stop = start_and_move
    with pytest.raises(ValueError, match="being removed"):
        shards.remove_shard(launcher, SECOND_SHARD, print)


def test_shard_stays_while_an_owner_that_the_file_lacks_has_not_closed_it(monkeypatch):
    world = with_shards(3)
    launcher, _ = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, THIRD)
    world.run(SECOND)
    first, second, third = world.topology.shards
    launcher.topology = replace(
        world.topology, shards=(replace(first, slots=first.slots + third.slots), second)
    )

    def wait(self, waiting_for):
        if "the owner of slot" in waiting_for:
            raise TimeoutError
        world.run(SECOND // 10)

    monkeypatch.setattr(waiting.Waiter, "sleep_or_raise", wait)
    with pytest.raises(TimeoutError):
        shards.remove_shard(launcher, SECOND_SHARD, print)
    launcher.delete_node.assert_not_called()


def test_shard_whose_archive_cannot_be_completed_is_neither_closed_nor_deleted(monkeypatch):
    world = with_shards()
    launcher, admin = control(world, monkeypatch)
    first = world.primary().node
    first.moves.change(first_owners=first.roster.first_owners)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(SECOND)
    stop(world, SECOND_SHARD)
    admin.archives = True
    with pytest.raises(ConfigError, match="no node of shard 0002 answers"):
        shards.remove_shard(launcher, SECOND_SHARD, print)
    assert not first.moves.record.closed
    launcher.delete_node.assert_not_called()


def test_last_move_of_a_removed_shard_ends_although_nobody_reports_its_end(monkeypatch):
    world = with_shards()
    launcher, _ = control(world, monkeypatch)
    key = key_of(world, SECOND_SHARD)
    world.client(world.primary(SECOND_SHARD)).call("SET", key, "kept")
    export = give_all(world, SECOND_SHARD, FIRST)
    world.run_until(lambda: export.phase is source.Phase.TELL)
    stop(world, SECOND_SHARD)
    world.run(SECOND // 2)
    moves = world.primary(FIRST).node.moves
    assert moves.record.incoming is not None
    shards.remove_shard(launcher, SECOND_SHARD, print)
    world.run_until(lambda: not moves.busy)
    assert world.client(world.primary(FIRST)).call("GET", key) == b"kept"


def test_first_shard_does_not_claim_the_slots_that_a_removed_shard_has_given_to_another(monkeypatch):
    world = with_shards(3)
    launcher, _ = control(world, monkeypatch)
    give_all(world, THIRD, SECOND_SHARD)
    world.run(SECOND)
    remaining = [world.primary(shard).node.moves for shard in (FIRST, SECOND_SHARD)]
    before = [moves.owned() for moves in remaining]
    shards.remove_shard(launcher, THIRD, print)
    world.run(SECOND)
    assert [moves.owned() for moves in remaining] == before


def test_repeated_removal_deletes_the_local_nodes_of_a_shard_that_has_left_the_file(monkeypatch, tmp_path):
    world = with_shards()
    launcher, _ = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(SECOND)
    shards.remove_shard(launcher, SECOND_SHARD, print)
    for name in world.members:
        (tmp_path / "nodes" / name).mkdir(parents=True)
    launcher.directory, launcher.topology = tmp_path, world.primary().node.topology
    launcher.nodes_with_files = Launcher(tmp_path).nodes_with_files
    launcher.is_supervised = lambda name: name == "0002-003"
    launcher.stop, launcher.delete_node = (stopped := []).extend, (deleted := []).append
    shards.remove_shard(launcher, SECOND_SHARD, print)
    assert stopped == deleted == ["0002-001", "0002-002"]


@pytest.mark.parametrize("checksums_only", [False, True])
def test_archive_is_completed_although_the_request_for_the_layout_times_out(monkeypatch, checksums_only):
    world = with_shards()
    launcher, admin = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(SECOND)
    admin.archives = True
    monkeypatch.setattr("azimuth.cluster.archive.operations.complete_archive", complete := MagicMock())
    reply = ArchiveReply(verified=True, checksums_only=checksums_only)
    admin.verify_archive = MagicMock(return_value={"0002-001": reply})
    removed = shards.remove_shard(launcher, SECOND_SHARD, print)
    assert ("only its checksums" in removed.warning) == checksums_only
    assert complete.call_count == admin.verify_archive.call_count == 2  # before and after the closing


@pytest.mark.parametrize("request_name", ["statuses", "slots", "layouts"])
@pytest.mark.parametrize("is_original", [True, False])
def test_dead_shard_with_an_archive_stays_whichever_request_is_lost(monkeypatch, request_name, is_original):
    world = with_shards()
    launcher, admin = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(SECOND)
    stop(world, SECOND_SHARD)
    admin.archives = True
    if is_original:
        owners = world.primary().node.roster.first_owners
        monkeypatch.setattr(shards, "decode_record", lambda _: SlotRecord(first_owners=owners))
    else:
        reply = LayoutReply(cluster_id=world.topology.cluster_id, records=[{"shard": SECOND_SHARD}])
        admin.layouts = lambda names: dict.fromkeys(admin.running(names), reply)
    request = getattr(admin, request_name)
    for lost in range(8):
        numbers = count()
        setattr(admin, request_name, lambda names: {} if next(numbers) == lost else request(names))  # noqa: B023
        with pytest.raises(ConfigError, match=r"no node of shard 0002 answers|no primary"):
            shards.remove_shard(launcher, SECOND_SHARD, print)
    launcher.delete_node.assert_not_called()


@pytest.mark.parametrize("completion", [shards.ArchiveIncomplete("full"), [1000]])
def test_shard_can_get_slots_again_if_its_archive_cannot_be_completed_or_verified(monkeypatch, completion):
    world = with_shards()
    launcher, admin = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(SECOND)
    admin.archives = True
    monkeypatch.setattr(
        "azimuth.cluster.archive.operations.complete_archive", MagicMock(side_effect=completion)
    )
    launcher.supervised = list
    replies = [{"0002-001": ArchiveReply(active=True, failure=failure)} for failure in ("", "damaged")]
    admin.verify_archive = MagicMock(side_effect=replies)
    with pytest.raises(ConfigError, match="archive is incomplete"):
        shards.remove_shard(launcher, SECOND_SHARD, print)
    launcher.delete_node.assert_not_called()
    move(world, key_of(world, FIRST), FIRST, SECOND_SHARD)


def test_removal_succeeds_if_another_command_removes_the_shard_during_the_verification(monkeypatch):
    world = with_shards()
    launcher, admin = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(SECOND)

    def remove_meanwhile(*_):
        admin.archives = False
        shards.remove_shard(launcher, SECOND_SHARD, print)
        monkeypatch.setattr(shards, "read_records", lambda *_: {SECOND_SHARD: gone})
        raise shards.ArchiveIncomplete("shard 0002 lost its primary")

    admin.archives, gone = True, SimpleNamespace(version=shards.GONE_VERSION)
    monkeypatch.setattr(shards, "complete_and_verify", remove_meanwhile)
    assert shards.remove_shard(launcher, SECOND_SHARD, print).nodes


@pytest.mark.parametrize("behind", [[FIRST, SECOND_SHARD], [SECOND_SHARD]], ids=["lost disks", "old disks"])
def test_shard_stays_until_the_first_shard_has_compared_their_functions(monkeypatch, behind):
    world = with_shards()
    launcher, _ = control(world, monkeypatch)
    give_all(world, SECOND_SHARD, FIRST)
    world.run(3 * SECOND)
    compared_us, stopped_us = world.now + 3 * SECOND, []
    world.primary().node.functions.shards_behind = lambda: behind if world.now < compared_us else []
    launcher.stop = lambda names: stopped_us.append(world.now)
    shards.remove_shard(launcher, SECOND_SHARD, print)
    assert stopped_us[0] >= compared_us


@pytest.mark.parametrize("loss_accepted", [True, False])
def test_stopped_shard_stays_only_if_the_first_needs_it_after_a_loss(loss_accepted):
    first = MagicMock(
        shard=FIRST, shards_lacking_functions={FIRST, SECOND_SHARD}, loss_accepted=loss_accepted
    )
    assert shards.may_have_newest_functions([first], SECOND_SHARD, FIRST) == loss_accepted
