"""Bugs in the reads in a router's zone: one or more for each guarantee, and for the order, expiry, slots and
permissions."""

from tests.mutants import ZONE_READ_TESTS, Mutant

ROUTER, REPLICA = "cluster/native/c/zone_reads.c", "cluster/native/c/replica_reads.c"
LEASES = "cluster/node/router_leases.py"
IN_WORLD = "tests/router/test_zone_reads.py::"

MUTANTS = (
    Mutant(
        why="a read uses a confirmation that was requested before it arrived",
        file=ROUTER,
        old="shard->confirmed > mark",
        new="shard->confirmed > 0",
        test=ZONE_READ_TESTS + "test_reads_in_the_zone_are_linearizable_beside_the_writes_of_other_clients",
    ),
    Mutant(
        why="a router ignores the position of the writes that it acknowledges",
        file=ROUTER,
        old="(multiplexer->position > shard->position)",
        new="(false)",
        test=ZONE_READ_TESTS + "test_session_sees_the_writes_that_the_router_has_acknowledged",
    ),
    Mutant(
        why="a replica that is cut off answers a read when it has waited long enough",
        file=REPLICA,
        old="refusal = BEHIND",
        new="refusal = index < 0 ? BEHIND : NULL",
        test=ZONE_READ_TESTS + "test_session_sees_older_writes_of_others_although_its_replica_is_cut_off",
    ),
    Mutant(
        why="a read passes an unapplied write of its own key",
        file=REPLICA,
        old="if (!uncommitted_is_clean(&reads->unapplied,",
        new="if (false && !uncommitted_is_clean(&reads->unapplied,",
        test=ZONE_READ_TESTS + "test_reads_in_the_zone_are_linearizable_beside_the_writes_of_other_clients",
    ),
    Mutant(
        why="a read waits for unapplied writes of other keys",
        file=REPLICA,
        old="return ranges_count > 0;",
        new="return false;",
        test=ZONE_READ_TESTS + "test_read_does_not_wait_for_a_slow_engine_to_apply_the_writes_of_other_keys",
        not_swept="the primary answers instead, so no reply is wrong",
    ),
    Mutant(
        why="a read passes entries that the replica has not received",
        file=REPLICA,
        old="index > reads->tracked_until ||",
        new="reads->tracked_until == 0 ||",
        test=ZONE_READ_TESTS + "test_session_sees_older_writes_of_others_although_its_replica_is_cut_off",
    ),
    Mutant(
        why="a confirmation is used after the bound of zone-session",
        file=ROUTER,
        old="now_us() - shard->leased < zone->lease_us",
        new="zone->lease_us > 0",
        test=IN_WORLD + "test_session_misses_a_write_of_another_client_only_for_the_bound",
    ),
    Mutant(
        why="a write is sent while earlier reads of its client are at a replica",
        file=ROUTER,
        old="is_in_run ? READ_WAITS : READ_AT_PRIMARY;\n    int keys",
        new="READ_AT_PRIMARY;\n    int keys",
        test=IN_WORLD + "test_write_waits_for_the_read_that_a_replica_has",
    ),
    Mutant(
        why="a read in the total order uses a confirmation from before the reply of another shard",
        file=ROUTER,
        old="front->shards.keeps_total_order && client->inflight == 0",
        new="false",
        test=IN_WORLD + "test_read_in_the_total_order_sees_what_was_written_during_the_read_before",
    ),
    Mutant(
        why="a key that the replica's clock hides counts as absent",
        file=REPLICA,
        old='!starts_with(keys = take_element(&rest), "*")',
        new="(keys = take_element(&rest)).size == 0",
        test=ZONE_READ_TESTS + "test_key_does_not_come_back_although_the_replicas_clock_jumps",
    ),
    Mutant(
        why="a replica returns a key that has expired by the primary's clock",
        file=REPLICA,
        old="append_bulk_number(out, (uint64_t)horizon_ms)",
        new="append_bulk_number(out, horizon_ms < 0)",
        test=IN_WORLD + "test_key_that_has_expired_is_not_returned_by_a_replica_whose_clock_is_behind",
    ),
    Mutant(
        why="a replica answers a read for a slot that its shard has given away",
        file=REPLICA,
        old="serves_keys(front, read)",
        new="true",
        test=IN_WORLD + "test_moved_slot_is_not_read_at_its_former_shard_by_a_router_that_has_not_noticed",
    ),
    Mutant(
        why="a confirmation from before a slot move covers the slot's keys",
        file=ROUTER,
        old="zone->layout != front->shards.layout",
        new="false",
        test=IN_WORLD + "test_session_sees_its_write_to_a_slot_that_has_moved_away_and_back",
    ),
    Mutant(
        why="a slot move does not wait for the routers' read leases",
        file=LEASES,
        old="return not self.is_waiting",
        new="return True",
        test=IN_WORLD + "test_session_does_not_read_a_moved_slot_at_a_replica_that_is_cut_off",
    ),
    Mutant(
        why="a router takes any confirmation for a read lease",
        file=ROUTER,
        old="multiplexer->is_lease ? request : shard->leased",
        new="request",
        test=ZONE_READ_TESTS + "test_session_has_no_read_lease_when_a_slot_moves",
    ),
    Mutant(
        why="a new primary does not wait for the read leases of its predecessor",
        file=LEASES,
        old="self._context.raft.last_index > 1",
        new="False",
        test=IN_WORLD + "test_new_primary_moves_no_slot_while_a_read_lease_of_its_predecessor_may_last",
    ),
    Mutant(
        why="a change of users does not wait for the routers' read leases",
        file=LEASES,
        old="self._take_granted() or has_granted",
        new="False",
        test=IN_WORLD + "test_session_obeys_a_change_of_users_once_the_primary_stops_waiting",
    ),
    Mutant(
        why="a replica ignores that the user may not run a read",
        file=REPLICA,
        old='!starts_with(take_element(&rest), "+OK\\r")',
        new="take_element(&rest).size == 0",
        test=ZONE_READ_TESTS + "test_replica_applies_the_current_permissions",
    ),
    Mutant(
        why="a command behind AZIMUTH.READ runs with the node's own rights",
        file="cluster/native/c/dispatch.c",
        old="return true; /* the lane of AZIMUTH.READ has the node's own user */",
        new="return false;",
        test=IN_WORLD + "test_command_behind_a_replica_read_has_no_other_rights_at_a_replica_of_a_shard",
    ),
)
