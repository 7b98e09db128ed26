"""Mutants of the rules for backups. The random sequences of backup commands must find one of each rule."""

from tests.mutants import Mutant

SNAPSHOTS = "cluster/backups/commands/"
COPIES = (
    "tests/node/test_histories.py::test_one_copy_archives_all_shards_and_no_time_mixes_the_copies_unnoticed"
)
SEQUENCES = (
    "tests/backups/test_backup_sequences.py::test_whatever_was_reported_as_saved_restores_with_the_newest_key"
)

MUTANTS = (
    Mutant(
        why="a snapshot cannot be restored if a function changed while it was taken",
        file=SNAPSHOTS + "restore/new_cluster.py",
        old="supplies_functions=not number",
        new="supplies_functions=True",
        test=SEQUENCES,
    ),
    Mutant(
        why="a shard that has started again empty replaces the data of its earlier history",
        file="cluster/shard/history.py",
        old="self.history_id if self.precedes_data else 0",
        new="0",
        test=SEQUENCES,
    ),
    Mutant(
        why="the shards of a snapshot are saved one after another",
        file=SNAPSHOTS + "create.py",
        old="if len(shards) == 1 or min(versions) < CUT_VERSION:",
        new="if True:",
        test=SEQUENCES,
    ),
    Mutant(
        why="a snapshot keeps the keys that a slot move has copied or left behind",
        file=SNAPSHOTS + "excluded_keys.py",
        old="if not foreign and not _contains_prefix(file):",
        new="if not _contains_prefix(file):",
        test=SEQUENCES,
    ),
    Mutant(
        why="an unmounted store counts as empty",
        file=SNAPSHOTS + "store.py",
        old="if self._identity and not has_identity(",
        new="if False and not has_identity(",
        test=SEQUENCES,
    ),
    Mutant(
        why="a snapshot is reported as saved although a deletion has revoked its claim",
        file=SNAPSHOTS + "catalog.py",
        old="            yield attempt\n",
        new="            yield attempt\n            return\n",
        test=SEQUENCES,
    ),
    Mutant(
        why="a key rotation succeeds although a snapshot in another store needs the old key",
        file="cluster/control/operations/keys.py",
        old="in remembered_stores(values).items():",
        new="in ():",
        test=SEQUENCES,
    ),
    Mutant(
        why="the last daily snapshot of a lost history expires",
        file=SNAPSHOTS + "automatic.py",
        old="        if not _shards_not_superseded(each, good, is_undamaged)\n",
        new="",
        test=SEQUENCES,
    ),
    Mutant(
        why="the last archived time of a lost history expires",
        file="cluster/archive/pruning.py",
        old="if name not in needed]",
        new="]",
        test=SEQUENCES,
    ),
    Mutant(
        why="a primary goes on archiving after a copy of its cluster has taken over",
        file="cluster/archive/writer_records.py",
        old="return not self._exists(self._number + 1) and self._exists(self._number)",
        new="return True",
        test=COPIES,
    ),
    Mutant(
        why="a copy of a cluster takes the archive over through a shard that the owner has not written yet",
        file="cluster/archive/takeover.py",
        old="if last.owner_id and not (",
        new="if False and not (",
        test=COPIES,
    ),
    Mutant(
        why="a restore mixes the shards of two copies of a cluster",
        file="cluster/archive/layout.py",
        old="        if not copy_id:",
        new="        if True:",
        test=COPIES,
    ),
    Mutant(
        why="a copy of a cluster that has compacted its log continues the history of another copy",
        file="cluster/archive/session.py",
        old="return end.conflict_id not in (0, *self._node.copy_ids.known)",
        new="return False",
        test="tests/node/test_histories.py::test_second_copy_of_a_cluster_archives_only_after_the_first_has_stopped",
    ),
)
