"""The tests on real nodes that the release check runs. The soak runs all others that CI does not.

A test is listed if it checks a promise of docs/guarantees.md in a way that CI does not, or if it guards
against a past bug that lost or doubled writes. Only the first of its cases that CI leaves out is run. Prefer
a test that uses the shared cluster. The paths are relative to tests/.
"""

# By the heading in docs/guarantees.md.
PROMISES = {
    "Durability": (
        "e2e/test_durability.py::test_the_same_az_killed_twice_in_a_row_loses_nothing",
        "e2e/test_durability.py::test_killed_engine_is_restarted_without_losing_data",
        "e2e/test_lifecycle.py::test_without_a_majority_nothing_is_acknowledged",
        "e2e/test_snapshots.py::test_everything_killed_at_once_comes_back_from_snapshots",
        "e2e/test_bootstrap.py::test_shard_that_lost_all_disks_waits_for_the_operator",
        "e2e/test_disk_damage.py::test_replica_with_a_zeroed_sector_in_its_last_batch_waits_for_the_primary",
        "live/faults/test_shim.py::test_power_cut_of_all_nodes_loses_no_acknowledged_write",
        "live/faults/test_shim.py::test_write_is_acknowledged_with_one_stalled_disk_but_not_with_two",
    ),
    "Reads and order": (
        "e2e/test_lifecycle.py::test_an_isolated_zone_serves_nothing_and_comes_back",
        "e2e/test_arrival_order.py::test_router_with_tls_a_user_and_shards_gives_the_replies_of_one_valkey",
        "e2e/test_wait.py::test_replica_read_after_wait_is_never_stale",
        "e2e/test_search_faults.py::test_search_shows_no_write_that_is_not_committed",
        "live/faults/test_shim.py::test_a_clock_that_jumps_ends_the_lease_and_no_read_is_stale",
        "live/test_zone_reads_scenario.py::"
        "test_router_returns_no_stale_read_where_a_readonly_client_gets_one",
    ),
    "Each write takes effect once": (
        "e2e/test_exactly_once.py::test_every_write_command_takes_effect_once",
        "e2e/test_changes_to_stream.py::test_plain_cluster_with_tls_a_user_a_group_and_large_writes",
        "e2e/test_changes_to_stream.py::"
        "test_until_continues_a_stream_and_a_flush_or_another_filter_is_an_error",
        "e2e/test_client_faults.py::test_resumed_node_does_not_forward_abandoned_writes",
    ),
    "Availability": (
        "e2e/test_features_az_loss.py::test_every_feature_recovers_from_a_zone_loss",
        "e2e/test_large_expiry.py::test_expired_fields_with_long_names_are_deleted",
        "e2e/test_snapshots.py::test_a_follower_that_was_left_behind_gets_a_snapshot_while_the_shard_serves",
        "e2e/test_unresponsive_primary.py::"
        "test_shard_elects_a_leader_after_its_followers_hung_with_long_timeouts",
    ),
    "Published messages": (
        "clients/test_subscribers.py::"
        "test_messages_of_scripts_and_transactions_arrive_once_with_users_and_tls",
        "e2e/test_native_routes.py::test_burst_of_messages_reaches_another_shard_whole_and_in_order",
    ),
    "Operator commands": (
        "clients/test_maintenance.py::test_zone_loss_during_planned_operations_loses_no_acknowledged_write",
        "e2e/test_operator_sequences.py::test_every_command_that_succeeds_has_the_data_that_it_claims",
        "e2e/test_members.py::test_an_interrupted_replacement_is_finished_by_the_same_command",
        "e2e/test_scaling.py::test_an_interrupted_addition_is_finished_by_the_same_command",
        "e2e/test_operations.py::test_interrupted_upgrade_restarts_the_stopped_node_and_resumes",
    ),
    "Slot moves": (
        "live/test_scenario_run.py::test_scaling_during_a_zone_loss_keeps_the_preloaded_keys",
        "e2e/test_slots.py::test_a_watch_a_blocked_client_and_a_subscription_follow_their_slot",
        "e2e/test_slots.py::test_no_client_waits_for_a_shard_that_cannot_take_slots",
    ),
    "Backups": (
        "e2e/test_snapshots.py::test_a_user_gets_a_snapshot_of_what_is_committed_now",
        "e2e/test_consistent_cut.py::test_snapshots_during_a_long_move_and_failovers_are_consistent_cuts",
        "e2e/test_restored_protection.py::test_application_logs_in_after_the_loss_of_its_cluster",
        "e2e/test_archive.py::test_flushall_is_undone_after_the_encrypted_cluster_is_gone",
        "e2e/test_archive.py::test_restore_spans_an_added_shard_a_lost_zone_a_crash_and_a_removed_shard",
        "e2e/test_standby.py::test_standby_keeps_its_data_when_the_source_gives_up_a_shard",
        "e2e/test_standby.py::test_standby_resumes_after_a_power_cut_and_keeps_what_older_disks_lack",
        "value_types/test_transfers.py::test_cluster_imports_saves_and_restores_every_value",
    ),
    "The change feed and undo": (
        "e2e/test_changes.py::test_compacted_log_is_read_from_the_archive_or_is_an_error",
        "e2e/test_undo.py::test_write_just_before_the_transaction_is_never_overwritten",
        "e2e/test_undo.py::test_fault_after_the_watch_loses_neither_the_undo_nor_a_later_write",
    ),
}

