"""Property tests that compare a simulated power cut after random steps with simple reference models."""

import os
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.live.faults.power_cut import SECTOR_BYTES, lose_unsynced
from azimuth.cluster.live.faults.shim import RWF_DSYNC, Shim
from tests.live.faults.shim_processes import ShimRuns, data_directory, listing, made, sync, write

pytestmark = pytest.mark.nightly

SIZE = 4 * SECTOR_BYTES


POSITIONS = st.integers(0, SIZE - 1)


FILE_STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), POSITIONS, st.integers(1, 1300)),
        st.tuples(st.just("durable"), POSITIONS, st.integers(1, 1300)),
        st.tuples(st.just("sync"), st.just(0), st.just(0)),
        st.tuples(st.just("kill"), st.just(0), st.just(0)),
    ),
    max_size=25,
)


class Sectors:
    """The reference model: the contents of each sector after each unsynced write."""

    def __init__(self) -> None:
        self.now = bytearray(SIZE)
        self.states = [[bytes(SECTOR_BYTES)] for _ in range(SIZE // SECTOR_BYTES)]

    def write(self, position: int, data: bytes) -> None:
        self.now[position : position + len(data)] = data
        for sector in range(position // SECTOR_BYTES, (position + len(data) - 1) // SECTOR_BYTES + 1):
            self.states[sector].append(bytes(self.now[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES]))

    def sync(self, low: int, high: int) -> None:
        for sector, states in enumerate(self.states):
            start = max(0, low - sector * SECTOR_BYTES)
            end = min(SECTOR_BYTES, high - sector * SECTOR_BYTES)
            if start < end:
                self.states[sector] = [
                    state[:start] + states[-1][start:end] + state[end:] for state in states
                ]


@given(FILE_STEPS, st.integers(0, 1 << 32))
def test_each_synced_byte_is_intact_and_each_sector_old_or_new(
    steps: list[tuple[str, int, int]], seed: int
) -> None:
    model = Sectors()
    with data_directory() as data, ShimRuns(data) as runs:
        made(data / "log", bytes(SIZE))
        for turn, (what, position, size) in enumerate(steps, start=1):
            size = min(size, SIZE - position)
            match what:
                case "write":
                    write(data / "log", position, bytes([turn]) * size)
                    model.write(position, bytes([turn]) * size)
                case "durable":
                    write(data / "log", position, bytes([turn]) * size, flags=RWF_DSYNC)
                    model.write(position, bytes([turn]) * size)
                    model.sync(position, position + size)
                case "sync":
                    sync(data / "log")
                    model.sync(0, SIZE)
                case _:
                    runs.again()
        runs.end()
        lose_unsynced(data, random.Random(seed))
        content = (data / "log").read_bytes()
        assert len(content) == SIZE
        for sector, states in enumerate(model.states):
            assert content[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES] in states, sector


LENGTHS = st.integers(0, 1200)


LENGTH_STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), LENGTHS, st.integers(1, 1300)),
        st.tuples(st.just("durable"), LENGTHS, st.integers(1, 1300)),
        st.tuples(st.just("cut"), LENGTHS, st.just(0)),
        st.tuples(st.just("reserve"), st.just(0), st.integers(1, 2000)),
        st.tuples(st.just("sync"), st.just(0), st.just(0)),
    ),
    max_size=15,
)


@given(LENGTH_STEPS, st.integers(0, 1 << 32))
def test_file_keeps_a_length_and_bytes_that_it_had_since_the_last_sync(
    steps: list[tuple[str, int, int]], seed: int
) -> None:
    now = bytearray()
    sizes = {0}
    values: list[set[int]] = [{0} for _ in range(2600)]  # each byte's values since it was last synced
    with data_directory() as data:
        with Shim(data):
            made(data / "log", b"")
            descriptor = os.open(data / "log", os.O_RDWR)
            for turn, (what, position, size) in enumerate(steps, start=1):
                if what in ("write", "durable"):
                    flags = RWF_DSYNC if what == "durable" else 0
                    os.pwritev(descriptor, [bytes([turn]) * size], position, flags)
                    now += bytes(max(0, position + size - len(now)))
                    now[position : position + size] = bytes([turn]) * size
                elif what == "cut":
                    os.ftruncate(descriptor, position)
                    now = now[:position] + bytes(max(0, position - len(now)))
                elif what == "reserve":
                    os.posix_fallocate(descriptor, position, size)
                    now += bytes(max(0, position + size - len(now)))
                else:
                    os.fdatasync(descriptor)
                if what == "sync":
                    values = [{now[at] if at < len(now) else 0} for at in range(len(values))]
                for at in range(len(values)):
                    values[at].add(now[at] if at < len(now) else 0)
                if what == "durable":
                    for at in range(position, position + size):
                        values[at] = {turn}
                sizes = {len(now)} if what in ("sync", "durable") else sizes | {len(now)}
            os.close(descriptor)
        lose_unsynced(data, random.Random(seed))
        content = (data / "log").read_bytes()
        assert len(content) in sizes
        assert all(byte in values[at] for at, byte in enumerate(content))


NAMES = st.sampled_from("abc")


NAME_STEPS = st.lists(
    st.tuples(st.sampled_from(("create", "remove", "rename", "sync", "kill")), NAMES, NAMES), max_size=20
)


@given(NAME_STEPS, st.integers(0, 1 << 32))
def test_names_are_as_they_were_at_some_moment_since_the_sync(
    steps: list[tuple[str, str, str]], seed: int
) -> None:
    now: dict[str, bytes] = {}
    states = [dict(now)]
    with data_directory() as data, ShimRuns(data) as runs:
        for turn, (what, name, other) in enumerate(steps):
            if what == "create" and name not in now:
                write(data / name, 0, bytes([turn]))
                sync(data / name)
                now[name] = bytes([turn])
            elif what == "remove" and name in now:
                os.unlink(data / name)
                del now[name]
            elif what == "rename" and name in now and other != name:
                os.rename(data / name, data / other)
                now[other] = now.pop(name)
            elif what == "sync":
                sync(data)
                states.clear()
            elif what == "kill":
                runs.again()
            states.append(dict(now))
        runs.end()
        lose_unsynced(data, random.Random(seed))
        assert dict(listing(data)) in states
