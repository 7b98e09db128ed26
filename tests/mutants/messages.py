"""Mutants of the delivery of published messages to subscribers and to other shards."""

from dataclasses import replace

from tests.mutants import SUBSCRIBER_TESTS, Mutant

LANE, REPLAY = "cluster/node/messages/committed_lane.py", "cluster/node/messages/replay.py"
SERVICE, RELAY = "cluster/node/messages/service.py", "cluster/node/messages/relay.py"
SUBSCRIPTIONS, SUBSCRIBER = "cluster/front/session/pubsub.py", "cluster/front/session/subscriber.py"
POSITIONS = "cluster/node/messages/relay_positions.py"
CLUSTER_TESTS = "tests/node/test_cluster_subscribers.py::"
ORDER_TESTS = "tests/node/test_message_order.py::"
TESTS = "tests/router/test_subscribers.py::"
PLAIN_RUN = SUBSCRIBER_TESTS + "test_subscribers_of_a_plain_cluster"
SHARDED_RUN = SUBSCRIBER_TESTS + "test_subscribers_of_a_router_with_two_shards"
NATIVE_RUN = SUBSCRIBER_TESTS + "test_subscribers_on_the_native_path"
DUPLICATING_RUN = SUBSCRIBER_TESTS + "test_subscribers_on_a_network_that_duplicates_messages"

NO_REPLAY = Mutant(
    why="a resumed subscriber does not get the messages that it has missed",
    file=LANE,
    old='self._release(end, [b"".join(messages)] if messages else [])',
    new="self._release(end, [])",
    test=TESTS + "test_messages_published_while_the_subscriber_is_away_are_replayed[plain-crash]",
)
OLD_POSITION = Mutant(
    why="a subscriber resumes from its first position",
    file=SUBSCRIPTIONS,
    old="self._position = batch.position",
    new="self._position = batch.position if self._position == NO_POSITION else self._position",
    test=PLAIN_RUN,
)
UNCOMMITTED = Mutant(
    why="a message is delivered before its commit",
    file=SERVICE,
    old="replica.gate.submit(offset, callback, size)",
    new="callback()",
    test=TESTS + "test_message_is_not_delivered_before_its_commit",
)
UNREPORTED = Mutant(
    why="subscribers stay connected although a message of another shard was lost",
    file=RELAY,
    old="route.report, route.is_loss_certain = self._report_number,",
    new="route.report, route.is_loss_certain = 0,",
    test=TESTS + "test_subscriber_that_is_away_learns_of_a_lost_message_from_the_log",
)
DUPLICATE = Mutant(
    why="a relayed message that the network has duplicated is published twice",
    file=POSITIONS,
    old="if position is not None and number <= position:",
    new="if False:",
    test=TESTS + "test_message_that_the_network_duplicates_arrives_once",
)

