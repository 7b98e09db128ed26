from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("cluster_id", "node", "shard", "az", "raft_role", "serving", "term", "leader", "commit_index", "last_index", "commit_offset", "applied_offset", "engine_version", "engine_platform", "engine_pid", "isolated_from", "uptime_ms", "counters", "engine_trouble", "engine_deaths", "confirmed", "shard_changes", "move", "tells_slots", "slots", "voters", "learners", "members", "members_committed", "unfinished", "version", "problems", "blocked", "installed_modules", "needed_modules", "loaded_modules", "replication")
    class CountersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class UnfinishedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class InstalledModulesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class NeededModulesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class LoadedModulesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    AZ_FIELD_NUMBER: _ClassVar[int]
    RAFT_ROLE_FIELD_NUMBER: _ClassVar[int]
    SERVING_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMIT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    APPLIED_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ENGINE_VERSION_FIELD_NUMBER: _ClassVar[int]
    ENGINE_PLATFORM_FIELD_NUMBER: _ClassVar[int]
    ENGINE_PID_FIELD_NUMBER: _ClassVar[int]
    ISOLATED_FROM_FIELD_NUMBER: _ClassVar[int]
    UPTIME_MS_FIELD_NUMBER: _ClassVar[int]
    COUNTERS_FIELD_NUMBER: _ClassVar[int]
    ENGINE_TROUBLE_FIELD_NUMBER: _ClassVar[int]
    ENGINE_DEATHS_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    SHARD_CHANGES_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    TELLS_SLOTS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_COMMITTED_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_FIELD_NUMBER: _ClassVar[int]
    INSTALLED_MODULES_FIELD_NUMBER: _ClassVar[int]
    NEEDED_MODULES_FIELD_NUMBER: _ClassVar[int]
    LOADED_MODULES_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    node: str
    shard: str
    az: str
    raft_role: str
    serving: str
    term: int
    leader: str
    commit_index: int
    last_index: int
    commit_offset: int
    applied_offset: int
    engine_version: str
    engine_platform: str
    engine_pid: int
    isolated_from: _containers.RepeatedScalarFieldContainer[str]
    uptime_ms: int
    counters: _containers.ScalarMap[str, int]
    engine_trouble: str
    engine_deaths: int
    confirmed: bool
    shard_changes: ShardChanges
    move: RunningMove
    tells_slots: bool
    slots: _containers.RepeatedScalarFieldContainer[str]
    voters: _containers.RepeatedScalarFieldContainer[str]
    learners: _containers.RepeatedScalarFieldContainer[str]
    members: bytes
    members_committed: bool
    unfinished: _containers.ScalarMap[str, str]
    version: str
    problems: _containers.RepeatedScalarFieldContainer[str]
    blocked: bool
    installed_modules: _containers.ScalarMap[str, int]
    needed_modules: _containers.ScalarMap[str, int]
    loaded_modules: _containers.ScalarMap[str, int]
    replication: ReplicationStatus
    def __init__(self, cluster_id: _Optional[str] = ..., node: _Optional[str] = ..., shard: _Optional[str] = ..., az: _Optional[str] = ..., raft_role: _Optional[str] = ..., serving: _Optional[str] = ..., term: _Optional[int] = ..., leader: _Optional[str] = ..., commit_index: _Optional[int] = ..., last_index: _Optional[int] = ..., commit_offset: _Optional[int] = ..., applied_offset: _Optional[int] = ..., engine_version: _Optional[str] = ..., engine_platform: _Optional[str] = ..., engine_pid: _Optional[int] = ..., isolated_from: _Optional[_Iterable[str]] = ..., uptime_ms: _Optional[int] = ..., counters: _Optional[_Mapping[str, int]] = ..., engine_trouble: _Optional[str] = ..., engine_deaths: _Optional[int] = ..., confirmed: _Optional[bool] = ..., shard_changes: _Optional[_Union[ShardChanges, _Mapping]] = ..., move: _Optional[_Union[RunningMove, _Mapping]] = ..., tells_slots: _Optional[bool] = ..., slots: _Optional[_Iterable[str]] = ..., voters: _Optional[_Iterable[str]] = ..., learners: _Optional[_Iterable[str]] = ..., members: _Optional[bytes] = ..., members_committed: _Optional[bool] = ..., unfinished: _Optional[_Mapping[str, str]] = ..., version: _Optional[str] = ..., problems: _Optional[_Iterable[str]] = ..., blocked: _Optional[bool] = ..., installed_modules: _Optional[_Mapping[str, int]] = ..., needed_modules: _Optional[_Mapping[str, int]] = ..., loaded_modules: _Optional[_Mapping[str, int]] = ..., replication: _Optional[_Union[ReplicationStatus, _Mapping]] = ...) -> None: ...

