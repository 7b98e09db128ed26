"""Peer streams over real gRPC on loopback."""

import asyncio
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
import uvloop
from grpc import aio

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.clients.client_errors import ClientErrors
from azimuth.cluster.live.bench.baselines import free_ports
from azimuth.cluster.node.host import Handshake
from azimuth.cluster.raft.config import LeaseTiming
from azimuth.cluster.raft.messages import AppendEntries, Entry, EntryKind, TimeoutNow
from azimuth.cluster.runtime.net import peer_transport as module
from azimuth.cluster.runtime.net.codec import Hello, decode_frame, encode_frame, encode_hello, encode_message
from azimuth.cluster.runtime.net.grpc_stream import MessageStream
from azimuth.cluster.runtime.net.peer_transport import Link, PeerTransport
from azimuth.cluster.shard.messages import PeerMessage
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.types import Index, NodeId, Term
from azimuth.cluster.version import VERSION

A, B = NodeId("0001-001"), NodeId("0001-002")


class RecordingLog:
    def __init__(self) -> None:
        self.events: list[tuple[str, dict[str, object]]] = []

    def debug(self, event: str, **fields: object) -> None: ...

    def info(self, event: str, **fields: object) -> None:
        self.events.append((event, fields))

    warning = error = info

    def count(self, event: str) -> int:
        return sum(1 for name, _ in self.events if name == event)


class Peer:
    """A transport and the messages that it has received."""

    def __init__(self, node_id: NodeId, ports: dict[NodeId, int], cluster_id: str = "c", errors=None) -> None:
        self.got: list[tuple[NodeId, PeerMessage]] = []
        self.batches = 0
        self.handshake = Handshake(VERSION + 1, f"token of {node_id}".encode(), LeaseTiming(110, 40))
        self.handshakes: dict[NodeId, Handshake] = {}
        self.log = RecordingLog()
        self.transport = PeerTransport(
            node_id=node_id,
            cluster_id=cluster_id,
            listen=("127.0.0.1", ports[node_id]),
            peers={node: f"127.0.0.1:{port}" for node, port in ports.items() if node != node_id},
            on_messages=self.on_messages,
            founder_id=lambda: 0,
            check_founder=lambda peer, founder_id: "",
            log=self.log,
            errors=errors,
        )
        self.transport.handshake_owner = self

    def on_handshake(self, peer: NodeId, handshake: Handshake) -> None:
        self.handshakes[peer] = handshake

    def on_messages(self, peer: NodeId, messages: Sequence[PeerMessage]) -> None:
        self.batches += 1
        self.got += [(peer, message) for message in messages]


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - the conditions are other objects' plain state
        await asyncio.sleep(0.002)


def two_ports() -> dict[NodeId, int]:
    return dict(zip((A, B), free_ports(2), strict=True))


@asynccontextmanager
async def pair() -> AsyncIterator[tuple[Peer, Peer]]:
    ports = two_ports()
    a, b = Peer(A, ports), Peer(B, ports)
    try:
        await a.transport.start()
        await b.transport.start()
        await until(lambda: a.transport.connected(B) and b.transport.connected(A))
        yield a, b
    finally:
        await a.transport.close()
        await b.transport.close()


def word(term: int) -> TimeoutNow:
    return TimeoutNow(Term(term))


def big(size: int) -> AppendEntries:
    entry = Entry(Index(1), Term(1), EntryKind.EFFECTS, bytes(size))
    return AppendEntries(Term(1), Index(0), Term(0), (entry,), Index(0), 1)


async def test_both_sides_have_the_handshake_once_they_are_connected() -> None:
    async with pair() as (a, b):
        assert (a.handshakes, b.handshakes) == ({B: b.handshake}, {A: a.handshake})


async def test_messages_arrive_in_order_both_ways_and_share_frames() -> None:
    async with pair() as (a, b):
        for n in range(500):
            a.transport.send(B, word(n))
            b.transport.send(A, word(1000 + n))
        await until(lambda: len(a.got) == len(b.got) == 500)
        assert b.got == [(A, word(n)) for n in range(500)]
        assert a.got == [(B, word(1000 + n)) for n in range(500)]
        assert a.transport.counters["frames_sent"] < 10
        assert b.transport.counters["messages_received"] == 500


