"""Chooses the seeds of the sweep that judge a mutation, so that no time goes to runs that cannot find it."""

from fnmatch import fnmatch
from itertools import count, islice

from azimuth.cluster.sim.faults.swarm import draw_config
from azimuth.cluster.sim.kernel.config import SimConfig
from tests.mutations.areas import MEMBERSHIP_FILES, OPERATIONS_OF_FEATURES, SETTLEMENT_FILES

_FORWARDING_IN_C = ("completions", "forward", "ledger", "multiplex", "proxy", "upstream")
FORWARDING_FILES = (*SETTLEMENT_FILES, *(f"cluster/native/c/{name}.c" for name in _FORWARDING_IN_C))


def _forwards(run: SimConfig) -> bool:
    return run.plain or run.router


def _moves_slots(run: SimConfig) -> bool:
    has_fault = any(fault.kind in ("move_slots", "empty_shard") for fault in run.faults)
    has_command = any(command.kind.startswith("slots") for command in run.commands)
    return has_command or (run.shards > 1 and (has_fault or "move" in run.final_operations))


# What a run needs to use the files that match a pattern. It must meet the needs of all such patterns.
NEEDS = (
    ("cluster/native/c/*.c", lambda run: run.uses_native_path),
    ("cluster/native/c/encrypt.c", lambda run: run.encrypted),
    ("cluster/native/c/sharding.c", lambda run: run.router and run.shards > 1),
    ("cluster/raft/bootstrap.py", lambda run: run.first_start),
    ("cluster/raft/native_handoff.py", lambda run: run.uses_native_path),
    ("cluster/shard/ledger.py", lambda run: not run.uses_native_path),
    ("cluster/slot_moves/*.py", _moves_slots),
    ("cluster/shard/uncommitted.py", lambda run: run.read_mode == "lease" and not run.uses_native_path),
    ("cluster/wal/encrypted_files.py", lambda run: run.encrypted),
    *(
        (pattern, lambda run: run.commands)
        for pattern in ("cluster/operations/*.py", *OPERATIONS_OF_FEATURES, *MEMBERSHIP_FILES)
    ),
    *((pattern, _forwards) for pattern in FORWARDING_FILES),
)


def seeds_for(file: str, number: int) -> list[int]:
    """Return the first `number` seeds whose runs use the code in `file`."""
    needs = [need for pattern, need in NEEDS if fnmatch(file, pattern)]
    return list(islice((seed for seed in count() if all(need(draw_config(seed)) for need in needs)), number))
