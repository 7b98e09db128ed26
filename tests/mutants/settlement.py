"""Bugs in the settlement of forwarded writes: in the ledger, the search for records, and the forwarder."""

from tests.mutants import SUBSCRIBER_TESTS, Mutant

LEDGER, LEDGER_C = "cluster/shard/ledger.py", "cluster/native/c/ledger.c"
CONNECTION, FORWARD_C = "cluster/forwarder/connection.py", "cluster/native/c/forward.c"
SEARCH = "cluster/node/settlement/record_search.py"
SIMULATED = "tests/sim/test_settlement.py::"
LEDGER_TESTS = "tests/native/test_ledger.py::"
RUNNING_TEST = LEDGER_TESTS + "test_entry_cannot_end_while_a_command_runs_on_another_lane"
PROBE_TEST = LEDGER_TESTS + "test_entry_ends_beside_a_blocked_pop_only_after_a_probe"
DIVIDED_TEST = LEDGER_TESTS + "test_commands_that_may_span_the_end_of_an_entry_are_in_doubt"
READ_TEST = SIMULATED + "test_write_waits_for_a_read_that_could_not_be_sent_again"
WATCH_TEST = "tests/node/test_settlement.py::test_watched_transaction_is_never_sent_again"

MUTANTS = (
    Mutant(
        why="an entry ends while numbered commands run",
        file=LEDGER,
        old="if not (self._running or self._blocked):",
        new="if not self._blocked:",
        test=RUNNING_TEST,
    ),
    Mutant(
        why="an entry ends while numbered commands run in C",
        file=LEDGER_C,
        old="if (ledger->running == 0 && ledger->blocked == 0)",
        new="if (ledger->blocked == 0)",
        test=RUNNING_TEST,
    ),
    Mutant(
        why="an entry ends without a probe for blocked pops",
        file=LEDGER,
        old="if not (self._running or self._blocked):",
        new="if not self._running:",
        test=PROBE_TEST,
    ),
    Mutant(
        why="an entry ends without a probe for blocked pops in C",
        file=LEDGER_C,
        old="if (ledger->running == 0 && ledger->blocked == 0)",
        new="if (ledger->running == 0)",
        test=PROBE_TEST,
    ),
    Mutant(
        why="a divided entry keeps the replies",
        file=LEDGER,
        old="is_marker = len(record.encoded) == _HEAD.size",
        new="is_marker = True",
        test=DIVIDED_TEST,
    ),
    Mutant(
        why="a divided entry keeps the replies in C",
        file=LEDGER_C,
        old="record.size = RECORD_IN_DOUBT;",
        new="(void)record;",
        test=DIVIDED_TEST,
    ),
    Mutant(
        why="a record counts although the entry with its effects was lost",
        file=SEARCH,
        old=" and (index == last or raft.term_at(Index(index + 1)) == term)",
        new="",
        test=SIMULATED + "test_record_whose_effects_were_lost_does_not_count",
    ),
    Mutant(
        why="a compacted log proves that a write is absent",
        file=SEARCH,
        old="read_bytes > SEARCH_BYTES_MAX:\n                return",
        new="read_bytes > SEARCH_BYTES_MAX:\n                break",
        test=SIMULATED + "test_write_whose_record_was_compacted_stays_in_doubt",
    ),
    Mutant(
        why="a bound connection survives into a later term",
        file="cluster/front/session/session.py",
        old="if binding is not None and not (self.closed or is_closing or binding.has_lost_replies):",
        new="if False:",
        test=SIMULATED + "test_delayed_write_does_not_run_in_a_later_term_of_its_primary",
    ),
    Mutant(
        why="a settlement in the same term leaves the old connection open",
        file="cluster/node/settlement/service.py",
        old="session.abort()",
        new="pass",
        test="tests/node/test_settlement.py::test_write_that_is_still_on_its_way_cannot_run_after_it_was_settled",
    ),
    Mutant(
        why="a forwarder keeps a connection to an earlier term of its leader",
        file="cluster/forwarder/forwarder.py",
        old="connection.is_bound_before(primary.term)",
        new="False",
        test=SIMULATED + "test_write_is_settled_if_its_primary_loses_power_and_is_elected_again",
    ),
    Mutant(
        why="a write is sent behind a read without a number",
        file=CONNECTION,
        old="return request.kind.is_write and has_unnumbered and self.bound is not None",
        new="return False",
        test=READ_TEST,
    ),
    Mutant(
        why="a write is sent behind a read without a number in C",
        file=FORWARD_C,
        old="        return request->writes;",
        new="        return false;",
        test=READ_TEST,
    ),
    Mutant(
        why="a watched EXEC is sent again",
        file="cluster/front/session/transaction_commands.py",
        old="Forwarded(receiver, kind, is_watched=self._watch.is_active)",
        new="Forwarded(receiver, transaction.kind)",
        test=WATCH_TEST,
    ),
    Mutant(
        why="a watched EXEC is sent again in C",
        file=FORWARD_C,
        old="is_watching(client) ? REQUEST_WATCHED_EXEC : ",
        new="",
        test=WATCH_TEST,
    ),
    Mutant(
        why="a primary refuses to resume any subscription",
        file="cluster/node/messages/service.py",
        old="if is_notifying and covers_notifications(",
        new="if not is_notifying or covers_notifications(",
        test=SUBSCRIBER_TESTS + "test_subscribers_of_a_plain_cluster",
    ),
)
