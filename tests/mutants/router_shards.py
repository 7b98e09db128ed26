"""Bugs in a router of a sharded cluster: in splitting commands by slot, and in the order of a pipeline."""

from tests.mutants import Mutant

LANE, IN_FLIGHT = "cluster/router/routing_lane.py", "cluster/router/in_flight.py"
SPLITTING, MERGING = "cluster/router/splitting.py", "cluster/router/merged_replies.py"
POLICY = "cluster/router/cross_slot.py"
SPLIT, ORDER = "tests/router/test_splitting.py::", "tests/router/test_pipeline_order.py::"
SINGLE_SERVER = SPLIT + "test_replies_are_those_of_a_single_server"
PARTLY_REFUSED = SPLIT + "test_write_that_is_refused_for_some_keys_is_neither_a_success_nor_unexecuted"
NO_PRIMARY = SPLIT + "test_write_does_not_begin_while_one_of_its_shards_has_no_primary"
NEVER_SPLIT = SPLIT + "test_transaction_under_watch_or_with_a_command_without_keys_is_never_split"
NEIGHBOURS = ORDER + "test_parts_run_together_but_between_their_neighbours_in_total_order"
KEYLESS = ORDER + "test_command_without_keys_keeps_its_place_in_slot_order"
INVALIDATION = ORDER + "test_invalidation_does_not_overtake_a_reply_that_waits_for_another_shard"
NO_REPEATS = "tests/router/test_no_repeated_writes.py::"

