"""Deadlines for the recovery of a healed cluster, computed from the run's sync, link and event loop
delays."""

import math

from azimuth.cluster.shard.replica import REBOOT_BACKOFF_US
from azimuth.cluster.shard.snapshot.transfer import REFUSE_MAX_US, RETRY_US
from azimuth.cluster.sim.kernel.config import SimConfig

SERVE_TIMEOUTS = 3
RESTING_KEY_BYTES = 40  # in a snapshot
SNAPSHOT_BYTES_MAX = 4_000  # enough for the few keys of the workloads, without the filler of their values
PROBE_TIMEOUT_US = 5_000_000
PROBES_PER_SECOND_MAX = 50.0
PROBES_PER_TIMEOUT_MAX = 60


def probes_per_second(config: SimConfig) -> float:
    """Return the rate of the client that checks whether a healed cluster accepts writes. The rate is lower
    with long election timeouts, because the check then takes longer."""
    return min(PROBES_PER_SECOND_MAX, PROBES_PER_TIMEOUT_MAX * 1000 / config.raft.election_timeout_max_ms)


def _exchange_us(config: SimConfig) -> int:
    """Return the longest time for a request, a sync at its receiver, and the response."""
    return config.sync_max_us + 2 * (config.delay_max_us + config.region_delay_us + config.turn_us)


def serve_deadline_us(config: SimConfig) -> int:
    """Return the microseconds that a shard may take to get a primary after its faults are repaired.

    This is three election timeouts plus the time for 12 disk syncs and network round trips.
    """
    return SERVE_TIMEOUTS * config.raft.election_timeout_max_ms * 1000 + 12 * _exchange_us(config)


def catch_up_deadline_us(config: SimConfig, entries: int) -> int:
    """Return the microseconds to add to a shard's recovery deadline if its quorum needs a follower that lacks
    `entries` entries. Flow control may allow only one entry in each message."""
    return entries // config.raft.inflight_messages_max * _exchange_us(config)


def resend_deadline_us(config: SimConfig, entries: int, drop_percent: float) -> int:
    """Return the microseconds that lost messages add to sending `entries` entries over a link that drops
    `drop_percent` in each direction. Only the response to a later heartbeat reveals each loss."""
    if drop_percent >= 100:
        return 0
    round_trips = 1 / (1 - drop_percent / 100) ** 2  # on average, until one succeeds
    heartbeat_us = (config.raft.heartbeat_ms + config.raft.tick_ms) * 1000
    return int(entries * (round_trips - 1) * round_trips * heartbeat_us)


def reboot_deadline_us(config: SimConfig) -> int:
    """Return the microseconds that a shard may take to get a primary if all its healed engines are waiting
    for their restart.

    The backoff and the boot do not depend on the election timeout. The election runs meanwhile, so only one
    timeout remains, for a transfer of leadership.
    """
    elections_us = (SERVE_TIMEOUTS - 1) * config.raft.election_timeout_max_ms * 1000
    return REBOOT_BACKOFF_US + config.engine_boot_us + serve_deadline_us(config) - elections_us


def install_deadline_us(config: SimConfig) -> int:
    """Return the microseconds to add to a shard's recovery deadline if a follower must first install a
    snapshot.

    This applies when the leader has no quorum without that follower. The estimate assumes a snapshot of a few
    kB, plus all sized values, in small chunks. Each chunk is written to disk, and lost chunks are retried.
    """
    values_bytes = sum(work.sizes.total_bytes_max or 0 for work in config.workloads)
    values_bytes += config.reference_load.data_bytes if config.reference_load else 0
    values_bytes += config.resting_keys * RESTING_KEY_BYTES
    pieces = (SNAPSHOT_BYTES_MAX + values_bytes) // config.chunk_bytes + 10
    piece_us = _exchange_us(config)
    lost = math.ceil(pieces * 2 * (config.drop_percent + config.damage_percent) / 100)
    refused_us = REFUSE_MAX_US if any(fault.kind == "misread" for fault in config.faults) else 0
    return pieces * piece_us + lost * 2 * RETRY_US + refused_us + serve_deadline_us(config)


def find_deadline_us(config: SimConfig) -> int:
    """Return the microseconds that a client may take to find a shard's new primary after the shard has
    recovered.

    This includes the time until the client's request on its old connection times out.
    """
    timeout_us = max(config.op_timeout_us, PROBE_TIMEOUT_US)
    return timeout_us + config.unavailable_wait_us + serve_deadline_us(config)
