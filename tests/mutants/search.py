"""Mutants of the rules that make a search complete, committed and permitted."""

from tests.mutants import Mutant

FAN_OUT, SHARD = "cluster/search/fan_out.py", "cluster/search/shard_queries.py"
SERVICE, HOST = "cluster/search/service.py", "cluster/search/host.py"
HITS, CHECK = "cluster/search/queries/hits.py", "cluster/search/queries/lua/check_index.lua"
PERMISSIONS = "cluster/search/queries/permissions.py"
ASKING, DEFINING = "tests/search/test_fan_out.py::", "tests/search/test_definitions.py::"
FILTERING = "tests/search/test_slot_filter.py::"
ON_NODES, FAULTS = "tests/e2e/test_search.py::", "tests/e2e/test_search_faults.py::"

MUTANTS = (
    Mutant(
        why="answers from before and after a slot move are merged",
        file=FAN_OUT,
        old="return all(last + 1 == first for",
        new="return all(True for",
        test=ASKING + "test_answers_from_before_and_after_a_move_are_not_combined",
    ),
    Mutant(
        why="an index that is being filled is searched",
        file=FAN_OUT,
        old="if filling and request.needs_filled_index:",
        new="if False:",
        test=ASKING + "test_index_that_stays_unfilled_is_an_error",
    ),
    Mutant(
        why="the results of different definitions of an index are merged",
        file=FAN_OUT,
        old="(state.name, state.stamp, state.prefixes)",
        new="(state.name, state.prefixes)",
        test=ASKING + "test_shard_with_another_definition_is_an_error_and_gets_repaired",
    ),
    Mutant(
        why="a shard shows the documents of another shard",
        file=SHARD,
        old="if run.had_foreign_keys and needs_filter(query.words, run.slots):",
        new="if False:",
        test=FILTERING + "test_results_equal_those_of_one_engine[0]",
    ),
    Mutant(
        why="a shard claims slots whose keys were deleted before its query ran",
        file=SHARD,
        old="have_keys_arrived or run.slots != self._host.own_slots()",
        new="have_keys_arrived",
        test=ASKING + "test_query_is_repeated_if_slots_are_given_away_while_it_runs",
    ),
    Mutant(
        why="a query counts arriving keys that have overtaken it",
        file=SHARD,
        old="(have_keys_arrived or ",
        new="(",
        test=FILTERING + "test_query_is_repeated_if_foreign_keys_overtake_it",
    ),
    Mutant(
        why="a filtered query misses rows whose positions have changed",
        file="cluster/search/queries/slot_filter.py",
        old="if len(found) == len(page.positions) or",
        new="if found or",
        test=FILTERING + "test_page_is_complete_although_its_positions_change_after_every_round",
    ),
    Mutant(
        why="DD deletes arriving documents",
        file=SHARD,
        old="if not run.had_foreign_keys:",
        new="if True:",
        test=FILTERING + "test_only_served_documents_are_deleted",
    ),
    Mutant(
        why="a search shows data that are not committed",
        file=HOST,
        old="shared(Route.PRIMARY, protocol, None)",
        new="shared(Route.REPLICA, protocol, None)",
        test=FAULTS + "test_search_shows_no_write_that_is_not_committed",
    ),
    Mutant(
        why="a replica answers a search, and misses acknowledged writes",
        file=HOST,
        old="self.primary_of, self.served_term = context.primary_of, context.served_term",
        new="""self.served_term, self.is_serving = context.served_term, lambda: True
        own, shared = context.shard.id, lanes.shared
        self.primary_of = lambda shard: context.node_id if shard == own else context.primary_of(shard)
        lanes.shared = lambda to, *rest: shared(to if context.is_primary else Route.REPLICA, *rest)
        """,
        test=ON_NODES + "test_search_finds_pipelined_writes_and_a_replica_finds_all[three shards]",
    ),
    Mutant(
        why="the state of an index is reused although the index is being filled again",
        file=CHECK,
        old="parts[#parts + 1] = stats:sub(at, line_end)",
        new="parts[#parts + 1] = nil",
        test=DEFINING + "test_check_notices_a_new_scan_although_the_stamp_is_unchanged",
    ),
    Mutant(
        why="the state of an index is reused after a change that CONFIG RESETSTAT has hidden",
        file=CHECK,
        old="local parts, stats = {stamp},",
        new="local parts, stats = {},",
        test=DEFINING + "test_check_notices_a_new_definition_after_the_statistics_are_reset",
    ),
    Mutant(
        why="a timeout returns partial results",
        file=CHECK,
        old="~= 'fail' then",
        new="== 'never' then",
        test=DEFINING + "test_timeout_is_an_error_after_the_check",
    ),
    Mutant(
        why="expired documents are counted",
        file=CHECK,
        old="expires=[1-9]",
        new="expires=never",
        test=DEFINING + "test_expired_documents_are_neither_returned_nor_counted",
    ),
    Mutant(
        why="a KNN query returns the nearest documents of every shard",
        file=HITS,
        old='key=attrgetter("distance"))[: self._knn.nearest]',
        new='key=attrgetter("distance"))',
        test="tests/search/test_merging.py::test_search_equals_that_of_one_engine_up_to_ties[0]",
    ),
    Mutant(
        why="the right to some keys of a prefix is enough",
        file=PERMISSIONS,
        old='if parts[-1:] != [b"*"] or b"[" in parts:',
        new='if b"[" in parts:',
        test="tests/search/test_permissions.py::test_user_needs_every_key_with_every_prefix",
    ),
    Mutant(
        why="a user searches documents that it may not read",
        file=SERVICE,
        old="call.access.check(index.prefixes, writes=writes)",
        new="call.access.check(index.prefixes[:1], writes=writes)",
        test=ON_NODES + "test_user_sees_nothing_of_documents_that_it_may_not_read[plain]",
    ),
    Mutant(
        why="DD deletes documents that the user may only read",
        file=SERVICE,
        old="call.access.check(index.prefixes, writes=writes)",
        new="call.access.check(index.prefixes)",
        test=ON_NODES + "test_documents_are_deleted_only_with_the_right_to_write_them[plain]",
    ),
    Mutant(
        why="a user reads another user's cursor",
        file="cluster/search/queries/cursors.py",
        old="if cursor is None or cursor.user != user:",
        new="if cursor is None:",
        test="tests/search/test_cursors.py::test_cursor_belongs_to_its_user_and_needs_the_right_to_read",
    ),
)
