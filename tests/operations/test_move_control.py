"""A command's moves are checked for room, reported and cancelled. The nodes are scripted."""

from collections import Counter
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from azimuth import __version__
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.slot_ranges import each_slot
from azimuth.cluster.operations.unfinished import BY_SIZE, REBALANCE, unfinished_in_settings
from azimuth.cluster.runtime.pb import admin_pb2 as pb
from azimuth.cluster.service.records import Job
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.slot_moves.operations import move_slots as moving
from azimuth.cluster.slot_moves.operations.cancel_moves import MoveCancelled
from azimuth.cluster.slot_moves.operations.slot_plans import plan_by_size
from azimuth.cluster.slot_moves.operations.slot_sizes import read_sizes
from tests.support.sleep_clock import SleepClock
from tests.support.topologies import make_topology

MB = 10**6
TOPOLOGY = make_topology(shards=3)
SOURCE = "0001-001"


class Nodes(Admin):
    """Three shards with `sizes` by slot, whose moves take `move_s` and end with the fields in `result`."""

    def __init__(self, sizes, maxmemory=0):
        super().__init__(TOPOLOGY.nodes, TOPOLOGY.cluster_id, SleepClock())
        self.owners, self.sizes, self.maxmemory = ShardMap(TOPOLOGY), sizes, maxmemory
        record = SlotRecord().encode()
        self.states = {it: pb.SlotsReply(record=record, disk_room_bytes=2**40) for it in self.addresses}
        self.requests, self.reports, self.scans = [], [], 0
        self.move_s, self.result, self.began_s = 1, {}, 0
        self.backlog_room_bytes, self.has_indexes = 0, False
        self.alter = lambda node, reply: reply
        self.platform = SimpleNamespace(
            topology=TOPOLOGY,
            config=SimpleNamespace(durability="sync", modules=()),
            node_ids=lambda: [*self.states],
            clock=self.clock,
            admin=lambda: nullcontext(self),
        )

    def move(self, slots="0-99", report=None, **options):
        ranges = [parse_slot_range(slots)]
        return moving.move_slots(
            self.platform, self, ranges, "0002", report=report or self.reports.append, **options
        )

    def call_each(self, requests, method, timeout_s):
        replies = {node: self.call(node, method, request, 0) for node, request in requests.items()}
        return {node: reply for node, reply in replies.items() if reply is not None}

    def call(self, node, method, request, timeout_s):
        return self.alter(node, getattr(self, f"on_{method.lower()}")(node, request))

    def on_status(self, node, request):
        serving = "primary" if node.endswith("1") else "replica"
        return pb.StatusReply(
            cluster_id=self.cluster_id,
            node=node,
            shard=node[:4],
            serving=serving,
            confirmed=True,
            version=__version__,
        )

    def on_slotsizes(self, node, request):
        own = {slot: size for slot, size in self.sizes.items() if self.owners.owner(slot) == node[:4]}
        self.scans += bool(request.cursor)
        used, scanned = sum(own.values()), own if request.cursor else {}
        return pb.SlotSizesReply(
            term=1,
            maxmemory=self.maxmemory,
            used_bytes=used,
            data_bytes=used,
            bytes_by_slot=scanned,
            backlog_room_bytes=self.backlog_room_bytes,
            has_indexes=self.has_indexes,
        )

    def on_moveslots(self, node, request):
        if (state := self.states[node]).moving:
            return pb.MoveSlotsReply(reason="a move is under way")
        self.requests.append(request)
        state.moving, self.began_s = len(self.requests), self.clock.monotonic()
        size = sum(self.sizes.get(it, 0) for it in each_slot(map(parse_slot_range, request.slots)))
        state.move.CopyFrom(
            pb.RunningMove(
                slots=request.slots,
                to_shard=request.to_shard,
                total_bytes=size,
                bytes_per_s=size // self.move_s,
            )
        )
        return pb.MoveSlotsReply(accepted=True, number=state.moving)

    def on_slots(self, node, request):
        state, elapsed_s = self.states[node], self.clock.monotonic() - self.began_s
        if state.moving and elapsed_s < self.move_s:
            state.move.copied_bytes = int(elapsed_s * state.move.bytes_per_s)
        elif state.moving:
            if not self.result:
                slots = [*each_slot(map(parse_slot_range, state.move.slots))]
                self.owners.learn_slots(self.owners.ownership.given(slots, state.move.to_shard))
            state.MergeFrom(pb.SlotsReply(over=state.moving, **self.result))
            state.moving = 0
            state.ClearField("move")
        state.ownership = self.owners.ownership.encode()
        return state

    def on_cancelmoves(self, node, request):
        self.requests.append(request)
        return pb.CancelMovesReply()


