"""Hand-written valid and invalid histories of the session, leaderboard, stream, geo and bank workloads.

A line is `began-ended COMMAND argument = reply`, with argument and reply as JSON; see support.py for `?`, `!`
and `final`. Times are milliseconds for sessions and microseconds otherwise.
"""

import json

import pytest

from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.workloads.history import (
    ABORTED_READ,
    DOUBLE_APPLY,
    EXPIRED,
    LOST_WRITE,
    NOT_LINEARIZABLE,
    ORDER,
    STALE_READ,
    TORN,
    Op,
    Result,
)
from tests.scenario.checkers.support import Found, findings

KINDS = ("session", "leaderboard", "stream", "geo", "bank")
RESULTS = {"?": Result.DOUBT, "!": Result.FAIL}


def story(workload: str, text: str) -> list[Op]:
    unit = 1000 if workload == "session" else 1
    return [
        _op(workload, number, line.split(), unit) for number, line in enumerate(text.strip().splitlines())
    ]


def _op(workload: str, number: int, words: list[str], unit: int) -> Op:
    final = words[-1] == "final"
    words = words[:-1] if final else words
    result = RESULTS.get(words[-1], Result.OK)
    words = words if result is Result.OK else words[:-1]
    began, ended = (int(time) * unit for time in words[0].split("-"))
    argument, _, reply = "".join(words[2:]).partition("=")
    read = [json.loads(part) if part else None for part in (argument, reply)]
    return Op(number, number, workload, words[1], "k", read[0], began, ended, result, read[1], final)


