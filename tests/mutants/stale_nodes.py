"""Mutants of the limit for which a node serves clients without a confirmation."""

from tests.mutants import STALE_NODE_TESTS, Mutant

STALENESS, CLIENTS = "cluster/access/staleness.py", "cluster/node/clients/manager.py"
TESTS = "tests/node/test_staleness.py::"

MUTANTS = (
    Mutant(
        why="a replica that is cut off serves reads without a limit",
        file=STALENESS,
        old="self._data_us + self.limit_us if serves_own_copy else NEVER_US",
        new="NEVER_US",
        test=STALE_NODE_TESTS + "test_cut_off_replica_stops_answering[False]",
    ),
    Mutant(
        why="a shard that is cut off keeps its users without a limit",
        file=STALENESS,
        old="return max(self._users_us, self._open_us) + self.limit_us",
        new="return NEVER_US",
        test=STALE_NODE_TESTS + "test_cut_off_shard_stops_answering",
    ),
    Mutant(
        why="C serves reads until Python notices that the replica is stale",
        file=CLIENTS,
        old="            held_from_us=stale_from_us,\n",
        new="",
        test=TESTS + "test_process_that_resumes_after_the_limit_serves_no_read_before_its_next_tick",
    ),
    Mutant(
        why="a replica whose log lags counts as current",
        file=STALENESS,
        old="context.replica.stream.index >= answer.commit_index",
        new="True",
        test=TESTS + "test_replica_whose_log_lags_for_the_limit_redirects_its_readers",
    ),
    Mutant(
        why="a confirmation counts from its arrival",
        file=STALENESS,
        old="max(self._data_us, answer.number)",
        new="context.host.now_us()",
        test=TESTS + "test_answer_that_was_delayed_does_not_extend_the_limit",
    ),
    Mutant(
        why="a shard that is cut off confirms the users of its own replicas",
        file=STALENESS,
        old="answer.number - answer.users_age_us",
        new="answer.number",
        test=TESTS + "test_cut_off_shard_stops_serving_a_deleted_user",
    ),
    Mutant(
        why="the loss of the first shard stops all others",
        file=STALENESS,
        old="times_us[(len(times_us) - 1) // 2]",
        new="times_us[0]",
        test=TESTS + "test_other_shards_outlast_the_first_if_they_are_a_majority_or_have_no_users",
    ),
    Mutant(
        why="logins become required while a shard that is cut off stays open",
        file="cluster/node/admin.py",
        old="if before.is_open and not wanted.is_open:",
        new="if False:",
        test=TESTS + "test_logins_are_not_required_while_a_shard_is_cut_off",
    ),
    Mutant(
        why="shards that have missed the first user confirm each other's open access",
        file=STALENESS,
        old="-NEVER_US if self._context.users.is_open else times_us",
        new="times_us",
        test=TESTS + "test_shards_that_are_cut_off_just_before_the_first_user_commits_stop_serving",
    ),
    Mutant(
        why="a stale node keeps its subscribers and caching clients",
        file=CLIENTS,
        old="        self._disconnect_stale_listeners()\n",
        new="",
        test=TESTS + "test_stale_replica_disconnects_the_clients_that_wait_for_changes",
    ),
    Mutant(
        why="a revocation does not wait for a node that is cut off",
        file="cluster/access/operations.py",
        old="platform.clock.monotonic() + wait_s",
        new="0",
        test="tests/operations/test_users.py::test_revocation_waits_until_a_silent_node_is_stale",
    ),
)
