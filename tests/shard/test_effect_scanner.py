"""A long run of effects is cut between commands and transactions, so the limit applies to one of them."""

import itertools
import random

import hiredis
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
    batcher = EffectBatcher(
        log,
        entry_bytes_max=lambda: ENTRY_BYTES_MAX,
        entry_bytes_target=ENTRY_BYTES_MAX,
        request_scan=lambda: requests.append(1),
    )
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


def pull(stream: bytes, rng: random.Random) -> tuple[list[bytes], EffectBatcher, int]:
    """Batch a stream through a tap that can pause, in a random order of events. Return the entries, the
    batcher and its largest backlog."""
    log, requests, pauses, backlog_max = Proposals(), [], [False], 0
    batcher = EffectBatcher(
        log,
        entry_bytes_max=lambda: ENTRY_BYTES_MAX,
        entry_bytes_target=200,
        backlog_bytes_max=500,
        pause_tap=pauses.append,
        request_scan=lambda: requests.append(1),
    )
    batcher.on_boundary(Offset(len(stream)), T)
    while True:
        may_read = batcher.tapped < len(stream) and not pauses[-1]
        events = ["read"] * 9 * may_read + ["scan"] * len(requests) + ["commit"] * bool(batcher.inflight)
        if not events:
            return [payload[HEADER_BYTES:] for payload in log.payloads], batcher, backlog_max
        if (event := rng.choice(events)) == "read":
            batcher.on_effects(stream[batcher.tapped : batcher.tapped + rng.randint(1, 100)], T)
        elif event == "scan":
            requests.pop()
            batcher.scan(T)
        else:
            batcher.on_committed(batcher.inflight[0][2], T)
        backlog_max = max(backlog_max, batcher.tapped - batcher.proposed)


@pytest.mark.parametrize("seed", seeds(10, 100))
def test_full_backlog_pauses_the_tap_and_the_whole_stream_is_still_logged(seed: int) -> None:
    rng = random.Random(seed)
    units = [random_unit(rng) for _ in range(100)]
    entries, batcher, backlog_max = pull(b"".join(units), rng)
    assert batcher.idle and b"".join(entries) == b"".join(units)
    assert set(itertools.accumulate(map(len, entries))) <= set(itertools.accumulate(map(len, units)))
    assert backlog_max <= 200 + max(500, *map(len, units)) + 100


def commands_of(batcher: EffectBatcher) -> list[list[bytes]]:
    """Return the complete commands that an oversized batcher has kept."""
    reader = hiredis.Reader()
    reader.feed(b"".join(batcher.take_oversized()))
    return list(iter(reader.gets, False))


@pytest.mark.parametrize("seed", seeds(5, 50))
@pytest.mark.parametrize(
    ("stream", "first_deletion"),
    [
        (MULTI + encode_command([b"INCR", b"key"]) * 1000 + EXEC, None),
        (encode_command([b"SET", b"key", b"x" * 20_000]), None),
        (MULTI + encode_command([b"DEL", b"key"]) * 1000 + EXEC, [b"DEL", b"key"]),
        (encode_command([b"HDEL", b"key", *[b"f" * 150] * 100]), [b"HDEL", b"key", b"f" * 150]),
        (encode_command([b"DEL", b"x" * 20_000, b"key"]), [b"DEL", b"", b""]),
    ],
    ids=["commands", "value", "keys", "fields", "long argument"],
)
def test_oversized_unit_is_not_buffered_beyond_the_limit(stream, first_deletion, seed: int) -> None:
    entries, batcher, backlog_max = pull(stream, random.Random(seed))
    assert (entries, batcher.oversized, batcher.may_be_expiry) == ([], True, first_deletion is not None)
    assert backlog_max < ENTRY_BYTES_MAX + 200
    deletions = (command[:3] for command in commands_of(batcher) if b"DEL" in command[0])
    assert next(deletions, None) == first_deletion


@pytest.mark.parametrize("seed", seeds(5, 50))
@pytest.mark.parametrize(
    "words", [[b"UNLINK", b"k" * 5000], [b"HDEL", b"k" * 5000, b"f"], [b"HDEL", b"k", b"f" * 5000]]
)
def test_first_name_of_an_expiry_is_kept_even_beyond_the_limit(words: list[bytes], seed: int) -> None:
    _, batcher, backlog_max = pull(MULTI + encode_command(words) * 10 + EXEC, random.Random(seed))
    assert batcher.may_be_expiry and commands_of(batcher)[1] == words
    assert backlog_max < 5_300


def test_entries_are_cut_correctly_from_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("azimuth.cluster.shard.batcher.BLOCK_BYTES", 150)
    rng = random.Random(0)
    stream = b"".join(random_unit(rng) for _ in range(100))
    assert b"".join(pull(stream, rng)[0]) == stream


def test_a_long_run_is_scanned_in_steps() -> None:
    stream = encode_command([b"SET", b"k", b"x" * 1000]) * 2000
    scanner = EffectScanner([stream], Offset(0), Offset(len(stream)), 1 << 20)
    steps = 1
    while not scanner.step():
        steps += 1
    assert steps >= len(stream) // STEP_BYTES and len(scanner.boundaries) == 1
