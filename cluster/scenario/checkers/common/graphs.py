"""Find cycles in directed graphs of integer nodes, for the transaction checker.

The algorithms are iterative, because a history of a million operations is a path of a million steps.
"""

from collections import deque
from collections.abc import Sequence

Edges = Sequence[Sequence[tuple[int, str]]]  # for each node: (target, label)


STARTS_MAX = 32  # nodes per component from which to search for the shortest cycle


def components(edges: Edges) -> list[list[int]]:
    """Return the strongly connected components with at least two nodes (Tarjan 1972), all in sorted order."""
    met = [-1] * len(edges)  # discovery time of each node
    low = [0] * len(edges)  # earliest discovery time that a node is known to reach
    unfinished: list[int] = []  # nodes whose component is not known yet
    is_unfinished = bytearray(len(edges))
    found: list[list[int]] = []
    clock = 0
    for root in range(len(edges)):
        path = [(root, 0)] if met[root] < 0 else []  # node, and which of its edges is next
        while path:
            node, at = path.pop()
            if at == 0:
                met[node] = low[node] = clock
                clock += 1
                unfinished.append(node)
                is_unfinished[node] = True
            if at < len(edges[node]):
                path.append((node, at + 1))
                to = edges[node][at][0]
                if met[to] < 0:
                    path.append((to, 0))
                elif is_unfinished[to]:
                    low[node] = min(low[node], met[to])
                continue
            if path:
                parent = path[-1][0]
                low[parent] = min(low[parent], low[node])
            if low[node] == met[node]:
                start = len(unfinished) - 1
                while unfinished[start] != node:
                    start -= 1
                component = unfinished[start:]
                del unfinished[start:]
                for one in component:
                    is_unfinished[one] = False
                if len(component) > 1:
                    found.append(sorted(component))
    return sorted(found)


def shortest_cycle(edges: Edges, component: Sequence[int], real: int) -> list[tuple[int, str]]:
    """Return a short cycle within a strongly connected `component`, as (node, label of its outgoing edge)
    pairs.

    Nodes numbered `real` or higher are auxiliary: they do not count towards the length and are left out of
    the result. The search starts only from the first few nodes of the component, so it can miss a shorter
    cycle that passes through none of them.
    """
    inside = set(component)
    best: list[tuple[int, str]] = []
    for start in [node for node in component if node < real][:STARTS_MAX]:
        cycle = _cycle_from(edges, inside, real, start)
        if not best or len(cycle) < len(best):
            best = cycle
    return best


def _cycle_from(edges: Edges, inside: set[int], real: int, start: int) -> list[tuple[int, str]]:
    """Return a shortest cycle through `start`, found by breadth-first search with edge costs of 0 and 1."""
    came_from: dict[int, tuple[int, str]] = {}
    cost = {start: 0}
    waiting = deque([start])
    done: set[int] = set()
    while waiting:
        node = waiting.popleft()
        if node in done:
            continue
        done.add(node)
        for to, meaning in edges[node]:
            if to == start:
                return _path_back(came_from, node, meaning, start, real)
            step = int(to < real)
            if to in inside and cost[node] + step < cost.get(to, len(edges) + 1):
                cost[to] = cost[node] + step
                came_from[to] = (node, meaning)
                if step:
                    waiting.append(to)
                else:
                    waiting.appendleft(to)
    return []


def _path_back(
    came_from: dict[int, tuple[int, str]], node: int, meaning: str, start: int, real: int
) -> list[tuple[int, str]]:
    cycle: list[tuple[int, str]] = []
    while True:
        if node < real:
            cycle.append((node, meaning))
        if node == start:
            return cycle[::-1]
        node, meaning = came_from[node]
