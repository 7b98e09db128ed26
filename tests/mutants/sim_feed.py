"""Bugs in the change feed that the simulator must find."""

from tests.mutants import FEED_TESTS, Mutant

_MOVES = f"{FEED_TESTS}test_feed_has_each_change_once_while_slots_move"

MUTANTS = (
    Mutant(
        why="the feed shows a move's copies and deletions",
        file="cluster/changes/decoder.py",
        old="if any(self._filter.matches(key) and key_slot(key) in self._shown for key in keys):",
        new="if any(self._filter.matches(key) for key in keys):",
        test=_MOVES,
    ),
    Mutant(
        why="a record that repeats gossip about other shards raises the epoch of their slots",
        file="cluster/changes/merger.py",
        old="for it in record.ownership.news(before) if it.before)",
        new="for it in record.ownership.news(before))",
        test=f"{FEED_TESTS}test_gossip_about_a_move_does_not_let_its_target_overtake_its_source",
        not_swept="a reader must be behind in one shard while a third one records a later move",
    ),
    Mutant(
        why="a shard does not wait at its claim for the last changes of the previous owner",
        file="cluster/changes/merger.py",
        old="        if claims.news(self._owners):",
        new="        if False:",
        test=_MOVES,
    ),
    Mutant(
        why="the log of an added shard is never opened",
        file="cluster/changes/reader.py",
        old="for shard in sorted(new | self._opening.keys()):",
        new="for shard in sorted(self._opening):",
        test=f"{FEED_TESTS}test_feed_follows_slots_to_an_added_shard",
    ),
    Mutant(
        why="a key that expires during its move is never deleted",
        file="cluster/changes/merger.py",
        old="if decoder.expired and claims.runs and (",
        new="if False and (",
        test=_MOVES,
    ),
    Mutant(
        why="a key that has expired when it arrives leaves no trace in the target's log",
        file="cluster/slot_moves/pieces.py",
        old="host.wall_ms() + SOON_MS))",
        new="0))",
        test=_MOVES,
    ),
    Mutant(
        why="a stream's writer appends although another one has moved the position",
        file="cluster/changes/to_stream/writer.py",
        old="elif stored != self.position or not self.is_reading:",
        new="elif not self.is_reading:",
        test=_MOVES,
    ),
    Mutant(
        why="a stream's writer repeats the entries that a killed one has appended after its token",
        file="cluster/changes/to_stream/writer.py",
        old="return self._read[change.shard] > count",
        new="return True",
        test=_MOVES,
    ),
)
