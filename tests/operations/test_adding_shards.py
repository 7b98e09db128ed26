"""A new shard gets no slots while it lacks the cluster's functions, and no address of another shard."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations import shards
from azimuth.cluster.runtime.pb.admin_pb2 import SlotsReply
from azimuth.cluster.shard.routing.members import members_of
from azimuth.cluster.shard.routing.slot_ownership import Reservation, SlotRecord
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.slot_moves.operations import move_slots
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status
from tests.support.topologies import make_topology

TOPOLOGY = make_topology(shards=2)


def admin_with(**of_first_primary):
    statuses = {
        "0001-001": node_status(shard="0001", serving="primary", **of_first_primary),
        "0002-001": node_status(shard="0002", serving="primary"),
    }
    return SimpleNamespace(statuses=lambda nodes: statuses, clock=SleepClock())


def test_addition_fails_with_the_reason_why_the_functions_do_not_arrive(monkeypatch):
    monkeypatch.setattr(shards, "USERS_S", 0)
    shards._await_functions(admin_with(), *TOPOLOGY.shards, print)
    admin = admin_with(counters={"lacks_functions_0002": 1}, problems=["they take more than 64 MB"])
    with pytest.raises(AzimuthError, match=r"64 MB.*shard add --id 0002"):
        shards._await_functions(admin, *TOPOLOGY.shards, print)


def is_half_added_with_a_node_behind(monkeypatch, *records):
    """Return `is_half_added` if the first shard's nodes answer successive requests with `records`, and later
    requests with the last of them."""
    monkeypatch.setattr(shards, "find_primary", lambda *_: "0001-001")
    admin = admin_with(counters={"shards_numbers_used": 1})
    platform = MagicMock(topology=TOPOLOGY, clock=admin.clock)
    replies = [{node: SlotsReply(record=it.encode()) for node, it in each.items()} for each in records]
    admin.slots = lambda nodes: replies.pop(0) if len(replies) > 1 else replies[0]
    platform.admin.return_value, platform.load_notes = nullcontext(admin), dict
    return shards.is_half_added(platform)


ENDED = SlotRecord(reserved_ids=frozenset({"0002"}))
RESERVED = replace(ENDED, reservation=Reservation("0002", members_of(TOPOLOGY.shards[1].nodes).encode()))
WITHOUT_PRIMARY = [{}, {"0001-002": SlotRecord()}, {"0001-002": RESERVED}]


@pytest.mark.parametrize("first_answers", WITHOUT_PRIMARY)
@pytest.mark.parametrize(
    ("record", "is_half_added"), [(ENDED, False), (RESERVED, True), (SlotRecord(), True)]
)
def test_first_primary_decides_whether_an_addition_is_unfinished(
    monkeypatch, first_answers, record, is_half_added
):
    assert is_half_added_with_a_node_behind(monkeypatch, first_answers, {"0001-001": record}) is is_half_added


@pytest.mark.parametrize("answers", WITHOUT_PRIMARY)
def test_addition_is_not_taken_for_unfinished_if_the_first_primary_is_silent(monkeypatch, answers):
    with pytest.raises(AzimuthError, match="no primary to say which shards were added"):
        is_half_added_with_a_node_behind(monkeypatch, answers)


def test_slots_do_not_move_to_a_shard_whose_addition_is_unfinished():
    admin = admin_with(shard_changes={"reserved": "0002"})
    admin.slots = lambda nodes: {"0001-001": SlotsReply(ownership=b"\x90", record=SlotRecord().encode())}
    launcher = SimpleNamespace(
        topology=TOPOLOGY, config=SimpleNamespace(durability="sync"), node_ids=list, clock=admin.clock
    )
    with pytest.raises(AzimuthError, match="being added, so it takes no slots"):
        move_slots.move_slots(launcher, admin, ranges_of([0]), "0002", 0, print)


def test_addition_is_cancelled_if_another_shard_has_logged_one_of_its_addresses(monkeypatch):
    removed, new = [], make_topology(shards=3).shards[2]
    monkeypatch.setattr(shards, "remove_shard", lambda launcher, shard, on_progress: removed.append(shard))
    learner = replace(new.nodes[0], id="0001-004", shard="0001")
    admin = admin_with(learners=[learner.id], members=members_of([learner]).encode())
    admin.slots = admin.layouts = admin.learn = lambda nodes: {}
    monkeypatch.setattr(shards, "_is_known", lambda *_: False)
    with pytest.raises(AzimuthError, match="was cancelled: add a shard again"):
        shards._cancel_if_address_is_taken(SimpleNamespace(topology=TOPOLOGY), admin, new, print)
    assert removed == ["0003"]
    assert replace(learner, joining=True) in shards.read_other_nodes(admin, TOPOLOGY, new.id)


def test_repeated_addition_is_cancelled_if_a_node_has_got_its_address_meanwhile(monkeypatch):
    new, taken = make_topology(shards=3).shards[2], TOPOLOGY.nodes[0]
    first = replace(new.nodes[0], host=taken.host, port=taken.port)
    reserved = replace(new, slots=(), nodes=(first, *new.nodes[1:]))
    for name in ("_check_can_change", "ask", "check_can_add_shard", "remove_shard"):
        monkeypatch.setattr(shards, name, MagicMock())
    record = SlotRecord(reservation=Reservation(reserved.id, members_of(reserved.nodes).encode()))
    monkeypatch.setattr(shards, "_first_record", lambda *_: record)
    monkeypatch.setattr(shards, "_is_known", lambda *_: False)
    with pytest.raises(AzimuthError, match="was cancelled: add a shard again"):
        shards.add_shard(platform := MagicMock(topology=TOPOLOGY), print, shard_id="0003")
    shards.remove_shard.assert_called_once_with(platform, "0003", print)
