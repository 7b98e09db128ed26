"""The dependency graph of transactions (transactions.py explains its edges).

Besides one node per transaction, the graph has auxiliary nodes that only carry ordering. For real time there
is one per end time: a transaction points to the node of its end, each such node points to the next, and the
last one before a transaction's start points to that transaction. So n operations need O(n) edges instead of
n². Each key has one node for the end of its known prefix: transactions that read the whole prefix precede it,
and pushes with an unknown position follow it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import pairwise

from azimuth.cluster.scenario.checkers.lists import ListCheck
from azimuth.cluster.scenario.workloads.history import Op, Result


class Graph:
    """The dependency graph of a history's transactions. An edge means that one transaction must precede
    another.

    The lowest-numbered nodes are the transactions. The other nodes are auxiliary and only reduce the number
    of edges.
    """

    def __init__(self, ops: Sequence[Op]) -> None:
        self.ops = ops
        self.nodes = {op.number: node for node, op in enumerate(ops)}
        self.edges: list[list[tuple[int, str]]] = [[] for _ in ops]

    def add_node(self) -> int:
        self.edges.append([])
        return len(self.edges) - 1

    def add_edge(self, one: int, other: int, meaning: str) -> None:
        if one != other:
            self.edges[one].append((other, meaning))

    def add_time(self) -> None:
        ends = sorted({op.ended_us for op in self.ops if op.result is Result.OK})
        first = len(self.edges)
        for at in range(len(ends)):
            self.add_node()
            if at:
                self.add_edge(first + at - 1, first + at, "time")
        for node, op in enumerate(self.ops):
            if op.result is Result.OK:
                self.add_edge(node, first + bisect_left(ends, op.ended_us), "time")
            ended = bisect_left(ends, op.began_us)
            if ended:
                self.add_edge(first + ended - 1, node, "time")

    def add_key(self, key: str, check: ListCheck) -> None:
        """Add the write-write, write-read and read-write dependencies between the transactions that use the
        list `key`.

        Pushes of transactions that are not in the graph are skipped.
        """
        known: list[tuple[int, int]] = []  # (position, node)
        unplaced: list[int] = []
        for value, op in check.pushes.items():
            node, place = self.nodes.get(op.number), check.position(value)
            if node is not None and place is not None:
                known.append((place, node))
            elif node is not None:
                unplaced.append(node)
        known.sort()
        for (_, one), (_, other) in pairwise(known):
            self.add_edge(one, other, f"ww {key}")
        reads = [
            (len(read.values), self.nodes[read.op.number])
            for read in check.reads
            if read.agrees and read.op.number in self.nodes
        ]
        places = [place for place, _ in known]
        for length, reader in reads:
            at = bisect_right(places, length)
            if at:
                self.add_edge(known[at - 1][1], reader, f"wr {key}")
            if at < len(known):
                self.add_edge(reader, known[at][1], f"rw {key}")
        if unplaced:
            self.add_unplaced(key, check, known, reads, unplaced)

    def add_unplaced(
        self,
        key: str,
        check: ListCheck,
        known: list[tuple[int, int]],
        reads: list[tuple[int, int]],
        unplaced: list[int],
    ) -> None:
        """Add dependency edges for transactions that pushed to the list `key` at an unknown position.

        `unplaced` holds these transactions. Their values can only lie after the part of the list whose order
        is known. They therefore depend on the transactions that wrote that part or read all of it.

        `known` holds a (list position, transaction) pair for each push with a known position. `reads` holds a
        (list length, transaction) pair for each read.
        """
        taken = {check.position(value) for value in check.pushes}
        filled = len(check.list)
        while filled + 1 in taken:
            filled += 1
        end = self.add_node()
        last = max(((place, node) for place, node in known if place <= filled), default=(0, end))
        if last[1] not in unplaced:
            self.add_edge(last[1], end, f"ww {key}")
        for length, reader in reads:
            if length >= last[0]:
                self.add_edge(reader, end, f"rw {key}")
        for node in unplaced:
            self.add_edge(end, node, f"rw {key}")