GOOD = {
    "session": {
        "nothing at first": "0-1 GET",
        "shown while it lives, and nothing afterwards": """
            0-10 SET ["a", 1000]
            20-30 GET = "a"
            900-910 GET = "a"
            1100-1110 GET
            1200-1210 GET final""",
        "clocks may be apart": """
            0-10 SET ["a", 1000]
            20-30 SET ["b", 1000]
            100-110 GET = "b"
            1070-1080 GET = "b"
            1081-1090 GET""",
        "gone a little early": """
            0-10 SET ["a", 1000]
            940-951 GET""",
        "one that began early may be over early": """
            0-500 SET ["a", 1000]
            600-951 GET""",
        "overwritten by one that is over": """
            0-10 SET ["a", 9000]
            20-30 SET ["b", 100]
            200-210 GET""",
        "one in doubt may have come between": """
            0-10 SET ["a", 9000]
            20-30 SET ["b", 100] ?
            500-510 GET
            600-610 GET final""",
        "one in doubt, late": """
            0-10 SET ["a", 100] ?
            20-30 SET ["b", 9000]
            5000-5010 GET = "a"
            5200-5210 GET final""",
        "one that takes long may come last": """
            0-1000 SET ["a", 100]
            10-20 SET ["b", 9000]
            1200-1210 GET final""",
        "a read across the expiry shows either": """
            0-1 SET ["a", 1000]
            500-2000 GET
            500-2000 GET = "a" """,
        "written again, it lives again": """
            0-1 SET ["a", 100]
            300-310 GET
            400-401 SET ["b", 100]
            410-420 GET = "b"
            600-601 GET final""",
    },
    "leaderboard": {
        "an empty board": '0-1 ZRANGE = []\n2-3 ZSCORE "x" = 0',
        "they climb": """
            0-1 ZINCRBY "x" = 1
            2-3 ZINCRBY "y" = 1
            4-5 ZINCRBY "x" = 2
            6-7 ZRANGE = [["x", 2], ["y", 1]]
            8-9 ZSCORE "y" = 1
            10-11 ZRANGE = [["x", 2], ["y", 1]] final""",
        "equals stand backwards": """
            0-1 ZINCRBY "x" = 1
            2-3 ZINCRBY "y" = 1
            4-5 ZRANGE = [["y", 1], ["x", 1]]""",
        "in doubt, either way": """
            0-1 ZINCRBY "x" ?
            2-3 ZINCRBY "y" ?
            4-5 ZRANGE = [["x", 1]] final""",
        "a failed one": '0-1 ZINCRBY "x" !\n2-3 ZRANGE = [] final',
        "boards during increments": """
            0-9 ZINCRBY "x" = 1
            0-9 ZINCRBY "y" = 1
            1-3 ZRANGE = [["x", 1]]
            4-6 ZRANGE = [["y", 1], ["x", 1]]""",
    },
    "stream": {
        "empty": "0-1 XRANGE = []\n2-3 XREVRANGE 3 = []",
        "it grows": """
            0-1 XADD "a" = "5-0"
            2-3 XADD "b" = "5-1"
            4-5 XADD "c" = "7-0"
            6-7 XRANGE = [["5-0", "a"], ["5-1", "b"], ["7-0", "c"]]
            8-9 XREVRANGE 2 = [["7-0", "c"], ["5-1", "b"]]
            10-11 XREVRANGE 4 = [["7-0", "c"], ["5-1", "b"], ["5-0", "a"]]
            12-13 XRANGE = [["5-0", "a"], ["5-1", "b"], ["7-0", "c"]] final""",
        "in doubt, one way and the other": """
            0-1 XADD "a" ?
            2-3 XADD "b" ?
            4-5 XADD "c" = "9-0"
            6-7 XRANGE = [["3-0", "b"], ["9-0", "c"]] final""",
        "one in doubt comes late": """
            0-1 XADD "a" ?
            2-3 XADD "b" = "2-0"
            4-5 XRANGE = [["2-0", "b"]]
            6-7 XRANGE = [["2-0", "b"], ["8-0", "a"]] final""",
        "at the same time in any order": """
            0-9 XADD "a" = "2-0"
            0-9 XADD "b" = "1-0"
            1-8 XREVRANGE 1 = [["1-0", "b"]]""",
        "a failed one": '0-1 XADD "a" !\n2-3 XRANGE = [] final',
    },
    "geo": {
        "no member": '0-1 GEOSEARCH = []\n2-3 GEOPOS "a"',
        "where they were put": """
            0-1 GEOADD ["a", 2.35, 48.86] = 1
            2-3 GEOSEARCH = [["a", 2.350002, 48.860001]]
            4-5 GEOPOS "a" = [2.349998, 48.859999]
            6-7 GEOSEARCH = [["a", 2.350002, 48.860001]] final""",
        "in doubt": """
            0-1 GEOADD ["a", 2.3, 48.8] ?
            0-1 GEOADD ["b", 2.4, 48.9] ?
            2-3 GEOPOS "a"
            4-5 GEOPOS "b" = [2.4, 48.9]
            6-7 GEOSEARCH = [["b", 2.4, 48.9]]
            8-9 GEOSEARCH = [["a", 2.3, 48.8], ["b", 2.4, 48.9]] final""",
        "while it is added": """
            0-9 GEOADD ["a", 2.3, 48.8] = 1
            1-2 GEOPOS "a"
            3-4 GEOPOS "a" = [2.3, 48.8]
            5-6 GEOSEARCH = [["a", 2.3, 48.8]]""",
    },
    "bank": {
        "nothing yet": "0-1 AUDIT = [[0, 0], []]",
        "money moves": """
            0-1 TRANSFER "v1:0:1:5" = [-5, 5, 1]
            2-3 TRANSFER "v2:1:2:3" = [2, 3, 2]
            4-5 AUDIT = [[-5, 2, 3], ["v1:0:1:5", "v2:1:2:3"]]
            6-7 AUDIT = [[-5, 2, 3], ["v1:0:1:5", "v2:1:2:3"]] final""",
        "in doubt, one way and the other": """
            0-1 TRANSFER "v1:0:1:5" ?
            2-3 TRANSFER "v2:0:1:7" ?
            4-5 TRANSFER "v3:1:0:1" = [6, -6, 2]
            6-7 AUDIT = [[-6, 6], ["v2:0:1:7", "v3:1:0:1"]] final""",
        "a failed one": '0-1 TRANSFER "v1:0:1:5" !\n2-3 AUDIT = [[0, 0], []] final',
        "one in doubt that no client saw stands before": """
            0-1 TRANSFER "v1:0:1:5" ?
            2-3 TRANSFER "v2:0:1:1" = [-6, 6, 2]""",
    },
}

