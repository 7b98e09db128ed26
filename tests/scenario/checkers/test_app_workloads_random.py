"""Random histories of the session, leaderboard, stream, geo and bank workloads.

Correct histories must be accepted. Where a checker claims to be exact, it must reject every history that no
order explains. The reference checkers try every order. For sessions they also solve the difference
constraints that the TTLs impose (Bellman-Ford).
"""

import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import pytest

from azimuth.cluster.scenario.checkers import check_history
from azimuth.cluster.scenario.checkers.sessions import CLOCKS_APART_US
from azimuth.cluster.scenario.workloads.history import NEVER_US, Op, Result
from tests.scenario.checkers.support import in_order

pytestmark = pytest.mark.nightly

Step = Callable[[Any, str, Any], tuple[Any, Any]]
MS = 1000


# -- sequential models: (state, command, argument) -> (state, reply) --


def board(state: Any, command: str, argument: Any) -> tuple[Any, Any]:
    scores = dict(state)
    match command:
        case "ZINCRBY":
            scores[argument] = scores.get(argument, 0) + 1
            return tuple(sorted(scores.items())), scores[argument]
        case "ZSCORE":
            return state, scores.get(argument, 0)
    return state, [[name, score] for score, name in sorted(((s, n) for n, s in state), reverse=True)]


def stream(state: Any, command: str, argument: Any) -> tuple[Any, Any]:
    """Apply a stream command. The generated ids have gaps, like ids taken from a clock."""
    if command == "XADD":
        name = f"{len(state) // 3}-{len(state) % 3 + 1}"
        return (*state, (name, argument)), name
    entries = [list(entry) for entry in state]
    return state, entries if command == "XRANGE" else entries[::-1][:argument]


def geo(state: Any, command: str, argument: Any) -> tuple[Any, Any]:
    places = dict(state)
    if command == "GEOADD":
        return (*state, (argument[0], tuple(argument[1:]))), 1
    if command == "GEOPOS":
        return state, list(places[argument]) if argument in places else None
    return state, sorted([member, *place] for member, place in state)


def bank(state: Any, command: str, argument: Any) -> tuple[Any, Any]:
    balances, ledger = list(state[0]), state[1]
    if command == "AUDIT":
        return state, [balances, list(ledger)]
    giver, taker, amount = (int(word) for word in argument.split(":")[1:])
    balances[giver] -= amount
    balances[taker] += amount
    ledger = (*ledger, argument)
    return (tuple(balances), ledger), [balances[giver], balances[taker], len(ledger)]


OBJECTS: dict[str, tuple[Any, Step]] = {
    "leaderboard": ((), board),
    "stream": ((), stream),
    "geo": ((), geo),
    "bank": (((0, 0, 0), ()), bank),
}
WRITES = ("ZINCRBY", "XADD", "GEOADD", "TRANSFER", "SET")
LAST = {"leaderboard": "ZRANGE", "stream": "XRANGE", "geo": "GEOSEARCH", "bank": "AUDIT"}


def draw(rng: random.Random, kind: str, number: int) -> tuple[str, Any]:
    """Return a random command of the workload and its argument."""
    writes, value, other = rng.random() < 0.55, f"v{number}", f"v{rng.randrange(number + 1)}"
    match kind:
        case "leaderboard":
            player = rng.choice("pqr")
            return ("ZINCRBY", player) if writes else rng.choice((("ZSCORE", player), ("ZRANGE", None)))
        case "stream":
            return ("XADD", value) if writes else rng.choice((("XREVRANGE", 2), ("XRANGE", None)))
        case "geo":
            place = [value, 2.0 + number / 100, 48.0 + number / 100]
            return ("GEOADD", place) if writes else rng.choice((("GEOPOS", other), ("GEOSEARCH", None)))
    giver, taker = rng.sample(range(3), 2)
    return ("TRANSFER", f"{value}:{giver}:{taker}:{rng.randint(1, 9)}") if writes else ("AUDIT", None)


