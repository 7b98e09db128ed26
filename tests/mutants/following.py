"""Mutants of a shard that follows another server."""

from tests.mutants import Mutant

PACKAGE = "cluster/migration/"
NODE = "tests/node/migration/test_following.py::"
NEW_COPY = "tests/node/migration/test_new_copy.py::"
STREAM = "tests/node/migration/test_stream.py::"
SIM = "tests/sim/test_following.py::test_cluster_equals_its_sources_at_every_position"
MUTANTS = (
    Mutant(
        why="the position is committed apart from its commands",
        file=PACKAGE + "source_reader.py",
        old="        marker = pack(self._host.record.marker(self.number, position))\n",
        new="        marker = pack(self._host.record.marker(self.number, position))\n"
        "        yield from self._applier.execute([marker])\n",
        test=SIM + "[0]",
    ),
    Mutant(
        why="the engine expires keys that the source may still extend",
        file=PACKAGE + "applier.py",
        old='pack([b"CLIENT", b"IMPORT-SOURCE", b"ON"])',
        new='pack([b"PING"])',
        test=SIM + "[0]",
    ),
    Mutant(
        why="a snapshot holds an old position, so commands are applied twice",
        file="cluster/node/node.py",
        old="self.migration.record is not following:",
        new="self.migration.record.state is not following.state:",
        test="tests/sim/test_following.py::test_position_survives_a_power_cut_when_only_a_snapshot_holds_it",
    ),
    Mutant(
        why="a new copy keeps keys that the source has deleted",
        file=PACKAGE + "source_reader.py",
        old="        if self._scope.has_slots:\n",
        new="        if False:\n",
        test=NODE + "test_copy_starts_again_after_a_failover_and_leaves_no_old_key",
    ),
    Mutant(
        why="an interrupted copy is followed by the stream from the old position",
        file=PACKAGE + "source_reader.py",
        old="        position = Position(\n",
        new="        position = old._replace(\n",
        test=NEW_COPY + "test_failover_without_a_logged_copy_loses_no_key_of_both_copies",
    ),
    Mutant(
        why="one source shard's FLUSHALL deletes the keys of the others",
        file=PACKAGE + "stream_parser.py",
        old="if scope.is_only_source:",
        new="if True:",
        test=NODE + "test_flush_or_new_copy_of_one_source_shard_keeps_the_keys_of_the_other",
    ),
    Mutant(
        why="a position lies inside a transaction",
        file=PACKAGE + "stream_parser.py",
        old="            return self._transaction.position\n",
        new="            pass\n",
        test=STREAM + "test_segments_end_between_transactions_wherever_the_stream_is_split",
    ),
    Mutant(
        why="a batch with a failed command commits, and the command is dropped",
        file=PACKAGE + "applier.py",
        old="            if len(data) > checked_bytes:",
        new="            end = self._replica.batcher.tapped + len(data)\n"
        "            self._replica.on_boundary(end, is_awaited=False)\n"
        "            if False:",
        test=NODE + "test_command_that_fails_inside_exec_stops_the_migration_and_undoes_its_batch",
    ),
    Mutant(
        why="promotion trusts an offset from before the request",
        file=PACKAGE + "lag.py",
        old="return self.requests + 1",
        new="return 1",
        test=NODE + "test_promotion_waits_for_the_offset_that_the_source_reports_after_the_request",
    ),
    Mutant(
        why="a source that has lost its data erases the copy",
        file=PACKAGE + "source_reader.py",
        old="        self._check_not_emptied(connection, offset)\n",
        new="",
        test=NODE + "test_source_that_comes_back_empty_does_not_erase_the_copy",
    ),
    Mutant(
        why="a blocked client pops an element of the source",
        file=PACKAGE + "manager.py",
        old="            yield from self._drain_clients()\n",
        new="",
        test=NODE + "test_start_interrupts_a_blocked_client_so_that_it_pops_no_copied_element",
    ),
    Mutant(
        why="the native path executes a transaction that was queued before the start",
        file="cluster/native/c/route.c",
        old="front->policy.holds_writes && request->writes",
        new="false",
        test=NODE + "test_transaction_that_was_queued_before_the_start_is_refused",
    ),
)
