from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Entry(_message.Message):
    __slots__ = ("index", "term", "kind", "payload")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    kind: int
    payload: bytes
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., kind: _Optional[int] = ..., payload: _Optional[bytes] = ...) -> None: ...

class RequestVote(_message.Message):
    __slots__ = ("term", "last_index", "last_term", "pre_vote", "transfer")
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    PRE_VOTE_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    term: int
    last_index: int
    last_term: int
    pre_vote: bool
    transfer: bool
    def __init__(self, term: _Optional[int] = ..., last_index: _Optional[int] = ..., last_term: _Optional[int] = ..., pre_vote: _Optional[bool] = ..., transfer: _Optional[bool] = ...) -> None: ...

class VoteResponse(_message.Message):
    __slots__ = ("term", "granted", "pre_vote")
    TERM_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    PRE_VOTE_FIELD_NUMBER: _ClassVar[int]
    term: int
    granted: bool
    pre_vote: bool
    def __init__(self, term: _Optional[int] = ..., granted: _Optional[bool] = ..., pre_vote: _Optional[bool] = ...) -> None: ...

class AppendEntries(_message.Message):
    __slots__ = ("term", "prev_index", "prev_term", "entries", "commit_index", "round")
    TERM_FIELD_NUMBER: _ClassVar[int]
    PREV_INDEX_FIELD_NUMBER: _ClassVar[int]
    PREV_TERM_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    term: int
    prev_index: int
    prev_term: int
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    commit_index: int
    round: int
    def __init__(self, term: _Optional[int] = ..., prev_index: _Optional[int] = ..., prev_term: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., commit_index: _Optional[int] = ..., round: _Optional[int] = ...) -> None: ...

class AppendResponse(_message.Message):
    __slots__ = ("term", "success", "match_index", "match_term", "round", "hint_index", "hint_term")
    TERM_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    MATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    MATCH_TERM_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    HINT_INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_TERM_FIELD_NUMBER: _ClassVar[int]
    term: int
    success: bool
    match_index: int
    match_term: int
    round: int
    hint_index: int
    hint_term: int
    def __init__(self, term: _Optional[int] = ..., success: _Optional[bool] = ..., match_index: _Optional[int] = ..., match_term: _Optional[int] = ..., round: _Optional[int] = ..., hint_index: _Optional[int] = ..., hint_term: _Optional[int] = ...) -> None: ...

class TimeoutNow(_message.Message):
    __slots__ = ("term",)
    TERM_FIELD_NUMBER: _ClassVar[int]
    term: int
    def __init__(self, term: _Optional[int] = ...) -> None: ...

class RecoveryRequest(_message.Message):
    __slots__ = ("term", "incarnation", "has_recovered")
    TERM_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    HAS_RECOVERED_FIELD_NUMBER: _ClassVar[int]
    term: int
    incarnation: int
    has_recovered: bool
    def __init__(self, term: _Optional[int] = ..., incarnation: _Optional[int] = ..., has_recovered: _Optional[bool] = ...) -> None: ...

class RecoveryResponse(_message.Message):
    __slots__ = ("term", "incarnation", "leads", "last_index", "recovering", "voters", "outgoing", "since", "decided", "phase", "seeded", "last_entry_term", "last_entry_index")
    TERM_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LEADS_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    RECOVERING_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    OUTGOING_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    DECIDED_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    SEEDED_FIELD_NUMBER: _ClassVar[int]
    LAST_ENTRY_TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_ENTRY_INDEX_FIELD_NUMBER: _ClassVar[int]
    term: int
    incarnation: int
    leads: bool
    last_index: int
    recovering: bool
    voters: _containers.RepeatedScalarFieldContainer[str]
    outgoing: _containers.RepeatedScalarFieldContainer[str]
    since: int
    decided: bool
    phase: int
    seeded: bool
    last_entry_term: int
    last_entry_index: int
    def __init__(self, term: _Optional[int] = ..., incarnation: _Optional[int] = ..., leads: _Optional[bool] = ..., last_index: _Optional[int] = ..., recovering: _Optional[bool] = ..., voters: _Optional[_Iterable[str]] = ..., outgoing: _Optional[_Iterable[str]] = ..., since: _Optional[int] = ..., decided: _Optional[bool] = ..., phase: _Optional[int] = ..., seeded: _Optional[bool] = ..., last_entry_term: _Optional[int] = ..., last_entry_index: _Optional[int] = ...) -> None: ...