@pytest.fixture(autouse=True)
def short_timeout(monkeypatch):
    monkeypatch.setattr(moving, "NO_PROGRESS_TIMEOUT_S", 2)


@pytest.mark.parametrize(("maxmemory", "scans"), [(0, 0), (200 * MB, 0), (100 * MB, 1)])
def test_source_is_scanned_only_if_its_whole_data_would_not_fit(maxmemory, scans):
    nodes = Nodes({0: 10 * MB, 100: 90 * MB, 6000: 50 * MB}, maxmemory)
    assert (nodes.move(), nodes.scans) == (100, scans)


def test_rebalance_is_refused_before_its_first_move_if_only_the_sum_does_not_fit():
    nodes = Nodes({0: 40 * MB, 6000: 40 * MB, 16000: 40 * MB}, 100 * MB)
    with pytest.raises(ConfigError, match=r"shard 0001: they need about 80\.0 MB .* room for 55\.0 MB"):
        moving.rebalance_slots(nodes.platform, ["0002", "0003"])
    assert not nodes.requests


def test_replication_backlog_of_an_empty_target_needs_room_too():
    nodes = Nodes({0: 90 * MB}, 100 * MB)
    nodes.backlog_room_bytes = 10 * MB
    with pytest.raises(ConfigError, match=r"room for 85\.0 MB"):
        nodes.move()


def test_members_that_share_a_disk_need_room_for_all_their_copies():
    nodes = Nodes({0: 10 * MB, 100: 10 * MB})
    for state in nodes.states.values():
        state.disk_room_bytes = 50 * MB
    assert nodes.move("0") == 1
    for state in nodes.states.values():
        state.disk_id = 1
    with pytest.raises(ConfigError, match="disk of 0002-003"):
        nodes.move("100")


@pytest.mark.parametrize("advances", [True, False])
def test_command_waits_for_the_memory_of_a_cleanup_while_that_advances(advances):
    def with_leftovers(node, reply):
        if isinstance(reply, pb.SlotSizesReply) and nodes.clock.monotonic() < until_s:
            reply.used_bytes, reply.is_changing = 99 * MB, True
            nodes.states[node].cleanup_steps += advances
        return reply

    nodes = Nodes({0: 10 * MB}, 100 * MB)
    nodes.alter, until_s = with_leftovers, nodes.clock.monotonic() + 5
    with nullcontext() if advances else pytest.raises(AzimuthError, match="do not fit"):
        nodes.move()


def test_offer_is_not_repeated_until_a_long_cleanup_of_its_slots_has_ended():
    def clean_up(progress):
        target.cleanup_steps += 1
        if nodes.clock.monotonic() > until_s:
            target.record, nodes.result = SlotRecord(version=2).encode(), {}

    nodes = Nodes({})
    target, until_s = nodes.states["0002-001"], nodes.clock.monotonic() + 6
    target.record, nodes.result = (
        SlotRecord(version=1, leftovers=frozenset({5})).encode(),
        {"trouble": "late"},
    )
    assert nodes.move(report=clean_up) == 100 and len(nodes.requests) == 2


def test_long_moves_of_this_and_another_command_do_not_time_out_although_replies_are_missed():
    def miss_some(node, reply):
        polls[node] += isinstance(reply, pb.SlotsReply)
        return (
            None if node == SOURCE and isinstance(reply, pb.SlotsReply) and polls[node] % 20 > 17 else reply
        )

    nodes, polls = Nodes({0: MB}), Counter()
    nodes.move_s, nodes.alter = 6, miss_some
    nodes.on_moveslots(SOURCE, pb.MoveSlotsRequest(slots=["500"], to_shard="0003"))
    assert nodes.move() == 100 and len(nodes.requests) == 2
    assert "another command's move" in nodes.reports[0].activity


@pytest.mark.parametrize(("refused", "starts"), [(True, 1), (False, moving.STARTS_MAX)])
def test_failed_move_is_repeated_only_if_that_can_help(refused, starts):
    nodes = Nodes({})
    nodes.result = {"trouble": "the cause", "refused": refused}
    with pytest.raises(AzimuthError, match="the cause"):
        nodes.move()
    assert len(nodes.requests) == starts


