"""Bugs in the C code for replica reads, forwarding to the leader, and pub/sub."""

from tests.mutants import Mutant

ROUTE, FORWARD = "cluster/native/c/route.c", "cluster/native/c/forward.c"
PUBSUB, MULTIPLEX = "cluster/native/c/pubsub.c", "cluster/native/c/multiplex.c"
REPLICA_TESTS, FORWARD_TESTS = "tests/native/test_replica_reads.py::", "tests/native/test_forwarding.py::"
PUBSUB_TESTS, MULTIPLEX_TESTS = "tests/native/test_pubsub.py::", "tests/native/test_multiplex.py::"
LOST_WRITE_TEST = FORWARD_TESTS + "test_write_whose_reply_is_lost_gets_the_recorded_one"

MUTANTS = (
    Mutant(
        why="a replica answers a client that has not sent READONLY",
        file=ROUTE,
        old=" && (client->readonly || request->slot == NO_SLOT)",
        new="",
        test=REPLICA_TESTS + "test_read_without_readonly_is_redirected",
    ),
    Mutant(
        why="a replica sends a write to its own engine",
        file=ROUTE,
        old="(!request->writes || is_tried)",
        new="(true || is_tried)",
        test=REPLICA_TESTS + "test_write_is_redirected",
    ),
    Mutant(
        why="a subscriber in RESP2 runs a data command",
        file=ROUTE,
        old="if (client->is_restricted ||",
        new="if (false ||",
        test=PUBSUB_TESTS + "test_resp2_subscriber_may_not_run_data_commands",
    ),
    Mutant(
        why="a new leader runs a command ahead of one that is still at the former leader",
        file=ROUTE,
        old="if (client->upstreams[UPSTREAM_COMMANDS] != NULL)",
        new="if (false)",
        test=FORWARD_TESTS + "test_new_leader_does_not_run_a_command_ahead_of_one_at_the_former_leader",
    ),
    Mutant(
        why="a client keeps sending commands to a former leader",
        file=FORWARD,
        old=" && upstream->leader == front->upstreams.leader",
        new="",
        test=FORWARD_TESTS + "test_no_further_command_is_sent_to_a_leader_that_has_gone_silent",
    ),
    Mutant(
        why="C forwards a command while Python awaits a reply on the same connection",
        file=FORWARD,
        old="return client->forwards && ",
        new="return ",
        test=FORWARD_TESTS + "test_reply_to_a_copied_command_is_not_given_to_the_client",
    ),
    Mutant(
        why="a forwarded write is sent again after its reply was lost",
        file=FORWARD,
        old=".is_repeatable = !request->writes",
        new=".is_repeatable = true",
        test=LOST_WRITE_TEST,
    ),
    Mutant(
        why="a forwarded transaction that writes is sent again",
        file=FORWARD,
        old="is_repeatable = reply.request == REQUEST_READ && ",
        new="is_repeatable = ",
        test=LOST_WRITE_TEST,
    ),
    Mutant(
        why="a forwarded blocking command is sent again",
        file=FORWARD,
        old=".kind = REPLY_BLOCKING,",
        new=".kind = REPLY_BLOCKING, .is_repeatable = true,",
        test=LOST_WRITE_TEST,
    ),
    Mutant(
        why="a transaction is retried without its WATCH",
        file=FORWARD,
        old="is_repeatable = reply.request == REQUEST_READ && ",
        new="is_repeatable = !reply.writes && ",
        test=FORWARD_TESTS + "test_transaction_with_a_watch_is_not_retried_without_it",
    ),
    Mutant(
        why="a retried read becomes part of a later transaction",
        file=FORWARD,
        old="return !upstream->client->transaction.is_open;",
        new="return true;",
        test=FORWARD_TESTS + "test_read_is_not_retried_into_a_transaction_that_was_opened_behind_it",
    ),
    Mutant(
        why="a client does not learn that its WATCH was lost with the connection",
        file=FORWARD,
        old="client->watch.is_lost = is_watching(client);",
        new="(void)client;",
        test=FORWARD_TESTS + "test_lost_watch_is_recorded_at_once",
    ),
    Mutant(
        why="the leader's special replies, which contain the token, reach the client",
        file=FORWARD,
        old="if (is_special(front, text)) {",
        new="if (false && is_special(front, text)) {",
        test=FORWARD_TESTS + "test_client_is_killed_from_the_leader_without_seeing_the_token",
    ),
    Mutant(
        why="a message overtakes the reply to the command that published it",
        file=PUBSUB,
        old="client->inflight > 0 && !client->blocking.waits",
        new="false",
        test=PUBSUB_TESTS + "test_message_follows_the_reply_to_the_command_that_published_it",
    ),
    Mutant(
        why="a message overtakes a confirmation that Python still has",
        file=PUBSUB,
        old="            upstream->awaits_python = true;\n",
        new="            client->holder = HERE;\n",
        test=PUBSUB_TESTS + "test_first_message_follows_the_confirmation",
    ),
    Mutant(
        why="messages pile up for a subscriber that does not read",
        file=PUBSUB,
        old=" && !client->backpressured",
        new="",
        test=PUBSUB_TESTS + "test_subscriber_that_does_not_read_is_disconnected",
    ),
    Mutant(
        why="a late reply reaches the stream of another client",
        file=MULTIPLEX,
        old="stream != NULL && stream->id == id ? stream : NULL",
        new="stream",
        test=MULTIPLEX_TESTS + "test_late_reply_does_not_reach_the_stream_that_reuses_an_index",
    ),
    Mutant(
        why="a stream ignores flow control",
        file=MULTIPLEX,
        old="        stream->credit -= size;\n",
        new="",
        test=MULTIPLEX_TESTS + "test_stream_that_is_not_read_delays_no_other_stream",
    ),
)
