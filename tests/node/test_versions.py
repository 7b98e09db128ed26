"""The versions of whole nodes, the record of a shard's version, and the envelopes that nodes exchange."""

import json

import pytest

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.front.commands.routes import decode_report
from azimuth.cluster.node.records import LogRecords
from azimuth.cluster.node.stored_formats import NoopRecord, record_in_noop
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.envelope import Envelope, Tag, decode_envelope
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.version import OLDEST_VERSION, VERSION
from tests.support.node_world import Member, World

SECOND = 1_000_000


def started(shards: int = 1) -> tuple[World, Member, Member]:
    world = World(shards=shards)
    leader = world.primary()
    world.converge()
    return world, leader, next(member for member in world.members.values() if member is not leader)


def restart(world: World, member: Member, version: int) -> None:
    world.crash(member.id)
    member.version = version
    world.start(member.id)


def wait_for_shard_version(world: World, version: int) -> None:
    running = [member for member in world.members.values() if member.alive]
    world.run_until(lambda: all(member.node.shard_version.committed == version for member in running))


def test_log_records_the_lowest_version_of_the_members() -> None:
    world, _, follower = started()
    wait_for_shard_version(world, VERSION)
    restart(world, follower, OLDEST_VERSION)
    wait_for_shard_version(world, OLDEST_VERSION)
    restart(world, follower, VERSION + 1)
    wait_for_shard_version(world, VERSION)


@pytest.mark.parametrize("version", [OLDEST_VERSION, VERSION])
def test_restarted_nodes_keep_the_version_of_a_member_that_is_down(version: int) -> None:
    world, _, down = started()
    restart(world, down, version)
    world.run(SECOND)
    world.crash(down.id)
    for member in world.members.values():
        if member is not down:
            restart(world, member, VERSION)
    assert world.client(world.primary()).call("SET", "k", "v") == b"OK"
    world.run(SECOND)
    assert down.id not in world.primary().node.peer_versions
    assert world.primary().node.shard_version.committed == version


def report_fields() -> dict[str, object]:
    world, leader, _ = started()
    return json.loads(world.client(leader).call("AZIMUTH.ROUTES", "-"))


def test_report_has_the_flags_without_which_a_router_of_the_previous_release_falls_back() -> None:
    fields = report_fields()
    assert fields["checks_identity"] and fields["accepts_opening"] and fields["settles_database_writes"]


def test_router_accepts_a_report_of_the_previous_release_and_refuses_an_older_one() -> None:
    fields = report_fields()
    assert decode_report(json.dumps(fields).encode()).version == VERSION
    del fields["version"]
    assert decode_report(json.dumps(fields).encode()).version == OLDEST_VERSION
    del fields["cursor_mark"], fields["awaits_slots"], fields["settles_database_writes"]
    with pytest.raises(ValueError, match=r"runs a release before 0\.7\.0.*stop all nodes.*install.*start"):
        decode_report(json.dumps(fields).encode())


def test_side_message_with_an_unknown_tag_does_not_hide_the_others() -> None:
    _, leader, follower = started()
    envelopes = (Envelope("later", b"?"), Envelope(Tag.CONFIRMATIONS, b"\xc1"), Envelope(Tag.MEMORY, b"500"))
    leader.node.on_peer_messages(follower.id, [Gossip((), envelopes=envelopes)])
    assert leader.node.clients.parameters.memory.smallest_reported([follower.id]) == (500, follower.id)


def test_committed_record_with_an_unknown_tag_is_not_skipped() -> None:
    record = Envelope("later", b"body")
    with pytest.raises(NewerFormat, match=r"entry 5 has a record of the kind 'later'.*upgrade"):
        LogRecords().on_committed(Entry(5, 1, EntryKind.RECORD, record.encode()), record)


def test_encoding_of_an_envelope_is_fixed() -> None:
    assert Envelope(Tag.MEMORY, b"5").encode() == b"\x92\xa6memory\xc4\x015"
    assert decode_envelope(b"\x92\xa6memory\xc4\x015") == ("memory", b"5")


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x01", b"\x92\x01\x02", b"\x92\xa1a", b"\x81\x90\x01"])
def test_malformed_envelope_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError):
        decode_envelope(data)


@pytest.mark.parametrize(
    ("kind", "payload", "record"),
    [
        (EntryKind.NOOP, b"", None),
        (EntryKind.NOOP, b"\x92\x01\x90", NoopRecord.SETTINGS),
        (EntryKind.NOOP, b"\xc1following\x90", NoopRecord.MIGRATION),
        (EntryKind.PIECE, b"\xc1following\x90", None),
    ],
)
def test_record_in_a_noop_entry_is_recognized(kind: EntryKind, payload: bytes, record: object) -> None:
    assert record_in_noop(Entry(1, 1, kind, payload)) is record