class ShardChanges(_message.Message):
    __slots__ = ("reserved", "closed", "awaits_slots", "lacks_slots")
    RESERVED_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    AWAITS_SLOTS_FIELD_NUMBER: _ClassVar[int]
    LACKS_SLOTS_FIELD_NUMBER: _ClassVar[int]
    reserved: str
    closed: _containers.RepeatedScalarFieldContainer[str]
    awaits_slots: bool
    lacks_slots: bool
    def __init__(self, reserved: _Optional[str] = ..., closed: _Optional[_Iterable[str]] = ..., awaits_slots: _Optional[bool] = ..., lacks_slots: _Optional[bool] = ...) -> None: ...

class EngineInfoRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EngineInfoReply(_message.Message):
    __slots__ = ("info", "categories", "host")
    class CategoriesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class HostEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    INFO_FIELD_NUMBER: _ClassVar[int]
    CATEGORIES_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    info: bytes
    categories: _containers.ScalarMap[str, str]
    host: _containers.ScalarMap[str, float]
    def __init__(self, info: _Optional[bytes] = ..., categories: _Optional[_Mapping[str, str]] = ..., host: _Optional[_Mapping[str, float]] = ...) -> None: ...

class ScriptsAndIndexesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ScriptsAndIndexesReply(_message.Message):
    __slots__ = ("scripts", "indexes", "error")
    SCRIPTS_FIELD_NUMBER: _ClassVar[int]
    INDEXES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    scripts: _containers.RepeatedScalarFieldContainer[bytes]
    indexes: bytes
    error: str
    def __init__(self, scripts: _Optional[_Iterable[bytes]] = ..., indexes: _Optional[bytes] = ..., error: _Optional[str] = ...) -> None: ...

class DigestRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DigestReply(_message.Message):
    __slots__ = ("offset", "digest", "stream_crc32c")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    STREAM_CRC32C_FIELD_NUMBER: _ClassVar[int]
    offset: int
    digest: str
    stream_crc32c: int
    def __init__(self, offset: _Optional[int] = ..., digest: _Optional[str] = ..., stream_crc32c: _Optional[int] = ...) -> None: ...

class IsolateRequest(_message.Message):
    __slots__ = ("azs",)
    AZS_FIELD_NUMBER: _ClassVar[int]
    azs: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, azs: _Optional[_Iterable[str]] = ...) -> None: ...

class IsolateReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TransferRequest(_message.Message):
    __slots__ = ("to_node",)
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    to_node: str
    def __init__(self, to_node: _Optional[str] = ...) -> None: ...

class TransferReply(_message.Message):
    __slots__ = ("accepted", "reason", "is_final")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    IS_FINAL_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    is_final: bool
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., is_final: _Optional[bool] = ...) -> None: ...

class SnapshotRequest(_message.Message):
    __slots__ = ("cut",)
    CUT_FIELD_NUMBER: _ClassVar[int]
    cut: int
    def __init__(self, cut: _Optional[int] = ...) -> None: ...

class SnapshotProgress(_message.Message):
    __slots__ = ("phase", "done", "total")
    PHASE_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    phase: str
    done: int
    total: int
    def __init__(self, phase: _Optional[str] = ..., done: _Optional[int] = ..., total: _Optional[int] = ...) -> None: ...

class SnapshotReply(_message.Message):
    __slots__ = ("progress", "manifest", "chunk", "history")
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    progress: SnapshotProgress
    manifest: bytes
    chunk: bytes
    history: str
    def __init__(self, progress: _Optional[_Union[SnapshotProgress, _Mapping]] = ..., manifest: _Optional[bytes] = ..., chunk: _Optional[bytes] = ..., history: _Optional[str] = ...) -> None: ...

class CutRequest(_message.Message):
    __slots__ = ("step", "cut", "index", "hold_ms")
    class Step(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        DISCARD: _ClassVar[CutRequest.Step]
        PREPARE: _ClassVar[CutRequest.Step]
        HOLD: _ClassVar[CutRequest.Step]
        SAVE: _ClassVar[CutRequest.Step]
        RELEASE: _ClassVar[CutRequest.Step]
    DISCARD: CutRequest.Step
    PREPARE: CutRequest.Step
    HOLD: CutRequest.Step
    SAVE: CutRequest.Step
    RELEASE: CutRequest.Step
    STEP_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    step: CutRequest.Step
    cut: int
    index: int
    hold_ms: int
    def __init__(self, step: _Optional[_Union[CutRequest.Step, str]] = ..., cut: _Optional[int] = ..., index: _Optional[int] = ..., hold_ms: _Optional[int] = ...) -> None: ...

class ShardState(_message.Message):
    __slots__ = ("offset", "stream_crc32c", "slots_version")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    STREAM_CRC32C_FIELD_NUMBER: _ClassVar[int]
    SLOTS_VERSION_FIELD_NUMBER: _ClassVar[int]
    offset: int
    stream_crc32c: int
    slots_version: int
    def __init__(self, offset: _Optional[int] = ..., stream_crc32c: _Optional[int] = ..., slots_version: _Optional[int] = ...) -> None: ...

class CutReply(_message.Message):
    __slots__ = ("refusal", "is_busy", "index", "state", "slots")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    IS_BUSY_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    is_busy: bool
    index: int
    state: ShardState
    slots: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, refusal: _Optional[str] = ..., is_busy: _Optional[bool] = ..., index: _Optional[int] = ..., state: _Optional[_Union[ShardState, _Mapping]] = ..., slots: _Optional[_Iterable[str]] = ...) -> None: ...

