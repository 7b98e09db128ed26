"""Convert peer messages to protobuf and back.

Decoding does not trust the peer. For any input it returns a message that keeps the invariants of
`raft/messages.py` or raises a one-line `ProtocolError`, never another exception. The core may therefore
assert what is checked here: kinds and bodies are known, indexes and terms are in range, names have a sane
length, and entries follow `prev_index` without a gap, with terms that neither decrease nor exceed the
message's.

Each message is encoded when it is sent, so a queue knows how many bytes it holds. A frame is the
concatenation of those bytes, which is how protobuf encodes a repeated field.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from io import BytesIO
from typing import Any

from google.protobuf.message import DecodeError

from azimuth.cluster import previous_release
from azimuth.cluster.access.acl import decode as decode_access
from azimuth.cluster.az.topology import HOST_PATTERN, PORT_MAX
from azimuth.cluster.errors import AzimuthError, clipped, one_line
from azimuth.cluster.front.protocol.command_table import CHANGING
from azimuth.cluster.raft.membership import decode_membership
from azimuth.cluster.raft.messages import (
    AppendEntries,
    AppendResponse,
    BootstrapPhase,
    Entry,
    EntryKind,
    LogPosition,
    RecoveryRequest,
    RecoveryResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from azimuth.cluster.runtime.pb import raft_pb2 as pb
from azimuth.cluster.shard.envelope import Envelope
from azimuth.cluster.shard.messages import (
    PeerMessage,
    SearchMessage,
    SnapshotChunk,
    SnapshotFetch,
    SnapshotOffer,
)
from azimuth.cluster.shard.routing.gossip import (
    AccessRecord,
    FunctionsChange,
    FunctionsChanged,
    FunctionsReply,
    FunctionsRequest,
    Gossip,
    MembersRecord,
    Publication,
)
from azimuth.cluster.shard.routing.members import decode_nodes
from azimuth.cluster.shard.routing.slot_ownership import checked_shard_id
from azimuth.cluster.slot_moves.messages import MoveAnswer, MoveQuestion, MoveRequest, SlotUpdate
from azimuth.cluster.slot_moves.process import slots_codec
from azimuth.cluster.types import Index, NodeId, ShardId, Term
from azimuth.cluster.version import VERSION

HOLDS_SHARED_STATE = False

PROTOCOL_VERSION = 1
NUMBER_MAX = 1 << 62  # limit for terms, indexes and offsets; never reached, and sums fit in 63 bits
NAME_BYTES_MAX = 255
GOSSIP_MAX = 16384  # a shard owns at least one slot

_KINDS = dict(enumerate(EntryKind))
assert all(number == kind for number, kind in _KINDS.items())
_PHASES = {phase.value: phase for phase in BootstrapPhase}
_LARGE_BYTES = 1 << 20
_HEAD_BYTES_MAX = 256  # of a frame, before the payload of its large entry
_PAYLOAD_PATH = (
    pb.Frame.MESSAGES_FIELD_NUMBER,
    pb.Message.APPEND_ENTRIES_FIELD_NUMBER,
    pb.AppendEntries.ENTRIES_FIELD_NUMBER,
    pb.Entry.PAYLOAD_FIELD_NUMBER,
)
_TAG_AND_VARINT = re.compile(rb"[\x00-\x7f][\x80-\xff]*[\x00-\x7f]")
# Messages that have the same fields as their protobuf form, by their field name in `pb.Message`.
_FLAT: dict[str, type[PeerMessage]] = {
    "request_vote": RequestVote,
    "vote_response": VoteResponse,
    "timeout_now": TimeoutNow,
    "recovery_request": RecoveryRequest,
    "snapshot_offer": SnapshotOffer,
    "snapshot_fetch": SnapshotFetch,
    "publication": Publication,
    "functions_request": FunctionsRequest,
    "functions_reply": FunctionsReply,
    "functions_change": FunctionsChange,
    "functions_changed": FunctionsChanged,
    "search_message": SearchMessage,
    "access_record": AccessRecord,
    "members_record": MembersRecord,
}
_BODY_OF = {kind: body for body, kind in _FLAT.items()}


class ProtocolError(AzimuthError):
    """The error for a malformed or invalid message from another node."""


@dataclass(frozen=True, slots=True)
class Hello:
    """The handshake message that two nodes exchange as the first frame on a new stream."""

    protocol_version: int
    cluster_id: str
    from_node: NodeId
    to_node: NodeId
    session: int
    founder_id: int = 0
    announce_host: str = ""  # as in the sender's NodeSpec
    announce_port: int = 0
    node_token: bytes = field(default=b"", repr=False)  # see access/node_tokens.py
    version: int = VERSION  # see cluster/version.py
    lease_ms: int = 0  # see `LeaseTiming`
    heartbeat_ms: int = 0
    disk_states: bytes = b""  # see node/disk_states.py
    platform: str = ""  # of the sender's engine, such as "Linux x86_64"; "" if it has none


@dataclass(frozen=True, slots=True)
class Frame:
    """A batch of messages from one node to another. `session` identifies the connection. `sequence` numbers
    the frames in each direction, starting with 0 for the handshake (`hello`)."""

    hello: Hello | None
    session: int
    sequence: int
    messages: list[PeerMessage]


def encode_message(message: PeerMessage) -> bytes:
    """Serialize a message for another node as protobuf. Raises an exception if a number does not fit its
    field, which is a bug in the caller."""
    out = pb.Message()
    match message:
        case AppendEntries():
            out.append_entries.SetInParent()
            body = out.append_entries
            body.term = message.term
            body.prev_index = message.prev_index
            body.prev_term = message.prev_term
            body.commit_index = message.commit_index
            body.round = message.round
            add = body.entries.add
            for entry in message.entries:
                add(index=entry.index, term=entry.term, kind=entry.kind, payload=entry.payload)
        case AppendResponse():
            out.append_response.SetInParent()
            response = out.append_response
            response.term = message.term
            response.success = message.success
            response.match_index = message.match_index
            response.match_term = message.match_term
            response.round = message.round
            response.hint_index = message.hint_index
            response.hint_term = message.hint_term
        case RecoveryResponse():
            out.recovery_response.CopyFrom(
                pb.RecoveryResponse(
                    term=message.term,
                    incarnation=message.incarnation,
                    leads=message.leads_to is not None,
                    last_index=message.leads_to or 0,
                    recovering=message.recovering,
                    voters=sorted(message.voters),
                    outgoing=sorted(message.outgoing),
                    since=message.since,
                    decided=message.decided,
                    phase=message.phase,
                    seeded=message.seeded,
                    last_entry_term=message.last_entry.term,
                    last_entry_index=message.last_entry.index,
                )
            )
        case SnapshotChunk():
            out.snapshot_chunk.CopyFrom(
                pb.SnapshotChunk(
                    index=message.index,
                    sha256=message.sha256,
                    position=message.position,
                    data=message.data,
                    crc32c=message.crc,
                )
            )
        case Gossip():
            out.gossip.CopyFrom(
                pb.Gossip(
                    leaderships=[
                        pb.Leadership(shard=shard, term=term, leader=leader)
                        for shard, term, leader in message.leaderships
                    ],
                    access_version=message.access_version,
                    members=[
                        pb.MembersVersion(shard=shard, version=version) for shard, version in message.members
                    ],
                    slots_digest=message.slots_digest,
                    loading=message.loading,
                    silent=message.silent,
                    grace_us=message.grace_us,
                    founder_id=message.founder_id,
                    crash_term=message.crash_term,
                    envelopes=[pb.Envelope(tag=tag, body=body) for tag, body in message.envelopes],
                )
            )
        case MoveRequest() | MoveAnswer() | MoveQuestion() | SlotUpdate():
            slots_codec.encode(message, out)
        case _:
            name = _BODY_OF[type(message)]
            values: Any = {key: getattr(message, key) for key in _field_names(getattr(out, name))}
            out = pb.Message(**{name: values})
    return out.SerializeToString()


def message_pieces(message: PeerMessage) -> list[bytes]:
    """Serialize `message` as protobuf, and return the result as a list of byte chunks.

    The payload of a large log entry becomes a chunk of its own and is not copied. The protobuf library would
    copy it three times for each peer.
    """
    if not isinstance(message, AppendEntries) or len(message.entries) != 1:
        return [encode_message(message)]
    (entry,) = message.entries
    if len(entry.payload) <= _LARGE_BYTES:
        return [encode_message(message)]
    head = pb.Entry(index=entry.index, term=entry.term, kind=entry.kind)
    pieces = [head.SerializeToString(), *_field(pb.Entry.PAYLOAD_FIELD_NUMBER, [entry.payload])]
    rest = pb.Message.FromString(encode_message(message._replace(entries=()))).append_entries
    pieces = [rest.SerializeToString(), *_field(pb.AppendEntries.ENTRIES_FIELD_NUMBER, pieces)]
    return _field(pb.Message.APPEND_ENTRIES_FIELD_NUMBER, pieces)


def frame_pieces(session: int, sequence: int, messages: Iterable[Sequence[bytes]]) -> list[bytes]:
    """Combine serialized messages into one protobuf `Frame`, and return it as a list of byte chunks. Each
    item of `messages` is itself a list of byte chunks."""
    pieces = [pb.Frame(session=session, sequence=sequence).SerializeToString()]
    for message in messages:
        pieces += _field(pb.Frame.MESSAGES_FIELD_NUMBER, message)
    return pieces


def encode_frame(session: int, sequence: int, messages: Sequence[bytes]) -> bytes:
    """Encode a batch of already encoded messages as one protobuf `Frame`."""
    return b"".join(frame_pieces(session, sequence, ([message] for message in messages)))


def _field(number: int, pieces: Sequence[bytes]) -> list[bytes]:
    """Encode `pieces` as a length-delimited protobuf field (bytes or a nested message)."""
    return [_varint(number << 3 | 2), _varint(sum(map(len, pieces))), *pieces]


def encode_hello(hello: Hello) -> bytes:
    body = pb.Hello(**asdict(hello), features=previous_release.HANDSHAKE_FEATURES)
    return pb.Frame(session=hello.session, hello=body).SerializeToString()


def decode_frame(data: bytes | BytesIO) -> Frame:
    """Decode and validate a frame. Raises ProtocolError if it is invalid. A `BytesIO` is consumed."""
    if isinstance(data, BytesIO):
        return _decode_large_entry(data) or decode_frame(data.getvalue())
    try:
        frame = pb.Frame.FromString(data)
    except DecodeError:
        raise ProtocolError("not a frame") from None
    hello = None
    if frame.HasField("hello"):
        hello = _hello(frame.hello)
    return Frame(hello, frame.session, frame.sequence, [_message(message) for message in frame.messages])


def _decode_large_entry(buffer: BytesIO) -> Frame | None:
    """Decode a frame that ends with the payload of its only entry, as `message_pieces` encodes large effects.
    The frame's memory becomes the payload, which saves two copies. Returns None for any other frame."""
    data, size = bytes(buffer.getbuffer()[:_HEAD_BYTES_MAX]), buffer.getbuffer().nbytes
    heads, start = [], 0  # for each level of nesting, the fields before the next level
    for number in _PAYLOAD_PATH:
        if (found := _last_field(data, start, size, number)) is None:
            return None
        heads.append(data[start : found[0]])
        start = found[1]
    pieces: list[bytes] = []
    for number, head in zip(reversed(_PAYLOAD_PATH), reversed(heads), strict=True):
        pieces = [head, *_field(number, pieces)]
    with suppress(ProtocolError):  # other kinds of entry are invalid without their payload
        frame = decode_frame(b"".join(pieces))
        match frame.messages:
            case [AppendEntries(entries=[Entry(kind=EntryKind.EFFECTS) as entry]) as message]:
                with buffer.getbuffer() as view:
                    view[: size - start] = view[start:]
                buffer.truncate(size - start)
                whole = Entry(entry.index, entry.term, entry.kind, buffer.getvalue())
                frame.messages[0] = message._replace(entries=(whole,))
                return frame
    return None


