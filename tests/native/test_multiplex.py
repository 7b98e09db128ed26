"""Streams on a multiplexed connection: order, flow control, closing, and invalid frames."""

import random
import struct

import pytest

from azimuth.cluster import native

if native.core is None:
    pytest.skip("the native path is not built", allow_module_level=True)

from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import append, as_slice, size_of, take

WINDOW = lib.STREAM_WINDOW_BYTES


class End:
    """One end of a stream, with the bytes that it has not been able to send yet."""

    def __init__(self, side: Side, stream) -> None:
        self.stream = stream
        self.out = ffi.new("Buffer *")
        self.is_open = True
        stream.owner, stream.ready = len(side.ends) + 1, side.ready
        side.ends.append(self)

    def write(self, data: bytes = b"") -> bool:
        append(self.out[0], data)
        return lib.stream_write(self.stream, self.out)

    def read(self, size: int = WINDOW) -> bytes | None:
        """Return the unread data, or None at the end of the stream."""
        buffer = ffi.new("Buffer *")
        data = take(buffer[0]) if lib.stream_read(self.stream, buffer, size) else None
        lib.buffer_free(buffer)
        return data

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            lib.stream_free(self.stream)
            lib.buffer_free(self.out)


class Side:
    """One side of a multiplexed connection."""

    def __init__(self, *, accepts: bool) -> None:
        self.multiplexer = ffi.new("Multiplexer *", {"accepts": accepts})
        self.ready = ffi.new("Buffer *")
        self.ends: list[End] = []

    def open(self) -> End:
        return End(self, lib.multiplexer_open(self.multiplexer))

    def accept(self) -> End | None:
        stream = lib.multiplexer_accept(self.multiplexer)
        return End(self, stream) if stream else None

    def receive(self, data: bytes) -> None:
        append(self.multiplexer.input, data)
        lib.multiplexer_receive(self.multiplexer)

    def send_to(self, other: Side, size: int | None = None) -> None:
        out = self.multiplexer.out
        other.receive(take(out, size_of(out) if size is None else min(size, size_of(out))))

    def notified(self) -> list[End]:
        ends = [self.ends[owner - 1] for (owner,) in struct.iter_unpack("Q", take(self.ready[0]))]
        for end in ends:
            end.stream.is_queued = False
        return ends

    def close(self) -> None:
        lib.multiplexer_end(self.multiplexer)
        for end in self.ends:
            end.close()
        lib.buffer_free(self.ready)


@pytest.fixture
def sides():
    follower, leader = Side(accepts=False), Side(accepts=True)
    yield follower, leader
    follower.close()
    leader.close()


def connect(follower: Side, leader: Side) -> tuple[End, End]:
    near = follower.open()
    follower.send_to(leader)
    far = leader.accept()
    assert far is not None
    return near, far


def frame(kind: int, stream: int, size: int = 0, payload: bytes = b"") -> bytes:
    return struct.pack("<QI", stream, kind << 24 | size) + payload


@pytest.mark.parametrize("seed", range(5))
def test_every_stream_delivers_its_own_bytes_in_order(sides, seed: int) -> None:
    follower, leader = sides
    rng = random.Random(seed)
    pairs = [connect(follower, leader) for _ in range(rng.choice((3, 100)))]
    directions = [*pairs, *((far, near) for near, far in pairs)]
    written = dict.fromkeys(directions, b"")
    read = dict(written)
    for _ in range(600):
        sender, receiver = direction = rng.choice(directions)
        data = rng.randbytes(WINDOW + 1 if rng.random() < 0.01 else rng.choice((0, 1, 30, 9_000)))
        written[direction] += data
        assert sender.write(data)
        follower.send_to(leader, rng.choice((1, 11, 13, 100_000)))
        leader.send_to(follower, rng.choice((1, 11, 13, 100_000)))
        read[direction] += receiver.read(rng.choice((1, 100, WINDOW)))
    for _ in range(10):
        for sender, receiver in directions:
            assert sender.write()
            follower.send_to(leader)
            leader.send_to(follower)
            read[sender, receiver] += receiver.read()
    assert read == written


def test_stream_that_is_not_read_delays_no_other_stream(sides) -> None:
    follower, leader = sides
    (slow, slow_far), (fast, fast_far) = connect(follower, leader), connect(follower, leader)
    slow_far.write(b"x" * (10 * WINDOW))
    fast_far.write(b"+OK\r\n")
    leader.send_to(follower)
    assert fast.read() == b"+OK\r\n"
    assert size_of(slow.stream.received) == WINDOW and size_of(slow_far.out) == 9 * WINDOW
    assert leader.notified() == []
    slow.read()
    follower.send_to(leader)
    assert leader.notified() == [slow_far], "the sender learns that it may continue"


def test_data_before_a_close_can_still_be_read(sides) -> None:
    follower, leader = sides
    near, far = connect(follower, leader)
    far.write(b"last")
    far.close()
    leader.send_to(follower)
    assert follower.notified() == [near]
    assert [near.read(), near.read()] == [b"last", None]
    assert not near.write(b"more")


def test_late_reply_does_not_reach_the_stream_that_reuses_an_index(sides) -> None:
    follower, leader = sides
    near, far = connect(follower, leader)
    index = near.stream.id & 0xFFFFFFFF
    near.close()
    while (successor := follower.open()).stream.id & 0xFFFFFFFF != index:
        successor.close()
    far.write(b"for the first client")
    leader.send_to(follower)
    assert successor.read() == b""


