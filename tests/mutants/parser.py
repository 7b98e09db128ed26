"""Bugs that execute the data of a command as commands, or mishandle large effects."""

from tests.mutants import Mutant

MUTANTS = (
    Mutant(
        why="the parser forgets a command that it discards when a read ends inside it",
        file="cluster/front/protocol/resp.py",
        old="            self._buffer += data\n\n    def next(",
        new="            self._state = self._state if self._buffer else _COMMAND\n"
        "            self._buffer += data\n\n    def next(",
        test="tests/front/protocol/test_split_reads.py::test_every_split_gives_the_commands_that_were_sent",
    ),
    Mutant(
        why="the C parser takes a connection over in the middle of a discarded command",
        file="cluster/front/protocol/resp.py",
        old="len(self._buffer) or int(self._state is not _COMMAND)",
        new="len(self._buffer)",
        test="tests/node/test_split_reads.py::test_values_are_never_executed_however_the_reads_are_split",
    ),
    Mutant(
        why="the C parser does not check that an argument ends where its length says",
        file="cluster/native/c/bytes.c",
        old="if (at[length] != '\\r' || at[length + 1] != '\\n')",
        new="if (false)",
        test="tests/native/test_split_reads.py::test_a_split_stream_with_errors_is_read_as_python_reads_the_unsplit_stream",
    ),
    Mutant(
        why="a long run of effects is cut inside a transaction",
        file="cluster/shard/effect_scanner.py",
        old="        if self._in_transaction:\n",
        new="        if False:\n",
        test="tests/shard/test_effect_scanner.py::test_entries_end_between_units_and_stay_within_the_limit",
    ),
    Mutant(
        why="a committed write is reported as undone together with an oversized transaction",
        file="cluster/front/lanes/lane.py",
        old="self._gate is not None and begin >= offset",
        new="self._gate is not None",
        test="tests/front/lanes/test_lane.py::test_a_lane_knows_the_offset_before_its_oldest_undelivered_reply",
    ),
)
