"""Which claims of drains and restarts exclude each other."""

from contextlib import nullcontext

import pytest

from azimuth.cluster.node.maintenance_claims import Claim, drained_zones, encode_claims, read_claims
from azimuth.cluster.node.setting_names import MAINTENANCE
from azimuth.cluster.operations.maintenance import ClaimConflict, check_no_conflict
from tests.support.topologies import make_topology

TOPOLOGY = make_topology(shards=2, replicas=2)


def claim(target: str, owner: str) -> Claim:
    node = TOPOLOGY.find(target)
    return Claim(target, "", owner) if node is None else Claim(node.az, node.id, owner)


@pytest.mark.parametrize(
    ("held", "wanted", "is_conflict"),
    [
        ("az-a", "az-b", True),
        ("az-a", "az-a", False),
        ("az-a", "0001-001", False),
        ("az-a", "0001-002", True),
        ("0001-002", "az-a", True),
        ("0001-001", "0001-001", True),
        ("0001-001", "0001-002", True),
        ("0001-001", "0002-002", False),
    ],
)
def test_claims_conflict_if_a_shard_cannot_serve_without_both(held, wanted, is_conflict):
    with pytest.raises(ClaimConflict, match=held) if is_conflict else nullcontext():
        check_no_conflict(TOPOLOGY, claim(wanted, "here"), [claim(held, "there")])


def test_only_the_claim_of_a_whole_zone_drains_it():
    claims = [claim("az-a", "host:/a b"), claim("0001-002", "host:/c")]
    values = {MAINTENANCE: encode_claims(claims)}
    assert read_claims(values) == claims and drained_zones(values) == {"az-a"}
    assert encode_claims([]) is None and read_claims({MAINTENANCE: "[1]"}) == []
