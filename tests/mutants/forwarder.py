"""Bugs in what a follower or a router promises to one client: nothing is sent after the client has gone, and
an open connection keeps its state."""

from tests.mutants import Mutant

ABANDONMENT, FORWARD_C = "cluster/front/session/abandonment.py", "cluster/native/c/forward.c"
CONNECTION, SENDER = "cluster/forwarder/connection.py", "cluster/front/session/sender.py"
ABANDONED = "tests/router/test_abandoned_commands.py::"
STATE = "tests/router/test_connection_state.py::"
SLOW_READ_TEST = ABANDONED + "test_write_behind_a_slow_read_is_dropped_with_its_client"
TIMEOUT_TEST = STATE + "test_blocking_command_keeps_its_timeout_through_failovers"
SCRIPTS_TEST = STATE + "test_scripts_outlive_a_restart_of_all_nodes"
REFUSAL_TEST = STATE + "test_script_that_returns_a_refusal_runs_once_behind_a_router_with_shards"
BUSY_TEST = STATE + "test_script_that_returns_busy_runs_once_although_the_engine_then_is_busy"

ARRIVAL_TESTS = "tests/router/test_arrival_order.py::"
MUTANTS = (
    Mutant(
        why="a lane sends the waiting write of a client that has gone",
        file=CONNECTION,
        old="if self._unsent and self._client.is_abandoned:",
        new="if False:",
        test=SLOW_READ_TEST,
    ),
    Mutant(
        why="C sends the waiting write of a client that has gone",
        file=FORWARD_C,
        old="waited_bytes = client->record.bytes_in;\n    if (client->ended && forward_has_waited(client))",
        new="waited_bytes = 0;\n    if (false)",
        test=SLOW_READ_TEST,
    ),
    Mutant(
        why="C sends a write that flow control has held back after its client has gone",
        file=FORWARD_C,
        old="    if (has_abandoned_output(upstream))",
        new="    if (false)",
        test=ABANDONED + "test_write_behind_flow_control_is_dropped_with_its_client_after_a_long_wait",
    ),
    Mutant(
        why="after a pause, C sends its buffered commands before it knows which clients have gone",
        file=FORWARD_C,
        old="if (now_us() >= front->upstreams.forwards_until_us)",
        new="if (false)",
        test=ABANDONED + "test_resumed_router_sends_its_unsent_write_only_if_the_client_is_still_there",
    ),
    Mutant(
        why="a follower does not see the end of a connection behind a long pipeline",
        file="cluster/native/c/thread.c",
        old="forward_is_in_flight(client) ||",
        new="false ||",
        test=ABANDONED + "test_end_is_noticed_behind_a_long_pipeline",
    ),
    Mutant(
        why="a long wait for a connection does not abandon a command",
        file=ABANDONMENT,
        old="return self._host.now_us() - self._progress_us >= WAIT_US_MAX",
        new="return False",
        test=ABANDONED + "test_command_that_waits_for_its_connection_is_dropped_with_its_client",
    ),
    Mutant(
        why="a lost connection does not abandon a command",
        file=ABANDONMENT,
        old="self._has_waited |= self._host.is_forwarding or self._progress_us is not None",
        new="pass",
        test=ABANDONED + "test_commands_of_a_client_that_has_gone_do_not_reach_the_next_primary",
    ),
    Mutant(
        why="a half-closed client loses its commands although it has not waited",
        file=ABANDONMENT,
        old="self._was_abandoned = self.is_abandoned",
        new="self._was_abandoned = True",
        test=ABANDONED + "test_half_closed_client_gets_all_replies_unless_it_has_had_to_wait",
    ),
    Mutant(
        why="a blocking command starts its timeout again at the next primary",
        file=CONNECTION,
        old="raw=self._client.with_time_left(request.raw)",
        new="raw=request.raw",
        test=TIMEOUT_TEST,
    ),
    Mutant(
        why="a blocking command loses the time that it has waited in C",
        file=FORWARD_C,
        old="upstream->client->blocking.is_requeued = true;",
        new="",
        test=TIMEOUT_TEST,
    ),
    Mutant(
        why="a forwarded XREAD keeps its $",
        file=SENDER,
        old="if command is positioned or not",
        new="if True or not",
        test="tests/router/test_stream_positions.py::test_read_of_new_stream_entries_continues_at_its_position",
    ),
    Mutant(
        why="a command is sent again without its script",
        file="cluster/forwarder/settler.py",
        old="scripts=lost.scripts,",
        new="scripts=None,",
        test=SCRIPTS_TEST,
    ),
    Mutant(
        why="C calls a script that the primary may lack",
        file=FORWARD_C,
        old="return front->policy.holds_scripts && has_digest &&",
        new="return false && has_digest &&",
        test=SCRIPTS_TEST,
    ),
    Mutant(
        why="UNWATCH does not reach the node after a lost WATCH",
        file="cluster/front/session/transaction_commands.py",
        old="self.discard()  # a lane that has missed one key may still watch others",
        new="self.forget()",
        test=STATE + "test_unwatch_reaches_the_node_although_an_earlier_watch_was_lost",
    ),
    Mutant(
        why="HELLO closes the lane with redirected tracking",
        file="cluster/front/session/lane_selector.py",
        old="old.protocol and not (is_needed or self._tracking.is_on):",
        new="old.protocol:",
        test=STATE + "test_redirected_tracking_survives_hello",
    ),
    Mutant(
        why="C does not record a write whose connection has broken",
        file="cluster/native/c/completions.c",
        old="if (reply->is_damaged) {",
        new="if (reply->is_done) {",
        test="tests/node/test_settlement.py::"
        "test_write_is_settled_if_its_connection_breaks_while_a_script_keeps_the_engine_busy",
    ),
    Mutant(
        why="a script's own CLUSTERDOWN makes a router run it again",
        file="cluster/front/settlement/refusals.py",
        old=" or reply in NOT_SERVING",
        new="",
        test=REFUSAL_TEST,
    ),
    Mutant(
        why="C passes a script's own refusal on an unbound connection",
        file="cluster/native/c/delivery.c",
        old=" || reply->client->is_forwarded",
        new="",
        test=REFUSAL_TEST,
    ),
    Mutant(
        why="a script's own BUSY leaves no record",
        file=SENDER,
        old="completion.is_script = spec.name in command_sets.SCRIPTS",
        new="pass",
        test=BUSY_TEST,
    ),
    Mutant(
        why="C leaves no record of a script's own BUSY",
        file="cluster/native/c/replies.c",
        old="(is_wanted && reply->runs_script && reply->kind != REPLY_EXEC)",
        new="false",
        test=BUSY_TEST,
    ),
    Mutant(
        why="a command overtakes an earlier one that waits for its handshake",
        file="cluster/front/session/order_release.py",
        old="size = commands.buffered + sum(len(command.raw) for command in commands.deferred)",
        new="size = commands.buffered",
        test=ARRIVAL_TESTS + "test_first_watch_sees_a_write_that_arrives_after_it[plain_router-native]",
    ),
    Mutant(
        why="the wait for another client's command does not count toward the abandonment of a write",
        file="cluster/front/session/abandonment.py",
        old="self._progress_us -= waited_us",
        new="pass",
        test=ARRIVAL_TESTS + "test_wait_for_another_client_counts_toward_the_abandonment_of_a_write",
    ),
)