class AccessRequest(_message.Message):
    __slots__ = ("action", "fields")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    action: str
    fields: bytes
    def __init__(self, action: _Optional[str] = ..., fields: _Optional[bytes] = ...) -> None: ...

class AccessReply(_message.Message):
    __slots__ = ("accepted", "reason", "record")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    record: bytes
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., record: _Optional[bytes] = ...) -> None: ...

class SettingsRequest(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: bytes
    def __init__(self, changes: _Optional[bytes] = ...) -> None: ...

class SettingsReply(_message.Message):
    __slots__ = ("accepted", "reason", "may_retry", "record", "accepts_changes", "pending", "refused", "members", "cluster_id")
    class PendingEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class RefusedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MAY_RETRY_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_CHANGES_FIELD_NUMBER: _ClassVar[int]
    PENDING_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    may_retry: bool
    record: bytes
    accepts_changes: bool
    pending: _containers.ScalarMap[str, str]
    refused: _containers.ScalarMap[str, str]
    members: _containers.RepeatedScalarFieldContainer[bytes]
    cluster_id: str
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., may_retry: _Optional[bool] = ..., record: _Optional[bytes] = ..., accepts_changes: _Optional[bool] = ..., pending: _Optional[_Mapping[str, str]] = ..., refused: _Optional[_Mapping[str, str]] = ..., members: _Optional[_Iterable[bytes]] = ..., cluster_id: _Optional[str] = ...) -> None: ...

class ChangeMembersRequest(_message.Message):
    __slots__ = ("comes", "goes", "can_serve", "expected_voters", "allow_unsafe_placement")
    COMES_FIELD_NUMBER: _ClassVar[int]
    GOES_FIELD_NUMBER: _ClassVar[int]
    CAN_SERVE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VOTERS_FIELD_NUMBER: _ClassVar[int]
    ALLOW_UNSAFE_PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    comes: bytes
    goes: _containers.RepeatedScalarFieldContainer[str]
    can_serve: bool
    expected_voters: _containers.RepeatedScalarFieldContainer[str]
    allow_unsafe_placement: bool
    def __init__(self, comes: _Optional[bytes] = ..., goes: _Optional[_Iterable[str]] = ..., can_serve: _Optional[bool] = ..., expected_voters: _Optional[_Iterable[str]] = ..., allow_unsafe_placement: _Optional[bool] = ...) -> None: ...

class ChangeMembersReply(_message.Message):
    __slots__ = ("accepted", "reason", "waits_for")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    waits_for: str
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., waits_for: _Optional[str] = ...) -> None: ...

class MoveSlotsRequest(_message.Message):
    __slots__ = ("slots", "to_shard", "hold_ms", "bytes_per_s", "cancelled_us")
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    TO_SHARD_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_US_FIELD_NUMBER: _ClassVar[int]
    slots: _containers.RepeatedScalarFieldContainer[str]
    to_shard: str
    hold_ms: int
    bytes_per_s: int
    cancelled_us: int
    def __init__(self, slots: _Optional[_Iterable[str]] = ..., to_shard: _Optional[str] = ..., hold_ms: _Optional[int] = ..., bytes_per_s: _Optional[int] = ..., cancelled_us: _Optional[int] = ...) -> None: ...

class MoveSlotsReply(_message.Message):
    __slots__ = ("accepted", "reason", "number")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    number: int
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., number: _Optional[int] = ...) -> None: ...

class SlotsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SlotsReply(_message.Message):
    __slots__ = ("ownership", "moving", "left", "over", "trouble", "refused", "incoming_from", "record", "move", "was_cancelled", "cancelled_us", "cleanup_steps", "disk_room_bytes", "disk_id")
    OWNERSHIP_FIELD_NUMBER: _ClassVar[int]
    MOVING_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    TROUBLE_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    INCOMING_FROM_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    WAS_CANCELLED_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_US_FIELD_NUMBER: _ClassVar[int]
    CLEANUP_STEPS_FIELD_NUMBER: _ClassVar[int]
    DISK_ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_ID_FIELD_NUMBER: _ClassVar[int]
    ownership: bytes
    moving: int
    left: int
    over: int
    trouble: str
    refused: bool
    incoming_from: str
    record: bytes
    move: RunningMove
    was_cancelled: bool
    cancelled_us: int
    cleanup_steps: int
    disk_room_bytes: int
    disk_id: int
    def __init__(self, ownership: _Optional[bytes] = ..., moving: _Optional[int] = ..., left: _Optional[int] = ..., over: _Optional[int] = ..., trouble: _Optional[str] = ..., refused: _Optional[bool] = ..., incoming_from: _Optional[str] = ..., record: _Optional[bytes] = ..., move: _Optional[_Union[RunningMove, _Mapping]] = ..., was_cancelled: _Optional[bool] = ..., cancelled_us: _Optional[int] = ..., cleanup_steps: _Optional[int] = ..., disk_room_bytes: _Optional[int] = ..., disk_id: _Optional[int] = ...) -> None: ...