def _last_field(data: bytes, start: int, end: int, number: int) -> tuple[int, int] | None:
    """Skip the integer fields of the protobuf message from `start` to `end` of a frame that begins with
    `data`. If the length-delimited field `number` fills the rest, return the positions of its tag and its
    content. Otherwise return None."""
    while (match := _TAG_AND_VARINT.match(data, start)) is not None:
        if data[start] & 7:  # not an integer
            is_last = match[0] == _varint(number << 3 | 2) + _varint(end - match.end())
            return match.span() if is_last else None
        start = match.end()
    return None


def decode_message(data: bytes) -> PeerMessage:
    """Decode and validate one message. Raises ProtocolError if it is invalid."""
    try:
        return _message(pb.Message.FromString(data))
    except DecodeError:
        raise ProtocolError("not a message") from None


def _message(message: pb.Message) -> PeerMessage:
    match message.WhichOneof("body"):
        case "append_entries":
            return _append_entries(message.append_entries)
        case "append_response":
            return _append_response(message.append_response)
        case "recovery_response":
            answer = message.recovery_response
            leads_to = _index(answer.last_index) if answer.leads else None
            return RecoveryResponse(
                _term(answer.term),
                _number(answer.incarnation, "incarnation"),
                leads_to,
                answer.recovering,
                frozenset(NodeId(_name(node, "node")) for node in answer.voters),
                frozenset(NodeId(_name(node, "node")) for node in answer.outgoing),
                _index(answer.since),
                answer.decided,
                _PHASES.get(answer.phase, BootstrapPhase.NONE),
                answer.seeded,
                LogPosition(_term(answer.last_entry_term), _index(answer.last_entry_index)),
            )
        case "snapshot_chunk":
            chunk = message.snapshot_chunk
            position = _number(chunk.position, "position")
            return SnapshotChunk(_index(chunk.index), chunk.sha256, position, chunk.data, chunk.crc32c)
        case "gossip":
            return _gossip(message.gossip)
        case "access_record":
            return _access_record(message.access_record.data)
        case "members_record":
            return _members_record(message.members_record)
        case "move_request" | "move_answer" | "move_question" | "slot_update":
            try:
                return slots_codec.decode(message)
            except ValueError as error:
                raise ProtocolError(str(error)) from None
        case "functions_change" if not message.functions_change.words:  # a shard reports only its version
            report = message.functions_change
            return FunctionsChange(Term(_number(report.term, "term")), _number(report.number, "number"), ())
        case str(name) if name in _FLAT:
            body = getattr(message, name)
            return _FLAT[name](**{key: _checked(key, getattr(body, key)) for key in _field_names(body)})
        case _:  # no body, or a body from a newer version
            raise ProtocolError("a message without a known body")