def test_grace_request_is_sent_immediately_and_a_lost_link_is_reported() -> None:
    async def test() -> None:
        async with pair() as (a, b):
            gone: list[NodeId] = []
            b.transport.on_unlinked.add(gone.append)
            a.transport.send(B, Gossip((), grace_us=7))
            link = a.transport._links[B]
            assert not link.queued and link.wire.transport.get_write_buffer_size() == 0
            await until(lambda: b.got == [(A, Gossip((), grace_us=7))])
            await a.transport.close()
            await until(lambda: gone == [A])

    uvloop.run(asyncio.wait_for(test(), 60))  # nodes use uvloop, which must also write immediately


async def test_a_large_entry_is_neither_copied_nor_dropped_behind_a_small_message() -> None:
    async with pair() as (a, b):
        large = big(2 * module.QUEUE_BYTES_MAX)
        a.transport.send(B, word(1))
        a.transport.send(B, large)
        _, pieces = a.transport._links[B].queued[-1]
        assert pieces[-1] is large.entries[0].payload
        await until(lambda: b.got == [(A, word(1)), (A, large)])


async def test_messages_of_the_largest_entries_arrive() -> None:
    async with pair() as (a, b):
        a.transport.send(B, big(64 << 20))
        a.transport.send(B, word(1))
        await until(lambda: len(b.got) >= 1)
        assert b.got[0][1] == big(64 << 20)
        a.transport.send(B, word(2))
        await until(lambda: b.got[-1][1] == word(2))


async def test_oversized_message_is_dropped_without_affecting_others() -> None:
    async with pair() as (a, b):
        a.transport.send(B, big(module.MESSAGE_BYTES_MAX + 1))
        a.transport.send(B, word(1))
        await until(lambda: b.got == [(A, word(1))])
        assert a.transport.counters["messages_dropped"] == 1
        assert a.log.count("peer_message_too_large") == 1


@pytest.mark.parametrize("restarted", [A, B])
async def test_stream_reconnects_after_either_side_restarts(restarted: NodeId) -> None:
    ports = two_ports()
    peers = {node: Peer(node, ports) for node in (A, B)}
    try:
        for peer in peers.values():
            await peer.transport.start()
        other = B if restarted == A else A
        for _ in range(3):
            await until(lambda: peers[A].transport.connected(B) and peers[B].transport.connected(A))
            for peer in peers.values():
                peer.got.clear()
            peers[A].transport.send(B, word(1))
            peers[B].transport.send(A, word(2))
            await until(lambda: peers[B].got == [(A, word(1))] and peers[A].got == [(B, word(2))])
            await peers[restarted].transport.close()
            await until(lambda: not peers[other].transport.connected(restarted))
            peers[restarted] = Peer(restarted, ports)
            await peers[restarted].transport.start()
    finally:
        for peer in peers.values():
            await peer.transport.close()


async def raw_stream(port: int, hello: Hello) -> tuple[aio.Channel, Any]:
    """Open a grpcio stream and send `hello`. The test sends the remaining frames."""
    own = ("grpc.use_local_subchannel_pool", 1)  # a separate connection per stream, as between nodes
    channel: Any = aio.insecure_channel(f"127.0.0.1:{port}", options=[own])
    stream = channel.stream_stream(module.PATH)()
    await stream.write(encode_hello(hello))
    return channel, stream


async def test_frames_of_another_session_or_out_of_sequence_are_ignored_and_end_the_stream() -> None:
    ports = two_ports()
    b = Peer(B, ports)
    await b.transport.start()
    try:
        for session, sequence, ignored in ((5, 1, 1), (7, 2, 2), (7, 0, 3)):
            channel, stream = await raw_stream(ports[B], Hello(1, "c", A, B, 7))
            answer = decode_frame(await stream.read())
            assert answer.hello == Hello(
                1,
                "c",
                B,
                A,
                7,
                node_token=b"token of 0001-002",
                version=VERSION + 1,
                lease_ms=110,
                heartbeat_ms=40,
            )
            await stream.write(encode_frame(session, sequence, [encode_message(word(66))]))
            await until(lambda: b.transport.counters["frames_ignored"] == ignored)  # noqa: B023
            await until(lambda: not b.transport.connected(A))
            await channel.close(None)
        assert b.got == []
    finally:
        await b.transport.close()