BAD: dict[str, dict[str, tuple[str, Found]]] = {
    "session": {
        "a lost one": (
            """
            0-10 SET ["a", 9000]
            20-30 GET final""",
            [(LOST_WRITE, (0, 1))],
        ),
        "lost, and an older one is back": (
            """
            0-10 SET ["a", 9000]
            20-30 SET ["b", 9000]
            40-50 GET = "a" final""",
            [(LOST_WRITE, (1, 2))],
        ),
        "each lost one is reported once": (
            """
            0-10 SET ["a", 9000]
            20-30 GET final
            40-50 GET final""",
            [(LOST_WRITE, (0, 1))],
        ),
        "shown by a read, then gone": (
            """
            0-10 SET ["a", 9000] ?
            20-30 GET = "a"
            40-50 GET final""",
            [(STALE_READ, (0, 1, 2))],
        ),
        "over too early": (
            """
            0-10 SET ["a", 1000]
            900-940 GET""",
            [(STALE_READ, (0, 1))],
        ),
        "over too early, and back": (
            """
            0-10 SET ["a", 1000]
            500-510 GET
            600-610 GET = "a" """,
            [(STALE_READ, (0, 1))],
        ),
        "shown, hidden, shown just before its expiry": (
            """
            0-10 SET ["a", 1000]
            960-970 GET
            980-990 GET = "a" """,
            [(STALE_READ, (0, 2, 1))],
        ),
        "shown too long": (
            """
            0-10 SET ["a", 1000]
            1061-1070 GET = "a" """,
            [(EXPIRED, (0, 1))],
        ),
        "one in doubt, too long after it was seen": (
            """
            0-10 SET ["a", 1000] ?
            5000-5010 GET = "a"
            6061-6070 GET = "a" """,
            [(EXPIRED, (0, 2))],
        ),
        "the other write is not over yet": (
            """
            0-10 SET ["a", 9000]
            20-30 SET ["b", 500]
            400-410 GET""",
            [(STALE_READ, (1, 2))],
        ),
        "the other write was before": (
            """
            0-10 SET ["b", 100]
            20-30 SET ["a", 9000]
            500-510 GET""",
            [(STALE_READ, (1, 2))],
        ),
        "the one in doubt would have hidden it before": (
            """
            0-10 SET ["a", 9000]
            20-30 SET ["b", 400] ?
            500-600 GET = "a"
            700-800 GET""",
            [(STALE_READ, (0, 2, 3))],
        ),
        "a failed write explains nothing": (
            """
            0-10 SET ["a", 9000]
            20-30 SET ["b", 100] !
            500-510 GET""",
            [(STALE_READ, (0, 2))],
        ),
        "a stale read": (
            """
            0-10 SET ["a", 9000]
            20-30 SET ["b", 9000]
            40-50 GET = "a" """,
            [(STALE_READ, (1, 2))],
        ),
        "a failed one shows": ('0-10 SET ["a", 9000] !\n20-30 GET = "a"', [(ABORTED_READ, (0, 1))]),
        "no client's shows": ('20-30 GET = "a"', [(ABORTED_READ, (0,))]),
    },
    "leaderboard": {
        "a lost increment": (
            """
            0-1 ZINCRBY "x" = 1
            2-3 ZRANGE = [] final""",
            [(LOST_WRITE, (0, 1))],
        ),
        "applied twice": (
            """
            0-1 ZINCRBY "x" = 1
            2-3 ZRANGE = [["x", 2]] final""",
            [(DOUBLE_APPLY, (1,))],
        ),
        "one score for two": (
            """
            0-9 ZINCRBY "x" = 1
            0-9 ZINCRBY "x" = 1""",
            [(LOST_WRITE, (0, 1))],
        ),
        "a stale score": (
            """
            0-1 ZINCRBY "x" = 1
            2-3 ZSCORE "x" = 0""",
            [(STALE_READ, (0, 1))],
        ),
        "a stale board": (
            """
            0-1 ZINCRBY "x" = 1
            2-3 ZRANGE = []""",
            [(STALE_READ, (0, 1))],
        ),
        "a failed one shows": ('0-1 ZINCRBY "x" !\n2-3 ZSCORE "x" = 1', [(ABORTED_READ, (1,))]),
        "not in order": (
            """
            0-1 ZINCRBY "x" = 1
            2-3 ZINCRBY "y" = 1
            4-5 ZRANGE = [["x", 1], ["y", 1]]""",
            [(ORDER, (2,))],
        ),
        "twice on a board": (
            """
            0-1 ZINCRBY "x" = 1
            2-3 ZRANGE = [["x", 1], ["x", 1]]""",
            [(ORDER, (1,))],
        ),
        "two boards, neither of which is first": (
            """
            0-9 ZINCRBY "x" = 1
            0-9 ZINCRBY "y" = 1
            0-9 ZRANGE = [["x", 1]]
            0-9 ZRANGE = [["y", 1]]""",
            [(NOT_LINEARIZABLE, (2, 3))],
        ),
        "a board with the new and without the old": (
            """
            0-1 ZINCRBY "x" = 1
            0-20 ZRANGE = [["y", 1]]
            5-20 ZINCRBY "y" = 1""",
            [(ORDER, (0, 2, 1))],
        ),
    },
    "stream": {
        "a lost entry": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XADD "b" = "2-0"
            4-5 XRANGE = [["2-0", "b"]] final""",
            [(LOST_WRITE, (0, 2))],
        ),
        "all lost, and an id is given again": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XADD "b" = "1-0"
            4-5 XRANGE = [["1-0", "b"]] final""",
            [(LOST_WRITE, (0, 2))],
        ),
        "one id for two": (
            """
            0-9 XADD "a" = "1-0"
            0-9 XADD "b" = "1-0" """,
            [(ORDER, (0, 1))],
        ),
        "twice": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XRANGE = [["1-0", "a"], ["2-0", "a"]]""",
            [(ORDER, (0, 1))],
        ),
        "one in doubt twice": (
            """
            0-1 XADD "a" ?
            2-3 XRANGE = [["1-0", "a"], ["2-0", "a"]]""",
            [(DOUBLE_APPLY, (0, 1))],
        ),
        "a stale read": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XRANGE = []""",
            [(STALE_READ, (0, 1))],
        ),
        "a stale read of the newest entries": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XADD "b" = "2-0"
            4-5 XREVRANGE 1 = [["1-0", "a"]]""",
            [(STALE_READ, (1, 2))],
        ),
        "an id below the last": (
            """
            0-1 XADD "a" = "5-0"
            2-3 XADD "b" = "4-0" """,
            [(ORDER, (0, 1))],
        ),
        "an entry below what a read had shown": (
            """
            0-1 XADD "a" ?
            2-3 XRANGE = [["5-0", "a"]]
            4-5 XADD "b" = "4-0" """,
            [(ORDER, (1, 2))],
        ),
        "a hole": (
            """
            0-9 XADD "a" = "1-0"
            0-9 XADD "b" = "2-0"
            0-9 XRANGE = [["2-0", "b"]]""",
            [(ORDER, (0, 2))],
        ),
        "a hole among the newest": (
            """
            0-1 XADD "a" = "1-0"
            2-9 XADD "b" = "2-0"
            2-9 XADD "c" = "3-0"
            2-9 XREVRANGE 2 = [["3-0", "c"], ["1-0", "a"]]""",
            [(ORDER, (1, 3))],
        ),
        "fewer than asked for, and not all": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XADD "b" = "2-0"
            4-5 XREVRANGE 2 = [["2-0", "b"]]""",
            [(ORDER, (0, 2))],
        ),
        "more than asked for": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XADD "b" = "2-0"
            4-5 XREVRANGE 1 = [["2-0", "b"], ["1-0", "a"]]""",
            [(ABORTED_READ, (2,))],
        ),
        "ids that fall": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XADD "b" = "2-0"
            4-5 XRANGE = [["2-0", "b"], ["1-0", "a"]]""",
            [(ORDER, (2,))],
        ),
        "another id than its own": (
            """
            0-1 XADD "a" = "1-0"
            2-3 XRANGE = [["2-0", "a"]]""",
            [(ORDER, (0, 1))],
        ),
        "a failed one shows": ('0-1 XADD "a" !\n2-3 XRANGE = [["1-0", "a"]]', [(ABORTED_READ, (0, 1))]),
        "shown before it began": ('0-1 XRANGE = [["1-0", "a"]]\n2-3 XADD "a" ?', [(ABORTED_READ, (0, 1))]),
    },
    "geo": {
        "a lost one": (
            """
            0-1 GEOADD ["a", 2.3, 48.8] = 1
            2-3 GEOSEARCH = [] final""",
            [(LOST_WRITE, (0, 1))],
        ),
        "a lost one, by its position": (
            """
            0-1 GEOADD ["a", 2.3, 48.8] = 1
            2-3 GEOPOS "a" final
            4-5 GEOPOS "a" final""",
            [(LOST_WRITE, (0, 1))],
        ),
        "a stale search": (
            """
            0-1 GEOADD ["a", 2.3, 48.8] = 1
            2-3 GEOSEARCH = []""",
            [(STALE_READ, (0, 1))],
        ),
        "no position after a search": (
            """
            0-1 GEOADD ["a", 2.3, 48.8] ?
            2-3 GEOSEARCH = [["a", 2.3, 48.8]]
            4-5 GEOPOS "a" """,
            [(STALE_READ, (1, 2))],
        ),
        "not in a search after a position": (
            """
            0-1 GEOADD ["a", 2.3, 48.8] ?
            2-3 GEOPOS "a" = [2.3, 48.8]
            4-5 GEOSEARCH = []""",
            [(STALE_READ, (1, 2))],
        ),
        "elsewhere": (
            """
            0-1 GEOADD ["a", 2.3, 48.8] = 1
            2-3 GEOSEARCH = [["a", 2.30001, 48.8]]
            4-5 GEOPOS "a" = [2.3, 48.80001]""",
            [(ABORTED_READ, (1,)), (ABORTED_READ, (2,))],
        ),
        "added twice": ('0-1 GEOADD ["a", 2.3, 48.8] = 0', [(DOUBLE_APPLY, (0,))]),
        "a failed one shows": (
            """
            0-1 GEOADD ["a", 2.3, 48.8] !
            2-3 GEOPOS "a" = [2.3, 48.8]
            4-5 GEOSEARCH = [["a", 2.3, 48.8]]""",
            [(ABORTED_READ, (1,)), (ABORTED_READ, (0, 2))],
        ),
        "before it began": (
            """
            0-1 GEOPOS "a" = [2.3, 48.8]
            2-3 GEOADD ["a", 2.3, 48.8] = 1""",
            [(ABORTED_READ, (0, 1))],
        ),
    },
    "bank": {
        "a lost transfer": (
            """
            0-1 TRANSFER "v1:0:1:5" = [-5, 5, 1]
            2-3 AUDIT = [[0, 0], []] final""",
            [(LOST_WRITE, (0, 1))],
        ),
        "money from nowhere": (
            """
            0-1 TRANSFER "v1:0:1:5" = [-5, 5, 1]
            2-3 AUDIT = [[0, 5], ["v1:0:1:5"]]""",
            [(TORN, (1,))],
        ),
        "half a transfer, before its entry": ("0-9 AUDIT = [[-5, 0], []]", [(TORN, (0,))]),
        "moved without an entry": (
            """
            0-1 TRANSFER "v1:0:1:5" ?
            2-3 AUDIT = [[-5, 5], []]""",
            [(TORN, (1,))],
        ),
        "an entry without a move": (
            """
            0-1 TRANSFER "v1:0:1:5" ?
            2-3 AUDIT = [[0, 0], ["v1:0:1:5"]]""",
            [(TORN, (1,))],
        ),
        "applied twice": (
            """
            0-1 TRANSFER "v1:0:1:5" = [-5, 5, 1]
            2-3 AUDIT = [[-10, 10], ["v1:0:1:5", "v1:0:1:5"]]""",
            [(DOUBLE_APPLY, (0, 1))],
        ),
        "the move applied twice": (
            """
            0-1 TRANSFER "v1:0:1:5" = [-5, 5, 1]
            2-3 AUDIT = [[-10, 10], ["v1:0:1:5"]]""",
            [(TORN, (1,))],
        ),
        "a stale audit": (
            """
            0-1 TRANSFER "v1:0:1:5" = [-5, 5, 1]
            2-3 AUDIT = [[0, 0], []]""",
            [(STALE_READ, (0, 1))],
        ),
        "balances of another moment": (
            """
            0-1 TRANSFER "v1:0:1:5" = [-5, 5, 1]
            2-3 TRANSFER "v2:0:1:5" = [-5, 5, 2]
            4-5 AUDIT = [[-10, 10], ["v1:0:1:5", "v2:0:1:5"]]""",
            [(TORN, (1,))],
        ),
        "a failed one shows": (
            """
            0-1 TRANSFER "v1:0:1:5" !
            2-3 AUDIT = [[-5, 5], ["v1:0:1:5"]]""",
            [(ABORTED_READ, (0, 1))],
        ),
        "two at one place": (
            """
            0-9 TRANSFER "v1:0:1:5" = [-5, 5, 1]
            0-9 TRANSFER "v2:0:1:5" = [-5, 5, 1]""",
            [(ORDER, (0, 1))],
        ),
    },
}


