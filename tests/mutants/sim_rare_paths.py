"""Bugs on rare paths of a write, which only a fault or a workload made for them can reach."""

from tests.mutants import RARE_PATH_TESTS, Mutant

BUSY_TEST = RARE_PATH_TESTS + "test_write_waits_for_its_commit_if_the_engine_refuses_role"
LARGE_REPLY_TEST = RARE_PATH_TESTS + "test_forwarded_write_with_a_large_reply_gets_a_record"

MUTANTS = (
    Mutant(
        why="replies get the newest known offset if the engine refuses ROLE",
        file="cluster/native/c/replies.c",
        old="stamp_replies(front, lane, offset, has_offset, now_us);",
        new="stamp_replies(front, lane, has_offset ? offset : front->boundary, true, now_us);",
        test=BUSY_TEST,
    ),
    Mutant(
        why="a forwarded write whose reply is too large gets no record",
        file="cluster/native/c/ledger.c",
        old="rest.size = size - head.size;",
        new="return;",
        test=LARGE_REPLY_TEST,
    ),
    Mutant(
        why="damage counts as a torn write if the next valid record is of the same batch",
        file="cluster/wal/recovery.py",
        old="            at = data.find(MARK, at + 1)\n",
        new="            at = data.find(MARK, at + 1) if later is None else -1\n",
        test=RARE_PATH_TESTS + "test_log_with_a_flipped_bit_in_its_first_batch_is_set_aside",
    ),
    Mutant(
        why="the rest of a short write overwrites its beginning",
        file="cluster/system/directory.py",
        old="self.write_durable(position + count, data[count:])",
        new="self.write_durable(position, data[count:])",
        test="tests/runtime/storage/test_wal_thread.py::test_short_writes_are_completed",
    ),
)
