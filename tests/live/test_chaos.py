"""Tests that generated chaos scenarios are valid, repeatable and varied."""

import pytest

from azimuth.cluster.live.chaos import KINDS, NO_NETNS, draw_chaos
from azimuth.cluster.live.harness.cluster import fault_tools_for
from azimuth.cluster.scenario.schema import ACTIONS


def test_same_seed_gives_the_same_scenario_and_another_seed_differs() -> None:
    assert draw_chaos(7, 60_000) == draw_chaos(7, 60_000)
    assert draw_chaos(7, 60_000).steps != draw_chaos(8, 60_000).steps


def test_every_kind_of_fault_is_generated() -> None:
    drawn = {step.action for seed in range(10) for step in draw_chaos(seed, 600_000).steps}
    assert drawn == set(KINDS)


@pytest.mark.parametrize("netns", [False, True])
def test_generated_steps_are_valid_and_heal_before_the_end(netns: bool) -> None:
    for seed in range(20):
        scenario = draw_chaos(seed, 120_000, netns=netns)
        fault_tools_for(scenario, durability="journal", netns=netns)
        for step in scenario.steps:
            spec = ACTIONS[step.action]
            assert step.target is not None and step.target.kind in spec.targets
            assert step.for_ms is None or spec.undo is not None
            lasting = step.action not in ("clock_jump", "engine_kill", "transfer")
            assert bool(step.lasts_ms) == lasting, step
            assert step.trigger.at_ms is not None and step.trigger.at_ms + step.lasts_ms < 120_000
        if netns:
            assert not NO_NETNS & {step.action for step in scenario.steps}


def test_disks_are_lost_in_one_zone_only() -> None:
    for seed in range(10):
        targets = {step.target for step in draw_chaos(seed, 600_000).steps if step.action == "lose_disk"}
        assert [target.kind for target in targets] == ["az"]


def test_four_consecutive_seeds_cover_users_tls_and_plain_clusters() -> None:
    setups = [draw_chaos(seed, 60_000).setup for seed in range(5, 9)]
    for feature in ("users", "tls", "plain"):
        assert {getattr(setup, feature) for setup in setups} == {False, True}


def test_steps_name_only_shards_that_the_cluster_has() -> None:
    for seed in range(4):
        scenario = draw_chaos(seed, 600_000)
        named = {step.target.name for step in scenario.steps if step.target.name.isdecimal()}
        assert named == {shard.id for shard in scenario.cluster.topology().shards}
