"""Hand-written valid and invalid histories of the queue, script, message and broadcast workloads."""

import pytest

from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    DOUBLE_APPLY,
    LOST_WRITE,
    ORDER,
    STALE_READ,
)
from tests.scenario.checkers.support import Found, findings, found, story

GOOD: dict[str, tuple[str, str]] = {
    "a job goes to one worker": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 PUSH b = 2
        4-5 TAKE = a
        6-7 REST = [b] final""",
    ),
    "a worker waits for it": (
        "queue",
        """
        0-9 TAKE = a
        5-6 PUSH a = 1
        10-11 REST = [] final""",
    ),
    "a take in doubt may have had one": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 TAKE ?
        4-5 REST = [] final""",
    ),
    "what is left is read while jobs are still taken and pushed": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 PUSH b = 2
        4-9 TAKE = a
        5-9 PUSH c = 2
        6-7 REST = [a b] final""",
    ),
    "nothing came in time": (
        "queue",
        """
        0-5 TAKE = nothing
        4-7 PUSH a = 1
        8-9 TAKE = a
        10-11 TAKE = nothing""",
    ),
    "jobs pushed at the same time come in any order": (
        "queue",
        """
        0-9 PUSH a = 2
        0-9 PUSH b = 1
        10-11 TAKE = b
        12-13 TAKE = a""",
    ),
    "a push in doubt that happened": (
        "queue",
        """
        0-1 PUSH a ?
        2-3 TAKE = a""",
    ),
    "a script numbers what it appends": (
        "script",
        """
        0-1 RPUSH a = 1
        2-3 RPUSH b = 2
        4-5 LRANGE = [a b] final""",
    ),
    "a subscriber receives some messages": (
        "message",
        """
        0-20 LISTEN = [b c]
        1-2 PUBLISH a = 1
        3-4 PUBLISH b = 0
        5-6 PUBLISH c ?""",
    ),
    "two listeners, and messages at the same time": (
        "message",
        """
        0-20 LISTEN = [a b]
        0-20 LISTEN = [b a]
        1-9 PUBLISH a = 2
        1-9 PUBLISH b = 2""",
    ),
    "concurrent broadcasts take different ways": (
        "broadcast",
        """
        0-9 LISTEN = [b a]
        1-3 PUBLISH a = 1
        2-4 PUBLISH b = 1""",
    ),
}
BAD: dict[str, tuple[str, str, Found]] = {
    "a job is lost": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 REST = [] final""",
        [(LOST_WRITE, (0,))],
    ),
    "one take in doubt does not explain two losses": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 PUSH b = 2
        4-5 TAKE ?
        6-7 REST = [] final""",
        [(LOST_WRITE, (1,))],
    ),
    "two workers have one job": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 TAKE = a
        4-5 TAKE = a""",
        [(DOUBLE_APPLY, (0, 1, 2))],
    ),
    "it was taken and is still there": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 TAKE = a
        4-5 REST = [a] final""",
        [(DOUBLE_APPLY, (0, 1, 2))],
    ),
    "a job that failed to be pushed": (
        "queue",
        """
        0-1 PUSH a !
        2-3 TAKE = a""",
        [(ABORTED_READ, (0, 1))],
    ),
    "a job of no client": ("queue", "0-1 TAKE = z", [(ABORTED_READ, (0,))]),
    "a job before it was pushed": (
        "queue",
        """
        0-1 TAKE = a
        5-6 PUSH a = 1""",
        [(ABORTED_READ, (0, 1))],
    ),
    "the second before the first": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 PUSH b = 2
        4-5 TAKE = b
        6-7 TAKE = a""",
        [(ORDER, (0, 1, 2))],
    ),
    "the second, and the first is still there": (
        "queue",
        """
        0-1 PUSH a = 1
        2-3 PUSH b = 2
        4-5 TAKE = b
        6-7 REST = [a] final""",
        [(ORDER, (0, 1, 2))],
    ),
    "nothing, though something was there": (
        "queue",
        """
        0-1 PUSH a = 1
        2-5 TAKE = nothing
        6-7 TAKE = a""",
        [(STALE_READ, (0, 1))],
    ),
    "half of a script": (
        "script",
        """
        0-1 RPUSH a = 1
        2-3 LRANGE = [a:2] final""",
        [(ABORTED_READ, (1,)), (LOST_WRITE, (0, 1))],
    ),
    "a subscriber misses a message between two others": (
        "message",
        """
        0-20 LISTEN = [a c]
        1-2 PUBLISH a = 1
        3-4 PUBLISH b = 0
        5-6 PUBLISH c = 1""",
        [(LOST_WRITE, (2, 0))],
    ),
    "a message of no client": ("message", "0-9 LISTEN = [z]", [(ABORTED_READ, (0,))]),
    "a message that failed": (
        "message",
        """
        0-9 LISTEN = [a]
        1-2 PUBLISH a !""",
        [(ABORTED_READ, (1, 0))],
    ),
    "a message twice": (
        "message",
        """
        0-9 LISTEN = [a a]
        1-2 PUBLISH a = 1""",
        [(DOUBLE_APPLY, (1, 0))],
    ),
    "a broadcast twice": (
        "broadcast",
        """
        0-9 LISTEN = [a a]
        1-2 PUBLISH a = 1""",
        [(DOUBLE_APPLY, (1, 0))],
    ),
    "messages in the wrong order": (
        "message",
        """
        0-9 LISTEN = [b a]
        1-2 PUBLISH a = 1
        3-4 PUBLISH b = 1""",
        [(ORDER, (1, 2, 0))],
    ),
}