class RunningMove(_message.Message):
    __slots__ = ("slots", "to_shard", "phase", "copied_bytes", "total_bytes", "bytes_per_s")
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    TO_SHARD_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    COPIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    slots: _containers.RepeatedScalarFieldContainer[str]
    to_shard: str
    phase: str
    copied_bytes: int
    total_bytes: int
    bytes_per_s: int
    def __init__(self, slots: _Optional[_Iterable[str]] = ..., to_shard: _Optional[str] = ..., phase: _Optional[str] = ..., copied_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., bytes_per_s: _Optional[int] = ...) -> None: ...

class CancelMovesRequest(_message.Message):
    __slots__ = ("number",)
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    number: int
    def __init__(self, number: _Optional[int] = ...) -> None: ...

class CancelMovesReply(_message.Message):
    __slots__ = ("move", "is_too_late")
    MOVE_FIELD_NUMBER: _ClassVar[int]
    IS_TOO_LATE_FIELD_NUMBER: _ClassVar[int]
    move: RunningMove
    is_too_late: bool
    def __init__(self, move: _Optional[_Union[RunningMove, _Mapping]] = ..., is_too_late: _Optional[bool] = ...) -> None: ...

class SlotSizesRequest(_message.Message):
    __slots__ = ("cursor", "allows_sample")
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    ALLOWS_SAMPLE_FIELD_NUMBER: _ClassVar[int]
    cursor: bytes
    allows_sample: bool
    def __init__(self, cursor: _Optional[bytes] = ..., allows_sample: _Optional[bool] = ...) -> None: ...

class SlotSizesReply(_message.Message):
    __slots__ = ("error", "term", "cursor", "keys_by_slot", "bytes_by_slot", "maxmemory", "used_bytes", "data_bytes", "is_changing", "backlog_room_bytes", "has_indexes", "is_sample", "dataset_bytes")
    class KeysBySlotEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class BytesBySlotEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    ERROR_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    KEYS_BY_SLOT_FIELD_NUMBER: _ClassVar[int]
    BYTES_BY_SLOT_FIELD_NUMBER: _ClassVar[int]
    MAXMEMORY_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    DATA_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_CHANGING_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    HAS_INDEXES_FIELD_NUMBER: _ClassVar[int]
    IS_SAMPLE_FIELD_NUMBER: _ClassVar[int]
    DATASET_BYTES_FIELD_NUMBER: _ClassVar[int]
    error: str
    term: int
    cursor: bytes
    keys_by_slot: _containers.ScalarMap[int, int]
    bytes_by_slot: _containers.ScalarMap[int, int]
    maxmemory: int
    used_bytes: int
    data_bytes: int
    is_changing: bool
    backlog_room_bytes: int
    has_indexes: bool
    is_sample: bool
    dataset_bytes: int
    def __init__(self, error: _Optional[str] = ..., term: _Optional[int] = ..., cursor: _Optional[bytes] = ..., keys_by_slot: _Optional[_Mapping[int, int]] = ..., bytes_by_slot: _Optional[_Mapping[int, int]] = ..., maxmemory: _Optional[int] = ..., used_bytes: _Optional[int] = ..., data_bytes: _Optional[int] = ..., is_changing: _Optional[bool] = ..., backlog_room_bytes: _Optional[int] = ..., has_indexes: _Optional[bool] = ..., is_sample: _Optional[bool] = ..., dataset_bytes: _Optional[int] = ...) -> None: ...

class ChangeShardsRequest(_message.Message):
    __slots__ = ("step", "shard", "expected")
    STEP_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    step: str
    shard: str
    expected: bytes
    def __init__(self, step: _Optional[str] = ..., shard: _Optional[str] = ..., expected: _Optional[bytes] = ...) -> None: ...

class ChangeShardsReply(_message.Message):
    __slots__ = ("accepted", "reason", "waits_for", "slots")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    waits_for: str
    slots: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., waits_for: _Optional[str] = ..., slots: _Optional[_Iterable[str]] = ...) -> None: ...

