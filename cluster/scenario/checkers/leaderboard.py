"""The checker for the `leaderboard` workload: `ZINCRBY k 1 player`, `ZSCORE`, and `ZRANGE` of all players.

1. Each player's score is a counter (counter.py), and reading the whole board reads every counter.
2. A board is sorted by descending score, then by descending name, and lists each player once.
3. A board is an atomic snapshot. It is no older than the start of any increment that it includes, so it must
   include everything visible before that. Of any two boards, one has no score below the other's.

Checks 1 and 2 are exact. Check 3 ignores which score an increment in doubt produced, and runs only if 1 and 2
found nothing, because it would repeat their findings. Cost: O(n log n) times the number of players.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace

from azimuth.cluster.scenario.checkers.common.findings import Findings, elements, is_count
from azimuth.cluster.scenario.checkers.counter import check_counter
from azimuth.cluster.scenario.workloads.history import NOT_LINEARIZABLE, ORDER, Op, Result, Violation

Scores = dict[str, int]


@dataclass(slots=True, eq=False)
class Board:
    op: Op
    scores: Scores
    began_us: int  # earliest time at which the read can have taken effect
    newest: Op | None = None  # the increment that sets that bound, if it is not the read's own start


def check_leaderboard(key: str, ops: Sequence[Op]) -> list[Violation]:
    """Return all violations on the leaderboard (a sorted set) at `key`.

    In a violation about a single player, the player's name is appended to the key after a space.
    """
    findings = Findings(key)
    boards = [board for op in ops if op.command == "ZRANGE" if (board := _board(op, findings))]
    players: dict[str, list[Op]] = {}
    for op in ops:
        if op.command in ("ZINCRBY", "ZSCORE") and isinstance(op.argument, str):
            players.setdefault(op.argument, []).append(op)
        elif op.command != "ZRANGE":
            findings.invalid_command(op)
    for board in boards:
        for player in board.scores:
            players.setdefault(player, [])
    for player, own in sorted(players.items()):
        counted = [
            replace(op, command="INCR" if op.command == "ZINCRBY" else "GET", argument=None) for op in own
        ]
        counted += [replace(board.op, command="GET", reply=board.scores.get(player, 0)) for board in boards]
        counted.sort(key=lambda op: (op.began_us, op.number))
        findings.violations += check_counter(f"{key} {player}", counted)
    if not findings.violations:
        _check_atomic(boards, ops, findings)
        _check_growth(boards, findings)
    return findings.violations


def _board(op: Op, findings: Findings) -> Board | None:
    """Parse a ZRANGE reply and check that it is sorted. Returns None if it is unacknowledged or malformed."""
    if op.result is not Result.OK:
        return None
    scores: list[tuple[int, str]] = []
    rows = elements(op.reply)
    for row in rows if rows is not None else [None]:
        match row:
            case [str(player), score] if is_count(score, 1):
                scores.append((score, player))
            case _:
                findings.invalid_reply(op)
                return None
    found = {player: score for score, player in scores}
    if scores != sorted(scores, reverse=True) or len(found) != len(scores):
        findings.add(ORDER, f"#{op.number} shows a board that is not sorted", op)
    return Board(op, found, op.began_us)


def _check_atomic(boards: Sequence[Board], ops: Sequence[Op], findings: Findings) -> None:
    """Check that each read of the whole leaderboard is an atomic snapshot.

    For example, suppose that player A's score was seen to be 5 before an increment for player B began. A read
    that includes B's increment must then show at least 5 for A.
    """
    given: dict[str, list[tuple[int, Op]]] = {}  # player -> (score, increment) pairs
    known: list[tuple[int, int, str, int, Op]] = []  # (end time, op number, player, score, op)
    for op in ops:
        if op.result is Result.OK and op.command != "ZRANGE" and isinstance(op.argument, str):
            assert type(op.reply) is int
            known.append((op.ended_us, op.number, op.argument, op.reply, op))
            if op.command == "ZINCRBY":
                given.setdefault(op.argument, []).append((op.reply, op))
    for board in boards:
        for player, score in board.scores.items():
            known.append((board.op.ended_us, board.op.number, player, score, board.op))
    latest = {player: _latest(scores) for player, scores in given.items()}
    for board in boards:
        for player, score in board.scores.items():
            heights, begins = latest.get(player, ([], []))
            at = bisect_right(heights, score)
            if at and begins[at - 1].began_us > board.began_us:
                board.began_us, board.newest = begins[at - 1].began_us, begins[at - 1]
    known.sort(key=lambda one: one[:2])
    floors: dict[str, tuple[int, Op]] = {}
    at = 0
    for board in sorted(boards, key=lambda board: (board.began_us, board.op.number)):
        while at < len(known) and known[at][0] < board.began_us:
            _, _, player, score, op = known[at]
            if score > floors.get(player, (0, op))[0]:
                floors[player] = score, op
            at += 1
        for player, (score, op) in floors.items():
            here = board.scores.get(player, 0)
            if here < score and board.newest is not None:
                text = (
                    f"#{board.op.number} shows {player} with {here}, and what #{board.newest.number} gave, "
                    f"which began when {player} had {score} by #{op.number}"
                )
                findings.add(ORDER, text, op, board.newest, board.op)
                break


def _latest(scores: list[tuple[int, Op]]) -> tuple[list[int], list[Op]]:
    """Build an index for finding the most recently started increment among those that led to a player's
    score.

    `scores` holds the player's (resulting score, increment) pairs, and is sorted in place. Returns two
    parallel lists: the scores in ascending order, and for each score the increment that began last among
    those up to that score.
    """
    scores.sort(key=lambda one: one[0])
    begins: list[Op] = []
    for _, op in scores:
        begins.append(max([*begins[-1:], op], key=lambda op: op.began_us))
    return [score for score, _ in scores], begins


def _check_growth(boards: Sequence[Board], findings: Findings) -> None:
    """Check that the reads of the whole leaderboard can be ordered so that no player's score ever
    decreases."""
    smaller: Board | None = None
    for board in sorted(boards, key=lambda board: (sum(board.scores.values()), board.op.number)):
        if smaller is not None:
            for player, score in smaller.scores.items():
                if board.scores.get(player, 0) < score:
                    text = f"neither of #{smaller.op.number} and #{board.op.number} comes before the other"
                    findings.add(NOT_LINEARIZABLE, text, smaller.op, board.op)
                    break
        smaller = board
