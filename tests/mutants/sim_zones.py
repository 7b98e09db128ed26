"""Bugs in the placement of replicas in zones that the simulator must find."""

from tests.mutants import Mutant, regression

MUTANTS = (
    Mutant(
        why="nodes are replaced while their zone as a whole is away",
        file="cluster/az/auto_replace.py",
        old="    return lost.id if any(node not in silent for node in zone) else None",
        new="    return lost.id",
        test=regression(39),
        not_swept="an operator of the simulator replaces nodes, and asks no node",
    ),
    Mutant(
        why="two members of a shard are replaced at a time",
        file="cluster/az/auto_replace.py",
        old="    if len(away) != 1:",
        new="    if not away:",
        test=regression(39),
        not_swept="likewise",
    ),
    Mutant(
        why="primaries move to zones that have as many",
        file="cluster/az/balance.py",
        old="load[best.az] + 2 <= load[now.az]",
        new="load[best.az] <= load[now.az]",
        test=regression(40),
        not_swept="it costs time and no promise",
    ),
    Mutant(
        why="members that only keep the log come to any zone",
        file="cluster/az/replicas.py",
        old="        where = _emptiest_zone(azs, load, regions)",
        new="        where = azs[0]",
        test=regression(41),
        not_swept="the number of replicas stays as it is in a run",
    ),
)