MUTANTS = (
    DUPLICATE,
    NO_REPLAY,
    OLD_POSITION,
    UNCOMMITTED,
    UNREPORTED,
    *(
        replace(mutant, why=f"{mutant.why}, in the simulator", test=run)
        for mutant, run in [
            (NO_REPLAY, PLAIN_RUN),
            (UNCOMMITTED, PLAIN_RUN),
            (UNREPORTED, SHARDED_RUN),
            (DUPLICATE, DUPLICATING_RUN),
        ]
    ),
    Mutant(
        why="a subscriber resumes from the last batch that Python has handled",
        file=SUBSCRIPTIONS,
        old="self._position = lane.position",
        new="pass",
        test=TESTS + "test_messages_published_while_the_subscriber_is_away_are_replayed[follower-crash]",
    ),
    Mutant(
        why="C delivers a message before its commit",
        file="cluster/native/c/message_batches.c",
        old="upstream->batch.offset <= committed->end",
        new="true",
        test=NATIVE_RUN,
    ),
    Mutant(
        why="a forwarder forgets the position of the batches that C has delivered",
        file="cluster/native/c/pubsub.c",
        old="    pubsub_set_position(upstream, items[1]);\n",
        new="",
        test=NATIVE_RUN,
    ),
    Mutant(
        why="a subscriber gets the messages of another one, because they have the same size",
        file="cluster/native/c/multiplex.c",
        old=" && memcmp(kept.data, data.data, data.size) == 0",
        new="",
        test=NATIVE_RUN,
    ),
    Mutant(
        why="a replay repeats the message that ends at the subscriber's position",
        file=REPLAY,
        old="self.begin < message.end <= self.end",
        new="self.begin <= message.end <= self.end",
        test=TESTS + "test_subscribers_with_different_positions_share_a_replay",
    ),
    Mutant(
        why="a new primary ignores the unconfirmed messages of its predecessor",
        file=RELAY,
        old="self._unrouted.extend(entry for entry in self._kept if entry.end > self._forgotten_end)",
        new="pass",
        test=CLUSTER_TESTS + "test_message_that_the_network_has_lost_is_sent_again_after_a_failover",
    ),
    Mutant(
        why="a restarted primary publishes a relayed message again",
        file=POSITIONS,
        old="self._committed[shard] = number",
        new="pass",
        test=CLUSTER_TESTS + "test_message_whose_confirmation_was_lost_is_not_published_again",
    ),
    Mutant(
        why="a publisher gets its reply before the other shards have its message",
        file=RELAY,
        old="if self._waiting or not self._is_relayed(offset):",
        new="if False:",
        test=ORDER_TESTS + "test_message_does_not_overtake_an_acknowledged_one_of_another_shard",
    ),
    Mutant(
        why="a publisher's reply from the log does not wait for the other shards",
        file="cluster/node/settlement/record_search.py",
        old="self.has_publisher |= marked != number",
        new="pass",
        test="tests/node/test_message_order.py::"
        "test_reply_that_a_router_finds_in_the_log_waits_for_the_relay_only_behind_a_message",
    ),
    Mutant(
        why="every reply from the log waits for the other shards",
        file="cluster/node/settlement/service.py",
        old="if search.has_publisher:",
        new="if True:",
        test="tests/node/test_message_order.py::"
        "test_reply_that_a_router_finds_in_the_log_waits_for_the_relay_only_behind_a_message",
    ),
    Mutant(
        why="a relayed message overtakes an earlier one that the network has lost",
        file=POSITIONS,
        old="if publication.previous > (position or 0):",
        new="if False:",
        test=CLUSTER_TESTS + "test_later_message_waits_for_one_that_the_network_has_lost",
    ),
    Mutant(
        why="the subscribers of a replica stay connected although a message of another shard was lost",
        file=SERVICE,
        old="if self._lanes and not self._context.is_primary else ():",
        new="if False else ():",
        test=CLUSTER_TESTS
        + "test_subscribers_of_all_nodes_of_a_shard_are_disconnected_before_they_miss_a_message",
    ),
    replace(
        UNCOMMITTED,
        why="a cluster client gets a message before its commit",
        test=SUBSCRIBER_TESTS + "test_subscribers_of_cluster_clients",
    ),
    replace(
        NO_REPLAY,
        why="a cluster client misses the messages that were published while its node changed its role",
        test=SUBSCRIBER_TESTS + "test_subscribers_of_cluster_clients",
    ),
    Mutant(
        why="the suspected loss of a relayed message is not logged for a subscriber",
        file=SERVICE,
        old="if is_certain or self._has_had_subscribers else",
        new="if is_certain else",
        test=TESTS + "test_subscriber_that_is_away_learns_of_a_suspected_loss[0]",
    ),
    Mutant(
        why="a subscriber skips a primary that suspected the loss of a relayed message",
        file=SERVICE,
        old="and self._skips_a_term(resumption.position):",
        new="and False:",
        test=TESTS + "test_subscriber_that_is_away_learns_of_a_suspected_loss[1]",
    ),
    Mutant(
        why="a subscriber of keyspace notifications is resumed",
        file=SERVICE,
        old="if is_notifying and covers_notifications(",
        new="if False and covers_notifications(",
        test=TESTS + "test_subscriber_that_can_miss_keyspace_notifications_is_closed",
    ),
    Mutant(
        why="a SUBSCRIBE in flight at a failover closes the connection",
        file=SUBSCRIBER,
        old="self._pipeline.hold(commands[0], Stall.UNAVAILABLE)",
        new="self._pipeline.close_when_drained()",
        test=TESTS + "test_command_in_flight_is_sent_again[plain-crash]",
    ),
    Mutant(
        why="a delayed SUBSCRIBE misses the first messages of the new primary",
        file=SUBSCRIPTIONS,
        old="waited_us=self._owner.waited_us",
        new="waited_us=0",
        test=TESTS + "test_delayed_subscribe_gets_the_messages_of_the_new_primary[plain-2-True]",
    ),
    Mutant(
        why="a delayed SUBSCRIBE repeats the messages of older subscriptions",
        file=LANE,
        old="self._paused_at = max(self._paused_at, last_end)",
        new="pass",
        test=TESTS + "test_delayed_subscribe_keeps_the_order_of_messages_and_repeats_none",
    ),
    Mutant(
        why="a delayed SUBSCRIBE gets messages from long before it was sent",
        file=SERVICE,
        old="since_us <= resumption.waited_us + CONNECT_US",
        new="since_us >= 0",
        test=TESTS + "test_subscribe_gets_no_message_from_long_before_it_was_sent",
    ),
    Mutant(
        why="the native path holds back a SUBSCRIBE until earlier commands are confirmed",
        file="cluster/front/session/native_client.py",
        old=" or self._core.next_needs_python(self._number))",
        new=")",
        test=TESTS + "test_native_path_does_not_hold_back_a_subscription_until_the_confirmations_before_it",
    ),
    Mutant(
        why="a refused SUBSCRIBE leaves the connection open",
        file="cluster/front/session/dispatcher.py",
        old="if not isinstance(error, Moved | ClientRefused):",
        new="if False:",
        test=TESTS + "test_node_that_cannot_take_a_subscription_closes_the_connection",
    ),
)
