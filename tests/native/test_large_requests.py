"""Large requests stay in C, unless they stall, memory is short, or Python must check them."""

import random

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.clients.memory_meter import WRITE_COPIES
from azimuth.cluster.front.native.core import MemoryLimits, Policy
from azimuth.cluster.front.native.path import NATIVE_COMMAND_BYTES_MAX
from azimuth.cluster.front.protocol.resp import ParserLimits, encode_command
from azimuth.cluster.rdb.values import EXPIRING_FIELD_BYTES_MAX
from tests.native.scripted_front import OK, QUEUED, ScriptedFront, encode, role

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]
SET = encode("SET k " + "v" * 100)
LARGE_SET = encode("SET k " + "v" * 1_000_000)
LARGE_TRANSACTION = encode("MULTI") + SET * 8_000 + encode("EXEC")
REQUESTS = {
    "long value": LARGE_SET,
    "many arguments": encode("RPUSH k" + " v" * 150_000),
    "many commands": LARGE_TRANSACTION,
    "large commands in a transaction": encode("MULTI") + LARGE_SET * 2 + encode("EXEC"),
}


@pytest.fixture
def front(table):
    return ScriptedFront(table, has_memory_limit=True)


def send_through_socket(front, client, data):
    front.core.receive(client, b"")
    front.core._client_ends[client].put(data)
    front.turn()


@pytest.mark.parametrize("name", REQUESTS)
def test_large_request_reaches_the_engine_without_python(front, name):
    client = front.client()
    send_through_socket(front, client, REQUESTS[name])
    assert front.sent(front.shared) == REQUESTS[name] + encode("ROLE")
    assert not front.unread


def test_long_transaction_stays_in_c_if_a_read_ends_between_two_writes(front):
    client = front.client()
    for piece in (encode("MULTI") + SET * 45, SET * 45, SET * 45, SET):
        front.send(client, piece)
    assert front.replies(client) == OK + QUEUED * 136 and not front.unread


@pytest.mark.parametrize("seed", range(3))
def test_incomplete_command_is_scanned_only_from_where_the_last_scan_ended(front, seed):
    client, rng, command = front.client(), random.Random(seed), REQUESTS["many arguments"]
    scan, at = front.core._clients[client].large.scan, 70_000
    front.send(client, command[:at])
    while (end := at + rng.choice((1, 2, 5, 30_000))) < len(command):
        front.send(client, command[at:end])
        assert 0 <= end - scan.position < len(b"$1\r\nv\r\n")
        at = end
    front.send(client, command[at:] + SET)
    assert front.sent(front.shared).replace(encode("ROLE"), b"") == command + SET


def test_protocol_error_at_the_end_of_a_large_command_is_left_to_python(front):
    client = front.client()
    for piece in (LARGE_SET[:100_000], LARGE_SET[100_000:200_000], LARGE_SET[200_000:-2] + b"xx"):
        front.send(client, piece)
    assert front.core.take_handoff_reason(client) == "protocol" and not front.sent(front.shared)


def test_slots_of_all_keys_are_checked_in_a_command_with_many_arguments(front):
    client = front.client()
    front.send(client, "DEL" + " a" * 20_000 + " b")
    assert front.core.take_handoff_reason(client) == "slot"


@pytest.mark.parametrize(
    "words",
    [
        [b"SET", b"k", bytes(NATIVE_COMMAND_BYTES_MAX)],
        [b"RPUSH", *[b""] * ParserLimits().command_args_max],
        [b"HEXPIRE", b"k", b"9", b"FIELDS", b"2", b"f", bytes(EXPIRING_FIELD_BYTES_MAX + 1)],
    ],
    ids=["bytes", "arguments", "field"],
)
def test_command_that_may_exceed_a_limit_is_left_to_python(front, words):
    client = front.client()
    front.send(client, encode_command(words))
    assert front.core.take_handoff_reason(client) == "size" and not front.sent(front.shared)


@pytest.mark.parametrize("name", REQUESTS)
def test_lower_limit_of_the_nodes_applies(front, name):
    client = front.client()
    front.core.set_policy(Policy(command_bytes_max=500_000))
    front.send(client, REQUESTS[name])
    assert front.core.take_handoff_reason(client) == "size" and not front.sent(front.shared)


@pytest.mark.parametrize("name", REQUESTS)
def test_request_goes_to_python_before_its_copies_exceed_the_memory_that_is_left(front, name):
    client = front.client()
    front.core.set_memory_limits(MemoryLimits(admitted_bytes=WRITE_COPIES * 500_000))
    send_through_socket(front, client, REQUESTS[name])
    assert front.core.take_handoff_reason(client) == "backlog" and not front.sent(front.shared)
    assert front.core._front.memory_use.expected_bytes == 0


def test_copies_of_a_transaction_are_expected_until_it_is_answered_or_its_client_is_closed(front):
    client, gone, use = front.client(), front.client(), front.core._front.memory_use
    front.send(gone, LARGE_TRANSACTION[:-20])
    assert use.expected_bytes >= WRITE_COPIES * len(SET) * 7_999
    assert front.core.held_bytes() >= len(SET) * 7_999, "the node asks for a grace period"
    front.core.close(gone)
    assert use.expected_bytes == front.core.held_bytes() == 0
    front.send(client, LARGE_TRANSACTION)
    assert use.expected_bytes == WRITE_COPIES * len(SET) * 8_000
    front.answer(front.shared, OK + QUEUED * 8_000 + b"*8000\r\n" + OK * 8_000 + role())
    assert use.expected_bytes == 0


@pytest.mark.parametrize("name", REQUESTS)
def test_sweep_leaves_a_request_to_python_only_when_it_has_almost_stopped_growing(front, name):
    client = front.client()
    for start, end, reason in ((0, 200_000, ""), (200_000, 400_000, ""), (400_000, 401_000, "protocol")):
        front.send(client, REQUESTS[name][start:end])
        front.core.sweep()
        front.turn()
        assert front.core.take_handoff_reason(client) == reason
    assert front.core._front.memory_use.expected_bytes == 0


def test_slow_large_command_is_reported_as_far_as_the_slow_log_shows_it(table):
    front = ScriptedFront(table, slow_us=0)
    client = front.client()
    front.send(client, "RPUSH k" + f" {'v' * 1_000}" * 100)
    front.answer(front.shared, b":100\r\n" + role())
    assert [one.raw for one in front.core.take_slow()] == [encode("RPUSH k" + f" {'v' * 129}" * 31)]