async def test_newer_stream_replaces_the_older_stream() -> None:
    ports = two_ports()
    b = Peer(B, ports)
    await b.transport.start()
    try:
        old_channel, old = await raw_stream(ports[B], Hello(1, "c", A, B, 7))
        await old.read()
        await until(lambda: b.transport.connected(A))  # its hello was answered a moment earlier
        new_channel, new = await raw_stream(ports[B], Hello(1, "c", A, B, 8))
        await new.read()
        await until(lambda: b.transport._links[A].session == 8)
        try:
            await old.write(encode_frame(7, 1, [encode_message(word(7))]))
        except aio.AioRpcError, asyncio.InvalidStateError:
            pass
        await new.write(encode_frame(8, 1, [encode_message(word(8))]))
        await until(lambda: len(b.got) > 0)
        assert b.got == [(A, word(8))]
        assert b.transport.connected(A)
        await old_channel.close(None)
        await new_channel.close(None)
    finally:
        await b.transport.close()


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (Hello(1, "other", A, B, 7), "is of cluster other"),
        (Hello(1, "c", A, B, 7, version=6), "runs a release before 0.7.0"),
        (Hello(2, "c", A, B, 7), "speaks protocol 2"),
        (Hello(1, "c", A, NodeId("0001-009"), 7), "wants to talk to 0001-009"),
        (Hello(1, "c", NodeId("0001-003"), B, 7), "not a node of this cluster any more"),
    ],
)
async def test_the_wrong_cluster_version_or_node_is_refused_with_one_line(
    hello: Hello, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("azimuth.cluster.runtime.net.peer_transport.FAREWELL_S", 0)
    ports = dict(zip((A, B, NodeId("0001-003")), free_ports(3), strict=True))
    b = Peer(B, {B: ports[B], A: 1, NodeId("0001-003"): 2})
    await b.transport.start()
    try:
        b.transport.set_peers({A: "127.0.0.1:1"})
        await asyncio.sleep(0.1)
        for _ in range(3):
            channel, stream = await raw_stream(ports[B], hello)
            with pytest.raises(aio.AioRpcError, match=reason):
                await stream.read()
            await channel.close(None)
        assert not b.transport.connected(hello.from_node)
        lines = [fields["reason"] for event, fields in b.log.events if event == "peer_refused"]
        assert len(lines) == 1 and reason in str(lines[0])
    finally:
        await b.transport.close()


async def test_a_returning_member_and_a_new_one_find_each_other() -> None:
    """The node with the smaller id normally dials, but here it does not know the new member."""
    comes = NodeId("0001-004")
    ports = dict(zip((A, B, comes), free_ports(3), strict=True))
    was_away, newcomer = Peer(B, {A: ports[A], B: ports[B]}), Peer(comes, ports)
    await was_away.transport.start()
    await newcomer.transport.start()
    try:
        await until(lambda: newcomer.transport.connected(B) and was_away.transport.connected(comes))
        was_away.transport.send(comes, word(1))
        await until(lambda: newcomer.got == [(B, word(1))])
    finally:
        await was_away.transport.close()
        await newcomer.transport.close()


async def test_nodes_of_different_clusters_refuse_each_other_and_log_why() -> None:
    ports = two_ports()
    a, b = Peer(A, ports, "one"), Peer(B, ports, "two")
    await a.transport.start()
    await b.transport.start()
    try:
        await until(lambda: a.log.count("peer_refused_us") == 1 and b.log.count("peer_refused") == 1)
        assert not a.transport.connected(B) and not b.transport.connected(A)
    finally:
        await a.transport.close()
        await b.transport.close()


@pytest.mark.parametrize(
    ("peer", "platform", "is_refused"),
    [
        (B, "Linux aarch64", True),
        (B, "Linux x86_64", False),
        (B, "", False),
        ("0002-001", "Linux aarch64", False),
    ],
    ids=["other platform", "same platform", "no engine", "other shard"],
)
async def test_members_whose_engines_run_on_different_platforms_refuse_each_other(peer, platform, is_refused):
    ports = dict(zip((A, peer), free_ports(2), strict=True))
    a, b = Peer(A, ports), Peer(peer, ports)
    a.transport.platform, b.transport.platform = "Linux x86_64", platform
    await a.transport.start()
    await b.transport.start()
    try:
        await until(lambda: a.log.count("peer_refused_us") or a.transport.connected(peer))
        assert a.transport.connected(peer) != is_refused
        assert any("on one platform" in str(fields) for _, fields in a.log.events) == is_refused
    finally:
        await a.transport.close()
        await b.transport.close()


async def test_garbage_after_the_hello_ends_only_that_stream() -> None:
    ports = two_ports()
    b = Peer(B, ports)
    await b.transport.start()
    try:
        for count, junk in enumerate((b"\xff\xff\xff", encode_frame(7, 1, [b"\xa2\x06\x00"])), start=1):
            channel, stream = await raw_stream(ports[B], Hello(1, "c", A, B, 7))
            await stream.read()
            await stream.write(junk)
            # Wait for the counter too: "not connected" is also true before the hello has become a link.
            await until(lambda: b.transport.counters["frames_ignored"] == count)  # noqa: B023
            await until(lambda: not b.transport.connected(A))
            await channel.close(None)
        assert b.log.count("peer_broke_protocol") >= 1
    finally:
        await b.transport.close()


@pytest.mark.parametrize("blocking", [A, B])
async def test_messages_to_and_from_blocked_peers_are_dropped_until_unblocked(blocking: NodeId) -> None:
    async with pair() as (a, b):
        peer = a if blocking == A else b
        peer.transport.set_blocked({B if blocking == A else A})
        a.transport.send(B, word(1))
        b.transport.send(A, word(2))
        sender, _ = (b, a) if blocking == A else (a, b)
        await until(lambda: sender.transport.counters["frames_sent"] == 1)
        await until(lambda: peer.transport.counters["frames_ignored"] == 1)
        assert peer.transport.counters["messages_dropped"] == 1
        assert not peer.transport.connected(B if blocking == A else A)
        assert a.got == b.got == []
        peer.transport.set_blocked(set())
        a.transport.send(B, word(3))
        b.transport.send(A, word(4))
        await until(lambda: b.got == [(A, word(3))] and a.got == [(B, word(4))])


class TakesAll:
    """A fake `Wire` that accepts every frame."""

    has_room = True
    reclaim = None

    def __init__(self) -> None:
        self.frames: list[bytes] = []

    def send(self, *pieces: bytes) -> None:
        self.frames.append(b"".join(pieces))


async def test_flush_after_the_queue_was_cleared_sends_nothing() -> None:
    """`set_blocked` may clear the queue between the wake-up and the link's turn."""
    wire = TakesAll()
    link = Link(B, 1, wire, lambda size: None)
    assert link.push(b"cut off")
    link.clear()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert wire.frames == []
    assert link.push(encode_message(word(1)))
    await until(lambda: bool(wire.frames))
    assert decode_frame(wire.frames[0]).messages == [word(1)]


async def test_a_peer_that_does_not_read_fills_the_queue_to_its_bounds_and_no_further() -> None:
    ports = two_ports()
    b = Peer(B, ports)
    await b.transport.start()
    try:
        channel, stream = await raw_stream(ports[B], Hello(1, "c", A, B, 7))
        await stream.read()
        await until(lambda: b.transport.connected(A))
        link, most_bytes = b.transport.link(A), 0
        while b.transport.counters["messages_dropped"] < 50:  # the peer never calls stream.read()
            b.transport.send(A, big(1 << 20))
            most_bytes = max(most_bytes, link.queued_bytes)
            await asyncio.sleep(0)
        assert b.transport.connected(A), b.log.events
        assert module.QUEUE_BYTES_MAX // 2 < most_bytes <= module.QUEUE_BYTES_MAX
        await channel.close(None)
    finally:
        await b.transport.close()


async def test_link_that_ends_releases_its_queue_and_counts_each_message_as_dropped_once() -> None:
    async with pair() as (a, b):
        link, counters = a.transport.link(B), a.transport.counters
        b.transport.link(A).wire.transport.pause_reading()  # as if its process were stopped
        while not counters["messages_dropped"]:
            a.transport.send(B, big(1 << 20))
            await asyncio.sleep(0)
        queued = len(link.queued)
        link.wire.abort()  # as after an unanswered ping
        await until(lambda: a.transport.link(B) is not link)
        assert queued > 0 and (link.queued_bytes, counters["messages_dropped"]) == (0, 1 + queued)


async def test_a_queue_is_bounded_by_count_and_by_bytes_but_takes_one_large_message() -> None:
    link = Link(A, 1, TakesAll(), lambda size: None)
    assert link.push(bytes(module.QUEUE_BYTES_MAX * 2))
    assert not link.push(b"x")
    link = Link(A, 1, TakesAll(), lambda size: None)
    accepted = sum(link.push(b"x") for _ in range(module.QUEUE_COUNT_MAX + 10))
    assert accepted == module.QUEUE_COUNT_MAX


async def test_sending_to_an_unknown_peer_is_counted_and_harmless() -> None:
    a = Peer(A, two_ports())
    a.transport.send(B, word(1))
    a.transport.send(NodeId("no-such"), word(1))
    assert a.transport.counters["messages_dropped"] == 2
    await a.transport.close()


async def test_silent_connections_to_the_peer_port_are_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "CONNECTIONS_BESIDE", 3)
    monkeypatch.setattr(module, "REQUEST_TIMEOUT_S", 600)  # so only the limit can end them
    ports = dict(zip((A, B), free_ports(2), strict=True))
    a, b = Peer(A, ports), Peer(B, ports)
    await b.transport.start()
    await a.transport.start()
    await until(lambda: a.log.count("peer_connected") > 0)
    silent = [await asyncio.open_connection("127.0.0.1", ports[B]) for _ in range(20)]
    ended = 0

    async def listen(reader: asyncio.StreamReader) -> None:
        nonlocal ended
        with suppress(ConnectionError):
            while await reader.read(4096):
                pass
        ended += 1

    listening = [asyncio.create_task(listen(reader)) for reader, _ in silent]
    await until(lambda: ended >= 20 - 3 - module.CONNECTIONS_A_PEER)
    a.transport.send(B, TimeoutNow(Term(1)))
    await until(lambda: len(b.got) == 1)
    for _, writer in silent:
        writer.close()
    await asyncio.gather(*listening)
    await a.transport.close()
    await b.transport.close()