def _field_names(body: Any) -> list[str]:
    return list(body.DESCRIPTOR.fields_by_name)


def _checked(name: str, value: Any) -> Any:
    """Validate the field `name` of a peer's message, and return its `value`.

    Numbers must be in range. The field "words" holds a Redis command, which must be a FUNCTION write such as
    FUNCTION LOAD. Raises ProtocolError otherwise.
    """
    if name == "words":
        return _functions_command(value)
    return _number(value, name) if isinstance(value, int) else value


def _append_entries(body: pb.AppendEntries) -> AppendEntries:
    message_term = _term(body.term)
    prev_index = _index(body.prev_index)
    prev_term = _term(body.prev_term)
    following, term = prev_index + 1, int(prev_term)
    entries: list[Entry] = []
    for entry in body.entries:
        kind = _KINDS.get(entry.kind)
        if kind is None:
            raise ProtocolError(f"entry kind {entry.kind} is unknown")
        if entry.index != following:
            raise ProtocolError(f"entry {entry.index} stands where {following} belongs")
        if not term <= entry.term <= message_term:
            raise ProtocolError(
                f"entry {entry.index} has term {entry.term}, outside {term} to {message_term}"
            )
        if kind is EntryKind.MEMBERSHIP:
            try:
                decode_nodes(decode_membership(entry.payload).details)
            except ValueError as error:
                raise ProtocolError(f"entry {entry.index} is {error}") from None
        following, term = following + 1, entry.term
        entries.append(Entry(Index(entry.index), Term(term), kind, entry.payload))
    return AppendEntries(
        message_term,
        prev_index,
        prev_term,
        tuple(entries),
        _index(body.commit_index),
        _number(body.round, "round"),
    )