@pytest.mark.parametrize(
    ("kind", "name"), [(kind, name) for kind, stories in GOOD.items() for name in stories]
)
def test_valid_app_history_is_accepted(kind: str, name: str) -> None:
    assert check_history(story(kind, GOOD[kind][name])) == []


@pytest.mark.parametrize(
    ("kind", "name"), [(kind, name) for kind, stories in BAD.items() for name in stories]
)
def test_invalid_app_history_is_reported(kind: str, name: str) -> None:
    text, expected = BAD[kind][name]
    assert sorted(findings(story(kind, text))) == sorted(expected)


@pytest.mark.parametrize("kind", KINDS)
def test_unknown_app_command_is_a_violation(kind: str) -> None:
    for end in ("?", "!", "= 1"):
        assert findings(story(kind, f"0-1 FLUSHALL {end}")) == [(NOT_LINEARIZABLE, (0,))]


@pytest.mark.parametrize(
    ("kind", "line"),
    [
        ("session", "0-1 SET"),
        ("session", '0-1 SET "a"'),
        ("session", '0-1 SET ["a", 0]'),
        ("session", '0-1 SET ["a", true]'),
        ("leaderboard", "0-1 ZINCRBY = 1"),
        ("leaderboard", "0-1 ZSCORE 3 = 0"),
        ("stream", '0-1 XADD = "1-0"'),
        ("stream", '0-1 XREVRANGE "a" = []'),
        ("geo", '0-1 GEOADD "a" = 1'),
        ("geo", '0-1 GEOADD ["a", 1, 2] = 1'),
        ("geo", "0-1 GEOPOS"),
        ("bank", "0-1 TRANSFER = [1, 1, 1]"),
        ("bank", '0-1 TRANSFER "v1:0:1" = [1, 1, 1]'),
        ("bank", '0-1 TRANSFER "v1:0:x:1" = [1, 1, 1]'),
    ],
)
def test_missing_or_malformed_argument_is_a_violation(kind: str, line: str) -> None:
    assert (NOT_LINEARIZABLE, (0,)) in findings(story(kind, line))