class SnapshotOffer(_message.Message):
    __slots__ = ("term", "manifest")
    TERM_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_FIELD_NUMBER: _ClassVar[int]
    term: int
    manifest: bytes
    def __init__(self, term: _Optional[int] = ..., manifest: _Optional[bytes] = ...) -> None: ...

class SnapshotFetch(_message.Message):
    __slots__ = ("index", "sha256", "position", "size")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    index: int
    sha256: str
    position: int
    size: int
    def __init__(self, index: _Optional[int] = ..., sha256: _Optional[str] = ..., position: _Optional[int] = ..., size: _Optional[int] = ...) -> None: ...

class SnapshotChunk(_message.Message):
    __slots__ = ("index", "sha256", "position", "data", "crc32c")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    CRC32C_FIELD_NUMBER: _ClassVar[int]
    index: int
    sha256: str
    position: int
    data: bytes
    crc32c: int
    def __init__(self, index: _Optional[int] = ..., sha256: _Optional[str] = ..., position: _Optional[int] = ..., data: _Optional[bytes] = ..., crc32c: _Optional[int] = ...) -> None: ...

class Leadership(_message.Message):
    __slots__ = ("shard", "term", "leader")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    shard: str
    term: int
    leader: str
    def __init__(self, shard: _Optional[str] = ..., term: _Optional[int] = ..., leader: _Optional[str] = ...) -> None: ...

class Gossip(_message.Message):
    __slots__ = ("leaderships", "access_version", "members", "slots_digest", "loading", "silent", "grace_us", "founder_id", "envelopes", "crash_term")
    LEADERSHIPS_FIELD_NUMBER: _ClassVar[int]
    ACCESS_VERSION_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    LOADING_FIELD_NUMBER: _ClassVar[int]
    SILENT_FIELD_NUMBER: _ClassVar[int]
    GRACE_US_FIELD_NUMBER: _ClassVar[int]
    FOUNDER_ID_FIELD_NUMBER: _ClassVar[int]
    ENVELOPES_FIELD_NUMBER: _ClassVar[int]
    CRASH_TERM_FIELD_NUMBER: _ClassVar[int]
    leaderships: _containers.RepeatedCompositeFieldContainer[Leadership]
    access_version: int
    members: _containers.RepeatedCompositeFieldContainer[MembersVersion]
    slots_digest: int
    loading: bool
    silent: _containers.RepeatedScalarFieldContainer[str]
    grace_us: int
    founder_id: int
    envelopes: _containers.RepeatedCompositeFieldContainer[Envelope]
    crash_term: int
    def __init__(self, leaderships: _Optional[_Iterable[_Union[Leadership, _Mapping]]] = ..., access_version: _Optional[int] = ..., members: _Optional[_Iterable[_Union[MembersVersion, _Mapping]]] = ..., slots_digest: _Optional[int] = ..., loading: _Optional[bool] = ..., silent: _Optional[_Iterable[str]] = ..., grace_us: _Optional[int] = ..., founder_id: _Optional[int] = ..., envelopes: _Optional[_Iterable[_Union[Envelope, _Mapping]]] = ..., crash_term: _Optional[int] = ...) -> None: ...

class Envelope(_message.Message):
    __slots__ = ("tag", "body")
    TAG_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    tag: str
    body: bytes
    def __init__(self, tag: _Optional[str] = ..., body: _Optional[bytes] = ...) -> None: ...