def _append_response(body: pb.AppendResponse) -> AppendResponse:
    return AppendResponse(
        _term(body.term),
        body.success,
        _index(body.match_index),
        _term(body.match_term),
        _number(body.round, "round"),
        _index(body.hint_index),
        _term(body.hint_term),
    )


def _gossip(body: pb.Gossip) -> Gossip:
    if len(body.leaderships) > GOSSIP_MAX:
        raise ProtocolError(f"gossip of {len(body.leaderships)} shards")
    return Gossip(
        tuple(
            (ShardId(_name(one.shard, "shard")), _term(one.term), NodeId(_name(one.leader, "leader")))
            for one in body.leaderships
        ),
        _number(body.access_version, "access_version"),
        _number(body.slots_digest, "slots_digest"),
        tuple((ShardId(_name(one.shard, "shard")), _number(one.version, "version")) for one in body.members),
        body.loading,
        tuple(NodeId(_name(node, "node")) for node in body.silent[:GOSSIP_MAX]),
        _number(body.grace_us, "grace_us"),
        _number(body.founder_id, "founder_id"),
        envelopes=tuple(Envelope(_name(one.tag, "tag"), one.body) for one in body.envelopes),
        crash_term=_number(body.crash_term, "crash_term"),
    )


def _functions_command(words: Iterable[bytes]) -> tuple[bytes, ...]:
    """Check that a peer's command `words` modifies Redis functions, as FUNCTION LOAD does, and return it.
    Raises ProtocolError for any other command, because the engine would run it with full permissions."""
    command = tuple(words)
    if len(command) < 2 or b"|".join(command[:2]).decode("ascii", "replace").lower() not in CHANGING:
        raise ProtocolError("a command that does not change functions")
    return command