ODD = [
    1,
    -1,
    True,
    1.5,
    "a",
    b"a",
    ["a"],
    [1],
    [None],
    [["a"]],
    [[1, 2]],
    [["a", "b"]],
    ({},),
    {},
    {"a"},
    object(),
]
COMMANDS: dict[str, tuple[object, str]] = {
    "SET": (["a", 1000], "session"),
    "GET": (None, "session"),
    "ZINCRBY": ("x", "leaderboard"),
    "ZSCORE": ("x", "leaderboard"),
    "ZRANGE": (None, "leaderboard"),
    "XADD": ("a", "stream"),
    "XRANGE": (None, "stream"),
    "XREVRANGE": (3, "stream"),
    "GEOADD": (["a", 2.3, 48.8], "geo"),
    "GEOPOS": ("a", "geo"),
    "GEOSEARCH": (None, "geo"),
    "TRANSFER": ("v1:0:1:5", "bank"),
    "AUDIT": (None, "bank"),
}
POSSIBLE = [("ZINCRBY", 1), ("GEOADD", 1)]


@pytest.mark.parametrize("reply", ODD, ids=lambda odd: "object" if type(odd) is object else repr(odd))
@pytest.mark.parametrize("command", COMMANDS)
def test_impossible_app_reply_is_reported_without_crashing(command: str, reply: object) -> None:
    argument, kind = COMMANDS[command]
    violations = check_history([Op(0, 0, kind, command, "k", argument, 0, 1, Result.OK, reply)])
    possible = reply is not True and any((command, reply) == one for one in POSSIBLE)
    assert bool(violations) != possible
    assert all(violation.ops == (0,) and "\n" not in violation.text for violation in violations)


def test_session_violations_report_the_time_difference() -> None:
    early, late = (
        check_history(story("session", f'0-10 SET ["a", 1000]\n{read}'))
        for read in ("500-510 GET", '2000-2010 GET = "a"')
    )
    assert [one.text for one in early] == ["#1 shows nothing, and 'a' of #0 had 440 ms left"]
    assert [one.text for one in late] == ["#1 shows 'a' of #0 990000 µs after its 1000 ms were over"]


def test_bank_violation_reports_the_total() -> None:
    (violation,) = check_history(story("bank", "0-1 AUDIT = [[-5, 0], []]"))
    assert violation.text == (
        "#0 shows -5 on account 0, its ledger of 0 entries says 0; 1 accounts are wrong, the total is -5"
    )