class MembersVersion(_message.Message):
    __slots__ = ("shard", "version")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    shard: str
    version: int
    def __init__(self, shard: _Optional[str] = ..., version: _Optional[int] = ...) -> None: ...

class MembersRecord(_message.Message):
    __slots__ = ("shard", "version", "data")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    shard: str
    version: int
    data: bytes
    def __init__(self, shard: _Optional[str] = ..., version: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class AccessRecord(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...

class Publication(_message.Message):
    __slots__ = ("channel", "message", "number", "term", "is_from_replica", "is_ordered", "previous", "age_us")
    CHANNEL_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    IS_FROM_REPLICA_FIELD_NUMBER: _ClassVar[int]
    IS_ORDERED_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    AGE_US_FIELD_NUMBER: _ClassVar[int]
    channel: bytes
    message: bytes
    number: int
    term: int
    is_from_replica: bool
    is_ordered: bool
    previous: int
    age_us: int
    def __init__(self, channel: _Optional[bytes] = ..., message: _Optional[bytes] = ..., number: _Optional[int] = ..., term: _Optional[int] = ..., is_from_replica: _Optional[bool] = ..., is_ordered: _Optional[bool] = ..., previous: _Optional[int] = ..., age_us: _Optional[int] = ...) -> None: ...

class FunctionsRequest(_message.Message):
    __slots__ = ("number", "words")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    WORDS_FIELD_NUMBER: _ClassVar[int]
    number: int
    words: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, number: _Optional[int] = ..., words: _Optional[_Iterable[bytes]] = ...) -> None: ...

class FunctionsReply(_message.Message):
    __slots__ = ("number", "reply")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    REPLY_FIELD_NUMBER: _ClassVar[int]
    number: int
    reply: bytes
    def __init__(self, number: _Optional[int] = ..., reply: _Optional[bytes] = ...) -> None: ...

class FunctionsChange(_message.Message):
    __slots__ = ("term", "number", "words")
    TERM_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    WORDS_FIELD_NUMBER: _ClassVar[int]
    term: int
    number: int
    words: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, term: _Optional[int] = ..., number: _Optional[int] = ..., words: _Optional[_Iterable[bytes]] = ...) -> None: ...

class FunctionsChanged(_message.Message):
    __slots__ = ("term", "number", "error")
    TERM_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    term: int
    number: int
    error: bytes
    def __init__(self, term: _Optional[int] = ..., number: _Optional[int] = ..., error: _Optional[bytes] = ...) -> None: ...

