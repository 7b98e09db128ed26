"""Draw the value sizes of a random run.

Sizes lie around the limits at which the product changes how it reads, replicates or answers. Large values
cost CPU time, so few runs have them, and each of these runs writes only a few. The limits that suit short
values, such as the chunk size of snapshot transfers, are raised in proportion.
"""

import random
from dataclasses import dataclass, replace
from typing import Final

from azimuth.cluster.scenario.workloads.kinds import APPENDING_KINDS, UNSIZED_KINDS
from azimuth.cluster.scenario.workloads.values import ValueSizes
from azimuth.cluster.shard.ledger import RECORDED_REPLY_BYTES_MAX
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig

CHUNKS_MAX: Final = 80  # per transfer of a snapshot with all sized values
READ_BYTES_MAX: Final = 200 << 20  # per run, if every operation of a workload returned all its sized values
REPLICA_READ_BYTES_MAX: Final = 20_000  # readers of replicas send hundreds of reads a second
VALUES_PER_COMMAND_MAX: Final = 4  # in a transaction, which has the size limit of a command
LARGE_REPLIES_SHARE: Final = 0.25  # of the runs that interrupt forwarded writes and have no other sizes
LARGE_REPLIES_MAX: Final = 4  # per run


@dataclass(frozen=True, slots=True)
class SizeClass:
    """A group of similar value sizes, and how often random runs use it."""

    share: float  # of all runs
    limits_bytes: tuple[int, ...]  # the sizes are near these
    count: int  # the most values of a run that have such a size


SIZE_CLASSES: Final = (
    # Empty values, disk sectors, and the smallest log segments
    SizeClass(0.06, (0, 64, 512, 4 << 10), 20),
    # A read from a client's socket, and the largest command that C executes
    SizeClass(0.04, (16 << 10, 64 << 10), 6),
    # A read from the engine, and the window of a stream between nodes
    SizeClass(0.025, (256 << 10, 512 << 10), 3),
    # The largest entry that C replicates, and backpressure on a client
    SizeClass(0.02, (1_000 << 10, 1 << 20), 2),
    # Work for which a leader asks its followers for a grace period
    SizeClass(0.015, (2 << 20,), 2),
)


def draw_value_sizes(config: SimConfig) -> SimConfig:
    """Return `config`, for some seeds with sized values in one of its workloads."""
    rng = random.Random(f"value sizes {config.seed}")
    shares = [each.share for each in SIZE_CLASSES]
    (size_class,) = rng.choices((*SIZE_CLASSES, None), (*shares, 1 - sum(shares)))
    candidates = [work for work in config.workloads if work.kind not in UNSIZED_KINDS]
    if size_class is None and config.plot == "forwarded writes" and rng.random() < LARGE_REPLIES_SHARE:
        return add_large_replies(rng, config)
    if size_class is None or not candidates:
        return config
    choices = tuple(size for limit in size_class.limits_bytes for size in _sizes_near(rng, limit))
    if 0 < config.command_bytes_max < 2 * VALUES_PER_COMMAND_MAX * max(choices):
        return config
    if 0 in choices:  # prefer a workload that can write empty values
        candidates += [work for work in candidates if work.kind in ("small", "effects")] * 3
    else:  # `effects` does not check replies
        candidates = [work for work in candidates if work.kind != "effects"] or candidates
    return _with_sizes(rng, config, rng.choice(candidates), choices, size_class.count)


def add_large_replies(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a workload in which the replies to a few writes are about as large as a completion
    record may be, or larger."""
    chain = WorkloadConfig("chain", clients=1, ops_per_second=20.0, keys=1)  # a write returns the last value
    config = replace(config, workloads=(*config.workloads, chain))
    return _with_sizes(rng, config, chain, _sizes_near(rng, RECORDED_REPLY_BYTES_MAX), LARGE_REPLIES_MAX)


def _sizes_near(rng: random.Random, limit: int) -> tuple[int, int]:
    """Return a size that is within a command's overhead of `limit`, and one that is clearly larger."""
    return max(0, limit - rng.randrange(min(limit, 200) + 1)), int(limit * rng.uniform(1.0, 1.25))


def _with_sizes(
    rng: random.Random, config: SimConfig, chosen: WorkloadConfig, choices: tuple[int, ...], count: int
) -> SimConfig:
    """Return `config` with up to `count` values of the sizes `choices` in the workload `chosen`."""
    total_bytes, duration_s = count * max(choices), config.duration_us / 1e6
    rate, replica_readers = chosen.ops_per_second, config.replica_readers
    if chosen.kind in APPENDING_KINDS:
        rate = min(rate, READ_BYTES_MAX / total_bytes / duration_s)
        replica_readers *= total_bytes <= REPLICA_READ_BYTES_MAX
    # About a third of the operations are successful or failed writes, so the values spread over the run.
    sizes = ValueSizes(choices, min(100.0, 100 * count / (rate * duration_s / 3)), count)
    sized = replace(chosen, ops_per_second=rate, sizes=sizes)
    return replace(
        config,
        workloads=tuple(sized if work is chosen else work for work in config.workloads),
        replica_readers=replica_readers,
        chunk_bytes=max(config.chunk_bytes, total_bytes // CHUNKS_MAX),
        # C writes only entries that fit into the open segment, so half of the runs get larger segments.
        segment_bytes=max(config.segment_bytes, rng.choice((0, 2 << max(choices).bit_length()))),
    )