PAST_LOSSES = {
    "A node with an empty disk voted.": (
        "e2e/test_bootstrap.py::test_shard_forms_once_on_request_and_waits_for_volumes_that_are_not_mounted",
        "e2e/test_bootstrap.py::test_new_flag_and_new_until_do_not_let_empty_nodes_vote",
    ),
    "A shard that had lost all disks started empty.": (
        "e2e/test_backups.py::test_a_shard_that_starts_empty_beside_its_archive_has_lost_its_disks",
    ),
    "A damaged log lost a write, and a snapshot that no engine could load replaced the log.": (
        "e2e/test_snapshots.py::test_node_with_a_corrupt_log_recovers_from_its_own_snapshot",
        "e2e/test_snapshots.py::test_damaged_snapshot_is_quarantined_and_the_previous_one_is_used",
    ),
    "`shard accept-loss` deleted the functions of healthy shards.": (
        "e2e/test_bootstrap.py::test_lost_shard_takes_members_functions_and_indexes_from_the_other",
    ),
    "`shard remove` removed a shard that had just got slots.": (
        "e2e/test_scaling.py::test_a_shard_is_only_removed_if_every_node_knows_that_it_owns_nothing",
    ),
    "A change of members left too few voters.": (
        "e2e/test_operations.py::test_adding_and_removing_replicas_always_tolerates_a_zone_loss",
    ),
    "A script's write to an undeclared key was lost.": (
        "e2e/test_scripts.py::test_a_key_of_another_shard_is_not_acknowledged_and_not_kept",
        "e2e/test_scripts.py::test_scripts_and_functions_follow_a_slot_that_moves",
    ),
    "A transaction ran without its WATCH, or after a definite error.": (
        "e2e/test_connection_state.py::test_watch_survives_a_change_of_protocol_or_user",
        "e2e/test_transaction_side_effects.py::test_transaction_that_is_not_executed_has_no_effect",
    ),
    "A router applied a write twice after a token had expired.": (
        "e2e/test_lasting_logins.py::test_client_whose_token_has_expired_works_through_zone_kills",
    ),
    "An element was lost after a blocked client had disconnected.": (
        "e2e/test_connection_state.py::test_client_that_disconnects_in_a_blocking_command_is_released",
    ),
    "A restore lost the writes of a client.": (
        "backups/restore/test_bulk_load.py::test_concurrent_client_write_is_not_lost",
        "backups/test_new_cluster.py::test_interrupted_restore_keeps_the_cluster_only_if_a_client_wrote",
    ),
    "A migration's source erased the copy.": (
        "e2e/test_replication.py::"
        "test_source_that_restarts_without_data_and_takes_writes_does_not_erase_the_copy",
        "e2e/test_replication.py::test_resharding_of_the_source_deletes_no_copied_key",
    ),
}

RELEASE_TESTS = {f"tests/{test}" for tests in (PROMISES | PAST_LOSSES).values() for test in tests}
