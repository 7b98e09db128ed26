"""Placement by region: new shards, replica changes, the check and its advice, and cluster.toml."""

from dataclasses import replace
from itertools import product

import pytest

from azimuth.cluster.az.balance import better_place
from azimuth.cluster.az.regions import Region, Regions
from azimuth.cluster.az.replicas import check_plan, plan_replicas
from azimuth.cluster.az.topology import check_placement, plan_topology
from azimuth.cluster.control.local.status import describe_risks
from azimuth.cluster.control.local.up import UpOptions, check_agrees, plan
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.config import ROUND_TRIP_MS_MAX, RaftConfig
from azimuth.cluster.system.config import ClusterConfig, Limits, check_runnable, load, render


def regions_of(*sizes, preferred=""):
    names = ("east", "west", "north", "south")
    each = (
        Region(name, tuple(f"{name}-{n + 1}" for n in range(size)))
        for name, size in zip(names, sizes, strict=False)
    )
    return Regions(tuple(each), preferred)


def planned(regions, replicas=3, shards=2):
    return plan_topology(
        name="t", cluster_id="t", shards=shards, replicas=replicas, azs=regions.azs, host="127.0.0.1",
        base_port=7001, regions=regions,
    )  # fmt: skip


def survives(members, regions):
    """The reference: without any one region, a majority and an engine are left."""
    rests = [[member for member in members if member.az not in region.azs] for region in regions.each]
    return all(2 * len(rest) > len(members) and any(not it.journal_only for it in rest) for rest in rests)


def layout(shard):
    return [node.az + "*" * node.journal_only for node in shard.nodes]


def test_two_large_regions_get_the_engines_and_the_small_one_a_journal_only_node():
    first, second = planned(regions_of(2, 2, 1, preferred="west")).shards
    assert layout(first) == ["west-1", "west-2", "east-1", "east-2", "north-1*"]
    assert layout(second) == ["west-2", "west-1", "east-2", "east-1", "north-1*"]


def test_without_a_preferred_region_first_primaries_are_spread_over_the_zones_with_engines():
    topology = planned(regions_of(2, 2, 1), shards=4)
    assert [shard.nodes[0].az for shard in topology.shards] == ["east-1", "east-2", "west-1", "west-2"]


@pytest.mark.parametrize("sizes", [(1, 1, 1), (2, 2, 1), (1, 3, 2), (3, 3, 3), (1, 1, 1, 1), (4, 1, 1, 2)])
def test_every_planned_shard_survives_the_loss_of_each_region(sizes):
    for replicas, preferred in product(range(1, 6), ("", "east", "north")):
        regions = regions_of(*sizes, preferred=preferred)
        topology = planned(regions, replicas, shards=5)
        assert check_placement(topology) == []
        for shard in topology.shards:
            assert survives(shard.nodes, regions)
            assert not preferred or regions.is_preferred(shard.nodes[0].az)


@pytest.mark.process
@pytest.mark.parametrize(
    ("sizes", "replicas", "advice"),
    [
        ((3,), 2, "add zones in two more regions"),
        ((2, 2), 3, "only 2 of its 5 voters are left, no majority; add a zone in a third region"),
        ((1, 1, 1), 0, "no node with an engine is left; add a replica in west or north"),
    ],
)
def test_unsafe_placement_is_refused_with_what_to_add(sizes, replicas, advice, tmp_path):
    regions = regions_of(*sizes)
    with pytest.raises(ConfigError, match=f"shard 0001: without region east .*{advice}"):
        plan(UpOptions(regions=regions.each, replicas=replicas))
    with pytest.raises(ConfigError, match=advice):
        check_runnable(ClusterConfig(planned(regions, replicas)), tmp_path, "0001-001")


def test_a_majority_in_one_region_is_found_although_no_zone_has_one():
    topology = planned(regions_of(3, 1, 1), replicas=4, shards=1)
    nodes = [replace(node, az=az) for node, az in zip(topology.nodes, topology.azs, strict=True)]
    assert check_placement(topology.with_nodes("0001", nodes)) == [
        "shard 0001: without region east only 2 of its 5 voters are left, no majority; "
        "add 2 more voters in west or north"
    ]


@pytest.mark.parametrize("sizes", [(1, 1, 1), (2, 2, 1), (3, 1, 1), (2, 2, 2)])
def test_a_replica_change_is_refused_exactly_if_the_shard_would_not_survive_a_region(sizes):
    regions = regions_of(*sizes, preferred="east")
    for replicas, by, az in product(range(1, 5), (1, -1), (None, *regions.azs)):
        nodes = planned(regions, replicas).shards[0].nodes
        if by < 0 and az is not None and not any(n.az == az and not n.journal_only for n in nodes[1:]):
            continue
        change = plan_replicas(nodes, regions.azs, by, primary=nodes[0].id, az=az, regions=regions)
        after = [*(node for node in nodes if node not in change.goes), *change.comes]
        if survives(after, regions):
            check_plan(nodes, change, regions)
        else:
            assert by < 0 or az is not None, "the default place of a new replica is always safe"
            with pytest.raises(ConfigError, match=r"would not survive the loss of region .*replica add 0001"):
                check_plan(nodes, change, regions)