class IntroduceRequest(_message.Message):
    __slots__ = ("shard", "version", "members", "is_committed")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    IS_COMMITTED_FIELD_NUMBER: _ClassVar[int]
    shard: str
    version: int
    members: bytes
    is_committed: bool
    def __init__(self, shard: _Optional[str] = ..., version: _Optional[int] = ..., members: _Optional[bytes] = ..., is_committed: _Optional[bool] = ...) -> None: ...

class IntroduceReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LayoutRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LayoutReply(_message.Message):
    __slots__ = ("cluster_id", "records", "stored", "announce_host", "announce_port", "bind_host", "bind_port", "bind_peer_port", "node", "members")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_HOST_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_PORT_FIELD_NUMBER: _ClassVar[int]
    BIND_HOST_FIELD_NUMBER: _ClassVar[int]
    BIND_PORT_FIELD_NUMBER: _ClassVar[int]
    BIND_PEER_PORT_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    records: _containers.RepeatedCompositeFieldContainer[IntroduceRequest]
    stored: bool
    announce_host: str
    announce_port: int
    bind_host: str
    bind_port: int
    bind_peer_port: int
    node: str
    members: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, cluster_id: _Optional[str] = ..., records: _Optional[_Iterable[_Union[IntroduceRequest, _Mapping]]] = ..., stored: _Optional[bool] = ..., announce_host: _Optional[str] = ..., announce_port: _Optional[int] = ..., bind_host: _Optional[str] = ..., bind_port: _Optional[int] = ..., bind_peer_port: _Optional[int] = ..., node: _Optional[str] = ..., members: _Optional[_Iterable[bytes]] = ...) -> None: ...

class FirstStartRequest(_message.Message):
    __slots__ = ("incarnation", "may_start")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    MAY_START_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    may_start: bool
    def __init__(self, incarnation: _Optional[int] = ..., may_start: _Optional[bool] = ...) -> None: ...

class FirstStartReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AcceptLossRequest(_message.Message):
    __slots__ = ("incarnation",)
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    incarnation: int
    def __init__(self, incarnation: _Optional[int] = ...) -> None: ...

class AcceptLossReply(_message.Message):
    __slots__ = ("has_restarted",)
    HAS_RESTARTED_FIELD_NUMBER: _ClassVar[int]
    has_restarted: bool
    def __init__(self, has_restarted: _Optional[bool] = ...) -> None: ...

class ArchiveRequest(_message.Message):
    __slots__ = ("pause_writes", "verify_ms")
    PAUSE_WRITES_FIELD_NUMBER: _ClassVar[int]
    VERIFY_MS_FIELD_NUMBER: _ClassVar[int]
    pause_writes: bool
    verify_ms: int
    def __init__(self, pause_writes: _Optional[bool] = ..., verify_ms: _Optional[int] = ...) -> None: ...

class ArchiveReply(_message.Message):
    __slots__ = ("enabled", "active", "archived_ms", "settled_ms", "backlog_done", "failures", "failure", "verified", "checksums_only")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_FIELD_NUMBER: _ClassVar[int]
    ARCHIVED_MS_FIELD_NUMBER: _ClassVar[int]
    SETTLED_MS_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_DONE_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_FIELD_NUMBER: _ClassVar[int]
    CHECKSUMS_ONLY_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    active: bool
    archived_ms: int
    settled_ms: int
    backlog_done: int
    failures: int
    failure: str
    verified: bool
    checksums_only: bool
    def __init__(self, enabled: _Optional[bool] = ..., active: _Optional[bool] = ..., archived_ms: _Optional[int] = ..., settled_ms: _Optional[int] = ..., backlog_done: _Optional[int] = ..., failures: _Optional[int] = ..., failure: _Optional[str] = ..., verified: _Optional[bool] = ..., checksums_only: _Optional[bool] = ...) -> None: ...

class WrittenKeysRequest(_message.Message):
    __slots__ = ("offset",)
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    offset: int
    def __init__(self, offset: _Optional[int] = ...) -> None: ...

class WrittenKeysReply(_message.Message):
    __slots__ = ("keys", "offset")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    offset: int
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., offset: _Optional[int] = ...) -> None: ...

class ReadLogRequest(_message.Message):
    __slots__ = ("request",)
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    request: bytes
    def __init__(self, request: _Optional[bytes] = ...) -> None: ...

class ReadLogReply(_message.Message):
    __slots__ = ("answer",)
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    answer: bytes
    def __init__(self, answer: _Optional[bytes] = ...) -> None: ...

class EventsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EventsReply(_message.Message):
    __slots__ = ("lines",)
    LINES_FIELD_NUMBER: _ClassVar[int]
    lines: bytes
    def __init__(self, lines: _Optional[bytes] = ...) -> None: ...

class LogsRequest(_message.Message):
    __slots__ = ("log", "after")
    LOG_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    log: str
    after: str
    def __init__(self, log: _Optional[str] = ..., after: _Optional[str] = ...) -> None: ...