@pytest.mark.parametrize(("has_indexes", "parts"), [(False, 1), (True, 12)])
def test_shard_with_search_indexes_moves_in_smaller_parts(has_indexes, parts):
    nodes = Nodes(dict.fromkeys(range(5456), MB))
    nodes.has_indexes = has_indexes
    nodes.move("0-95")
    assert len(nodes.requests) == parts


def test_large_move_scans_once_unless_it_is_interrupted():
    nodes = Nodes(dict.fromkeys(range(5456), MB))
    nodes.move("0-5455")
    assert len(nodes.requests) == 1


def test_interrupted_large_move_is_split_and_its_progress_covers_all_parts():
    nodes = Nodes(dict.fromkeys(range(5456), MB))

    def report(progress):
        nodes.result = {"trouble": "a failover"} if len(nodes.requests) == 1 else {}
        if len(nodes.requests) > 1:
            nodes.reports.append(progress)

    nodes.move("0-5455", report, bytes_per_s=7)
    assert [(it.hold_ms, it.bytes_per_s) for it in nodes.requests] == [(0, 7)] * (1 + moving.PARTS_MAX)
    texts = [it.as_part() for it in nodes.reports]
    percentages = [round(Job(1, "", "", {}, "", text, 0).percentage) for text in texts]
    assert percentages == sorted(percentages) and {0, 50, 100} <= {*percentages}
    assert any(text.endswith(" MB at 682.0 MB/s, about 4 s left") for text in texts)


def test_cancellation_that_any_node_reports_ends_a_command_between_its_moves():
    def cancel(progress):
        nodes.states["0003-002"].cancelled_us = 2

    nodes = Nodes(dict.fromkeys(range(5456), MB))
    nodes.states["0003-002"].cancelled_us = 1
    with pytest.raises(MoveCancelled):
        nodes.move("0-5455", cancel)
    assert len(nodes.requests) == 1


@pytest.mark.parametrize(("running", "is_cancelled"), [("0-9", True), ("500", False)])
def test_ctrl_c_cancels_only_a_move_of_the_commands_slots(running, is_cancelled):
    def interrupt(progress):
        raise KeyboardInterrupt

    nodes = Nodes({})
    nodes.on_moveslots(SOURCE, pb.MoveSlotsRequest(slots=[running], to_shard="0002"))
    with pytest.raises(KeyboardInterrupt):
        nodes.move(report=interrupt)
    assert nodes.requests[1:] == [pb.CancelMovesRequest(number=1)] * is_cancelled


def test_scan_starts_again_after_a_failover():
    nodes, pages = Nodes({}), [(1, b"7"), (2, b""), (2, b"5"), (2, b"9"), (2, b"")]
    replies = (pb.SlotSizesReply(term=term, cursor=cursor, keys_by_slot={0: 1}) for term, cursor in pages)
    nodes.on_slotsizes = lambda *_: next(replies)
    assert read_sizes(nodes.platform, nodes, ["0001"], print)["0001"].keys == {0: 3}


@pytest.mark.parametrize(
    ("sizes", "without", "expected"),
    [
        ({}, ["0003"], [0, 0, 0]),
        (dict.fromkeys(range(3000), 1), [], [1000, 1000, 1000]),
        ({**dict.fromkeys(range(3000), 1), 1500: 9000}, [], [9000, 1500, 1500]),
        ({0: 900, 1: 900, 2: 500, 3: 400}, [], [900, 900, 900]),
        ({0: 2000, **dict.fromkeys(range(12000, 16000), 1)}, ["0003"], [3000, 3000, 0]),
    ],
)
def test_plan_by_size_evens_out_the_bytes_with_few_ranges_and_is_then_empty(sizes, without, expected):
    owners, sizes = ShardMap(TOPOLOGY), Counter(sizes)
    for move in plan_by_size(owners, without, sizes):
        assert len(move.slots) <= 2
        owners.learn_slots(owners.ownership.given([*each_slot(move.slots)], move.to))
    loads = [sum(sizes[it] for it in each_slot(owners.slots_of(shard.id))) for shard in TOPOLOGY.shards]
    assert loads == pytest.approx(expected, rel=0.03) and not any(map(owners.slots_of, without))
    assert not plan_by_size(owners, without, sizes)


def test_status_names_the_options_of_an_unfinished_rebalance():
    (found,) = unfinished_in_settings({REBALANCE: f"0002 {BY_SIZE}"}, ["0001", "0002"])
    assert found.finish == "azimuth slots rebalance --without 0002 --by size"