MUTANTS = (
    Mutant(
        why="a write in doubt is answered only after the client's library has repeated it",
        file="cluster/forwarder/forwarder.py",
        old="return has_waited and not link.lane.is_client_patient",
        new="return False",
        test=NO_REPEATS + "test_write_in_doubt_is_answered_before_redis_py_repeats_it",
    ),
    Mutant(
        why="the log lacks the large element that a pop has removed",
        file="cluster/shard/ledger.py",
        old="for_read, write_bytes_max - waiting_bytes)",
        new="for_read)",
        test=NO_REPEATS + "test_pop_keeps_its_large_element_in_a_failover[524288-plain_router-python]",
    ),
    Mutant(
        why="MGET returns its values in the order of the parts",
        file=SPLITTING,
        old="for number in self._slots])",
        new="for number in sorted(self._slots)])",
        test=SINGLE_SERVER,
    ),
    Mutant(
        why="a write that ran in part gets the error of another part",
        file=SPLITTING,
        old='_ONLY_SOME_KEYS if self._spec.is_write else ""',
        new='""',
        test=PARTLY_REFUSED,
    ),
    Mutant(
        why="a transaction that ran in part gets EXECABORT",
        file=SPLITTING,
        old='_ONLY_SOME_SLOTS if self._writes else ""',
        new='""',
        test=PARTLY_REFUSED,
    ),
    Mutant(
        why="MSET succeeds if its first part does",
        file=MERGING,
        old='for reply in replies if reply[:1] == b"-" and reply != REPLY_LOST]',
        new='for reply in replies[:1] if reply[:1] == b"-"]',
        test=PARTLY_REFUSED,
    ),
    Mutant(
        why="one part's refusal hides that another is in doubt",
        file=MERGING,
        old="if error.startswith(_IN_DOUBT))",
        new="if False)",
        test=SPLIT + "test_error_that_clients_retry_is_passed_on_only_if_no_part_has_run",
    ),
    Mutant(
        why="an MSET without its last value runs in part",
        file=POLICY,
        old="len(args) % 2 == 0 and",
        new="False and",
        test=SPLIT + "test_mset_without_its_last_value_changes_nothing",
    ),
    Mutant(
        why="transactions are split by default",
        file=POLICY,
        old="return self._mode is CrossSlotMode.SPLIT_TRANSACTIONS and not",
        new="return not",
        test=SPLIT + "test_transaction_needs_one_slot_by_default",
    ),
    Mutant(
        why="a transaction with a command without keys is taken for one that can be split",
        file=SPLITTING,
        old="return all(is_data_command(spec) and spec.keys(args) for args, spec in calls)",
        new="return True",
        test=NEVER_SPLIT,
    ),
    Mutant(
        why="a split write begins although one of its shards has no primary",
        file="cluster/router/requests.py",
        old="Split(sorted(set(map(self._routes.owner, parts))))",
        new="Split([])",
        test=NO_PRIMARY,
    ),
    Mutant(
        why="a pop that stays in doubt is sent again",
        file=LANE,
        old="if any(one.kind not in _REPEATABLE for one in lost):",
        new="if False:",
        test="tests/router/test_outage_wait.py::test_worker_whose_pop_is_in_doubt_is_disconnected_on_request",
    ),
    Mutant(
        why="more parts are in flight than one settlement covers",
        file=IN_FLIGHT,
        old=">= INFLIGHT_MAX:",
        new=">= 1 << 20:",
        test=SPLIT + "test_command_can_have_more_parts_than_one_settlement_covers",
    ),
    Mutant(
        why="the total order is that of slots",
        file=IN_FLIGHT,
        old="self._order is PipelineOrder.SLOT\n",
        new="True\n",
        test=ORDER + "test_command_overtakes_one_for_a_slower_shard_only_in_slot_order",
    ),
    Mutant(
        why="a part overtakes an earlier command in total order",
        file=IN_FLIGHT,
        old=" and requests[0].split is request.split)",
        new=")",
        test=NEIGHBOURS,
    ),
    Mutant(
        why="a command without keys overtakes an earlier command",
        file=IN_FLIGHT,
        old="(request.needs_total_order or self._needs_total_order)",
        new="self._needs_total_order",
        test=ORDER + "test_message_is_not_published_before_an_earlier_write_in_slot_order",
    ),
    Mutant(
        why="a command overtakes an earlier one without keys",
        file=IN_FLIGHT,
        old="(request.needs_total_order or self._needs_total_order)",
        new="request.needs_total_order",
        test=KEYLESS,
    ),
    Mutant(
        why="EVALSHA overtakes the EVAL of its script",
        file=IN_FLIGHT,
        old="and not (self._has_script_text and request.digests)",
        new="",
        test=ORDER + "test_script_is_known_to_a_call_that_follows_it_for_another_shard",
    ),
    Mutant(
        why="a command overtakes an earlier one for its slot after the slot has moved",
        file=IN_FLIGHT,
        old="and self._layout == self._routes.layouts_seen",
        new="",
        test=ORDER + "test_command_does_not_overtake_one_that_is_on_its_way_to_the_slots_former_shard",
    ),
    Mutant(
        why="refused commands are sent again in reverse order",
        file=LANE,
        old="reversed(list(zip(sent, decide(outcomes), strict=True)))",
        new="zip(sent, decide(outcomes), strict=True)",
        test=ORDER + "test_refused_commands_are_sent_again_in_their_order",
    ),
    Mutant(
        why="a refused command is sent again whatever has run since",
        file=LANE,
        old="self._ran_after_refusal.append(request)",
        new="pass",
        test=ORDER + "test_refused_command_never_runs_after_a_later_one_that_depends_on_it",
    ),
    Mutant(
        why="an invalidation overtakes a reply that waits for another shard",
        file=LANE,
        old="session.push(data, precedes_newest_reply=bool(requests and requests[-1].setting))",
        new="session.deliver(data, 0)",
        test=INVALIDATION,
    ),
    Mutant(
        why="a reply that waits for another shard stays cached after its connection is lost",
        file=LANE,
        old="if tracking.is_on and any(",
        new="if False and any(",
        test=INVALIDATION,
    ),
    Mutant(
        why="a router stops reading a slow pipeline, so that its client times out",
        file="cluster/front/session/pipeline.py",
        old="is_stalled = not state.may_read_ahead()",
        new="pass",
        test=ORDER + "test_slow_pipeline_is_read_up_to_half_of_the_memory_budget",
    ),
    Mutant(
        why="C continues with the input before the borrowed commands are answered",
        file="cluster/front/session/pipeline.py",
        old="return not (self.replies or self.commands.has_deferred or self._is_dismissed)",
        new="return True",
        test="tests/native/test_forwarding.py::test_client_that_always_has_a_command_in_flight_returns_to_c",
    ),
)
