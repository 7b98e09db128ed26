"""`upgrade` and `az undrain` do not wait for ever for a supervised node, even while clients write."""

from itertools import chain, count, repeat
from unittest.mock import Mock

import pytest

from azimuth.cluster.errors import LaunchError
from azimuth.cluster.operations import drain
from azimuth.cluster.shard.routing.members import members_of
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status
from tests.support.topologies import make_topology

TOPOLOGY = make_topology(shards=1)


def await_second_node(fields_at, running=list, also=(), paused=set, electable=("0001",), **primary_fields):
    """Wait for node 0001-002, and those in `also`, while the primary's offset grows. `fields_at(offset)`
    returns that node's status fields, or None if it does not answer. Returns the primary's last offset."""
    offsets, clock = count(100), SleepClock()

    def statuses(nodes):
        offset = next(offsets)
        assert offset < 200, "it keeps waiting"
        clock.sleep(10)
        primary = {"serving": "primary", "commit_offset": offset, "applied_offset": offset} | primary_fields
        fields = {"0001-001": primary, "0001-002": fields_at(offset)}
        return {
            node: node_status(cluster_id=TOPOLOGY.cluster_id, node=node, shard="0001", **it)
            for node, it in fields.items()
            if it
        }

    platform = Mock(topology=TOPOLOGY, clock=clock, running=running, paused=paused)
    platform.electable_shards.return_value = electable
    drain.await_caught_up(platform, Mock(statuses=statuses), ["0001-002", *also], lambda text: None)
    return next(offsets) - 1


@pytest.mark.parametrize(
    ("fields", "message"),
    [(None, "no answer from 0001-002"), ({"serving": "rebuilding"}, "0001-002 to catch up")],
)
def test_writes_on_the_primary_are_not_progress_of_the_awaited_node(fields, message):
    with pytest.raises(LaunchError, match=message):
        await_second_node(lambda offset: fields)


def test_writes_on_a_node_that_has_caught_up_are_not_progress_of_another():
    with pytest.raises(LaunchError, match="0001-002 to catch up"):
        await_second_node(lambda offset: {"serving": "rebuilding"}, also=["0001-001"])


def test_growing_log_is_not_progress_of_a_stuck_engine():
    with pytest.raises(LaunchError, match="0001-002 to catch up"):
        await_second_node(lambda offset: {"serving": "rebuilding", "commit_offset": offset})


def test_download_of_a_snapshot_is_progress():
    def fields_at(offset):
        applied = offset if offset == 190 else 0
        return {"serving": "replica", "counters": {"installing_bytes": offset}, "applied_offset": applied}

    assert await_second_node(fields_at) == 190


@pytest.mark.parametrize("counter", ["installing_bytes", "engine_loaded_bytes"])
def test_download_or_load_that_keeps_starting_over_is_not_progress(counter):
    with pytest.raises(LaunchError, match="0001-002 to catch up"):
        await_second_node(lambda offset: {"serving": "rebuilding", "counters": {counter: offset % 5}})


def test_load_of_a_newer_snapshot_is_progress_from_its_first_byte():
    def fields_at(offset):
        if offset == 190:
            return {"serving": "replica", "applied_offset": offset}
        applied, loaded = (10, 1_000_000) if offset < 105 else (20, offset)
        counters = {"engine_loaded_bytes": loaded}
        return {"serving": "rebuilding", "applied_offset": applied, "counters": counters}

    assert await_second_node(fields_at) == 190


@pytest.mark.parametrize(("is_removed", "shard"), [(False, "0001"), (True, "0002")])
def test_node_that_another_command_has_removed_is_not_made_primary(monkeypatch, is_removed, shard):
    topology = make_topology(shards=3)
    zones = sorted({node.az for node in topology.nodes})
    first, second = ({node.shard: node.id for node in topology.nodes if node.az == az} for az in zones[:2])
    empty_zone = {node.shard: node.id for node in topology.nodes if node.az == zones[2]}
    primaries = first | {"0003": second["0003"]}
    gone = empty_zone["0001"] if is_removed else None

    def status_of(node):
        fields = {"serving": "replica"}
        if primaries[node.shard] == node.id:
            voters = [it.id for it in topology.shard(node.shard).nodes if it.id != gone]
            fields = {
                "serving": "primary",
                "raft_role": "leader",
                "voters": voters,
                "members_committed": True,
            }
            fields["members"] = members_of(topology.shard(node.shard).nodes).encode()
        return node_status(cluster_id=topology.cluster_id, node=node.id, shard=node.shard, **fields)

    monkeypatch.setattr(drain, "effective_topology", lambda platform: topology)
    monkeypatch.setattr(
        drain, "fail_over", lambda platform, admin, it, _, to: primaries.update({it: to}) or to
    )
    admin = Mock(statuses=lambda nodes: {node.id: status_of(node) for node in topology.nodes})
    assert drain.spread_primaries(Mock(), admin, lambda text: None) == [empty_zone[shard]]


def test_node_that_another_command_has_removed_is_not_awaited():
    def await_without_second_voter(*, is_committed):
        return await_second_node(
            lambda offset: {"serving": "rebuilding"},
            raft_role="leader",
            voters=["0001-001", "0001-003"],
            members=members_of(TOPOLOGY.shards[0].nodes).encode(),
            members_committed=is_committed,
        )

    assert await_without_second_voter(is_committed=True) == 100
    with pytest.raises(LaunchError, match="0001-002 to catch up"):
        await_without_second_voter(is_committed=False)


def test_wait_ends_at_the_offset_that_was_committed_when_it_began():
    assert await_second_node(lambda offset: {"serving": "replica", "applied_offset": offset - 80}) == 180


def test_exit_of_the_awaited_node_ends_the_wait():
    with pytest.raises(LaunchError, match="node 0001-002 ended"):
        await_second_node(lambda offset: None, running=Mock(side_effect=[["0001-002"], []]))


def test_paused_node_counts_as_silent():
    with pytest.raises(LaunchError, match="no answer from 0001-002"):
        await_second_node(lambda offset: None, running=lambda: ["0001-002"], paused=lambda: {"0001-002"})


def test_exit_of_a_removed_node_does_not_end_the_wait_for_another():
    running = Mock(side_effect=chain([["0001-002", "0001-003"]], repeat(["0001-002"])))
    last_offset = await_second_node(
        lambda offset: {"serving": "replica", "applied_offset": offset - 5},
        running=running,
        also=["0001-003"],
        raft_role="leader",
        voters=["0001-001", "0001-002"],
        members_committed=True,
        members=members_of(TOPOLOGY.shards[0].nodes).encode(),
    )
    assert last_offset == 105


@pytest.mark.parametrize(
    ("electable", "message"), [([], "no answer from 0001-003:"), (["0001"], "0001-002 to catch up")]
)
def test_missing_member_is_named_only_if_the_shard_cannot_elect_a_primary(electable, message):
    with pytest.raises(LaunchError, match=message):
        await_second_node(lambda offset: {"serving": "replica"}, electable=electable, serving="replica")