class LogsReply(_message.Message):
    __slots__ = ("lines", "position")
    LINES_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    lines: bytes
    position: str
    def __init__(self, lines: _Optional[bytes] = ..., position: _Optional[str] = ...) -> None: ...

class TopRequest(_message.Message):
    __slots__ = ("duration_ms", "count", "user", "database", "cursor")
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    duration_ms: int
    count: int
    user: str
    database: int
    cursor: bytes
    def __init__(self, duration_ms: _Optional[int] = ..., count: _Optional[int] = ..., user: _Optional[str] = ..., database: _Optional[int] = ..., cursor: _Optional[bytes] = ...) -> None: ...

class TopKey(_message.Message):
    __slots__ = ("key", "is_hidden", "amount", "type")
    KEY_FIELD_NUMBER: _ClassVar[int]
    IS_HIDDEN_FIELD_NUMBER: _ClassVar[int]
    AMOUNT_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    is_hidden: bool
    amount: float
    type: str
    def __init__(self, key: _Optional[bytes] = ..., is_hidden: _Optional[bool] = ..., amount: _Optional[float] = ..., type: _Optional[str] = ...) -> None: ...

class TopClient(_message.Message):
    __slots__ = ("address", "name", "calls", "unread_bytes")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    UNREAD_BYTES_FIELD_NUMBER: _ClassVar[int]
    address: bytes
    name: bytes
    calls: float
    unread_bytes: int
    def __init__(self, address: _Optional[bytes] = ..., name: _Optional[bytes] = ..., calls: _Optional[float] = ..., unread_bytes: _Optional[int] = ...) -> None: ...

class TopSlowCommand(_message.Message):
    __slots__ = ("command", "key", "duration_us", "address", "name")
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    DURATION_US_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    command: str
    key: TopKey
    duration_us: int
    address: bytes
    name: bytes
    def __init__(self, command: _Optional[str] = ..., key: _Optional[_Union[TopKey, _Mapping]] = ..., duration_us: _Optional[int] = ..., address: _Optional[bytes] = ..., name: _Optional[bytes] = ...) -> None: ...

class TopScan(_message.Message):
    __slots__ = ("cursor", "keys", "biggest")
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BIGGEST_FIELD_NUMBER: _ClassVar[int]
    cursor: bytes
    keys: int
    biggest: _containers.RepeatedCompositeFieldContainer[TopKey]
    def __init__(self, cursor: _Optional[bytes] = ..., keys: _Optional[int] = ..., biggest: _Optional[_Iterable[_Union[TopKey, _Mapping]]] = ...) -> None: ...

class TopReply(_message.Message):
    __slots__ = ("problem", "lacks_user", "is_primary", "engine_pid", "used_bytes", "maxmemory", "keys_by_database", "seconds", "sampled", "calls", "hot_keys", "clients", "slow", "scan")
    class KeysByDatabaseEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    LACKS_USER_FIELD_NUMBER: _ClassVar[int]
    IS_PRIMARY_FIELD_NUMBER: _ClassVar[int]
    ENGINE_PID_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAXMEMORY_FIELD_NUMBER: _ClassVar[int]
    KEYS_BY_DATABASE_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    SAMPLED_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    HOT_KEYS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    SLOW_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    problem: str
    lacks_user: bool
    is_primary: bool
    engine_pid: int
    used_bytes: int
    maxmemory: int
    keys_by_database: _containers.ScalarMap[int, int]
    seconds: float
    sampled: int
    calls: float
    hot_keys: _containers.RepeatedCompositeFieldContainer[TopKey]
    clients: _containers.RepeatedCompositeFieldContainer[TopClient]
    slow: _containers.RepeatedCompositeFieldContainer[TopSlowCommand]
    scan: TopScan
    def __init__(self, problem: _Optional[str] = ..., lacks_user: _Optional[bool] = ..., is_primary: _Optional[bool] = ..., engine_pid: _Optional[int] = ..., used_bytes: _Optional[int] = ..., maxmemory: _Optional[int] = ..., keys_by_database: _Optional[_Mapping[int, int]] = ..., seconds: _Optional[float] = ..., sampled: _Optional[int] = ..., calls: _Optional[float] = ..., hot_keys: _Optional[_Iterable[_Union[TopKey, _Mapping]]] = ..., clients: _Optional[_Iterable[_Union[TopClient, _Mapping]]] = ..., slow: _Optional[_Iterable[_Union[TopSlowCommand, _Mapping]]] = ..., scan: _Optional[_Union[TopScan, _Mapping]] = ...) -> None: ...

class KeysRequest(_message.Message):
    __slots__ = ("provider",)
    PROVIDER_FIELD_NUMBER: _ClassVar[int]
    provider: str
    def __init__(self, provider: _Optional[str] = ...) -> None: ...

