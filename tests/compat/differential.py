"""Sends the same random input to stock Valkey and to real nodes, and compares their replies.

    python -m tests.compat.differential --minutes 30 --seed 1

The time is divided among ten clusters: with and without cluster mode, with and without a router, and on the
native and on the Python data path, and two whose router has `--read-from zone`. Each alternates between
two phases:

1. Conversations (conversations.py) run at the router, or at the primary and at a replica or follower, with
   and without users. The replies must equal those of a stock server in the same role (comparison.py).
2. An operator command or a failover runs under random load (disruptions.py). No node may exit or log a
   contained error.

A difference counts if it occurs in every one of three attempts, because an unplanned election changes
replies. It is printed with a short dialogue that shows it, and the exit code is 1. A conversation depends
only on the seed and its number, so `--only` repeats it.
"""

import argparse
import itertools
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.compat.comparison import (
    KILLS_LINK,
    ROUTER,
    SHARDS,
    DialogueComparison,
    Difference,
    compare_streams,
    is_refused_for_shards,
)
from tests.compat.conversations import PASSWORD, Dialogues, Step, Words, a_stream, is_refused
from tests.compat.disruptions import DISRUPTIONS, disrupt, problems
from tests.compat.servers import NotReadyError, Pair, a_pair, run_dialogue, run_stream

SETUPS: Final = tuple(
    f"{kind}-{path}"
    for path in ("native", "python")
    for kind in (
        "cluster",
        "plain",
        "cluster-router",
        "plain-router",
        "cluster-zone-router",
        "plain-zone-router",
    )
    if path == "native" or "zone" not in kind
)
ATTEMPTS: Final = 3
ROUND: Final = 200  # conversations between two disruptions; logins are required in three quarters of them
STREAM_SHARE: Final = 0.15
READS_SHARE: Final = 0.4  # of the dialogues at a router that reads in its zone
LISTINGS: Final = [
    *((name, b"{k}hash") for name in (b"HKEYS", b"HVALS", b"HGETALL")),
    (b"SMEMBERS", b"{k}set"),
]
SHOWN_BYTES_MAX: Final = 300