@pytest.mark.parametrize(("workload", "text"), GOOD.values(), ids=GOOD.keys())
def test_valid_queue_script_or_message_history_is_accepted(workload: str, text: str) -> None:
    assert found(workload, text) == []


@pytest.mark.parametrize(("workload", "text", "expected"), BAD.values(), ids=BAD.keys())
def test_invalid_queue_script_or_message_history_is_reported(
    workload: str, text: str, expected: Found
) -> None:
    assert sorted(found(workload, text)) == sorted(expected)


@pytest.mark.parametrize(
    ("workload", "text"),
    [
        ("queue", "0-1 PUSH a = x"),
        ("queue", "0-1 REST = 5"),
        ("queue", "0-1 POP = a"),
        ("message", "0-1 LISTEN = 5"),
    ],
)
def test_malformed_reply_or_command_is_reported(workload: str, text: str) -> None:
    assert len(found(workload, text)) == 1


@pytest.mark.parametrize(
    ("heard", "fields", "expected"),
    [
        ("a b", {"unsubscribed_us": 9}, []),
        ("a", {}, []),
        ("a", {"unsubscribed_us": 9}, [(LOST_WRITE, (2, 0))]),
        ("b", {}, [(LOST_WRITE, (1, 0))]),
        ("b", {"subscribed_us": 2}, []),
        ("b a", {}, [(ORDER, (1, 2, 0))]),
        ("a a", {}, [(DOUBLE_APPLY, (1, 0))]),
        ("a b", {"unsubscribed_us": 9, "final": True}, [(LOST_WRITE, (3, 0))]),
        ("a b", {"final": True}, []),
    ],
)
def test_subscriber_behind_a_forwarder_gets_each_message_or_is_closed(heard, fields, expected) -> None:
    history = story(
        "broadcast", f"0-9 LISTEN = [{heard}]\n2-3 PUBLISH a = 1\n4-5 PUBLISH b = 1\n6-7 PUBLISH c = 1"
    )
    for name, value in {"subscribed_us": 1, **fields}.items():
        setattr(history[0], name, value)
    history[3].may_be_given_up = True
    assert findings(history) == expected


@pytest.mark.parametrize(
    ("heard", "may_be_given_up", "expected"),
    [("b a c", True, [ORDER]), ("a c", False, [LOST_WRITE]), ("a c", True, [])],
)
def test_broadcast_keeps_its_order_and_is_missed_only_if_given_up(heard, may_be_given_up, expected) -> None:
    history = story(
        "broadcast", f"0-9 LISTEN = [{heard}]\n2-3 PUBLISH a = 1\n4-5 PUBLISH b = 1\n6-7 PUBLISH c = 1"
    )
    for op in history[1:]:
        op.may_be_given_up = may_be_given_up
    assert [kind for kind, _ in findings(history)] == expected
