"""The memory that C holds for a client: its measurement, discarded replies, and unused capacity."""

import random
import re

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.clients.memory_meter import EXTRA_READS_MAX, WINDOW_BYTES_MAX
from azimuth.cluster.front.native.core import LostReplies, MemoryLimits, UpstreamKind
from azimuth.cluster.front.protocol.resp import encode_bulk
from tests.native.scripted_front import encode, role

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]
WINDOW_FIRST = 1 + EXTRA_READS_MAX
ELEMENT = encode_bulk(bytes(50_000))
LARGE_REPLY = b"*40\r\n" + ELEMENT * 40


def test_reply_is_charged_to_its_client_while_it_arrives_and_waits_for_its_commit(front):
    client = front.client()
    front.send(client, "LRANGE k 0 -1")
    front.answer(front.shared, LARGE_REPLY[:500_000])
    assert front.core.take_grown() == [(client, 500_000)]
    front.answer(front.shared, LARGE_REPLY[500_000:] + role(9))
    assert front.core.measure_memory(client).held_bytes == len(LARGE_REPLY)
    front.commit(9)
    assert front.replies(client) == LARGE_REPLY
    assert front.core.measure_memory(client).held_bytes == 0


@pytest.mark.parametrize("seed", range(6))
def test_replies_of_a_disconnected_client_are_discarded_as_they_arrive(front, seed):
    gone, other, rng = front.client(), front.client(), random.Random(seed)
    front.core.receive(gone, encode("LRANGE k 0 -1; GET k"))
    front.send(other, "GET k")
    front.answer(front.shared, LARGE_REPLY[:100_000])
    if seed % 2:
        front.core.lose_client(gone, LostReplies(b"", b""))
    front.core.close(gone)
    rest = LARGE_REPLY[100_000:] + ELEMENT + b"$2\r\nok\r\n" + role()
    while rest:
        size = rng.randint(1, 120_000)
        front.answer(front.shared, rest[:size])
        rest = rest[size:]
        assert front.core.held_bytes() < 2 * len(ELEMENT)
    assert front.replies(other) == b"$2\r\nok\r\n"


@pytest.mark.usefixtures("without_bulk_lane")
def test_reads_wait_for_their_window_and_writes_do_not(front):
    reader = front.client()
    front.send(reader, encode("GET k") * 200)
    assert front.sent(front.shared).count(b"GET") == WINDOW_FIRST
    front.answer(
        front.shared, b"$-1\r\n" * (WINDOW_FIRST - 1) + encode_bulk(bytes(WINDOW_BYTES_MAX // 3)) + role()
    )
    front.turn()
    assert front.sent(front.shared).count(b"GET") == 2
    front.send(front.client(), encode("INCR k") * 200)
    front.answer(front.shared, (b"$-1\r\n" + role()) * 2)  # a reply that may be large has its own ROLE
    assert front.sent(front.shared).count(b"INCR") == 200


@pytest.mark.parametrize(("size", "is_kept"), [(20_000, True), (500_000, False)])
def test_unused_capacity_is_freed_by_a_sweep_or_at_once_if_it_is_large(front, size, is_kept):
    client = front.client()
    front.send(client, "GET k")
    front.answer(front.shared, encode_bulk(bytes(size)) + role())
    out = front.core._clients[client].out
    assert (out.capacity > 0) == is_kept
    front.core.sweep()
    assert out.capacity == 0


@pytest.mark.usefixtures("without_bulk_lane")
def test_new_clients_share_one_allowance_of_extra_reads_and_return_it(front):
    first, second = front.client(), front.client()
    front.core.receive(first, encode("GET k") * WINDOW_FIRST)
    front.send(second, encode("GET k") * 2)
    assert front.sent(front.shared).count(b"GET") == WINDOW_FIRST + 1
    front.answer(front.shared, b"$-1\r\n" * (WINDOW_FIRST + 1) + role())
    front.turn()
    assert front.sent(front.shared).count(b"GET") == 1
    assert front.core._front.memory_use.extra_reads == 0


def test_only_large_transfers_go_to_python_while_memory_is_short(front):
    reader, writer, other = front.client(), front.client(), front.client()
    front.send(reader, "GET k")
    front.answer(front.shared, ELEMENT + role())
    front.core.set_memory_limits(MemoryLimits(admitted_bytes=-1))
    front.send(reader, "GET k")
    front.send(writer, encode("SET k " + "v" * 50_000)[:20_000])
    front.send(other, "GET k")
    assert set(front.unread) == {reader, writer}


def test_replies_stay_in_the_engine_while_the_budget_is_full(front):
    client = front.client()
    front.send(client, "GET k")
    front.core.set_memory_limits(MemoryLimits(readable_bytes=-1))
    front.answer(front.shared, ELEMENT + role())
    assert front.replies(client) == b"" and front.core.held_bytes() == 0
    front.core.set_memory_limits(MemoryLimits())
    front.turn()
    assert front.replies(client) == ELEMENT


@pytest.mark.parametrize("seed", range(4))
def test_releasing_the_pages_of_a_lane_keeps_the_replies_that_are_still_wanted(front, seed):
    rng = random.Random(seed)
    front.core.set_memory_limits(MemoryLimits(spare_bytes=20_000))
    clients = [front.client() for _ in range(30)]
    for client in clients:
        front.core.receive(client, encode("GET k"))
    front.turn()
    commands = re.findall(rb"GET|ROLE", front.sent(front.shared))
    replies = {client: encode_bulk(rng.randbytes(rng.randint(1, 300_000))) for client in clients}
    unanswered, lost = iter(clients), set()
    for offset, command in enumerate(commands, 1):
        client = next(unanswered) if command == b"GET" else None
        front.answer(front.shared, role(offset) if client is None else replies[client])
        if client is not None and rng.random() < 0.3:
            front.core.lose_client(client, LostReplies(b"", b""))
            lost.add(client)
        front.commit(max(0, offset - 8))
    front.commit(len(commands))
    assert lost and all(front.replies(client) == replies[client] for client in set(clients) - lost)


def test_subscribers_share_one_copy_of_a_message_until_they_get_more_output(front):
    core, lib, clients = front.core, native.core.lib, [front.client() for _ in range(10)]
    data = native.core.ffi.from_buffer(ELEMENT)
    for client in clients:
        core.upstreams.open(client, UpstreamKind.SUBSCRIPTIONS, 0)
        lib.pubsub_send(core._front, core._clients[client], (data, len(ELEMENT)))
    core.sweep()
    assert len({core._clients[client].out.data for client in clients}) == 1
    assert sum(lib.client_memory(core._clients[client]) for client in clients) == len(ELEMENT)
    core.close(clients.pop())
    core.write(clients[0], b"+more\r\n")
    front.turn()
    assert [front.replies(client) for client in clients] == [ELEMENT + b"+more\r\n", *[ELEMENT] * 8]
