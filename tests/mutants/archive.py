"""Mutants of the log archive: its times, its gaps, its pruning, and the owners of moving slots."""

from tests.mutants import Mutant

ARCHIVE, NODE = "cluster/archive/", "cluster/archive/"
SIM, UNIT = "tests/sim/test_archive.py::", "tests/archive/"
MOVING = SIM + "test_a_moving_slot_has_one_owner_at_every_time_although_clocks_differ"

MUTANTS = (
    Mutant(
        why="a restore cuts at the first mark after the time, and includes later writes",
        file=ARCHIVE + "plan.py",
        old="next(point for point in reversed(span) if point.time_ms <= time_ms)",
        new="next(point for point in span if point.time_ms >= time_ms)",
        test=SIM + "test_the_event_of_a_flush_names_times_that_restore_the_data_before",
    ),
    Mutant(
        why="the last writes before a crash of all nodes get the time of the restart",
        file=ARCHIVE + "timeline.py",
        old="time_ms=min(term_end.time_ms, point.time_ms)",
        new="time_ms=point.time_ms",
        test=SIM + "test_last_write_before_a_power_cut_of_all_nodes_is_restored_at_a_time_in_the_outage",
    ),
    Mutant(
        why="a slot in transit is taken from the giver after it has deleted the keys",
        file=ARCHIVE + "plan.py",
        old="yield epoch, cut.shard, offset",
        new="yield epoch, cut.shard, cut.point.offset",
        test=MOVING,
    ),
    Mutant(
        why="a slot that two shards own at their cuts is taken from the giver",
        file=ARCHIVE + "plan.py",
        old="sorted(_owners(catalog, cuts, Slot(first)), reverse=True)",
        new="sorted(_owners(catalog, cuts, Slot(first)))",
        test=UNIT + "test_slots.py",
    ),
    Mutant(
        why="a gap in the receiver's archive restores the giver's old copy of a slot",
        file=ARCHIVE + "plan.py",
        old="    if since is None or since.shard not in cuts:\n        return False\n",
        new="    if since is None or since.shard not in cuts:\n        return since is not None\n",
        test=UNIT + "test_slots.py",
    ),
    Mutant(
        why="times after a missing segment are listed as restorable",
        file=ARCHIVE + "catalog.py",
        old="if segment.start <= reached else",
        new="if reached >= 0 else",
        test=UNIT + "test_objects.py",
    ),
    Mutant(
        why="the replay repeats the effects that the base snapshot already has",
        file=ARCHIVE + "replay.py",
        old="yield body[skipped : self._replay.offset",
        new="yield body[0 : self._replay.offset",
        test=UNIT + "test_objects.py::test_pruning_keeps_the_whole_window_and_little_more",
    ),
    Mutant(
        why="pruning keeps only the newest base snapshot, and loses the start of the retention period",
        file=ARCHIVE + "pruning.py",
        old="for base in generation.bases if base.offset <= start)",
        new="for base in generation.bases)",
        test=UNIT + "test_objects.py::test_pruning_keeps_the_whole_window_and_little_more",
    ),
    Mutant(
        why="followers compact the log that the next primary would have to archive",
        file=NODE + "archiver.py",
        old="self._keep_log(StreamPoint(index, Term(0), offset, 0))",
        new="self._keep_log(None)",
        test=SIM + "test_next_primary_continues_the_archive_after_a_short_outage_of_the_store",
    ),
    Mutant(
        why="a bulk load takes a client's write for a time mark, and overwrites it",
        file=NODE + "time_marker.py",
        old="self._only_marks_from is not None and self._only_marks_from <= offset",
        new="self._only_marks_from is not None",
        test=SIM + "test_a_bulk_load_is_refused_if_a_client_has_written_between_marks",
    ),
    Mutant(
        why="the event of a flush names a restore point after it",
        file="cluster/node/flush_log.py",
        old="if it.end < position), mark_ms)",
        new="if it.end < position), mark_ms + 1000)",
        test=SIM + "test_the_event_of_a_flush_names_times_that_restore_the_data_before",
    ),
)