def simulate(rng: random.Random, kind: str, *, clients: int, count: int, step_us: int = 4) -> list[Op]:
    """Return a random history of a correct object."""
    state, step = OBJECTS[kind]
    free_at = [rng.randint(0, step_us) for _ in range(clients)]
    ops: list[Op] = []
    points: list[tuple[float, float, int]] = []
    for number in range(count):
        client = rng.randrange(clients)
        command, argument = draw(rng, kind, number)
        began = free_at[client] + rng.randint(0, step_us)
        ended = free_at[client] = began + rng.randint(0, step_us)
        op = Op(number, client, kind, command, "k", argument, began, ended, Result.OK)
        point: float | None = rng.uniform(began, ended)
        luck = rng.random()
        if luck < 0.2:
            op.result, op.ended_us = Result.DOUBT, rng.choice((ended, NEVER_US))
            point = rng.choice((point, rng.uniform(began, began + 10 * step_us), None))
        elif luck < 0.3:
            op.result, point = Result.FAIL, None
        ops.append(op)
        if point is not None:
            points.append((point, rng.random(), number))
    for _, _, number in sorted(points):
        state, reply = step(state, ops[number].command, ops[number].argument)
        if ops[number].result is Result.OK:
            ops[number].reply = reply
    began = max(op.began_us for op in ops) + 100 * step_us
    last = Op(count, 99, kind, LAST[kind], "k", None, began, began + 1, Result.OK, final=True)
    last.reply = step(state, last.command, None)[1]
    return in_order([*ops, last])


def spoil(rng: random.Random, history: list[Op]) -> list[Op]:
    """Make up to three random changes to a history, which may or may not make it invalid."""
    for _ in range(rng.choice((0, 1, 2, 3))):
        op = rng.choice(history)
        match rng.randrange(5):
            case 0:
                other = rng.choice(history)
                if other.command == op.command and (other.argument == op.argument or op.command == "XADD"):
                    op.reply, other.reply = other.reply, op.reply
            case 1:
                began = max(0, op.began_us + rng.randint(-12, 12))
                op.ended_us += began - op.began_us if op.ended_us < NEVER_US else 0
                op.began_us = began
            case 2:
                op.result = rng.choice(tuple(Result))
            case 3:
                op.reply = _other_reply(rng, op)
            case 4:
                op.ended_us = op.began_us if op.ended_us == NEVER_US else op.ended_us + rng.randint(0, 6)
    return in_order(history)


def _other_reply(rng: random.Random, op: Op) -> Any:
    reply: Any = op.reply
    match op.command:
        case "ZINCRBY" | "ZSCORE" if type(reply) is int:
            return max(0, reply + rng.choice((-1, 1)))
        case "TRANSFER" if reply:
            at = rng.randrange(3)
            return [each + (place == at) * rng.choice((-1, 1)) for place, each in enumerate(reply)]
        case "AUDIT" if reply:
            balances, ledger = reply
            return rng.choice(([balances, ledger[:-1]], [[balances[0] + 1, *balances[1:]], ledger]))
        case "XRANGE" | "XREVRANGE" | "ZRANGE" | "GEOSEARCH" if reply:
            at = rng.randrange(len(reply))
            return [*reply[:at], *reply[at + 1 :]]
    return reply


# -- reference checkers --


def orders(history: Sequence[Op], may_come: Callable[[Any, Op], Any], state: Any) -> bool:
    """Return whether the acknowledged operations, plus some in doubt, have a valid order.

    `may_come` returns the state after an operation, or None if its reply does not fit.
    """
    acked = [op for op in history if op.result is Result.OK]
    doubts = [op for op in history if op.result is Result.DOUBT and op.command in WRITES]

    def search(state: Any, acked: list[Op], doubts: list[Op]) -> bool:
        if not acked:
            return True
        limit = min(op.ended_us for op in acked)
        for op in [*acked, *doubts]:
            after = may_come(state, op) if op.began_us <= limit else None
            if after is not None and search(
                after, [one for one in acked if one is not op], [one for one in doubts if one is not op]
            ):
                return True
        return False

    return search(state, acked, doubts)


def fits(state: Any, op: Op) -> Any:
    after, reply = OBJECTS[op.workload][1](state, op.command, op.argument)
    return after if op.result is Result.DOUBT or reply == op.reply else None