def _access_record(data: bytes) -> AccessRecord:
    try:
        decode_access(data)
    except ValueError as error:
        raise ProtocolError(str(error)) from None
    return AccessRecord(data)


def _members_record(body: pb.MembersRecord) -> MembersRecord:
    try:
        decode_nodes(body.data)
        shard = checked_shard_id(body.shard)
    except ValueError as error:
        raise ProtocolError(str(error)) from None
    return MembersRecord(shard, _number(body.version, "version"), body.data)


def _hello(hello: pb.Hello) -> Hello:
    host = hello.announce_host
    if (host and not HOST_PATTERN.fullmatch(host)) or hello.announce_port > PORT_MAX:
        raise ProtocolError("the announced address is not a host and a port")
    return Hello(
        hello.protocol_version,
        _name(hello.cluster_id, "cluster"),
        NodeId(_name(hello.from_node, "node")),
        NodeId(_name(hello.to_node, "node")),
        hello.session,
        _number(hello.founder_id, "founder_id"),
        hello.announce_host,
        hello.announce_port,
        hello.node_token,
        hello.version or previous_release.version_of_handshake(hello.features),
        lease_ms=hello.lease_ms,
        heartbeat_ms=hello.heartbeat_ms,
        disk_states=hello.disk_states,
        platform=clipped(one_line(hello.platform)),
    )


def _number(value: int, what: str) -> int:
    if value > NUMBER_MAX:
        raise ProtocolError(f"{what} {value} is out of range")
    return value


def _term(value: int) -> Term:
    if value > NUMBER_MAX:
        raise ProtocolError(f"term {value} is out of range")
    return Term(value)


def _index(value: int) -> Index:
    if value > NUMBER_MAX:
        raise ProtocolError(f"index {value} is out of range")
    return Index(value)


def _name(value: str, what: str) -> str:
    """Validate a name in a peer's message, such as a node id, and return it. Raises ProtocolError unless it
    is short and printable, because names appear in logs and file names."""
    if not value or len(value) > NAME_BYTES_MAX or not value.isprintable():
        raise ProtocolError(f"a {what} name of {len(value)} characters, or with unprintable ones")
    return value


def _varint(value: int) -> bytes:
    if value < 0x80:
        return bytes((value,))
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)
