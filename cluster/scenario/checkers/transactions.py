"""The checker for the `transaction` workload: `TXN` of RPUSH and LRANGE on several keys.

It follows Elle's list-append (Kingsbury and Alvaro 2020). The history must be strictly serializable: there
must be one order of the transactions that respects real time.

1. Each key alone is a list (lists.py), whose pushes and reads have the intervals of their transactions. This
   finds lost, duplicated, aborted, stale and misplaced values within one key.
2. Isolation: within a transaction, a key's length grows only by that transaction's pushes.
3. Atomicity: if one push of a transaction was seen, a final read that began later contains the others.
4. Across keys, the dependency graph has no cycle. A push precedes the next push of its key (ww) and the reads
   that end with it (wr). A read precedes the first push that it lacks (rw). A transaction precedes those that
   began after it ended (time).

Push positions come from acknowledged replies and from the longest read. A transaction in doubt counts only if
one of its pushes was seen. Its unseen pushes then follow the contiguous known positions. Cost: O(n log n).

Transactions reported by checks 1 to 3 are excluded from the graph, because cycles would only repeat those
findings. Unexplained positions are not attributed to particular transactions in doubt; check 1 only counts
them.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from azimuth.cluster.scenario.checkers.common.findings import COUNTED, KIND_MAX, Findings, bounded, shown
from azimuth.cluster.scenario.checkers.common.graphs import components, shortest_cycle
from azimuth.cluster.scenario.checkers.dependencies import Graph
from azimuth.cluster.scenario.checkers.lists import ListCheck
from azimuth.cluster.scenario.workloads.history import CYCLE, NEVER_US, ORDER, Op, Result, Violation


@dataclass(slots=True, eq=False)
class Txn:
    op: Op
    # One per command, with its own key, argument and reply, and the transaction's interval.
    parts: list[Op]
    shown_us: int = NEVER_US  # end of the first read that returned one of its pushes

    @property
    def happened(self) -> bool:
        return self.op.result is Result.OK or self.shown_us < NEVER_US


def check_transactions(ops: Sequence[Op]) -> list[Violation]:
    """Return all violations among the transactions of a history, each with the key that it concerns."""
    return TransactionCheck(ops).run()


class TransactionCheck:
    def __init__(self, ops: Sequence[Op]) -> None:
        self.violations: list[Violation] = []
        self.txns = [txn for op in ops if (txn := self.split(op)) is not None]
        parts: dict[str, list[Op]] = {}
        for txn in self.txns:
            for part in txn.parts:
                parts.setdefault(part.key, []).append(part)
        self.lists = {key: ListCheck(key, parts) for key, parts in sorted(parts.items())}

    def run(self) -> list[Violation]:
        for check in self.lists.values():
            self.violations += check.run()
        self.find_first_shown()
        self.check_atomicity()
        crowded = list(self.check_inside())
        named = {number for violation in self.violations for number in violation.ops}
        clean = [txn for txn in self.txns if txn.happened and txn.op.number not in named]
        explained = self.check_cycles(clean)
        for violation in crowded:
            if explained.isdisjoint(violation.ops):
                self.violations.append(violation)
        return bounded(self.violations, unlimited=COUNTED)

    def split(self, op: Op) -> Txn | None:
        """Split the transaction `op` into one operation per command. If its commands are malformed, report a
        violation and return None."""
        findings = Findings(op.key)
        commands = op.argument if isinstance(op.argument, list | tuple) else ()
        sound = op.command == "TXN" and all(
            isinstance(one, list | tuple)
            and len(one) == 3
            and one[0] in ("RPUSH", "LRANGE")
            and isinstance(one[1], str)
            for one in commands
        )
        result, replies = op.result, [None] * len(commands)
        if not sound or not commands:
            findings.invalid_command(op)
        elif op.result is Result.OK:
            if isinstance(op.reply, list | tuple) and len(op.reply) == len(commands):
                replies = list(op.reply)
            else:
                findings.invalid_reply(op)
                result = Result.DOUBT
        self.violations += findings.violations
        if not sound or not commands:
            return None
        parts = [
            Op(
                op.number,
                op.client,
                op.workload,
                command,
                key,
                argument,
                op.began_us,
                op.ended_us,
                result,
                reply,
                op.final,
            )
            for (command, key, argument), reply in zip(commands, replies, strict=True)
        ]
        return Txn(op, parts)

    def find_first_shown(self) -> None:
        ends: dict[str, tuple[list[int], list[int]]] = {}
        for key, check in self.lists.items():
            reads = sorted((read for read in check.reads if read.agrees), key=lambda read: len(read.values))
            firsts: list[int] = []  # firsts[i]: when the first of reads[i:] had ended
            for read in reversed(reads):
                firsts.append(min(read.op.ended_us, firsts[-1] if firsts else NEVER_US))
            ends[key] = [len(read.values) for read in reads], firsts[::-1]
        for txn in self.txns:
            for part in txn.parts:
                place = self.place(part)
                lengths, firsts = ends[part.key]
                if place is not None and place <= len(self.lists[part.key].list):
                    txn.shown_us = min(txn.shown_us, firsts[bisect_left(lengths, place)])

    def place(self, part: Op) -> int | None:
        """Return the list position of the value that the RPUSH `part` appended. Returns None for other
        commands, or if the position is unknown."""
        if part.command != "RPUSH" or not isinstance(part.argument, str):
            return None
        return self.lists[part.key].position(part.argument)

    def check_atomicity(self) -> None:
        """Check that each transaction with an unknown outcome applied either all of its pushes or none.

        Acknowledged transactions are skipped, because their missing pushes are reported as lost writes.
        """
        finals = {txn.op.number: txn for txn in self.txns if txn.op.final}
        shows: dict[int, dict[str, set[object]]] = {}
        for key, check in self.lists.items():
            for read in check.reads:
                if read.op.number in finals:
                    shows.setdefault(read.op.number, {}).setdefault(key, set()).update(read.values)
        for txn in self.txns:
            if txn.op.result is not Result.DOUBT:
                continue
            pushes = [part for part in txn.parts if part.command == "RPUSH"]
            for number, there in shows.items():
                seen = [part for part in pushes if part.argument in there.get(part.key, ())]
                cut = [part for part in pushes if part.argument not in there.get(part.key, (part.argument,))]
                if cut and (seen or txn.shown_us < finals[number].op.began_us):
                    details = ", ".join(f"{shown(part.argument)} on {part.key}" for part in cut)
                    text = f"of #{txn.op.number} {len(seen)} pushes are in final #{number} but not {details}"
                    findings = Findings(cut[0].key)
                    findings.add(ORDER, text, txn.op, finals[number].op)
                    self.violations += findings.violations
                    break

    def check_inside(self) -> Iterator[Violation]:
        """Check transaction isolation: during a transaction, only its own pushes may change a list's length.

        Yields a violation for each list that was too long, and leaves it to the caller to report it or the
        dependency cycle behind it. A violation for a list that was too short is added directly to
        `self.violations`.
        """
        for txn in self.txns:
            lengths: dict[str, int] = {}  # key -> its length as this transaction must see it
            for part in txn.parts:
                length = self.length_after(part)
                before = lengths.get(part.key)
                if length is None:
                    lengths.pop(part.key, None)
                    continue
                lengths[part.key] = length
                expected = length if before is None else before + (part.command == "RPUSH")
                if length != expected:
                    text = (
                        f"inside #{txn.op.number} the length of {part.key} is {length} instead of {expected}"
                    )
                    violation = Violation(ORDER, part.key, text, (txn.op.number,))
                    if length > expected:
                        yield violation
                    else:
                        self.violations.append(violation)

    def length_after(self, part: Op) -> int | None:
        if part.command == "RPUSH":
            return self.place(part)
        if part.result is Result.OK and isinstance(part.reply, list | tuple):
            return len(part.reply)
        return None

    def check_cycles(self, clean: list[Txn]) -> set[int]:
        """Report dependency cycles, which show that the transactions are not strictly serializable.

        Only the transactions in `clean` are considered. One cycle is reported for each strongly connected
        component of their dependency graph. Returns the operation numbers of all transactions in those
        components.
        """
        ops = [txn.op for txn in clean]
        graph = Graph(ops)
        graph.add_time()
        for key, check in self.lists.items():
            graph.add_key(key, check)
        explained: set[int] = set()
        for component in components(graph.edges)[:KIND_MAX]:
            explained.update(ops[node].number for node in component if node < len(ops))
            cycle = shortest_cycle(graph.edges, component, len(ops))
            path = "".join(f"#{ops[node].number} -{meaning}-> " for node, meaning in cycle)
            numbers = tuple(ops[node].number for node, _ in cycle)
            key = ops[cycle[0][0]].key
            self.violations.append(Violation(CYCLE, key, f"{path}#{numbers[0]}", numbers))
        return explained