def fits_stream(state: Any, op: Op) -> Any:
    """Return the stream after `op`, or None if its reply does not fit.

    Any increasing ids are accepted. An entry in doubt gets its id when it is first read.
    """
    reply: Any = op.reply
    if op.command == "XADD" and op.result is Result.DOUBT:
        return (*state, (None, op.argument))
    if reply is None:
        return None
    if op.command == "XADD":
        return _rising((*state, (_id(reply), op.argument)))
    shown = [(_id(name), value) for name, value in (reply if op.command == "XRANGE" else reply[::-1])]
    most: Any = op.argument if op.command == "XREVRANGE" else len(state)
    count = min(most, len(state))
    if len(shown) != count:
        return None
    kept = state[: len(state) - count]
    for (known, value), (name, other) in zip(state[len(state) - count :], shown, strict=True):
        if value != other or known not in (None, name):
            return None
    return _rising((*kept, *shown))


def _id(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in text.split("-"))


def _rising(state: Any) -> Any:
    names = [name for name, _ in state if name is not None]
    return state if all(one < other for one, other in itertools.pairwise(names)) else None


def is_explained(history: Sequence[Op]) -> bool:
    kind = history[0].workload
    return orders(history, fits_stream if kind == "stream" else fits, OBJECTS[kind][0])


# -- sessions ----------------------------------------------------------------------------------------------


def simulate_sessions(rng: random.Random, *, clients: int, count: int, step_ms: int) -> list[Op]:
    """Return a random history of correct sessions, whose expiries are slightly early or late."""
    free_at = [rng.randint(0, step_ms) for _ in range(clients)]
    ops: list[Op] = []
    points: list[tuple[int, float, Op]] = []
    for number in range(count):
        client = rng.randrange(clients)
        began = free_at[client] + rng.randint(0, step_ms)
        ended = free_at[client] = began + rng.randint(0, step_ms)
        argument = [f"v{number}", rng.choice((60, 100, 300, 5000))] if rng.random() < 0.4 else None
        command = "SET" if argument else "GET"
        op = Op(number, client, "session", command, "k", argument, began * MS, ended * MS, Result.OK)
        point: int | None = rng.randint(began, ended)
        luck = rng.random()
        if luck < 0.15:
            op.result, op.ended_us = Result.DOUBT, rng.choice((ended * MS, NEVER_US))
            point = rng.choice((point, rng.randint(began, began + 5 * step_ms), None))
        elif luck < 0.25:
            op.result, point = Result.FAIL, None
        op.final = command == "GET" and rng.random() < 0.2
        ops.append(op)
        if point is not None:
            points.append((point * MS, rng.random(), op))
    value, until_us = None, 0
    for at_us, _, op in sorted(points, key=lambda each: each[:2]):
        if op.command == "SET":
            written: Any = op.argument
            value = written[0]
            until_us = at_us + written[1] * MS + rng.randint(-CLOCKS_APART_US, CLOCKS_APART_US)
        elif op.result is Result.OK:
            op.reply = value if at_us < until_us else None
    return in_order(ops)


def spoil_sessions(rng: random.Random, history: list[Op]) -> list[Op]:
    for _ in range(rng.choice((0, 1, 2, 3))):
        op = rng.choice(history)
        match rng.randrange(3):
            case 0 if op.command == "GET":
                op.reply = rng.choice([None, *(f"v{at}" for at in range(len(history)))])
            case 1:
                moved = rng.randint(-200, 200) * MS
                began = max(0, op.began_us + moved)
                op.ended_us += began - op.began_us if op.ended_us < NEVER_US else 0
                op.began_us = began
            case 2:
                op.result = rng.choice(tuple(Result))
    return in_order(history)


def sessions_explained(history: Sequence[Op]) -> bool:
    acked = [op for op in history if op.result is Result.OK]
    doubts = [op for op in history if op.result is Result.DOUBT and op.command == "SET"]
    return any(
        _times_exist(order)
        for count in range(len(doubts) + 1)
        for chosen in itertools.combinations(doubts, count)
        for order in _orders([*acked, *chosen])
    )


def _orders(ops: list[Op]) -> Iterator[list[Op]]:
    if not ops:
        yield []
    limit = min((op.ended_us for op in ops if op.result is Result.OK), default=NEVER_US)
    for op in ops:
        if op.began_us <= limit:
            for rest in _orders([one for one in ops if one is not op]):
                yield [op, *rest]


