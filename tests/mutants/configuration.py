"""Mutants of the guards against different or outdated copies of cluster.toml."""

from tests.mutants import Mutant

TIMEOUTS = "tests/node/test_different_timeouts.py"
MUTANTS = (
    Mutant(
        why="a leader ignores the shorter leases of its members",
        file="cluster/raft/state.py",
        old="min(it.lease_ms for it in timings)",
        new="own.lease_ms",
        test=TIMEOUTS + "::test_isolated_primary_with_longer_timeouts_returns_no_stale_value",
    ),
    Mutant(
        why="a leader's heartbeats are too rare for a member's timeout",
        file="cluster/raft/state.py",
        old="min(it.heartbeat_ms for it in timings)",
        new="own.heartbeat_ms",
        test=TIMEOUTS,
    ),
    Mutant(
        why="a lengthened lease relies on earlier answers",
        file="cluster/raft/leader/lease.py",
        old="self._lengthened_at_us = now_us",
        new="pass",
        test=TIMEOUTS,
    ),
    Mutant(
        why="the native path uses the leader's own lease",
        file="cluster/raft/native_handoff.py",
        old="=timing.lease_ms",
        new="=node.config.lease_ms",
        test=TIMEOUTS,
    ),
    Mutant(
        why="the native path keeps the log when the lease changes",
        file="cluster/raft/node.py",
        old="self._require_leadership().update_timing()",
        new="self._leadership.update_timing()",
        test=TIMEOUTS,
    ),
    Mutant(
        why="a node with a shortened election timeout starts at once",
        file="cluster/runtime/storage/timeout_marker.py",
        old="max(earlier_ms, default=0)",
        new="0",
        test="tests/runtime/storage/test_timeout_marker.py",
    ),
)