class KeysReply(_message.Message):
    __slots__ = ("provider", "trouble", "master_key", "configured", "opened_by")
    PROVIDER_FIELD_NUMBER: _ClassVar[int]
    TROUBLE_FIELD_NUMBER: _ClassVar[int]
    MASTER_KEY_FIELD_NUMBER: _ClassVar[int]
    CONFIGURED_FIELD_NUMBER: _ClassVar[int]
    OPENED_BY_FIELD_NUMBER: _ClassVar[int]
    provider: str
    trouble: str
    master_key: str
    configured: str
    opened_by: str
    def __init__(self, provider: _Optional[str] = ..., trouble: _Optional[str] = ..., master_key: _Optional[str] = ..., configured: _Optional[str] = ..., opened_by: _Optional[str] = ...) -> None: ...

class LoadRequest(_message.Message):
    __slots__ = ("manifest", "piece", "finish", "offset")
    MANIFEST_FIELD_NUMBER: _ClassVar[int]
    PIECE_FIELD_NUMBER: _ClassVar[int]
    FINISH_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    manifest: bytes
    piece: bytes
    finish: bool
    offset: int
    def __init__(self, manifest: _Optional[bytes] = ..., piece: _Optional[bytes] = ..., finish: _Optional[bool] = ..., offset: _Optional[int] = ...) -> None: ...

class LoadReply(_message.Message):
    __slots__ = ("accepted", "reason")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ...) -> None: ...

class Mismatch(_message.Message):
    __slots__ = ("database", "key", "primary", "replicas", "what")
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    database: int
    key: bytes
    primary: str
    replicas: _containers.RepeatedScalarFieldContainer[str]
    what: str
    def __init__(self, database: _Optional[int] = ..., key: _Optional[bytes] = ..., primary: _Optional[str] = ..., replicas: _Optional[_Iterable[str]] = ..., what: _Optional[str] = ...) -> None: ...

class CheckRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CheckReply(_message.Message):
    __slots__ = ("keys", "keys_total", "done", "mismatches", "stopped_early", "compared", "skipped")
    class SkippedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    KEYS_FIELD_NUMBER: _ClassVar[int]
    KEYS_TOTAL_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    MISMATCHES_FIELD_NUMBER: _ClassVar[int]
    STOPPED_EARLY_FIELD_NUMBER: _ClassVar[int]
    COMPARED_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    keys: int
    keys_total: int
    done: bool
    mismatches: _containers.RepeatedCompositeFieldContainer[Mismatch]
    stopped_early: bool
    compared: _containers.RepeatedScalarFieldContainer[str]
    skipped: _containers.ScalarMap[str, str]
    def __init__(self, keys: _Optional[int] = ..., keys_total: _Optional[int] = ..., done: _Optional[bool] = ..., mismatches: _Optional[_Iterable[_Union[Mismatch, _Mapping]]] = ..., stopped_early: _Optional[bool] = ..., compared: _Optional[_Iterable[str]] = ..., skipped: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ReadAtOffsetRequest(_message.Message):
    __slots__ = ("term", "mismatches", "offset", "database", "commands", "verbatim", "added_ms")
    TERM_FIELD_NUMBER: _ClassVar[int]
    MISMATCHES_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    VERBATIM_FIELD_NUMBER: _ClassVar[int]
    ADDED_MS_FIELD_NUMBER: _ClassVar[int]
    term: int
    mismatches: _containers.RepeatedCompositeFieldContainer[Mismatch]
    offset: int
    database: int
    commands: bytes
    verbatim: bool
    added_ms: int
    def __init__(self, term: _Optional[int] = ..., mismatches: _Optional[_Iterable[_Union[Mismatch, _Mapping]]] = ..., offset: _Optional[int] = ..., database: _Optional[int] = ..., commands: _Optional[bytes] = ..., verbatim: _Optional[bool] = ..., added_ms: _Optional[int] = ...) -> None: ...

class ReadAtOffsetReply(_message.Message):
    __slots__ = ("replies",)
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    replies: bytes
    def __init__(self, replies: _Optional[bytes] = ...) -> None: ...

class ReplicationStatus(_message.Message):
    __slots__ = ("state", "id", "url", "started_ms", "reason", "sources")
    STATE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    state: str
    id: str
    url: str
    started_ms: int
    reason: str
    sources: _containers.RepeatedCompositeFieldContainer[SourceProgress]
    def __init__(self, state: _Optional[str] = ..., id: _Optional[str] = ..., url: _Optional[str] = ..., started_ms: _Optional[int] = ..., reason: _Optional[str] = ..., sources: _Optional[_Iterable[_Union[SourceProgress, _Mapping]]] = ...) -> None: ...

class SourceProgress(_message.Message):
    __slots__ = ("name", "slots", "has_copy", "replication_id", "offset", "copies", "copy_reason", "is_mixed", "phase", "address", "source_offset", "lag_ms", "copied_bytes", "copied_fraction", "copy_ms", "problem", "refused", "omissions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    HAS_COPY_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    COPY_REASON_FIELD_NUMBER: _ClassVar[int]
    IS_MIXED_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SOURCE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    COPIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    COPIED_FRACTION_FIELD_NUMBER: _ClassVar[int]
    COPY_MS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    OMISSIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    slots: str
    has_copy: bool
    replication_id: str
    offset: int
    copies: int
    copy_reason: str
    is_mixed: bool
    phase: str
    address: str
    source_offset: int
    lag_ms: int
    copied_bytes: int
    copied_fraction: float
    copy_ms: int
    problem: str
    refused: bool
    omissions: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., slots: _Optional[str] = ..., has_copy: _Optional[bool] = ..., replication_id: _Optional[str] = ..., offset: _Optional[int] = ..., copies: _Optional[int] = ..., copy_reason: _Optional[str] = ..., is_mixed: _Optional[bool] = ..., phase: _Optional[str] = ..., address: _Optional[str] = ..., source_offset: _Optional[int] = ..., lag_ms: _Optional[int] = ..., copied_bytes: _Optional[int] = ..., copied_fraction: _Optional[float] = ..., copy_ms: _Optional[int] = ..., problem: _Optional[str] = ..., refused: _Optional[bool] = ..., omissions: _Optional[_Iterable[str]] = ...) -> None: ...

class ReplicationRequest(_message.Message):
    __slots__ = ("action", "id", "connection", "sources", "started_ms", "force", "discard", "reason")
    class SourcesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ACTION_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    CONNECTION_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    DISCARD_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    action: str
    id: str
    connection: bytes
    sources: _containers.ScalarMap[str, str]
    started_ms: int
    force: bool
    discard: bool
    reason: str
    def __init__(self, action: _Optional[str] = ..., id: _Optional[str] = ..., connection: _Optional[bytes] = ..., sources: _Optional[_Mapping[str, str]] = ..., started_ms: _Optional[int] = ..., force: _Optional[bool] = ..., discard: _Optional[bool] = ..., reason: _Optional[str] = ...) -> None: ...

class ReplicationReply(_message.Message):
    __slots__ = ("accepted", "reason", "may_retry", "source")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MAY_RETRY_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    may_retry: bool
    source: SourceReply
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., may_retry: _Optional[bool] = ..., source: _Optional[_Union[SourceReply, _Mapping]] = ...) -> None: ...

