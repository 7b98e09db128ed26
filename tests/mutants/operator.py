"""Mutants of the commands that operators run: restore, import, snapshots and key rotation."""

from tests.mutants import Mutant

UNDO = "tests/backups/restore/test_import_undo.py::"
ROTATION = "tests/backups/test_key_rotation.py::"
MUTANTS = (
    Mutant(
        why="the undo of an import removes keys although a client has written",
        file="cluster/backups/commands/restore/remove_keys.lua",
        old=" or writes ~= tonumber(ARGV[2]) then",
        new=" then",
        test=UNDO + "test_undo_keeps_a_key_that_a_client_has_written",
    ),
    Mutant(
        why="the undo of an import trusts the command statistics of another primary",
        file="cluster/backups/commands/restore/remove_keys.lua",
        old="if primary ~= ARGV[1] or ",
        new="if ",
        test=UNDO + "test_undo_removes_nothing_after_a_change_of_primary",
    ),
    Mutant(
        why="an import repeats a write that was executed, and brings back a deleted key",
        file="cluster/backups/commands/restore/key_writer.py",
        old="in keys.items() if key not in written]",
        new="in keys.items()]",
        test=UNDO + "test_retry_after_a_lost_reply_does_not_bring_back_a_deleted_key",
    ),
    Mutant(
        why="an import replaces a client's library of functions",
        file="cluster/backups/commands/restore/key_writer.py",
        old='("FUNCTION", "LOAD", code)',
        new='("FUNCTION", "LOAD", "REPLACE", code)',
        test=UNDO + "test_library_of_a_client_is_neither_replaced_nor_removed",
    ),
    Mutant(
        why="a snapshot counts as wrapped by the current master key because the KMS can unwrap it",
        file="cluster/system/security/master_keys.py",
        old="if needed == found.current_master_key() else",
        new="if needed else",
        test=ROTATION + "test_snapshots_open_without_the_old_key_after_a_rotation[moved alias]",
    ),
)
