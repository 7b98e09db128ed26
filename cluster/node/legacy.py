"""The encodings of releases that know neither feature lists nor envelopes. Nothing new belongs here.

| state | encoding | since |
|---|---|---|
| CONFIG SET | the gossip field `parameters` | 0.2.0 |
| settings, modules, scripts, probes | a gossip field for each | 0.3.0 |
| a member's automatic `maxmemory` | a parameter with a reserved name, which 0.2.0 ignores | 0.3.0 |
| confirmations | a probe with a negative number, which a primary of 0.3.0 answers like any probe | 0.4.0 |
| log records of settings and of a live migration | the payload of a NOOP entry | 0.3.0 |

The gossip encodings are used with peers that are not known to have envelopes. The two log records are always
written as NOOP entries, so that the storage format stays the same.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from enum import Enum
from typing import Final

import msgpack

from azimuth.cluster.access.confirmation import Confirmation, decode_confirmation
from azimuth.cluster.migration.record import PREFIX as MIGRATION_PREFIX
from azimuth.cluster.node.features import Feature, Handshake
from azimuth.cluster.node.setting_names import PARAMETER_PREFIX
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.routing.gossip import Gossip, ParameterChange
from azimuth.cluster.shard.settings import Change, SettingsRecord

FEATURES_OF_0_3: Final = frozenset(
    {Feature.SETTINGS, Feature.MEMORY, Feature.MODULES, Feature.SCRIPTS, Feature.PROBES}
)
HANDSHAKE: Final = Handshake()  # the same in 0.1.0, 0.2.0 and 0.3.0
MEMORY_PARAMETER: Final = "member-maxmemory"
_PROBE, _ANSWER = 1, 2


def derive_features(gossip: Gossip) -> frozenset[Feature]:
    """Return the features of a peer that has sent no list, from its gossip. Release 0.3.0 always fills the
    field `settings`. Releases 0.1.0 and 0.2.0 never do, and have none of the features."""
    return FEATURES_OF_0_3 if gossip.settings else frozenset()


# -- side messages ---------------------------------------------------------------------------------------


def write_side_messages(gossip: Gossip, envelopes: Iterable[Envelope]) -> Gossip:
    """Return `gossip` with `envelopes` in the fields that release 0.3.0 reads. Envelopes of later features
    are left out."""
    bodies = dict(envelopes)
    parameters, probe = gossip.parameters, bodies.get(Feature.PROBES, b"")
    if size := bodies.get(Feature.MEMORY):
        parameters += (ParameterChange(MEMORY_PARAMETER, 0, False, size.decode()),)
    if body := bodies.get(Feature.CONFIRMATIONS):
        is_answer, number, _ = decode_confirmation(body)  # the gossip has the version of the users
        probe = msgpack.packb([_ANSWER, -number, 0] if is_answer else [_PROBE, -number, False, []])
    return replace(
        gossip,
        parameters=parameters,
        settings=bodies.get(Feature.SETTINGS, b""),
        modules=bodies.get(Feature.MODULES, b""),
        scripts=bodies.get(Feature.SCRIPTS, b""),
        probe=probe,
    )


def read_side_messages(gossip: Gossip) -> Iterator[Envelope]:
    """Yield the side messages in the fields of gossip that has no envelopes."""
    if gossip.settings:
        yield Envelope(Feature.SETTINGS, gossip.settings)
    for parameter in gossip.parameters:
        if parameter.name == MEMORY_PARAMETER:
            yield Envelope(Feature.MEMORY, parameter.value.encode())
    yield Envelope(Feature.MODULES, gossip.modules)
    yield Envelope(Feature.SCRIPTS, gossip.scripts)
    if gossip.probe:
        yield _read_probe(gossip)


def _read_probe(gossip: Gossip) -> Envelope:
    try:
        match msgpack.unpackb(gossip.probe):
            case [kind, int(number), *_] if number < 0 and kind in (_PROBE, _ANSWER):
                confirmation = Confirmation(kind == _ANSWER, -number, gossip.access_version)
                return Envelope(Feature.CONFIRMATIONS, confirmation.encode())
    except (ValueError, msgpack.UnpackException):
        pass  # the handler of probes logs it
    return Envelope(Feature.PROBES, gossip.probe)


# -- CONFIG SET of release 0.2.0 -------------------------------------------------------------------------


def write_parameters(record: SettingsRecord) -> tuple[ParameterChange, ...]:
    """Convert the changes of parameters in `record` for a node of release 0.2.0. After a reset or an edit of
    cluster.toml, that node is told to use the value in its own file."""
    return tuple(
        ParameterChange(
            name.removeprefix(PARAMETER_PREFIX),
            change.version,
            change.from_file or change.value in (None, "auto"),
            change.value or "",
        )
        for name, change in sorted(record.changes.items())
        if name.startswith(PARAMETER_PREFIX) and change.version
    )


def read_parameters(changes: Iterable[ParameterChange], known: SettingsRecord) -> SettingsRecord:
    """Return the CONFIG SET values in the gossip of a 0.2.0 node that are newer than those in `known`."""
    newer = {}
    for name, version, is_over, value in changes:
        setting = PARAMETER_PREFIX + name
        if name != MEMORY_PARAMETER and not is_over and version > known.version(setting):
            newer[setting] = Change(version, value, file_digest=known.file_digest(setting))
    return SettingsRecord(newer)


# -- log records -----------------------------------------------------------------------------------------


class NoopRecord(Enum):
    """A kind of record that is stored as the payload of a NOOP entry."""

    SETTINGS = "settings"
    MIGRATION = "migration"


def record_in_noop(entry: Entry) -> NoopRecord | None:
    """Return the kind of record in `entry`, or None unless it is a NOOP entry with a payload."""
    if entry.kind is not EntryKind.NOOP or not entry.payload:
        return None
    return NoopRecord.MIGRATION if entry.payload.startswith(MIGRATION_PREFIX) else NoopRecord.SETTINGS