class Run:
    """The test of one cluster. `outcomes` counts its conversations and replies."""

    def __init__(self, pair: Pair, seed: str, *, shortens: bool = True) -> None:
        """Prepare the test. With `shortens`, a dialogue that differs is reduced before it is described."""
        self._shortens = shortens
        self.outcomes = Counter[str]()
        self._pair = pair
        self._seed = seed
        self._dialogues = Dialogues(pair.command_docs())
        names = self._dialogues.grammar.keys() - ({"move", "swapdb"} if pair.is_plain else set())
        self._refused = {name for name in names if is_refused(tuple(name.encode().split(b"|")))}
        self._reads = pair.read_commands()
        self._has_set_parameters = False
        self._conditions = [] if pair.router is None else [ROUTER] if pair.is_plain else [ROUTER, SHARDS]

    def converse(self, number: int) -> str:
        """Run the conversation with this number. Returns a description of the difference, or ""."""
        pair, rng = self._pair, random.Random(f"{self._seed}/{number}")
        needs_login = number % ROUND < ROUND * 3 // 4
        if needs_login != pair.needs_login:
            pair.require_login(needs_login)
        role = rng.choice(
            ("primary", "replica", "replica") if pair.is_plain else ("primary", "primary", "replica")
        )
        role = role if pair.router is None else "router"
        self.outcomes["conversations"] += 1
        if rng.random() < (STREAM_SHARE / 3 if needs_login else STREAM_SHARE * 3):
            pieces = a_stream(rng)
            found = self._repeated(number, lambda: self._compare_stream(role, pieces))
        else:
            only_reads = bool(pair.zone) and rng.random() < READS_SHARE
            steps = (
                self._dialogues.a_dialogue_of(rng, self._reads)
                if only_reads
                else self._dialogues.a_dialogue(rng)
            )
            steps = list(map(_without_sort_by, steps)) if pair.zone else steps
            found = self._repeated(
                number, lambda: self._describe(self._compare_dialogue(role, steps, self.outcomes))
            )
            if found and self._shortens:
                found = self._shortened(role, steps) or found
            if only_reads and not found:
                found = self._repeated(number, self._compare_orders)
        return found and f"at the {role}, {'with' if needs_login else 'without'} users:\n{found}"

    def disrupt(self, name: str, number: int) -> str:
        """Run the disruption `name`. Returns a description of its problems, or ""."""
        self.outcomes["disruptions"] += 1
        self._has_set_parameters = True
        return "\n".join(disrupt(self._pair, name, self._dialogues, f"{self._seed}/{number}"))

    def _repeated(self, number: int, compare: Callable[[], str]) -> str:
        """Return the result of `compare` if it finds a difference in every attempt, and otherwise ""."""
        first = ""
        for _ in range(ATTEMPTS):
            try:
                found = compare()
            except (NotReadyError, OSError) as error:
                found = f"  {error}"
            if not found:
                if first:
                    self.outcomes["differences that did not recur"] += 1
                    print(f"note: a difference in conversation {number} did not recur:\n{first}", flush=True)
                return ""
            if failures := problems(self._pair):
                return "\n".join([found, *failures])
            first = first or found
            if not self._pair.has_same_primary():
                first += "\n  the primary has changed"
                self._pair.find_roles()
        return first

    def _reset(self, role: str) -> None:
        self._pair.reset(role, parameters=self._has_set_parameters)
        self._has_set_parameters = False

    def _compare_orders(self) -> str:
        """Describe a command that lists an unchanged collection in two orders, or return "". The order of a
        stock server differs in any case, so the reference is a transaction, which runs at the primary."""
        self._reset("router")
        greeting = Step(0, [(b"AUTH", b"app", PASSWORD.encode()), (b"GET", b"{k}string")])
        steps = [greeting, Step(0, LISTINGS), Step(0, [(b"MULTI",), *LISTINGS, (b"EXEC",)])]
        _, alone, (*_, together) = run_dialogue(self._pair.addresses("router")[1], steps)
        self.outcomes["comparisons of orders"] += 1
        for words, reply in zip(LISTINGS, alone, strict=True):
            if reply[:1] != b"*" or reply not in together:
                return f"  {_shown(words)} differs from the primary's reply: {reply[:SHOWN_BYTES_MAX]!r}"
        return ""

    def _compare_stream(self, role: str, pieces: Sequence[bytes]) -> str:
        self._reset(role)
        stock, node = (run_stream(address, pieces) for address in self._pair.addresses(role))
        if outcome := compare_streams(stock, node, self._conditions):
            self.outcomes[f"streams: {outcome}"] += 1
            return ""
        return f"  sent   {pieces!r}\n  Valkey {stock[:2000]!r}\n  node   {node[:2000]!r}"

    def _compare_dialogue(
        self, role: str, steps: Sequence[Step], outcomes: Counter[str]
    ) -> Difference | None:
        self._reset(role)
        self._has_set_parameters = any(words[0] == b"CONFIG" for step in steps for words in step.commands)
        stock, node = self._pair.addresses(role)
        kills = any(words[:2] == (b"CLIENT", b"KILL") for step in steps for words in step.commands)
        link = self._pair.stock_link(role) if kills else None
        ours = run_dialogue(node, steps)
        for_stock = [
            Step(step.connection, list(map(self._for_stock, step.commands, replies, strict=False)))
            for step, replies in zip(steps, ours, strict=True)
        ]
        theirs = run_dialogue(stock, for_stock)
        kills_link = link is not None and link != self._pair.stock_link(role)
        conditions = [*self._conditions, *[KILLS_LINK] * kills_link]
        comparison = DialogueComparison(steps, theirs, ours, conditions=conditions)
        outcomes.update(comparison.outcomes)
        return comparison.difference

    def _for_stock(self, words: Words, reply: bytes) -> Words:
        """Replace a command that nodes refuse, such as SHUTDOWN, with one that stock Valkey refuses too. Do
        the same if `reply` shows that a router cannot run the command on several shards."""
        if SHARDS in self._conditions and is_refused_for_shards(words, reply):
            return (b"REFUSED",)
        names = {b"|".join(words[:count]).lower().decode("latin-1") for count in (1, 2)}
        has_line_break = "function|list" in names and b"\n" in b"".join(words)
        return (b"REFUSED",) if has_line_break or not names.isdisjoint(self._refused) else words

    def _shortened(self, role: str, steps: Sequence[Step]) -> str:
        """Remove the commands without which a dialogue still differs, and describe the rest. Returns "" if
        the difference disappears."""

        def difference(commands: Sequence[tuple[int, Words]]) -> Difference | None:
            groups = itertools.groupby(commands, key=lambda command: command[0])
            kept = [Step(steps[place].connection, [words for _, words in group]) for place, group in groups]
            return self._compare_dialogue(role, kept, Counter())

        commands = [(place, words) for place, step in enumerate(steps) for words in step.commands]
        try:
            if (found := difference(commands)) is None:
                return ""
            size = len(commands) // 2
            while size:
                for start in reversed(range(0, len(commands), size)):
                    fewer = commands[:start] + commands[start + size :]
                    if (other := difference(fewer)) is not None and other.command == found.command:
                        commands, found = fewer, other
                size //= 2
        except NotReadyError, OSError:
            return ""
        lines = [f"  step {at}, connection {steps[at].connection}: {_shown(words)}" for at, words in commands]
        return "\n".join([*lines, self._describe(found)])

    @staticmethod
    def _describe(difference: Difference | None) -> str:
        if difference is None:
            return ""
        stock, node = difference.stock[:SHOWN_BYTES_MAX], difference.node[:SHOWN_BYTES_MAX]
        return f"  differs {_shown(difference.command)}\n  Valkey  {stock!r}\n  node    {node!r}"


