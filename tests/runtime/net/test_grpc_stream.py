"""Test the gRPC stream against itself, with input split anywhere, and against protocol violations.
Compatibility with grpcio is tested here (grpcio as server) and in test_peer_transport.py (grpcio as
client)."""

import asyncio
import random
import struct
from collections.abc import Callable
from typing import Any

import grpc
import pytest
from grpc import aio
from h2.config import H2Configuration
from h2.connection import H2Connection
from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.front.clients.client_errors import ClientErrors
from azimuth.cluster.runtime.net import grpc_stream as module
from azimuth.cluster.runtime.net.admin_proxy import _Pipe, _WithoutAcknowledgement
from azimuth.cluster.runtime.net.grpc_connection import CallEnded, Wire
from azimuth.cluster.runtime.net.grpc_stream import PREFACE, MessageStream, Status
from azimuth.cluster.types import NullLog

PATH, MOST = "/azimuth.raft.Peer/Exchange", 40 << 20


def content(message: module.Received) -> bytes:
    return message if isinstance(message, bytes) else message.getvalue()


def frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return struct.pack(">HBBBL", len(body) >> 8, len(body) & 255, kind, flags, stream) + body


def pair() -> tuple[MessageStream, MessageStream]:
    """Return a client and a server stream that have exchanged their headers."""
    caller, called = MessageStream(PATH, MOST, authority="there"), MessageStream(PATH, MOST)
    exchange(caller, called)
    assert called.is_open and caller.ended is called.ended is None
    return caller, called


def exchange(
    a: MessageStream, b: MessageStream, cut: Callable[[int], int] = lambda size: size
) -> list[bytes]:
    """Exchange all pending output in pieces chosen by `cut`, and return the messages that `b` received."""
    got: list[bytes] = []
    while True:
        from_a, from_b = a.take(), b.take()
        if not from_a and not from_b:
            return got
        for data, to, received in ((from_a, b, got), (from_b, a, [])):
            while data:
                size = max(1, cut(len(data)))
                received += to.receive(data[:size])
                data = data[size:]


@pytest.mark.nightly
@settings(max_examples=40, deadline=None)
@given(st.lists(st.integers(0, 70_000) | st.sampled_from([1 << 20, 3 << 20]), max_size=5), st.integers())
def test_messages_arrive_whole_and_in_order_however_the_bytes_are_cut(sizes: list[int], seed: int) -> None:
    rng = random.Random(seed)
    messages = [rng.randbytes(size) for size in sizes]
    caller, called = pair()
    for sender, receiver in ((caller, called), (called, caller)):
        for message in messages:
            sender.send(message)
        widest = rng.choice((7, 1_000, 100_000, 1 << 30))
        if sum(sizes) > 1000 * widest:
            widest = 1 << 20
        assert exchange(sender, receiver, lambda size, w=widest: min(size, rng.randint(1, w))) == messages


def test_no_more_is_sent_than_the_other_side_gives_credit_for() -> None:
    caller, called = pair()
    caller.send(bytes(module.WINDOW_BYTES - 5))
    first = caller.take()
    assert not caller.is_blocked
    caller.send(b"one more")
    assert caller.is_blocked and caller.take() == b""
    assert list(map(content, called.receive(first))) == [bytes(module.WINDOW_BYTES - 5)]
    caller.receive(called.take())
    assert not caller.is_blocked
    assert called.receive(caller.take()) == [b"one more"]


def test_large_message_can_be_taken_in_pieces() -> None:
    caller, called = pair()
    caller.send(message := bytes(range(256)) * 20_000)
    received = []
    while caller.output_pieces:
        piece = caller.take(module.FRAME_BYTES_MAX)
        assert len(piece) < 2.1 * module.FRAME_BYTES_MAX
        received += called.receive(piece)
    assert list(map(content, received)) == [message]


def test_settings_are_acknowledged_before_data_use_their_larger_window() -> None:
    """grpcio applies its old window until the acknowledgement, and resets a call that exceeds it."""
    caller, _ = pair()
    caller.send(bytes(module.WINDOW_BYTES + 95))
    caller.take()
    caller.receive(frame(8, 0, 0, struct.pack(">L", 100)))
    assert caller.take() == b""
    caller.receive(frame(4, 0, 0, struct.pack(">HL", 4, module.WINDOW_BYTES + 100)))
    assert caller.take() == frame(4, 1, 0) + frame(0, 0, 1, bytes(100))