def test_removing_a_replica_of_2_2_1_names_the_zone_that_needs_one_first():
    regions = regions_of(2, 2, 1)
    nodes = planned(regions).shards[0].nodes
    change = plan_replicas(nodes, regions.azs, -1, primary=nodes[0].id, regions=regions)
    with pytest.raises(ConfigError, match="`azimuth replica add 0001 --az north-1`"):
        check_plan(nodes, change, regions)


def test_primaries_move_into_the_preferred_region_and_never_out_of_it():
    topology = planned(regions_of(2, 2, 1, preferred="east"), shards=4)
    engines = {node.id for node in topology.nodes if not node.journal_only}
    primaries = {shard.id: shard.nodes[2].id for shard in topology.shards}
    for shard in topology.shards:
        primaries[shard.id] = better_place(topology, shard.id, primaries, engines)
    assert sorted(topology.node(node).az for node in primaries.values()) == ["east-1"] * 2 + ["east-2"] * 2
    assert all(better_place(topology, shard.id, primaries, engines) is None for shard in topology.shards)


def test_status_names_the_regions_that_can_no_longer_be_lost():
    topology = planned(regions_of(2, 2, 1))
    everyone = {node.id for node in topology.nodes}
    assert describe_risks(topology, everyone) == []
    assert describe_risks(topology, everyone - {node.id for node in topology.nodes_in_region("north")}) == [
        f"would not survive the loss of region {region}: shard 0001, 0002: only 2 of its 5 voters are left, "
        "no majority; bring back its nodes in north"
        for region in ("east", "west")
    ]
    misplaced = planned(regions_of(2, 2))
    assert "add a zone in a third region" in describe_risks(misplaced, everyone)[0]


# -- cluster.toml ------------------------------------------------------------------------------------------

CONFIG = ClusterConfig(
    planned(regions_of(2, 2, 1, preferred="east")),
    RaftConfig.for_round_trip(70),
    limits=Limits.for_round_trip(70),
)


def edited(tmp_path, old="", new=""):
    text = render(CONFIG)
    assert old in text
    (tmp_path / "cluster.toml").write_text(text.replace(old, new, 1))
    return load(tmp_path / "cluster.toml")


def test_regions_are_saved_and_timeouts_follow_an_edited_round_trip(tmp_path):
    assert edited(tmp_path) == CONFIG
    farther = edited(tmp_path, "round_trip_ms = 70", "round_trip_ms = 200")
    assert (farther.raft, farther.limits) == (RaftConfig.for_round_trip(200), Limits.for_round_trip(200))


def test_a_file_without_regions_has_no_key_that_older_versions_refuse():
    text = render(ClusterConfig(replace(CONFIG.topology, regions=Regions())))
    assert "region" not in text and "round_trip" not in text


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ('preferred_region = "east"', 'preferred_region = "East"', "'East' is not a region; there are east,"),
        ('north = [\n    "north-1",\n]', "", "zone north-1 is in no region"),
        ('north = [\n    "north-1",', 'north = ["north-1", "east-1",', "zone east-1 is listed twice"),
        ('north = [\n    "north-1",', 'north = ["north-1", "moon",', "zone 'moon' is not one of"),
        ("north = [", '"a b" = [', "'a b' must be letters"),
        ("round_trip_ms = 70", "round_trip_ms = 401", "must be from 0 to 400"),
        ("round_trip_ms = 70", "round_trip_ms = 70\nlease_ms = 110", "too short for round_trip_ms = 70"),
    ],
)
def test_a_mistake_about_regions_names_the_file_and_line(tmp_path, old, new, error):
    with pytest.raises(ConfigError, match=rf"cluster\.toml:\d+: .*{error}"):
        edited(tmp_path, old, new)


def test_up_refuses_other_regions_for_an_existing_cluster():
    check_agrees(CONFIG, UpOptions(regions=CONFIG.topology.regions.each[::-1], round_trip_ms=70))
    with pytest.raises(ConfigError, match="this cluster has --round-trip-ms 70, not 5"):
        check_agrees(CONFIG, UpOptions(round_trip_ms=5))
    with pytest.raises(ConfigError, match="this cluster has --region east="):
        check_agrees(CONFIG, UpOptions(regions=regions_of(1, 1, 1).each))


def test_derived_timeouts_are_valid_and_fixed():
    """Nodes of different versions must derive the same lease and election timeout."""
    assert RaftConfig.for_round_trip(0) == RaftConfig()
    for ms in range(ROUND_TRIP_MS_MAX + 1):
        raft = RaftConfig.for_round_trip(ms)
        assert (raft.election_timeout_min_ms, raft.lease_ms) == (150 + 4 * ms, 110 + 3 * ms)
