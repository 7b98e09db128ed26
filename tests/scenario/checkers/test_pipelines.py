"""The checker of pipelines accepts correct histories and reports each kind of wrong one."""

import pytest

from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.workloads.history import NEVER_US, Op, Result

TRANSACTION = "MULTI RPUSH:a RPUSH:b EXEC"


def kinds_found(steps: str, replies: list, first: str = "", second: str = "", ended_us: int = 1) -> list[str]:
    """Check one pipeline against final reads of two databases, in which each letter is a value."""
    argument = [step.partition(":")[::2] for step in steps.split()]
    pipeline = Op(0, 0, "pipeline", "PIPELINE", "k", argument, 0, ended_us, Result.OK, replies)
    reads = [("LRANGE", ""), ("SELECT", "1"), ("LRANGE", "")]
    read = Op(
        1, 1, "pipeline", "PIPELINE", "k", reads, 5, 6, Result.OK, [list(first), "OK", list(second)], True
    )
    return [violation.kind for violation in check_history([pipeline, read])]


@pytest.mark.parametrize(
    ("steps", "replies", "first", "second"),
    [
        ("RPUSH:a RPUSH:b", ["-CLUSTERDOWN", 1], "b", ""),
        ("RPUSH:a RPUSH:b", ["-INDOUBT"], "ab", ""),
        ("RPUSH:a RPUSH:b", [], "", ""),
        ("RPUSH:a LRANGE RPUSH:b", [1, ["a"], 2], "ab", ""),
        (TRANSACTION, ["OK", "QUEUED", "QUEUED", [1, 2]], "ab", ""),
        (TRANSACTION, ["OK", "-MOVED", "QUEUED", "-EXECABORT"], "", ""),
        (TRANSACTION, ["OK", "QUEUED"], "ab", ""),
        ("WATCH RPUSH:c " + TRANSACTION, ["OK", 1, "OK", "QUEUED", "QUEUED", None], "c", ""),
        (
            "WATCH MULTI EXEC " + TRANSACTION,
            ["-LOADING", "OK", None, "OK", "QUEUED", "QUEUED", [1, 2]],
            "ab",
            "",
        ),
        ("WATCH " + TRANSACTION, ["-TRYAGAIN", "OK", "QUEUED", "QUEUED", "-INDOUBT"], "ab", ""),
        ("SELECT:1 RPUSH:a SELECT:0 RPUSH:b", ["OK", 1, "OK", 1], "b", "a"),
        ("AUTH:reader RPUSH:a AUTH:writer RPUSH:b", ["OK", "-NOPERM", "OK", 1], "b", ""),
        ("OVERSIZED:a RPUSH:b", ["-ERR", 1], "b", ""),
    ],
)
def test_correct_history_is_accepted(steps: str, replies: list, first: str, second: str) -> None:
    assert kinds_found(steps, replies, first, second) == []


@pytest.mark.parametrize(
    ("steps", "replies", "first", "second", "kind"),
    [
        ("RPUSH:a", ["-TRYAGAIN"], "a", "", "aborted_read"),
        ("RPUSH:a", [1], "", "", "lost_write"),
        ("RPUSH:a", [2], "a", "", "lost_write"),
        ("RPUSH:a", [], "aa", "", "double_apply"),
        ("RPUSH:a", [1], "az", "", "aborted_read"),
        ("RPUSH:a", ["-NOPERM"], "", "", "wrong_reply"),
        (TRANSACTION, ["-CLUSTERDOWN", 1, 2, "-ERR"], "ab", "", "aborted_read"),
        (TRANSACTION, ["OK", "QUEUED", "QUEUED", "-EXECABORT"], "ab", "", "aborted_read"),
        (TRANSACTION, ["OK", "QUEUED", "QUEUED", None], "ab", "", "aborted_read"),
        (TRANSACTION, [], "b", "", "torn"),
        ("WATCH " + TRANSACTION, ["-LOADING"], "ab", "", "aborted_read"),
        (
            "WATCH RPUSH:c " + TRANSACTION,
            ["OK", 1, "OK", "QUEUED", "QUEUED", [2, 3]],
            "cab",
            "",
            "aborted_read",
        ),
        ("WATCH " + TRANSACTION, ["-TRYAGAIN", "OK", "QUEUED", "QUEUED", [1, 2]], "ab", "", "aborted_read"),
        ("SELECT:1 RPUSH:a", ["-LOADING", 1], "a", "", "wrong_database"),
        ("AUTH:reader RPUSH:a", ["-LOADING", 1], "a", "", "aborted_read"),
        ("OVERSIZED:a", ["-ERR"], "a", "", "aborted_read"),
        ("OVERSIZED:a", ["QUEUED"], "", "", "wrong_reply"),
    ],
)
def test_wrong_history_is_reported(steps: str, replies: list, first: str, second: str, kind: str) -> None:
    assert kinds_found(steps, replies, first, second) == [kind]


def test_write_that_overlaps_the_final_read_may_follow_it_but_not_replace_what_it_shows() -> None:
    assert kinds_found("RPUSH:a RPUSH:b", [1, 2], "a", ended_us=NEVER_US) == []
    assert kinds_found("RPUSH:a RPUSH:b", [1], "b", ended_us=NEVER_US) == ["lost_write"]


@pytest.mark.parametrize("shown", [[], ["a", "b"]])
def test_read_that_ran_out_of_order_is_reported(shown: list[str]) -> None:
    assert kinds_found("RPUSH:a LRANGE RPUSH:b", [1, shown, 2], "ab") == ["order"]
