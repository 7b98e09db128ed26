"""The state that a client's commands have given its connection, as one immutable record.

A session replaces its record only after a command has succeeded. Each connection that carries the client's
commands has a copy, and is used only while that copy is equal (record_copy.py). Watched keys and
subscriptions are not copied: each exists on one connection, which session/watch.py and pubsub.py own.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from azimuth.cluster.front.protocol.resp import encode_command

HOLDS_SHARED_STATE = False

SETTINGS: Final = frozenset({"client|no-touch", "client|tracking", "select"})  # the engine must accept these
LIBRARY_FIELDS: Final = (b"lib-name", b"lib-ver")
_TRACKING_OFF: Final = encode_command([b"CLIENT", b"TRACKING", b"OFF"])


class RecordFields(NamedTuple):
    """The fields of a record that C stores (cluster/native/include/client_record.h). None means not set."""

    user: bytes | None = None
    password: bytes | None = None
    protocol: bytes | None = None
    database: bytes | None = None
    name: bytes | None = None
    library_name: bytes | None = None
    library_version: bytes | None = None

    def __repr__(self) -> str:
        """Name only the user, so that no log message or traceback shows the password."""
        return f"RecordFields(user={self.user!r}, ...)"


@dataclass(frozen=True, slots=True)
class ClientRecord:
    """One client's login, names and settings. The defaults are those of a new connection."""

    user: str = ""  # "" until the client has logged in
    credentials: tuple[bytes, bytes] | None = field(default=None, repr=False)  # for logging in at a primary
    protocol: int = 2
    database: int = 0
    name: bytes = b""  # CLIENT SETNAME
    library: Mapping[bytes, bytes] = field(default_factory=dict)  # CLIENT SETINFO
    tracking: tuple[bytes, ...] = ()  # the encoded CLIENT TRACKING commands that are in effect
    no_touch: bool = False

    def after_setting(self, args: Sequence[bytes]) -> ClientRecord:
        """Return the record after a successful command of `SETTINGS`."""
        words = [word.lower() for word in args]
        if words[0] == b"select":
            return replace(self, database=int(words[1]))
        if words[1] == b"no-touch":
            return replace(self, no_touch=words[2] == b"on")
        if words[2] == b"off":
            return replace(self, tracking=())
        raw = encode_command(args)
        if b"bcast" not in words:
            return replace(self, tracking=(raw,))
        return (
            self if raw in self.tracking else replace(self, tracking=(*self.tracking, raw))
        )  # more prefixes

    @classmethod
    def from_fields(cls, fields: RecordFields) -> ClientRecord:
        """Return the record that has the `fields` that are set, and the defaults otherwise."""
        user, password = fields.user or b"", fields.password
        library = zip(LIBRARY_FIELDS, (fields.library_name, fields.library_version), strict=True)
        return cls(
            user=user.decode(),
            credentials=None if password is None else (user, password),
            protocol=int(fields.protocol or 2),
            database=int(fields.database or 0),
            name=fields.name or b"",
            library={key: value for key, value in library if value is not None},
        )

    def as_fields(self) -> RecordFields:
        """Return the fields as C stores them. C has neither `tracking` nor `no_touch`."""
        password = None if self.credentials is None else self.credentials[1]
        numbers = b"%d" % self.protocol, b"%d" % self.database
        return RecordFields(
            self.user.encode(), password, *numbers, self.name, *map(self.library.get, LIBRARY_FIELDS)
        )

    def without_engine_settings(self) -> ClientRecord:
        """Return the record without CLIENT TRACKING and NO-TOUCH, which is what a new connection has."""
        return replace(self, tracking=(), no_touch=False) if self.tracking or self.no_touch else self

    def commands_to_reach(self, wanted: ClientRecord) -> list[bytes]:
        """Encode the commands that change a connection with this record into one with `wanted`, except for
        its protocol. Each command's reply is OK or an error."""
        commands = []
        if wanted.user != self.user:
            assert wanted.credentials is not None, "a client that logs out gets new connections"
            commands.append([b"AUTH", *wanted.credentials])
        if wanted.database != self.database:
            commands.append([b"SELECT", b"%d" % wanted.database])
        if wanted.name != self.name:
            commands.append([b"CLIENT", b"SETNAME", wanted.name])
        for attribute in LIBRARY_FIELDS:
            if (value := wanted.library.get(attribute, b"")) != self.library.get(attribute, b""):
                commands.append([b"CLIENT", b"SETINFO", attribute, value])
        if wanted.no_touch != self.no_touch:
            commands.append([b"CLIENT", b"NO-TOUCH", b"ON" if wanted.no_touch else b"OFF"])
        has_others = wanted.tracking[: len(self.tracking)] != self.tracking
        tracking = [_TRACKING_OFF, *wanted.tracking] if has_others else wanted.tracking[len(self.tracking) :]
        return [*map(encode_command, commands), *tracking]