def test_loss_of_the_connection_ends_all_streams(sides) -> None:
    follower, leader = sides
    ends = [connect(follower, leader)[0] for _ in range(3)]
    lib.multiplexer_end(follower.multiplexer)
    assert follower.notified() == ends
    assert [end.read() for end in ends] == [None] * 3
    assert not lib.multiplexer_open(follower.multiplexer)


def connect_many(follower: Side, leader: Side, count: int) -> list[tuple[End, End]]:
    """Open streams on a connection that has begun with the follower's announcement."""
    lib.multiplexer_announce(follower.multiplexer, False)
    return [connect(follower, leader) for _ in range(count)]


def test_shared_data_cross_the_connection_once(sides) -> None:
    follower, leader = sides
    pairs, first, second = connect_many(follower, leader, 50), b"1" * 1_000, b"2" * 1_000
    pairs[0][0].close()  # the other streams still need the payload of its frame
    for data in (first, second):
        assert all(lib.stream_write_shared(far.stream, as_slice(data)) for _, far in pairs)
    assert size_of(leader.multiplexer.out) == 2 * (1_000 + 50 * lib.FRAME_HEADER_BYTES)
    leader.send_to(follower)
    assert [near.read() for near, _ in pairs[1:]] == [first + second] * 49


def test_only_the_side_that_accepts_streams_shares_data(sides) -> None:
    near, _ = connect(*sides)
    assert not lib.stream_write_shared(near.stream, as_slice(b"x"))


def test_shared_data_stay_within_the_window(sides) -> None:
    follower, leader = sides
    ((_, far),), data = connect_many(follower, leader, 1), b"x" * 50_000
    assert not lib.stream_write_shared(far.stream, as_slice(b"x" * (lib.FRAME_PAYLOAD_BYTES_MAX + 1)))
    assert sum(lib.stream_write_shared(far.stream, as_slice(data)) for _ in range(20)) == WINDOW // len(data)


def test_copies_of_shared_data_are_made_in_limited_steps(sides) -> None:
    follower, leader = sides
    pairs, data = connect_many(follower, leader, 100), b"x" * 50_000
    assert all(lib.stream_write_shared(far.stream, as_slice(data)) for _, far in pairs)
    leader.send_to(follower)
    copies = [len(follower.notified())]
    while lib.multiplexer_is_paused(follower.multiplexer):
        follower.multiplexer.repeated_bytes = 0
        follower.receive(b"")
        copies.append(len(follower.notified()))
    assert sum(copies) == 100 and max(copies) <= 2 + lib.buffer_limits.repeated_bytes_max // len(data)


def test_repeat_frame_without_a_kept_payload_breaks_the_connection(sides) -> None:
    follower, _ = sides
    follower.receive(frame(lib.FRAME_REPEAT, follower.open().stream.id, 5))
    assert follower.multiplexer.broken


@pytest.mark.parametrize(
    "frames",
    [
        frame(0, 1),
        frame(200, 1),
        frame(lib.FRAME_OPEN, 1),
        frame(lib.FRAME_OPEN, 1 << 32 | 1),
        frame(lib.FRAME_OPEN, lib.STREAMS_MAX),
        frame(lib.FRAME_CREDIT, 1, 1),
        frame(lib.FRAME_DATA, 1, lib.FRAME_PAYLOAD_BYTES_MAX + 1),
        frame(lib.FRAME_DATA, 1, 1024, b"x" * 1024) * (WINDOW // 1024 + 1),
        frame(lib.FRAME_KEEP, 1, 1, b"x"),
        frame(lib.FRAME_REPEAT, 1),
    ],
    ids=[
        "kind 0",
        "unknown kind",
        "same id",
        "same index",
        "index",
        "credit",
        "payload",
        "window",
        "keep",
        "repeat",
    ],
)
def test_invalid_frame_breaks_the_connection(sides, frames: bytes) -> None:
    _, leader = sides
    leader.receive(frame(lib.FRAME_OPEN, 1))
    assert not leader.multiplexer.broken
    leader.receive(frames)
    assert leader.multiplexer.broken


def test_only_the_side_that_has_connected_opens_streams(sides) -> None:
    follower, _ = sides
    follower.receive(frame(lib.FRAME_OPEN, 1))
    assert follower.multiplexer.broken


@pytest.mark.parametrize("seed", range(100))
def test_random_frames_keep_the_table_of_streams_consistent(sides, seed: int) -> None:
    _, leader = sides
    rng = random.Random(seed)
    multiplexer = leader.multiplexer
    for _ in range(200):
        kind = rng.choice((lib.FRAME_OPEN, lib.FRAME_DATA, lib.FRAME_CREDIT, *[lib.FRAME_CLOSE] * 3))
        size = rng.choice((0, 0, 0, 7)) if kind != lib.FRAME_CREDIT else 0
        stream = rng.randrange(2) << 32 | rng.randrange(40)
        data = frame(kind, stream, size, b"x" * size if kind == lib.FRAME_DATA else b"")
        leader.receive(rng.randbytes(5) if rng.random() < 0.002 else data)
        if rng.random() < 0.3:
            leader.accept()
        if leader.ends and rng.random() < 0.2:
            rng.choice(leader.ends).close()
        streams = (
            [stream for stream in multiplexer.streams[0 : multiplexer.capacity] if stream]
            if multiplexer.capacity
            else []
        )
        assert len(streams) == multiplexer.count
        assert all(stream.multiplexer == multiplexer for stream in streams)
