"""The claims of the commands that take nodes out of service: drains of zones, and restarts of single nodes.

All claims are the value of one setting, so the first shard's log orders them. operations/maintenance.py takes
and releases them. Nodes and commands count a claimed node as down, even while it runs.
"""

import json
from collections.abc import Iterable
from typing import Final, NamedTuple

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.node.setting_names import MAINTENANCE
from azimuth.cluster.shard.settings import Values

POD_PREFIX: Final = "pod "  # begins the owner of a rollout on Kubernetes


class Claim(NamedTuple):
    """One command's permission to stop the nodes of a zone, or one node."""

    az: str
    node: str  # "" for the whole zone
    owner: str  # the host and the directory of the command, or its pod; "" once a drain has ended

    def covers(self, node: NodeSpec) -> bool:
        return node.id == self.node if self.node else node.az == self.az


def read_claims(values: Values) -> list[Claim]:
    """Return the claims in the settings `values`. A malformed value has none, so that it stops no node."""
    try:
        return [Claim(*map(str, fields)) for fields in json.loads(values.get(MAINTENANCE, "[]"))]
    except ValueError, TypeError:
        return []


def encode_claims(claims: Iterable[Claim]) -> str | None:
    """Return the value of the setting for `claims`, which is None if there are none."""
    return json.dumps(ordered) if (ordered := sorted(set(claims))) else None


def drained_zones(values: Values) -> set[str]:
    """Return the zones that must get no primary according to the settings `values`."""
    return {claim.az for claim in read_claims(values) if not claim.node}
