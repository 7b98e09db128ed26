"""Tests of the refusal of writes while the disks of a shard's members are full."""

import pytest

from azimuth.cluster.node.disk_guard import REPORT_VALID_US, blocking_members
from azimuth.cluster.shard.snapshot.manager import DiskSpace
from tests.support.node_world import World, text

STATES = {"A": DiskSpace.AMPLE, "L": DiskSpace.LOW, "F": DiskSpace.FULL}


@pytest.mark.parametrize(
    ("members", "blocking"),
    [
        ("AAA", ""), ("LLL", ""), ("LL-", ""),
        ("FAA", ""), ("AAAFF", ""),  # a minority's fault does not stop the shard
        ("FLL", "0"), ("FAL", "0"), ("AFF", "12"), ("FFF", "012"), ("AF-", "1"), ("F", "0"), ("AF", "1"),
    ],
)  # fmt: skip
def test_full_disk_blocks_writes_unless_a_majority_has_ample_space(members, blocking):
    """A letter is the state of one voter's disk, and "-" is a voter that does not answer."""
    spaces = {str(number): STATES[letter] for number, letter in enumerate(members) if letter != "-"}
    assert blocking_members(spaces, [str(number) for number in range(len(members))]) == list(blocking)


def test_learners_do_not_count_and_a_majority_needs_an_engine():
    spaces = {"0": DiskSpace.FULL, "1": DiskSpace.AMPLE, "2": DiskSpace.AMPLE}
    assert blocking_members(spaces, ["1"]) == []
    assert blocking_members(spaces, ["0", "1", "2"], journal_only=["1", "2"]) == ["0"]


def test_primary_refuses_additions_while_its_followers_report_full_disks():
    world = World()
    primary = world.primary()
    client, guard = world.client(primary), primary.node.disk_guard
    client.call("SET", "k", "v")
    followers = [node for node in world.members if node != primary.id]
    guard.on_message(followers[0], b"full")
    guard.on_message(followers[1], b"a later state")
    assert guard.refusal.reason == ""

    guard.on_message(followers[1], b"full")
    world.run(1_000)
    for command in (("SET", "k", "w"), ("PUBLISH", "c", "m")):
        reply = text(client.call(*command))
        assert reply.startswith("OOM ") and f"the disk of {', '.join(followers)}" in reply
    assert (client.call("MULTI"), client.call("DEL", "k")) == (b"OK", b"QUEUED")
    assert text(client.call("SET", "k", "w")).startswith("OOM ")
    assert text(client.call("EXEC")).startswith("EXECABORT ")
    assert (client.call("GET", "k"), client.call("DEL", "k")) == (b"v", 1)

    world.run(REPORT_VALID_US)
    guard.on_message(followers[0], b"full")  # the other report has expired
    assert client.call("SET", "k", "w") == b"OK"
