"""The digest check for all workloads: replicas that have applied the same effects hold the same data.

A node reports its applied offset in the shard's effect stream and a digest of its whole data set at that
offset. Equal offsets with different digests are always a violation. At the end of a run, when no client
writes and all replicas have caught up, the offsets must be equal too, or nothing would be compared.
"""

from collections.abc import Mapping

from azimuth.cluster.scenario.workloads.history import DIVERGED, Violation


def check_digests(
    shard: str, digests: Mapping[str, tuple[int, str]], *, at_end: bool = True
) -> list[Violation]:
    """Return a violation for each replication offset at which the replicas of `shard` hold different data.

    `digests` maps each node to its offset and a digest of its data. If `at_end` is true, all nodes must also
    be at the same offset.
    """
    groups: dict[int, dict[str, list[str]]] = {}  # offset -> digest -> nodes
    for node, (offset, digest) in sorted(digests.items()):
        groups.setdefault(offset, {}).setdefault(digest, []).append(node)
    violations: list[Violation] = []
    for offset, holders in sorted(groups.items()):
        if len(holders) > 1:
            details = " but ".join(
                f"{digest} on {', '.join(nodes)}" for digest, nodes in sorted(holders.items())
            )
            violations.append(Violation(DIVERGED, shard, f"at offset {offset}: {details}"))
    if at_end and len(groups) > 1:
        nodes_at = (
            f"{offset} on {', '.join(sorted(node for nodes in holders.values() for node in nodes))}"
            for offset, holders in sorted(groups.items())
        )
        violations.append(
            Violation(DIVERGED, shard, f"applied offsets differ at the end: {'; '.join(nodes_at)}")
        )
    return violations
