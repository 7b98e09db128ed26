"""The old encodings keep the bytes that the earlier releases read and write."""

import msgpack
import pytest

from azimuth.cluster.access.confirmation import Confirmation
from azimuth.cluster.node import legacy
from azimuth.cluster.node.features import Feature
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.routing.gossip import Gossip, ParameterChange
from azimuth.cluster.shard.settings import SettingsRecord

MEMORY = ParameterChange("member-maxmemory", 0, False, "500")


@pytest.mark.parametrize(
    ("feature", "body", "fields"),
    [
        (Feature.SETTINGS, b"a", {"settings": b"a"}),
        (Feature.MODULES, b"b", {"modules": b"b"}),
        (Feature.SCRIPTS, b"c", {"scripts": b"c"}),
        (Feature.MEMORY, b"500", {"parameters": (MEMORY,)}),
        (Feature.PROBES, msgpack.packb([2, 9, 4]), {"probe": msgpack.packb([2, 9, 4])}),
        (Feature.PROBES, b"\xc1", {"probe": b"\xc1"}),
        (Feature.CONFIRMATIONS, Confirmation(False, 9, 3).encode(), {"probe": b"\x94\x01\xf7\xc2\x90"}),
        (Feature.CONFIRMATIONS, Confirmation(True, 9, 3).encode(), {"probe": b"\x93\x02\xf7\x00"}),
    ],
)
def test_side_message_has_its_old_field(feature: Feature, body: bytes, fields: dict) -> None:
    old = Gossip((), access_version=3, **fields)
    assert legacy.write_side_messages(Gossip((), access_version=3), [Envelope(feature, body)]) == old
    assert [envelope for envelope in legacy.read_side_messages(old) if envelope.body] == [(feature, body)]


def test_side_message_of_a_later_feature_is_left_out() -> None:
    assert legacy.write_side_messages(Gossip(()), [Envelope("later", b"a")]) == Gossip(())


def test_a_members_memory_is_not_taken_for_a_parameter() -> None:
    assert legacy.read_parameters([MEMORY._replace(version=1)], SettingsRecord()).changes == {}


@pytest.mark.parametrize(
    ("kind", "payload", "record"),
    [
        (EntryKind.NOOP, b"", None),
        (EntryKind.NOOP, b"\x92\x01\x90", legacy.NoopRecord.SETTINGS),
        (EntryKind.NOOP, b"\xc1following\x90", legacy.NoopRecord.MIGRATION),
        (EntryKind.PIECE, b"\xc1following\x90", None),
    ],
)
def test_record_in_a_noop_entry_is_recognized(kind: EntryKind, payload: bytes, record: object) -> None:
    assert legacy.record_in_noop(Entry(1, 1, kind, payload)) is record