async def test_port_in_use_raises_config_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        a = Peer(A, {A: port})
        with pytest.raises(ConfigError, match=f"127.0.0.1:{port}"):
            await a.transport.start()
        await a.transport.close()
    ports = {A: free_ports(1)[0]}
    first, second = Peer(A, ports), Peer(A, ports)
    await first.transport.start()
    with pytest.raises(ConfigError, match="cannot listen"):
        await second.transport.start()
    await second.transport.close()
    await first.transport.close()


async def test_a_bug_in_the_handler_reaches_the_loop_and_not_the_peer() -> None:
    seen: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: seen.append(context.get("exception")))
    async with pair() as (a, b):
        bug = AssertionError("ours")

        def raise_it(peer: NodeId, messages: Sequence[PeerMessage]) -> None:
            raise bug

        b.transport._on_messages = raise_it
        a.transport.send(B, word(1))
        await until(lambda: seen == [bug])
        assert a.transport.connected(B)


async def test_close_leaves_no_task() -> None:
    before = asyncio.all_tasks()
    async with pair() as (a, _):
        a.transport.send(B, word(1))
    await until(lambda: asyncio.all_tasks() == before)


async def test_close_while_dialing_a_dead_peer_leaves_no_task() -> None:
    before = asyncio.all_tasks()
    a = Peer(A, two_ports())
    await a.transport.start()
    await asyncio.sleep(0)
    await a.transport.close()
    await a.transport.close()
    await until(lambda: asyncio.all_tasks() == before)


