"""Bugs that leave a key in a client-side cache that ignores null invalidations."""

from tests.mutants import ROUTER_TESTS, Mutant

BROADCASTS, GUARD = "cluster/forwarder/caches/broadcasts.py", "cluster/forwarder/caches/guard.py"
READ_KEYS = "cluster/forwarder/caches/read_keys.py"
CACHES = "tests/router/test_client_caches.py::"
SIMULATED = ROUTER_TESTS + "test_cache_that_ignores_null_invalidations_does_not_stay_stale"

MUTANTS = (
    Mutant(
        why="the keys that a client has read before a failover get only a null invalidation",
        file=GUARD,
        old="self._read_keys.invalidate(session)",
        new="self._read_keys.forget(session)",
        test=SIMULATED + "[cache-plain]",
    ),
    Mutant(
        why="a client with BCAST is not told the keys that have changed between two connections",
        file=BROADCASTS,
        old="since = position.index if position.is_behind else None",
        new="since = None",
        test=SIMULATED + "[broadcast_cache-plain]",
    ),
    Mutant(
        why="an invalidation by name overtakes the reply that it invalidates",
        file=READ_KEYS,
        old='session.push(b"".join(own.frames))',
        new='session.output.write(b"".join(own.frames))',
        test=CACHES + "test_name_follows_the_reply_of_a_read_that_was_in_flight",
    ),
    Mutant(
        why="a full table forgets keys without invalidating them",
        file=READ_KEYS,
        old='session.push(b"".join(frames))',
        new="pass",
        test=CACHES + "test_full_table_invalidates_the_oldest_keys_of_the_largest_client",
    ),
    Mutant(
        why="a tracking connection is closed inside a transaction",
        file=GUARD,
        old="if is_quiet and _is_idle(session):",
        new="if is_quiet:",
        test=CACHES + "test_option_closes_a_tracking_connection_after_its_writes_are_answered",
    ),
    Mutant(
        why="a cluster client stays connected although its keys are not named",
        file="cluster/forwarder/caches/guard.py",
        old="if session.tracking.has_unnamed_keys:",
        new="if False:",
        test="tests/node/test_cluster_caches.py::test_connection_is_closed_after_the_tracking_was_lost",
    ),
    Mutant(
        why="a client with BCAST stays connected although the log cannot name all changed keys",
        file="cluster/forwarder/caches/broadcasts.py",
        old="if position.follows_loss and INCOMPLETE_MARK in changes.keys:",
        new="if False:",
        test=CACHES + "test_newest_changes_are_named_and_the_client_is_closed_if_there_are_too_many",
    ),
)
