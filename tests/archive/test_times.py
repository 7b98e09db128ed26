"""Which writes a time restores: time marks, failovers, outages and clocks that jump."""

import pytest

from azimuth.cluster.archive.marks import MarkFormat, MarkKind
from azimuth.cluster.archive.plan import NotRestorable
from azimuth.cluster.sim.model.parser import pack
from tests.archive.support import ShardLog, keys_at, mark_bytes, ranges


def test_restore_cuts_at_the_last_mark_before_the_time_even_inside_an_entry() -> None:
    log = ShardLog()
    log.mark(9_985)
    log.effects(pack([b"SET", b"before", b"v"]) + mark_bytes(10_985) + pack([b"SET", b"after", b"v"]))
    log.mark(11_001)
    log.flush()
    assert keys_at(log, 10_984) == []
    assert keys_at(log, 11_000) == ["before"]
    assert keys_at(log, 11_001) == ["before", "after"]
    for outside in (9_984, 11_002):
        with pytest.raises(NotRestorable):
            keys_at(log, outside)


@pytest.mark.parametrize("padding", [0, 40_000])
def test_copies_of_marks_in_values_transactions_and_other_clusters_are_not_marks(padding: int) -> None:
    effects = b"".join(
        [
            pack([b"SET", b"copy", bytes(padding) + mark_bytes(1_000)]),
            pack([b"MULTI"]) + mark_bytes(2_000) + pack([b"EXEC"]),
            mark_bytes(3_000, cluster_id="c2"),
            mark_bytes(4_000),
        ]
    )
    assert [(mark.time_ms, mark.end) for mark in MarkFormat("c1").marks(effects)] == [(4_000, len(effects))]


def test_writes_before_a_crash_of_all_nodes_belong_to_the_next_second_and_not_to_the_restart() -> None:
    log = ShardLog()
    log.mark(10_485)
    log.write("acknowledged")
    log.elect()
    log.elect()  # a leader that never became primary
    log.write("after the restart")
    log.mark(3_600_000, MarkKind.FIRST)
    log.flush()
    assert ranges(log.store) == [(11, 3_600)]
    assert keys_at(log, 10_500) == []
    assert keys_at(log, 11_000) == keys_at(log, 3_599_000) == ["acknowledged"]


def test_times_at_which_a_primary_wrote_no_marks_are_refused() -> None:
    log = ShardLog()
    log.second(10)
    log.elect()
    log.write("by an older release")
    log.elect()
    log.mark(60_000, MarkKind.FIRST)
    log.flush()
    assert ranges(log.store) == [(10, 10), (60, 60)]


def test_times_at_which_archiving_was_off_are_refused() -> None:
    log = ShardLog()
    log.mark(10_000, MarkKind.LAST)
    log.write("unmarked")
    log.elect()
    log.mark(60_000, MarkKind.FIRST)
    log.second(61)
    assert ranges(log.store) == [(10, 10), (60, 61)]


def test_times_within_a_long_stall_are_refused() -> None:
    log = ShardLog()
    for second in (10, 13, 30, 31):
        log.second(second)
    assert ranges(log.store) == [(10, 13), (30, 31)]


def test_a_time_that_occurred_twice_is_restored_as_it_was_first() -> None:
    log = ShardLog()
    for second in (10, 11, 12):
        log.second(second)
    log.write("mistake")
    for second in (9, 11, 12, 13):
        log.mark(second * 1000)
    log.flush()
    assert keys_at(log, 11_000) == ["k10", "k11"]
    assert keys_at(log, 13_000)[-1] == "mistake"


def test_a_primary_whose_clock_was_an_hour_ahead_does_not_hide_that_hour() -> None:
    log = ShardLog()
    log.second(10)
    for second in (3_611, 12):
        log.elect()
        log.mark(second * 1000, MarkKind.FIRST)
    for second in range(13, 21):
        log.second(second)
    assert keys_at(log, 20_000)[-1] == "k20"


@pytest.mark.parametrize("message", [b"999999999999 0 0 0 0 0", b"1 0 0 0 0 999999999999999"])
def test_message_with_a_time_beyond_all_dates_is_not_a_mark(message: bytes) -> None:
    assert list(MarkFormat("c1").marks(pack([b"SPUBLISH", b"azimuth.time.c1", message]))) == []