CHILD = """
import asyncio, sys
from azimuth.cluster.runtime.net.peer_transport import PeerTransport
from azimuth.cluster.types import NullLog
async def main():
    me, my_port, other, other_port = sys.argv[1:]
    transport = PeerTransport(
        node_id=me, cluster_id="c", listen=("127.0.0.1", int(my_port)),
        peers={other: f"127.0.0.1:{other_port}"}, on_messages=lambda peer, messages: None, log=NullLog(),
        founder_id=lambda: 0, check_founder=lambda peer, founder_id: "",
    )
    await transport.start()
    await asyncio.Event().wait()
asyncio.run(main())
"""


@pytest.mark.process
@pytest.mark.parametrize("child_id", [A, B])
async def test_transport_recovers_from_killed_and_stopped_peers(child_id: NodeId) -> None:
    ports = two_ports()
    me = A if child_id == B else B
    arguments = [sys.executable, "-c", CHILD, child_id, str(ports[child_id]), me, str(ports[me])]

    def spawn() -> subprocess.Popen[bytes]:
        return subprocess.Popen(arguments)

    peer = Peer(me, ports)
    await peer.transport.start()
    child: subprocess.Popen[bytes] | None = None
    try:
        for _ in range(2):
            child = spawn()
            await until(lambda: peer.transport.connected(child_id))
            child.kill()
            child.wait()
            await until(lambda: not peer.transport.connected(child_id))
        child = spawn()
        await until(lambda: peer.transport.connected(child_id))
        child.send_signal(signal.SIGSTOP)
        link = peer.transport._links[child_id]
        while peer.transport.counters["messages_dropped"] < 100:
            peer.transport.send(child_id, big(100_000))
            assert link.queued_bytes <= module.QUEUE_BYTES_MAX
            await asyncio.sleep(0)
        child.send_signal(signal.SIGCONT)
        await until(lambda: link.queued_bytes == 0 and peer.transport.connected(child_id))
    finally:
        if child is not None:
            child.kill()
            child.wait()
        await peer.transport.close()