def _times_exist(order: list[Op]) -> bool:
    """Return whether the operations can take effect in `order` at times that fit their intervals and TTLs.

    An edge (a, b, most) means time[b] - time[a] <= most. Index -1 is time 0.
    """
    edges: list[tuple[int, int, int]] = []
    write, over = None, False
    for at, op in enumerate(order):
        edges.append((at, -1, -op.began_us))
        if op.result is Result.OK:
            edges.append((-1, at, op.ended_us))
        if at:
            edges.append((at, at - 1, 0))
        if op.command == "SET":
            write, over = at, False
            continue
        argument: Any = order[write].argument if write is not None else (None, 0)
        if op.reply is not None:
            if write is None or over or op.reply != argument[0]:
                return False
            edges.append((write, at, argument[1] * MS + CLOCKS_APART_US))
        elif write is not None:
            over = True
            edges.append((at, write, CLOCKS_APART_US - argument[1] * MS))
    moments = dict.fromkeys(range(-1, len(order)), 0)
    for _ in range(len(moments) + 1):
        changed = False
        for one, other, most in edges:
            if moments[one] + most < moments[other]:
                moments[other], changed = moments[one] + most, True
        if not changed:
            return True
    return False


# -- tests -------------------------------------------------------------------------------------------------


def raw(history: Sequence[Op]) -> str:
    return "\n".join(map(repr, history))


@pytest.mark.parametrize("kind", OBJECTS)
def test_random_correct_app_history_is_accepted(kind: str) -> None:
    for seed in range(300):
        rng = random.Random(f"{kind} {seed}")
        history = simulate(rng, kind, clients=rng.randint(1, 6), count=rng.randint(1, 40))
        assert check_history(history) == [], f"seed {seed}\n{raw(history)}"


def test_random_correct_session_history_is_accepted() -> None:
    for seed in range(1500):
        rng = random.Random(f"session {seed}")
        step_ms = rng.choice((5, 20, 100))
        history = simulate_sessions(rng, clients=rng.randint(1, 6), count=rng.randint(1, 60), step_ms=step_ms)
        assert check_history(history) == [], f"seed {seed}\n{raw(history)}"


@pytest.mark.parametrize(
    ("kind", "missed_max"), [("stream", 0), ("bank", 10), ("geo", 10), ("leaderboard", 10)]
)
def test_app_checkers_agree_with_brute_force(kind: str, missed_max: int) -> None:
    """An inexact checker may miss a few violations, but never rejects a valid history."""
    verdicts: Counter[tuple[bool, bool]] = Counter()
    for seed in range(1500):
        rng = random.Random(f"{kind} {seed}")
        history = simulate(
            rng, kind, clients=rng.randint(1, 4), count=rng.randint(1, 6), step_us=rng.choice((2, 4, 8))
        )
        history = spoil(rng, history)
        explained, accepted = is_explained(history), not check_history(history)
        verdicts[explained, accepted] += 1
        assert accepted or not explained, f"seed {seed}\n{raw(history)}"
        assert missed_max or accepted == explained, f"seed {seed}\n{raw(history)}"
    assert verdicts[False, True] <= missed_max, verdicts
    assert verdicts[False, False] > 150 and verdicts[True, True] > 150, verdicts


def test_sessions_are_refused_only_if_no_order_explains_them() -> None:
    verdicts: Counter[tuple[bool, bool]] = Counter()
    for seed in range(1200):
        rng = random.Random(f"sessions {seed}")
        step_ms = rng.choice((20, 100, 200))
        history = simulate_sessions(rng, clients=rng.randint(1, 4), count=rng.randint(2, 6), step_ms=step_ms)
        history = spoil_sessions(rng, history)
        explained, accepted = sessions_explained(history), not check_history(history)
        verdicts[explained, accepted] += 1
        assert accepted or not explained, f"seed {seed}\n{raw(history)}"
    assert verdicts[False, True] <= 5, verdicts
    assert verdicts[False, False] > 150 and verdicts[True, True] > 150, verdicts


def test_session_reference_checker_respects_ttl_bounds() -> None:
    write = Op(0, 0, "session", "SET", "k", ["a", 1000], 0, 10 * MS, Result.OK)
    read = Op(1, 1, "session", "GET", "k", None, 0, 0, Result.OK)
    for began_ms, ended_ms, reply, expected in (
        (500, 949, None, False),
        (500, 950, None, True),
        (1060, 1100, "a", True),
        (1061, 1100, "a", False),
    ):
        seen = replace(read, began_us=began_ms * MS, ended_us=ended_ms * MS, reply=reply)
        assert sessions_explained([write, seen]) == expected