def _without_sort_by(step: Step) -> Step:
    """Remove SORT with BY, because two stock servers order the ties of a large collection differently."""
    kept = [words for words in step.commands if not (words[0].startswith(b"SORT") and b"BY" in words)]
    return Step(step.connection, kept)


def _shown(words: Words) -> str:
    return " ".join(repr(word)[1:] if len(word) < 100 else f"({len(word)} bytes)" for word in words)


def findings_of(setup: str, options: argparse.Namespace, seconds: float) -> Iterator[str]:
    """Test one of `SETUPS` for about `seconds`, and yield each finding."""
    with (
        TemporaryClusters() as clusters,
        a_pair(
            clusters.directory / "c",
            is_plain="plain" in setup,
            is_native="native" in setup,
            has_router="router" in setup,
            reads_in_zone="zone" in setup,
        ) as pair,
    ):
        run = Run(pair, f"{options.seed}/{setup}", shortens=not options.keep_going)
        end = time.monotonic() + seconds
        order = random.Random(f"{options.seed}/{setup}").sample(sorted(DISRUPTIONS), len(DISRUPTIONS))
        disruptions = itertools.cycle(order)
        for number in options.only or itertools.takewhile(
            lambda _: time.monotonic() < end, itertools.count()
        ):
            if found := run.converse(number):
                yield f"--seed {options.seed} --setup {setup} --only {number} {found}"
                if problems(pair):  # every later conversation would report them again
                    return
            if number % ROUND == ROUND // 2 and not (options.only or options.no_disruptions):
                if found := run.disrupt(name := next(disruptions), number):
                    yield f"{setup}, after conversation {number}, {name}:\n{found}"
                    return
                print(f"{setup}: {number + 1:,} conversations, then: {name}", flush=True)
        yield from problems(pair)
        print(f"{setup}, seed {options.seed}: {dict(run.outcomes.most_common())}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.compat.differential",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--minutes", type=float, default=2.0, help="for all clusters together")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--setup", choices=SETUPS, action="append", help="test only this cluster; repeatable")
    parser.add_argument("--only", type=int, nargs="+", metavar="NUMBER", help="run only these conversations")
    parser.add_argument("--no-disruptions", action="store_true", help="only compare replies")
    parser.add_argument("--keep-going", action="store_true", help="print every difference, unshortened")
    options = parser.parse_args()
    setups, count = options.setup or SETUPS, 0
    for setup in setups:
        for finding in findings_of(setup, options, options.minutes * 60 / len(setups)):
            print(f"FINDING {finding}", flush=True)
            count += 1
            if not options.keep_going:
                return 1
    print(f"{count} findings")
    return int(count > 0)


if __name__ == "__main__":
    sys.exit(main())