class SourceRequest(_message.Message):
    __slots__ = ("connection", "preflight", "pause_ms", "unpause", "refuse_writes")
    CONNECTION_FIELD_NUMBER: _ClassVar[int]
    PREFLIGHT_FIELD_NUMBER: _ClassVar[int]
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
    UNPAUSE_FIELD_NUMBER: _ClassVar[int]
    REFUSE_WRITES_FIELD_NUMBER: _ClassVar[int]
    connection: bytes
    preflight: bool
    pause_ms: int
    unpause: bool
    refuse_writes: bool
    def __init__(self, connection: _Optional[bytes] = ..., preflight: _Optional[bool] = ..., pause_ms: _Optional[int] = ..., unpause: _Optional[bool] = ..., refuse_writes: _Optional[bool] = ...) -> None: ...

class SourceServer(_message.Message):
    __slots__ = ("slots", "address", "info", "primary_address", "primary_info", "primary_problem", "output_buffer_limit", "silent_addresses", "refuses_writes", "refusal_problem")
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_INFO_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_BUFFER_LIMIT_FIELD_NUMBER: _ClassVar[int]
    SILENT_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    REFUSES_WRITES_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    slots: str
    address: str
    info: str
    primary_address: str
    primary_info: str
    primary_problem: str
    output_buffer_limit: str
    silent_addresses: _containers.RepeatedScalarFieldContainer[str]
    refuses_writes: bool
    refusal_problem: str
    def __init__(self, slots: _Optional[str] = ..., address: _Optional[str] = ..., info: _Optional[str] = ..., primary_address: _Optional[str] = ..., primary_info: _Optional[str] = ..., primary_problem: _Optional[str] = ..., output_buffer_limit: _Optional[str] = ..., silent_addresses: _Optional[_Iterable[str]] = ..., refuses_writes: _Optional[bool] = ..., refusal_problem: _Optional[str] = ...) -> None: ...

class SourceReply(_message.Message):
    __slots__ = ("accepted", "reason", "servers", "addresses", "known_ids", "refused")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    KNOWN_IDS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    servers: _containers.RepeatedCompositeFieldContainer[SourceServer]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    known_ids: _containers.RepeatedScalarFieldContainer[str]
    refused: bool
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., servers: _Optional[_Iterable[_Union[SourceServer, _Mapping]]] = ..., addresses: _Optional[_Iterable[str]] = ..., known_ids: _Optional[_Iterable[str]] = ..., refused: _Optional[bool] = ...) -> None: ...
