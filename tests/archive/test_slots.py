"""Which shard a slot is restored from when shards are added or removed, or slots move."""

import pytest

from azimuth.cluster.archive.layout import SegmentHeader, SlotChange
from azimuth.cluster.archive.plan import NotRestorable
from azimuth.cluster.archive.timeline import Timeline
from azimuth.cluster.shard.log_reader import LOG_START
from azimuth.cluster.shard.routing.slot_ownership import Ownership, SlotRecord
from tests.archive.support import ShardLog, ranges, restored

GIVEN = Ownership().given([5], "0002")
STAYS = ("0002", "8192-16383")


def move(give_after: int, claim_after: int) -> ShardLog:
    """Archive seconds 1 to 6 of two shards. Each records the move of slot 5 after the given second of its
    own clock. The giver has a base snapshot of every second."""
    giver = ShardLog(slots=["0-8191"])
    receiver = ShardLog(giver.store, "0002", ["8192-16383"])
    for second in range(1, 7):
        for log, after in ((giver, give_after), (receiver, claim_after)):
            log.second(second)
            if second == after:
                log.write("last")
                log.set_ownership(GIVEN)
        giver.add_base()
    return giver


def slots_at(log: ShardLog, second: int) -> list[tuple[str, str]]:
    return [(shard, slots) for shard, slots, _ in restored(log.store, second * 1000)]


def test_a_slot_that_both_shards_own_at_their_cuts_comes_from_the_receiver() -> None:
    log = move(give_after=4, claim_after=2)
    assert slots_at(log, 2) == [("0001", "0-8191"), STAYS]
    assert slots_at(log, 3) == slots_at(log, 5) == [("0001", "0-4 6-8191"), ("0002", "5 8192-16383")]


def test_a_slot_that_neither_owns_comes_from_the_givers_last_position_as_its_owner() -> None:
    log = move(give_after=2, claim_after=5)
    # The replay of the requested time is the first, because the first supplies functions and indexes.
    assert restored(log.store, 5_000)[:2] == [
        ("0001", "0-4 6-8191", ["k1", "k2", "last", "k3", "k4", "k5"]),
        ("0001", "5", ["k1", "k2", "last"]),
    ]
    assert slots_at(log, 5)[2:] == [STAYS]
    assert ranges(log.store) == [(1, 6)]


def test_a_gap_of_the_receiver_is_an_error_and_not_the_givers_old_data() -> None:
    giver = ShardLog()
    receiver = ShardLog(giver.store, "0002", [])
    for second in range(1, 7):
        giver.second(second)
        if second <= 3:
            receiver.second(second)
        if second == 1:
            giver.set_ownership(GIVEN)
            receiver.set_ownership(GIVEN)
    assert ranges(giver.store) == [(1, 3)]
    with pytest.raises(NotRestorable, match="shard 0002"):
        restored(giver.store, 5_000)


def test_a_shard_is_needed_only_while_it_owns_slots() -> None:
    first = ShardLog()
    added = ShardLog(first.store, "0002", [])
    for second in range(1, 10):
        first.second(second)
        if 3 <= second <= 7:
            added.second(second)
        if second in (4, 6):
            for log in (first, added):
                log.set_ownership(GIVEN if second == 4 else GIVEN.given([5], "0001"))
    assert ranges(first.store) == [(1, 9)]
    assert slots_at(first, 2) == slots_at(first, 9) == [("0001", "0-16383")]
    assert slots_at(first, 5) == [("0001", "0-4 6-16383"), ("0002", "5")]


def test_the_range_ends_when_slots_move_to_a_shard_that_has_no_archive() -> None:
    log = ShardLog()
    for second in range(1, 30):
        log.second(second)
        if second == 17:
            log.set_ownership(GIVEN)
    assert ranges(log.store) == [(1, 17)]


def test_time_in_which_a_shard_without_an_archive_has_no_slots_is_listed() -> None:
    log, ownership = ShardLog(), Ownership()
    for second in range(1, 30):
        log.second(second)
        if owner := {2: "0002", 11: "0001", 14: "0002"}.get(second):
            log.set_ownership(ownership := ownership.given([5], owner))
    assert ranges(log.store) == [(1, 2), (12, 14)]


def test_segment_header_has_slot_records_that_earlier_releases_can_read():
    change = SlotChange(0, SlotRecord(1, GIVEN, closed=frozenset({"0003"})))
    header = SegmentHeader(LOG_START, LOG_START, [], [change], Timeline(), [])
    assert header.encode()["changes"] == [[0, SlotRecord(1, GIVEN).encode().hex()]]


def test_slots_that_a_rewritten_configuration_lists_as_initial_are_not_restored_before_they_arrive() -> None:
    log = ShardLog(slots=["0-16383"])
    for second in range(1, 10):
        log.second(second)
        if second == 6:
            log.set_ownership(Ownership().given(range(8192, 16384), "0001"))
    assert ranges(log.store) == [(7, 9)]
    with pytest.raises(NotRestorable, match="the shard that owned slot 8192"):
        restored(log.store, 3_000)