class SearchMessage(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...

class Message(_message.Message):
    __slots__ = ("request_vote", "vote_response", "append_entries", "append_response", "timeout_now", "gossip", "recovery_request", "recovery_response", "snapshot_offer", "snapshot_fetch", "snapshot_chunk", "access_record", "publication", "functions_change", "functions_changed", "functions_request", "functions_reply", "members_record", "move_request", "move_answer", "move_question", "slot_update", "search_message")
    REQUEST_VOTE_FIELD_NUMBER: _ClassVar[int]
    VOTE_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    APPEND_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    APPEND_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_NOW_FIELD_NUMBER: _ClassVar[int]
    GOSSIP_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_REQUEST_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_OFFER_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FETCH_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_CHUNK_FIELD_NUMBER: _ClassVar[int]
    ACCESS_RECORD_FIELD_NUMBER: _ClassVar[int]
    PUBLICATION_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_CHANGE_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_CHANGED_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_REQUEST_FIELD_NUMBER: _ClassVar[int]
    FUNCTIONS_REPLY_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_RECORD_FIELD_NUMBER: _ClassVar[int]
    MOVE_REQUEST_FIELD_NUMBER: _ClassVar[int]
    MOVE_ANSWER_FIELD_NUMBER: _ClassVar[int]
    MOVE_QUESTION_FIELD_NUMBER: _ClassVar[int]
    SLOT_UPDATE_FIELD_NUMBER: _ClassVar[int]
    SEARCH_MESSAGE_FIELD_NUMBER: _ClassVar[int]
    request_vote: RequestVote
    vote_response: VoteResponse
    append_entries: AppendEntries
    append_response: AppendResponse
    timeout_now: TimeoutNow
    gossip: Gossip
    recovery_request: RecoveryRequest
    recovery_response: RecoveryResponse
    snapshot_offer: SnapshotOffer
    snapshot_fetch: SnapshotFetch
    snapshot_chunk: SnapshotChunk
    access_record: AccessRecord
    publication: Publication
    functions_change: FunctionsChange
    functions_changed: FunctionsChanged
    functions_request: FunctionsRequest
    functions_reply: FunctionsReply
    members_record: MembersRecord
    move_request: MoveRequest
    move_answer: MoveAnswer
    move_question: MoveQuestion
    slot_update: SlotUpdate
    search_message: SearchMessage
    def __init__(self, request_vote: _Optional[_Union[RequestVote, _Mapping]] = ..., vote_response: _Optional[_Union[VoteResponse, _Mapping]] = ..., append_entries: _Optional[_Union[AppendEntries, _Mapping]] = ..., append_response: _Optional[_Union[AppendResponse, _Mapping]] = ..., timeout_now: _Optional[_Union[TimeoutNow, _Mapping]] = ..., gossip: _Optional[_Union[Gossip, _Mapping]] = ..., recovery_request: _Optional[_Union[RecoveryRequest, _Mapping]] = ..., recovery_response: _Optional[_Union[RecoveryResponse, _Mapping]] = ..., snapshot_offer: _Optional[_Union[SnapshotOffer, _Mapping]] = ..., snapshot_fetch: _Optional[_Union[SnapshotFetch, _Mapping]] = ..., snapshot_chunk: _Optional[_Union[SnapshotChunk, _Mapping]] = ..., access_record: _Optional[_Union[AccessRecord, _Mapping]] = ..., publication: _Optional[_Union[Publication, _Mapping]] = ..., functions_change: _Optional[_Union[FunctionsChange, _Mapping]] = ..., functions_changed: _Optional[_Union[FunctionsChanged, _Mapping]] = ..., functions_request: _Optional[_Union[FunctionsRequest, _Mapping]] = ..., functions_reply: _Optional[_Union[FunctionsReply, _Mapping]] = ..., members_record: _Optional[_Union[MembersRecord, _Mapping]] = ..., move_request: _Optional[_Union[MoveRequest, _Mapping]] = ..., move_answer: _Optional[_Union[MoveAnswer, _Mapping]] = ..., move_question: _Optional[_Union[MoveQuestion, _Mapping]] = ..., slot_update: _Optional[_Union[SlotUpdate, _Mapping]] = ..., search_message: _Optional[_Union[SearchMessage, _Mapping]] = ...) -> None: ...

class MoveId(_message.Message):
    __slots__ = ("source", "term", "number")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    source: str
    term: int
    number: int
    def __init__(self, source: _Optional[str] = ..., term: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class SlotSpan(_message.Message):
    __slots__ = ("first", "last")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    first: int
    last: int
    def __init__(self, first: _Optional[int] = ..., last: _Optional[int] = ...) -> None: ...

class MoveOffer(_message.Message):
    __slots__ = ("slots", "closed", "sends_commands")
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    SENDS_COMMANDS_FIELD_NUMBER: _ClassVar[int]
    slots: _containers.RepeatedCompositeFieldContainer[SlotSpan]
    closed: _containers.RepeatedScalarFieldContainer[str]
    sends_commands: bool
    def __init__(self, slots: _Optional[_Iterable[_Union[SlotSpan, _Mapping]]] = ..., closed: _Optional[_Iterable[str]] = ..., sends_commands: _Optional[bool] = ...) -> None: ...

class MovePiece(_message.Message):
    __slots__ = ("commands", "crc32c", "memory_bytes", "is_last")
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    CRC32C_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    commands: bytes
    crc32c: int
    memory_bytes: int
    is_last: bool
    def __init__(self, commands: _Optional[bytes] = ..., crc32c: _Optional[int] = ..., memory_bytes: _Optional[int] = ..., is_last: _Optional[bool] = ...) -> None: ...

class MoveRequest(_message.Message):
    __slots__ = ("move", "number", "offer", "piece", "given", "over")
    MOVE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    OFFER_FIELD_NUMBER: _ClassVar[int]
    PIECE_FIELD_NUMBER: _ClassVar[int]
    GIVEN_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    move: MoveId
    number: int
    offer: MoveOffer
    piece: MovePiece
    given: bytes
    over: bytes
    def __init__(self, move: _Optional[_Union[MoveId, _Mapping]] = ..., number: _Optional[int] = ..., offer: _Optional[_Union[MoveOffer, _Mapping]] = ..., piece: _Optional[_Union[MovePiece, _Mapping]] = ..., given: _Optional[bytes] = ..., over: _Optional[bytes] = ...) -> None: ...

class MoveAnswer(_message.Message):
    __slots__ = ("move", "number", "error", "replies", "is_temporary")
    MOVE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    IS_TEMPORARY_FIELD_NUMBER: _ClassVar[int]
    move: MoveId
    number: int
    error: str
    replies: bytes
    is_temporary: bool
    def __init__(self, move: _Optional[_Union[MoveId, _Mapping]] = ..., number: _Optional[int] = ..., error: _Optional[str] = ..., replies: _Optional[bytes] = ..., is_temporary: _Optional[bool] = ...) -> None: ...

class MoveQuestion(_message.Message):
    __slots__ = ("move",)
    MOVE_FIELD_NUMBER: _ClassVar[int]
    move: MoveId
    def __init__(self, move: _Optional[_Union[MoveId, _Mapping]] = ...) -> None: ...

class SlotUpdate(_message.Message):
    __slots__ = ("ownership",)
    OWNERSHIP_FIELD_NUMBER: _ClassVar[int]
    ownership: bytes
    def __init__(self, ownership: _Optional[bytes] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("protocol_version", "cluster_id", "from_node", "to_node", "session", "founder_id", "announce_host", "announce_port", "node_token", "features", "lease_ms", "heartbeat_ms", "version", "disk_states", "platform")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    FOUNDER_ID_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_HOST_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_PORT_FIELD_NUMBER: _ClassVar[int]
    NODE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_MS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DISK_STATES_FIELD_NUMBER: _ClassVar[int]
    PLATFORM_FIELD_NUMBER: _ClassVar[int]
    protocol_version: int
    cluster_id: str
    from_node: str
    to_node: str
    session: int
    founder_id: int
    announce_host: str
    announce_port: int
    node_token: bytes
    features: _containers.RepeatedScalarFieldContainer[str]
    lease_ms: int
    heartbeat_ms: int
    version: int
    disk_states: bytes
    platform: str
    def __init__(self, protocol_version: _Optional[int] = ..., cluster_id: _Optional[str] = ..., from_node: _Optional[str] = ..., to_node: _Optional[str] = ..., session: _Optional[int] = ..., founder_id: _Optional[int] = ..., announce_host: _Optional[str] = ..., announce_port: _Optional[int] = ..., node_token: _Optional[bytes] = ..., features: _Optional[_Iterable[str]] = ..., lease_ms: _Optional[int] = ..., heartbeat_ms: _Optional[int] = ..., version: _Optional[int] = ..., disk_states: _Optional[bytes] = ..., platform: _Optional[str] = ...) -> None: ...

class Frame(_message.Message):
    __slots__ = ("hello", "session", "sequence", "messages")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    session: int
    sequence: int
    messages: _containers.RepeatedCompositeFieldContainer[Message]
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., session: _Optional[int] = ..., sequence: _Optional[int] = ..., messages: _Optional[_Iterable[_Union[Message, _Mapping]]] = ...) -> None: ...
