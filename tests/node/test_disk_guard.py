"""Tests of the refusal of writes while the disks of a shard's members are full."""

from types import SimpleNamespace

import hiredis
import pytest

from azimuth.cluster.node.disk_guard import REPORT_VALID_US, blocking_members
from azimuth.cluster.node.settlement import recorder
from azimuth.cluster.shard.snapshot.manager import DiskSpace
from tests.node.plain_world import SECOND, PlainWorld
from tests.support.node_world import World, text

pytestmark = pytest.mark.nightly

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


def plain_shard():
    """Return a world with one plain shard, its primary, its followers, and a client of a follower."""
    world = PlainWorld()
    world.primary()
    world.converge()
    primary = world.primary()
    followers = [member for member in world.members.values() if member is not primary]
    return world, primary, followers, world.client(followers[0])


def report_full_disks(primary, followers):
    for follower in followers:
        primary.node.disk_guard.on_message(follower.id, b"full")


def send_pipeline(client, *commands):
    client.replies.clear()
    client.connection.receive(b"".join(map(hiredis.pack_command, commands)))


def test_recorded_replies_count_as_growth_of_the_log(monkeypatch):
    """A forwarded command that may write has its reply logged, even if it changes nothing."""
    monkeypatch.setattr(recorder, "IDLE_RECORDS_BYTES_MAX", 100)
    world, primary, followers, client = plain_shard()
    node = primary.node

    def refusal():
        with monkeypatch.context() as patch:  # these nodes take no snapshots
            patch.setattr(node, "snapshots", SimpleNamespace(script_bytes_max=100))
            report_full_disks(primary, followers)
        return node.disk_guard.refusal

    assert refusal().reason and not refusal().includes_scripts
    offset = node.replica.stream.offset
    for _ in range(10):
        assert client.call("LPOP", "empty") is None
    world.run(SECOND)
    assert refusal().includes_scripts and node.replica.stream.offset == offset


def test_reads_behind_a_refused_write_are_answered_and_not_logged():
    world, primary, followers, client = plain_shard()
    value, stream = bytes(100_000), primary.node.replica.stream
    client.call("SET", "large", value)
    report_full_disks(primary, followers)
    world.run(1_000)
    before = stream.payload_bytes
    send_pipeline(client, ("INCR", "count"), ("GET", "large"), ("GET", "large"))
    world.run(SECOND)
    assert text(client.replies[0]).startswith("OOM ") and client.replies[1:] == [value, value]
    assert stream.payload_bytes == before


@pytest.mark.parametrize("moment_us", [0, 200, 700, 1_400, 2_200, 3_000, 6_000])
def test_deletions_around_a_read_run_at_most_once_if_the_primary_crashes_on_full_disks(moment_us):
    world, primary, followers, client = plain_shard()
    client.call("RPUSH", "list", "a", "b", "c", "d")
    report_full_disks(primary, followers)
    world.run(1_000)
    send_pipeline(client, ("LPOP", "list"), ("LLEN", "list"), ("LPOP", "list"))
    world.run(moment_us)
    world.crash(primary.id)
    world.run_until(lambda: len(client.replies) == 3 or client.closed)
    first, length, second = client.replies
    assert (first, second) == (b"a", b"b") and not client.closed
    # Full disks record no read's reply, and a read that is repeated would see the second deletion.
    assert length == 3 or text(length).startswith("REFUSED ")
    assert world.client(world.primary()).call("LRANGE", "list", 0, -1) == [b"c", b"d"]
