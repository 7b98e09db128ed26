"""A long run of effects is cut between commands and transactions, so the limit applies to one of them."""

import itertools
import random

import pytest

from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.shard.batcher import EffectBatcher
from azimuth.cluster.shard.effect_scanner import STEP_BYTES, EffectScanner
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.types import Offset
from tests.shard.fake_proposals import Proposals, T
from tests.support.command_streams import random_reads
from tests.support.seeds import seeds

MULTI, EXEC = encode_command([b"MULTI"]), encode_command([b"EXEC"])
ENTRY_BYTES_MAX = 1000


def random_unit(rng: random.Random) -> bytes:
    values = [MULTI, EXEC, b"EXEC", b"", b"\r\n", b"x" * 100]
    commands = [encode_command([b"SET", b"k", rng.choice(values)]) for _ in range(rng.randint(1, 5))]
    return commands[0] if len(commands) == 1 else b"".join([MULTI, *commands, EXEC])


def cut(stream: bytes, rng: random.Random) -> tuple[list[bytes], bool]:
    """Batch a stream whose only known boundary is its end. Return the entries and `oversized`."""
    log, requests = Proposals(), []
    batcher = EffectBatcher(log, entry_bytes_max=ENTRY_BYTES_MAX, request_scan=lambda: requests.append(1))
    batcher.on_boundary(Offset(len(stream)), T)
    for read in random_reads(stream + MULTI, rng):
        batcher.on_effects(read, T)
    while requests or batcher.inflight:
        if requests:
            requests.pop()
            batcher.scan(T)
        else:
            batcher.on_committed(batcher.inflight[0][2], T)
    return [payload[HEADER_BYTES:] for payload in log.payloads], batcher.oversized


@pytest.mark.parametrize("seed", seeds(5, 50))
def test_entries_end_between_units_and_stay_within_the_limit(seed: int) -> None:
    rng = random.Random(seed)
    units = [random_unit(rng) for _ in range(100)]
    entries, oversized = cut(b"".join(units), rng)
    assert not oversized and b"".join(entries) == b"".join(units)
    assert max(map(len, entries)) <= ENTRY_BYTES_MAX
    assert set(itertools.accumulate(map(len, entries))) <= set(itertools.accumulate(map(len, units)))


@pytest.mark.parametrize("excess", [0, 1])
def test_only_a_unit_beyond_the_limit_is_oversized_and_then_nothing_is_proposed(excess: int) -> None:
    small = encode_command([b"SET", b"k", b"v"])
    padding = ENTRY_BYTES_MAX + excess - len(MULTI + encode_command([b"SET", b"k", b"x" * 100]) + EXEC)
    large = MULTI + encode_command([b"SET", b"k", b"x" * (100 + padding)]) + EXEC
    expected = ([], True) if excess else ([small, large, small], False)
    assert cut(small + large + small, random.Random(0)) == expected


def test_a_long_run_is_scanned_in_steps() -> None:
    stream = encode_command([b"SET", b"k", b"x" * 1000]) * 2000
    scanner = EffectScanner([stream], Offset(0), Offset(len(stream)), 1 << 20)
    steps = 1
    while not scanner.step():
        steps += 1
    assert steps >= len(stream) // STEP_BYTES and len(scanner.boundaries) == 1