def test_ending_a_call_sends_its_status_to_the_peer() -> None:
    caller, called = pair()
    called.end(module.FAILED_PRECONDITION, "näh: 100 % wrong\n")
    caller.receive(called.take())
    assert caller.ended == Status(module.FAILED_PRECONDITION, "näh: 100 % wrong\n")
    caller, called = pair()
    caller.end()
    called.receive(caller.take())
    assert called.ended is not None and called.ended.code == module.UNAVAILABLE
    caller.end(module.INTERNAL, "the first reason counts")
    assert caller.ended == Status(module.OK)


def test_oversized_or_compressed_message_is_refused_at_its_prefix() -> None:
    _, called = pair()
    assert called.receive(frame(0, 0, 1, struct.pack(">BL", 0, MOST + 1))) == []
    assert called.ended is not None and called.ended.code == module.RESOURCE_EXHAUSTED
    _, called = pair()
    called.receive(frame(0, 0, 1, struct.pack(">BL", 1, 3) + b"zip"))
    assert called.ended is not None and "compressed" in called.ended.details


@pytest.mark.parametrize(
    "data",
    [
        frame(0, 0, 0, b"data for the connection"),
        frame(0, 0, 7, b"data for no stream"),
        frame(8, 0, 0, bytes(4)),
        frame(8, 0, 1, struct.pack(">L", module.NUMBER_MAX)),
        frame(4, 0, 0, b"odd"),
        frame(9, 4, 1, b"headers that go on, and never began"),
        frame(1, 4, 3, b"\xff\xff\xff\xff\xff"),
        struct.pack(">HBBBL", 0xFFFF, 0xFF, 0, 0, 1),
        struct.pack(">HBBBL", 0xFFFF, 0xFF, 1, 0, 1),
        frame(0, 8, 1),
        frame(0, 8, 1, b"\x03ab"),
    ],
)
def test_protocol_violation_sends_goaway_and_ends_the_call(data: bytes) -> None:
    _, called = pair()
    assert called.receive(data + frame(0, 0, 1, bytes(5))) == []
    assert called.ended is not None and called.ended.code == module.INTERNAL
    assert called.take()[3] == 7  # GOAWAY


REQUEST = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", PATH),
    (":authority", "there"),
    ("content-type", "application/grpc"),
]


def prefixed(message: bytes) -> bytes:
    return struct.pack(">BL", 0, len(message)) + message


def h2_pair() -> tuple[H2Connection, MessageStream]:
    """Return a stock HTTP/2 client with an open call, and the server stream."""
    client, called = H2Connection(H2Configuration(client_side=True)), MessageStream(PATH, MOST)
    client.initiate_connection()
    client.send_headers(1, REQUEST)
    for _ in range(2):
        called.receive(client.data_to_send())
        client.receive_data(called.take())
    return client, called


@pytest.mark.parametrize("seed", range(5))
def test_padding_is_skipped_however_messages_and_frames_are_cut(seed: int) -> None:
    rng = random.Random(seed)
    messages = [rng.randbytes(size) for size in (0, 3, 100_000, 20, 300_000)]
    body, data = b"".join(map(prefixed, messages)), b""
    while body:
        size, padding = rng.choice((0, 2, 9, 70_000)), rng.choice((None, 0, 1, 255))
        piece, body = body[:size], body[size:]
        padded = piece if padding is None else bytes([padding]) + piece + bytes(padding)
        data += frame(0, 0 if padding is None else 8, 1, padded)
    for receiver in pair():
        received, at = [], 0
        while at < len(data):
            size = rng.choice((1, 5, 30_000))
            received += receiver.receive(data[at : at + size])
            at += size
        assert (received, receiver.ended) == (messages, None)


def test_padding_is_credited_back_to_the_sender() -> None:
    client, called = h2_pair()
    before = client.local_flow_control_window(1)
    client.send_data(1, prefixed(bytes(100_000)), pad_length=255)
    assert called.receive(client.data_to_send()) == [bytes(100_000)]
    called.return_credit(1)
    client.receive_data(called.take())
    assert client.local_flow_control_window(1) == client.outbound_flow_control_window == before


def test_large_final_frame_is_delivered_and_ends_the_call() -> None:
    client, called = h2_pair()
    client.send_data(1, prefixed(bytes(200_000)), end_stream=True, pad_length=3)
    assert called.receive(client.data_to_send()) == [bytes(200_000)]
    assert called.ended == Status(module.OK)


