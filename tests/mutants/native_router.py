"""Bugs in a router's native path: routing by slot, and the shared connection to a primary."""

from tests.mutants import Mutant

SHARDING, RETURNED = "cluster/native/c/sharding.c", "cluster/router/returned_commands.py"
REDIRECTS = "cluster/router/redirects.py"
MULTIPLEX, MULTIPLEXING = "cluster/native/c/multiplex.c", "cluster/front/forwarding/multiplexing.py"
ROUTING_TESTS = "tests/router/test_native_routing.py::"
SHARED_TESTS = "tests/router/test_shared_connections.py::"
DECISION_TEST = ROUTING_TESTS + "test_returned_command_runs_again_only_if_that_keeps_the_order_of_its_slots"
MEMORY_TEST = "tests/native/test_random_events.py::test_connection_without_login_cannot_use_up_memory[quick]"

MUTANTS = (
    Mutant(
        why="a command overtakes one for another shard in total order",
        file=SHARDING,
        old="(sharded->split > 0 || shard != sharded->last_shard)",
        new="false",
        test=ROUTING_TESTS + "test_commands_for_several_shards_are_in_flight_together_only_in_slot_order",
    ),
    Mutant(
        why="a command overtakes one that went to its slot's former shard",
        file=SHARDING,
        old="if (sharded->layout != front->shards.layout)",
        new="if (false)",
        test=ROUTING_TESTS + "test_command_waits_for_those_that_were_sent_before_slots_moved",
    ),
    Mutant(
        why="a split read that runs again sees a later write",
        file=SHARDING,
        old="return sharded->split > 0 || ",
        new="return ",
        test=ROUTING_TESTS + "test_write_waits_for_a_split_read_that_may_have_to_run_again",
    ),
    Mutant(
        why="a read that is sent again to a shard sees a later write",
        file=SHARDING,
        old=" || forward_has_unnumbered(sharded->links[shard].upstream)",
        new="",
        test=ROUTING_TESTS + "test_write_waits_for_a_read_without_a_number_at_its_shard",
    ),
    Mutant(
        why="a router's client gets MOVED",
        file=SHARDING,
        old='starts_with(reply, "-MOVED ")',
        new="false",
        test=ROUTING_TESTS + "test_redirected_commands_run_once_and_in_order",
    ),
    Mutant(
        why="a write is sent to a shard without a number",
        file=SHARDING,
        old="writes ? REQUEST_WRITE : REQUEST_READ",
        new="REQUEST_READ",
        test=ROUTING_TESTS + "test_writes_at_a_lost_primary_run_once_and_keep_their_place",
    ),
    Mutant(
        why="a split MGET returns the values of one slot in the wrong order",
        file=SHARDING,
        old="for (int key = count - 1; key >= 0; key--)",
        new="for (int key = 0; key < count; key++)",
        test=ROUTING_TESTS + "test_native_and_python_routers_send_the_same_bytes",
    ),
    Mutant(
        why="C sends a command to a shard while Python awaits a reply on the same connection",
        file="cluster/router/routing_lane.py",
        old=" or any(link.lane.busy for link in self._links.values())",
        new="",
        test=ROUTING_TESTS + "test_discarded_reply_to_unwatch_is_not_given_to_the_client",
    ),
    Mutant(
        why="a returned write whose reply is lost runs again",
        file=RETURNED,
        old="if reply else not spec.is_write",
        new="if reply else True",
        test=ROUTING_TESTS + "test_write_that_cannot_be_settled_is_never_sent_again",
    ),
    Mutant(
        why="a redirected command runs after a later write for its slot",
        file=REDIRECTS,
        old="last_write_at.get(slot, -1) > position",
        new="False",
        test=DECISION_TEST,
    ),
    Mutant(
        why="a read misses the earlier write that was redirected",
        file=REDIRECTS,
        old="repeated_slots |= one.slots",
        new="pass",
        test=DECISION_TEST,
    ),
    Mutant(
        why="a redirected write is sent again after its client has gone",
        file=RETURNED,
        old="session.on_outage()",
        new="pass",
        test=ROUTING_TESTS + "test_redirected_write_is_dropped_if_its_client_has_gone",
    ),
    Mutant(
        why="C sends a command that has waited for another shard after its client has gone",
        file="cluster/native/c/forward.c",
        old=" || buffer_size(&client->sharded.records) > 0",
        new="",
        test="tests/router/test_abandoned_commands.py",
    ),
    Mutant(
        why="a transaction runs on a new connection, which does not watch its keys",
        file=SHARDING,
        old="upstream->client->watch.is_lost = is_watching(upstream->client);",
        new="(void)0;",
        test=ROUTING_TESTS + "test_watch_is_lost_with_its_connection_although_another_one_replaces_it",
    ),
    Mutant(
        why="a watched transaction runs at the shard to which its key has moved",
        file=SHARDING,
        old=" || !continues_watch(front, client, slot) || ",
        new=" || ",
        test=ROUTING_TESTS + "test_transaction_returns_null_after_its_watched_key_has_moved",
    ),
    Mutant(
        why="a redirected blocking command gets its whole timeout again",
        file=SHARDING,
        old="client->blocking.is_requeued = client->blocking.size > 0;",
        new="",
        test=ROUTING_TESTS + "test_redirected_blocking_command_gets_only_the_time_that_it_has_left",
    ),
    Mutant(
        why="WATCH is answered before an earlier write of its key can be read at a replica",
        file="cluster/native/c/gate.c",
        old="return watches_committed_keys(front, lane, number);",
        new="return true;",
        test="tests/router/test_zone_reads.py::test_read_on_another_connection_sees_a_write_that_precedes_the_watch",
    ),
    Mutant(
        why="a multiplexed connection stays open without any login",
        file=MULTIPLEXING,
        old="connection.seconds_without_login += 1",
        new="pass",
        test=SHARED_TESTS + "test_connection_on_which_nobody_logs_in_is_closed",
    ),
    Mutant(
        why="a connection that does not read makes the node buffer replies without limit",
        file=MULTIPLEX,
        old="if (is_congested(stream->multiplexer)) {",
        new="if (false) {",
        test=MEMORY_TEST,
    ),
    Mutant(
        why="a connection opens streams faster than the node accepts them",
        file=MULTIPLEX,
        old="multiplexer->unaccepted_bytes >= buffer_limits.unaccepted_bytes_max",
        new="false",
        test=MEMORY_TEST,
    ),
)
