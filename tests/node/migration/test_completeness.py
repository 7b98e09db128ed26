"""The mark of incomplete data, on every member and in the record that a snapshot holds."""

import pytest

from azimuth.cluster.migration.completeness import AFTER_RESHARDING, incomplete_reason_of
from tests.node.migration.sources import HALVES, HIGH, LOW, FollowingWorld

pytestmark = pytest.mark.nightly


def reason(world):
    """Return the reason on which all members and their encoded records agree."""
    world.run(300_000)
    nodes = [member.node for member in world.members.values()]
    found = {node.migration.incomplete_reason for node in nodes}
    found |= {incomplete_reason_of(node.migration.encoded, node.moves.owned()) for node in nodes}
    assert len(found) == 1, found
    return found.pop()


def test_data_are_incomplete_until_every_source_is_copied_but_not_while_a_new_copy_arrives():
    world = FollowingWorld(HALVES)
    assert reason(world) == ""
    world.follow().link(0).copy(LOW)
    assert reason(world) == "the copy of high is incomplete"
    world.link(1).copy(HIGH)
    assert reason(world) == ""
    world.link(0).events.on_broken("closed")
    world.link(0).begin_copy([LOW], offset=5_000)
    assert reason(world) == ""


def test_mark_outlasts_a_cancel_and_a_failover_until_the_data_are_accepted():
    world = FollowingWorld(HALVES).follow()
    world.link(0).copy(LOW)
    assert reason(world) == "the copy of high is incomplete"
    assert "still follows" in world.ask("accept_incomplete", "first")
    assert world.ask("cancel", "first") == ""
    world.fail_over()
    assert reason(world) == "the copy of high is incomplete"
    assert world.ask("accept_incomplete", "first") == ""
    assert reason(world) == ""


def test_restore_marks_a_shard_that_follows_no_source():
    world = FollowingWorld()
    assert world.ask("mark_incomplete", "restore", "the backup was marked") == ""
    assert reason(world) == "the backup was marked"
    world.follow().link().copy("k")
    assert reason(world) == ""
    assert "still follows" in world.ask("mark_incomplete", "restore", "the backup was marked")


def test_discarded_data_leave_no_mark():
    world = FollowingWorld(HALVES).follow()
    world.link(0).copy(LOW)
    assert world.ask("cancel", "first", discard=True) == ""
    assert reason(world) == ""


def test_only_a_stop_by_resharding_marks_the_data():
    world = FollowingWorld().follow()
    world.link().copy("k")
    assert reason(world) == ""
    world.link().events.on_failed("a key cannot be read")
    assert reason(world) == ""
    assert world.ask("start", world.definition) == ""
    world.link().events.on_failed(f"slots have moved: {AFTER_RESHARDING}")
    assert "resharded" in reason(world)
    assert world.ask("promote", "first", 1_000_000, force=True) == ""
    assert "resharded" in reason(world)
