"""The code from which mutations are drawn, and the tests that judge those which the sweep has missed."""

import random
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from tests.mutants import regression
from tests.mutations.operators import Mutation, mutations_of
from tests.sim.regressions import disk, gray, members, raft, reads, sealing, slots, startup

ROOT = Path(__file__).resolve().parents[2]
# These files check the product or stand in for its operating system.
NOT_MUTATED = {"cluster/raft/invariants.py", "cluster/native/c/memory_system.c", "cluster/native/c/fatal.c"}
SETTLEMENT_FILES = (
    "cluster/forwarder/connection.py",
    "cluster/forwarder/forwarding_lane.py",
    "cluster/forwarder/resumption.py",
    "cluster/forwarder/settler.py",
    "cluster/front/settlement/*.py",
    "cluster/node/settlement/*.py",
    "cluster/shard/ledger.py",
)
SIMULATED_OPERATIONS = (
    "accept_loss", "change_members", "drain", "failover", "layout", "replace_node", "replicas",
    "rolling_restart", "shard_members", "shard_steps", "shards", "upgrade",
)  # fmt: skip
OPERATIONS_OF_FEATURES = ("cluster/access/operations.py", "cluster/slot_moves/operations/move_slots.py")
MEMBERSHIP_FILES = (
    "cluster/shard/routing/member*.py",
    "cluster/node/first_slots.py",
    "cluster/node/member_changes.py",
    "cluster/node/shard_changes.py",
)


@dataclass(frozen=True, slots=True)
class Area:
    patterns: tuple[str, ...]
    tests: tuple[str, ...]

    def mutations(self) -> list[Mutation]:
        paths = (path.relative_to(ROOT) for pattern in self.patterns for path in ROOT.glob(pattern))
        files = sorted({path.as_posix() for path in paths} - NOT_MUTATED)
        return [
            each for file in files for each in mutations_of(file, (ROOT / file).read_text(encoding="utf-8"))
        ]


def _regressions(*modules: ModuleType) -> tuple[str, ...]:
    """Return the tests of the regression scenarios in `modules`."""
    return tuple(regression(one.number) for module in modules for one in module.REGRESSIONS)


# The first failing test ends a run, so quick tests come first.
AREAS = {
    "raft": Area(
        ("cluster/raft/**/*.py",),
        (
            "tests/raft",
            *_regressions(raft, reads, members, gray),
            "tests/native/test_log.py",
            "tests/native/test_leader_contact.py",
            "tests/node/test_grace.py",
            "tests/node/test_leaders.py",
            "tests/node/test_ticks.py",
        ),
    ),
    "wal": Area(
        ("cluster/wal/*.py",),
        (
            "tests/wal",
            *_regressions(disk, sealing, startup),
            "tests/native/test_log_bytes.py",
            "tests/runtime/storage",
            "tests/system/security/test_master_keys.py",
            "tests/sim/kernel",
            "tests/backups/salvage",
        ),
    ),
    "gate": Area(
        ("cluster/shard/gate.py", "cluster/shard/uncommitted.py"),
        (
            "tests/shard/test_gate.py",
            "tests/shard/test_uncommitted.py",
            *_regressions(reads),
            "tests/node/test_node.py",
        ),
    ),
    "settlement": Area(
        SETTLEMENT_FILES,
        (
            "tests/native/test_ledger.py",
            "tests/node/test_settlement.py",
            "tests/router/test_failovers.py",
            "tests/router/test_abandoned_commands.py",
            "tests/router/test_connection_state.py",
            "tests/native/test_forwarding.py",
            "tests/sim/test_settlement.py",
        ),
    ),
    "slot-moves": Area(
        ("cluster/slot_moves/*.py",),
        (
            "tests/node/test_slot_move_faults.py",
            "tests/node/test_slot_moves.py",
            "tests/node/test_large_key_move.py",
            "tests/node/test_slot_copy.py",
            "tests/node/test_slot_copy_under_writes.py",
            *_regressions(slots),
        ),
    ),
    "operations": Area(
        (*(f"cluster/operations/{name}.py" for name in SIMULATED_OPERATIONS), *OPERATIONS_OF_FEATURES),
        ("tests/operations", "tests/control"),
    ),
    "membership": Area(
        MEMBERSHIP_FILES,
        (
            "tests/shard/routing",
            "tests/node/test_shard_changes.py",
            "tests/node/test_first_slots.py",
            "tests/operations",
        ),
    ),
    "backups": Area(
        ("cluster/archive/*.py", "cluster/backups/*.py"),
        (
            "tests/node/test_archive_completeness.py",
            "tests/node/test_copy_ids.py",
            "tests/node/test_histories.py",
            "tests/node/test_time_marker.py",
            "tests/sim/test_archive.py",
            "tests/sim/test_archive_promises.py",
            "tests/sim/test_consistent_cut.py",
            "tests/backups/test_profile.py",
            "tests/archive",
        ),
    ),
    "change-feed": Area(
        ("cluster/changes/*.py", "cluster/changes/to_stream/*.py"),
        ("tests/changes", "tests/sim/test_change_feed.py"),
    ),
    "c": Area(
        ("cluster/native/c/*.c",),
        ("tests/native", "tests/router", "tests/node/test_settlement.py", "tests/sim/test_data_loop.py"),
    ),
}


def draw(seed: int, count: int, areas: list[str]) -> list[tuple[str, Mutation]]:
    """Return `count` different mutations with their areas. The areas take turns, and within an area every
    mutation is equally likely. Raises ValueError if an area has too few."""
    rng = random.Random(seed)
    samples = {
        area: iter(rng.sample(AREAS[area].mutations(), len(range(number, count, len(areas)))))
        for number, area in enumerate(areas)
    }
    return [(area := areas[number % len(areas)], next(samples[area])) for number in range(count)]