def test_unknown_flags_frame_types_and_the_reserved_bit_are_ignored() -> None:
    for receiver in pair():
        data = frame(0x77, 0, 0, bytes(50_000)) + frame(0, 0x20, 1 | 1 << 31, prefixed(bytes(70_000)))
        assert (receiver.receive(data), receiver.ended) == ([bytes(70_000)], None)


def test_server_announces_one_stream() -> None:
    client, _ = h2_pair()
    assert client.remote_settings.max_concurrent_streams == 1


def test_stream_opened_before_the_limit_arrives_does_not_end_the_call() -> None:
    client, called = H2Connection(H2Configuration(client_side=True)), MessageStream(PATH, MOST)
    client.initiate_connection()
    client.send_headers(1, REQUEST)
    client.send_headers(3, REQUEST)
    client.send_data(3, prefixed(b"refused"), pad_length=4)
    client.send_headers(5, REQUEST, end_stream=True)
    client.send_data(1, prefixed(b"served"))
    assert (called.receive(client.data_to_send()), called.ended) == ([b"served"], None)
    events = client.receive_data(called.take())
    assert [event.stream_id for event in events if getattr(event, "error_code", None) == 7] == [3, 5]


@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=200), st.booleans())
def test_arbitrary_input_never_raises(data: bytes, begins_well: bool) -> None:
    called = MessageStream(PATH, MOST)
    called.receive(PREFACE + frame(4, 0, 0) + data if begins_well else data)
    _, called = pair()
    called.receive(data)


@pytest.mark.parametrize("path", ["/azimuth.admin.Admin/Status", "/azimuth.raft.Peer/Other"])
def test_request_for_another_path_is_marked_foreign(path: str) -> None:
    caller, called = MessageStream(path, MOST, authority="there"), MessageStream(PATH, MOST)
    caller.send(b"question")
    assert called.receive(caller.take()) == []
    assert called.is_foreign and not called.is_open


@given(st.lists(st.tuples(st.sampled_from([0, 1, 4, 8]), st.booleans(), st.binary(max_size=40))), st.data())
def test_first_settings_acknowledgement_is_removed(
    frames: list[tuple[int, bool, bytes]], data: st.DataObject
) -> None:
    received = [frame(kind, ack, 1, b"" if kind == 4 and ack else body) for kind, ack, body in frames]
    rest, first = (
        list(received),
        next((n for n, (kind, ack, _) in enumerate(frames) if kind == 4 and ack), None),
    )
    if first is not None:
        del rest[first]
    filtered, output, whole = _WithoutAcknowledgement(), b"", PREFACE + b"".join(received)
    while whole:
        size = data.draw(st.integers(1, len(whole)))
        output += filtered(whole[:size])
        whole = whole[size:]
    assert output == PREFACE + b"".join(rest)


async def test_stream_works_with_a_grpcio_server() -> None:
    """Nodes of older versions use grpcio's server."""

    async def echo(requests: Any, context: Any) -> None:
        while (message := await context.read()) is not aio.EOF:  # type: ignore[attr-defined]
            if message == b"enough":
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "as you like")
            await context.write(message)

    server = aio.server(options=[("grpc.max_receive_message_length", MOST)])
    handler = grpc.stream_stream_rpc_method_handler(echo)
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("azimuth.raft.Peer", {"Exchange": handler}),)
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    wire = Wire(MessageStream(PATH, MOST, authority="there"), ClientErrors(NullLog(), contains=False))
    await asyncio.get_running_loop().create_connection(lambda: wire, "127.0.0.1", port)
    for message in (b"", b"small", bytes(20 << 20)):
        wire.send(message)
        assert content(await wire.first_message()) == message
    wire.send(b"enough")
    with pytest.raises(CallEnded) as ended:
        await wire.first_message()
    assert ended.value.status == Status(module.FAILED_PRECONDITION, "as you like")
    await server.stop(None)


class Caller(asyncio.Protocol):
    def __init__(self) -> None:
        self.gone = asyncio.Event()

    def connection_lost(self, exc: Exception | None) -> None:
        self.gone.set()


async def test_data_for_a_disconnected_caller_is_dropped() -> None:
    server = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    transport, caller = await asyncio.get_running_loop().create_connection(Caller, "127.0.0.1", port)
    transport.close()
    await caller.gone.wait()
    _Pipe(transport, asyncio.Event()).data_received(b"a late answer")
    server.close()