async def test_link_is_not_handed_off_again_before_its_unread_bytes_are_processed() -> None:
    """Otherwise Python would read from, and send pings on, a socket that the C core is using."""
    async with pair() as (a, _):
        link = a.transport._links[B]
        handed_off = link.hand_off(lambda: None, lambda message: None)
        assert handed_off is not None
        link.resume(handed_off, b"", b"")
        assert link.hand_off(lambda: None, lambda message: None) is None
        await asyncio.sleep(0)
        handed_off = link.hand_off(lambda: None, lambda message: None)
        assert handed_off is not None
        link.resume(handed_off, b"", b"")


async def test_message_too_large_for_the_c_core_takes_the_link_back_and_keeps_its_order() -> None:
    async with pair() as (a, b):
        link, sent_natively = a.transport._links[B], []
        handed_off = link.hand_off(lambda: link.resume(handed_off, b"", b""), sent_natively.append)
        messages = [big(900 << 10), big(1 << 20), big(10)]
        for message in messages:
            a.transport.send(B, message)
        assert len(sent_natively) == 1
        a.transport.send(B, Gossip((), grace_us=1000))
        assert len(sent_natively) == 2, "a request for grace cannot wait for the end of the turn"
        await until(lambda: len(b.got) == 2)
        assert b.got == [(A, message) for message in messages[1:]]


async def test_handoff_returns_pending_flow_control_credit() -> None:
    """The C core withholds up to half a window itself. If Python withheld credit too, the sender would
    stall."""
    async with pair() as (a, b):
        b.transport.send(A, big(7 << 20))
        await until(lambda: bool(a.got))
        link = a.transport._links[B]
        handed_off = link.hand_off(lambda: None, lambda message: None)
        assert handed_off is not None and link.wire._stream._taken == 0
        await until(lambda: b.transport._links[A].wire._stream._call_window > 15 << 20)
        link.resume(handed_off, b"", b"")


@pytest.mark.parametrize("where", ["receive", "end"])
async def test_bug_in_the_stream_ends_only_its_connection(where, monkeypatch) -> None:
    def raise_bug(*_):
        raise KeyError("bug")

    errors, ports = ClientErrors(RecordingLog(), contains=True), two_ports()
    b = Peer(B, ports, errors=errors)
    await b.transport.start()
    with monkeypatch.context() as patch:
        caller = MessageStream(module.PATH, 100, authority="b")
        caller.send(b"not a hello")
        patch.setattr(MessageStream, where, raise_bug)
        reader, writer = await asyncio.open_connection("127.0.0.1", ports[B])
        writer.write(caller.take())
        with suppress(ConnectionError):
            await reader.read()
        writer.close()
    assert errors.count == 1
    a = Peer(A, ports)
    await a.transport.start()
    await until(lambda: b.transport.connected(A))
    await a.transport.close()
    await b.transport.close()


async def test_only_part_of_a_message_postpones_an_election() -> None:
    async with pair() as (_, b):
        parts = []
        b.transport.on_part.add(parts.append)
        wire = b.transport._links[A].wire
        wire.data_received(b"\0\0\4\x08\0\0\0\0\0\0\0\0\1")  # WINDOW_UPDATE
        assert parts == []
        wire.data_received(b"\0\0\x09\0\0\0\0\0\1\0\0\0\0\4ab")
        assert parts == [A]
