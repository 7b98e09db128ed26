"""The part of the binding for a client's record (include/client_record.h)."""

from dataclasses import replace
from functools import cache
from operator import attrgetter
from typing import Any, Final

from azimuth.cluster.front.clients.client_record import ClientRecord, RecordFields
from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import Guarded, Pointer, as_optional_slice, as_slice, locked

_NEW_STATE: Final = ClientRecord()


def _text(text: Pointer) -> bytes | None:
    return ffi.unpack(text.data, text.size) if text.data else None


@cache
def _permanent_name(command: str) -> Pointer:
    """Return the name of a command in the command table as a C string that is never freed."""
    return ffi.new("char[]", command.encode())


def _record_field(name: str) -> Any:
    """Return a property for a field of C's record. It takes no lock, because C writes the field in one step,
    and not while the client is handed off."""
    return property(attrgetter(f"_record.{name}"), lambda self, value: setattr(self._record, name, value))


def _client_flag(name: str) -> Any:
    """Return a property for a flag of C's client. Only a change takes the lock, because C may be reading."""

    def change(self: NativeRecord, value: bool) -> None:
        if getattr(self._client, name) != value:
            self._set_flag(name, value)

    return property(attrgetter(f"_client.{name}"), change)


class NativeRecord(ConnectionRecord, Guarded):
    """A view of the record that C keeps for a client. It caches the texts, so that each is decoded once."""

    id = _record_field("id")
    since_us = _record_field("since_us")
    commands = _record_field("commands")
    rejected = _record_field("rejected")
    is_control = _record_field("is_control")
    bytes_in = _record_field("bytes_in")
    bytes_out = _record_field("bytes_out")
    received_us = _record_field("received_us")
    fresh_input_us = _record_field("fresh_input_us")
    piece_start = _record_field("piece_start")
    replies_start = _record_field("replies_start")
    last_write_us = _record_field("last_write_us")
    waited_bytes = _record_field("waited_bytes")
    readonly = _client_flag("readonly")
    closes_in_doubt = _client_flag("closes_in_doubt")
    needs_login = _client_flag("needs_login")
    may_not_transact = _client_flag("may_not_transact")
    has_failed_watch = _client_flag("has_failed_watch")
    is_restricted = _client_flag("is_restricted")
    forwards = _client_flag("forwards")
    is_forwarded = _client_flag("is_forwarded")

    def __init__(self, front: Guarded, client: Pointer) -> None:
        """Create the view of C's `client`. The caller must hold the lock, and must call `detach` before that
        client can be closed."""
        self._share(front)
        self._client, self._record = client, client.record
        self._address = (_text(self._record.address) or b"").decode()
        self._state, self._changes = _NEW_STATE, 0  # `_state` includes this many changes by C
        self._is_detached = False

    def detach(self) -> None:
        """Make this view a copy, which stays valid after C has freed the client. The caller must hold the
        lock."""
        self._state = self.state
        self._client = ffi.new("Client *", self._client[0])
        self._record, self._is_detached = self._client.record, True

    def count_input(self, size: int, now_us: int) -> None:
        """Do nothing, because C counts the bytes when it reads the socket."""

    def count_output(self, size: int) -> None:
        """Do nothing, because C counts the bytes when it writes to the socket."""

    @property
    def address(self) -> str:
        return self._address

    @address.setter
    @locked
    def address(self, address: str) -> None:
        self._address = address
        if not self._is_detached:
            lib.client_record_set_address(ffi.addressof(self._record), as_slice(address.encode()))

    @property
    def state(self) -> ClientRecord:
        if self._record.changes != self._changes:  # checked without the lock, because this is read so often
            self._decode_state()
        return self._state

    @state.setter
    def state(self, state: ClientRecord) -> None:
        old, new, self._state = self._state.as_fields(), state.as_fields(), state
        if new != old and not self._is_detached:
            self._encode_state(old, new)

    @locked
    def _decode_state(self) -> None:
        self._changes = self._record.changes
        state = ClientRecord.from_fields(RecordFields(*map(_text, self._record.fields)))
        if self._state.tracking or self._state.no_touch:  # the engine has these settings, and C does not
            state = replace(state, tracking=self._state.tracking, no_touch=self._state.no_touch)
        self._state = state

    @locked
    def _encode_state(self, old: RecordFields, new: RecordFields) -> None:
        """Write only the fields that differ, because C may have changed the others since they were read."""
        for field, value in enumerate(new):
            if value != old[field]:
                lib.client_record_set_field(ffi.addressof(self._record), field, as_optional_slice(value))

    @property
    def last_command(self) -> str:
        name = self._record.last_command
        return ffi.string(name).decode() if name else ""

    @last_command.setter
    def last_command(self, command: str) -> None:
        self._record.last_command = _permanent_name(command)

    @property
    def session_key(self) -> bytes:
        return bytes(ffi.buffer(self._client.id_of_command.key)) if self._client.is_bound else b""

    @session_key.setter
    def session_key(self, key: bytes) -> None:
        if key != self.session_key:
            self._bind(key)

    @locked
    def _bind(self, key: bytes) -> None:
        self._client.is_bound, self._client.id_of_command.key = bool(key), key

    @locked
    def _set_flag(self, name: str, value: bool) -> None:
        setattr(self._client, name, value)
