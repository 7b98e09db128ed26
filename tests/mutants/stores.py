"""Mutants of the guards for stores, claims, master keys and the deletion of a cluster."""

from tests.mutants import Mutant

STORES = "tests/backups/test_known_stores.py"
KEYS = "tests/backups/test_key_rotation.py"
CLAIMS = "tests/backups/test_claims.py"
ENDING = "tests/control/local/test_ending.py"
MUTANTS = (
    Mutant(
        why="a directory store does not check its identity",
        file="cluster/backups/commands/store.py",
        old="if self._identity and not has_identity(self._root, self._identity):",
        new="if False:",
        test=STORES + "::test_unmounted_store_is_neither_listed_nor_written_until_it_is_back",
    ),
    Mutant(
        why="the archive's worker ignores the remembered identity",
        file="cluster/archive/commands/worker.py",
        old="repository.expect(identity)",
        new="pass",
        test=STORES + "::test_archive_and_daily_snapshot_do_not_make_a_missing_store",
    ),
    Mutant(
        why="a rotation skips the remembered stores",
        file="cluster/control/operations/keys.py",
        old="places[place] = True",
        new="pass",
        test=KEYS + "::test_rotation_covers_every_store_that_the_cluster_has_used",
    ),
    Mutant(
        why="a rotation replaces a link to the key file",
        file="cluster/system/security/master_keys.py",
        old="save_atomically(self._target",
        new="save_atomically(self._path",
        test=KEYS + "::test_rotation_follows_a_link_to_the_key_file",
    ),
    Mutant(
        why="an unmounted key file is made again",
        file="cluster/control/local/up.py",
        old="if files[0] in files[1:]:",
        new="if False:",
        test=KEYS + "::test_unmounted_key_file_is_not_made_again",
    ),
    Mutant(
        why="a snapshot succeeds although its claim was revoked",
        file="cluster/backups/commands/catalog.py",
        old="claim_key(name, attempt) not in keys_of(store, name)",
        new="False",
        test=CLAIMS + "::test_snapshot_fails_if_its_claim_was_revoked_during_a_pause",
    ),
    Mutant(
        why="a deletion ignores live claims",
        file="cluster/backups/commands/catalog.py",
        old='raise ConfigError(f"snapshot {name} {claim.describe()}")',
        new="pass",
        test=CLAIMS + "::test_running_snapshot_is_not_deleted",
    ),
    Mutant(
        why="writes continue during the final snapshot",
        file="cluster/migration/manager.py",
        old="  refusal = self._other_refusal",
        new='  refusal = ""',
        test=ENDING + "::test_no_write_or_slot_move_follows_the_final_snapshot_even_after_a_restart",
    ),
    Mutant(
        why="the stop of writes is confirmed without a drain",
        file="cluster/node/write_stop.py",
        old="replica.drain(self._context.node_id, partial(self._on_drained, stop))",
        new="self._on_drained(stop)",
        test=ENDING + "::test_final_snapshot_waits_for_a_command_that_the_engine_has_not_answered",
    ),
    Mutant(
        why="writes stay stopped after a failed backup",
        file="cluster/control/local/ending.py",
        old="resume_writes(launcher, admin)",
        new="pass",
        test=ENDING + "::test_cluster_serves_again_if_the_last_backup_fails",
    ),
)
