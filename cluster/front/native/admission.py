"""The interface between Python and the C code that admits clients without a session
(cluster/native/include/admission.h), and the records that cross it."""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple, Protocol

from azimuth.cluster.front.clients.client_record import RecordFields
from azimuth.cluster.front.clients.connection_record import ConnectionRecord

HOLDS_SHARED_STATE = False

# admission.h explains these
SessionlessFilter = Enum(
    "SessionlessFilter", "ALL WITH_STATE WITH_TIMEOUT DIRECT BOUND OUTDATED WITH_NEW_LOGIN"
)


class RecordChange(NamedTuple):
    """The effect of a command on its connection, which C can repeat."""

    fields: RecordFields = RecordFields()
    greeting: bytes | None = None  # the new one, if the command sets the user, the protocol or the database
    may_not_transact: bool = False  # valid together with `greeting`


class KnownHost(NamedTuple):
    """A host whose further clients C may admit."""

    host: bytes
    clients_max: int  # no connection limit applies to the host while the node has fewer clients in total
    first: RecordChange  # the state of a new connection


class OpeningTarget(NamedTuple):
    """A primary to which C opens a router's streams (cluster/native/include/opening.h)."""

    node: int
    term: int
    epoch: int
    identity: bytes  # the arguments of AZIMUTH.EXPECT as bulk strings; empty if C must not open streams


class OpenedUpstream(NamedTuple):
    """An upstream that C has opened for a router's client. Its shard and node have C's numbers."""

    number: int
    shard: int
    node: int
    term: int
    key: bytes


class NewLogin(NamedTuple):
    """The login of a router's client that has no session."""

    number: int  # the client's id in C
    client_id: int  # as CLIENT LIST shows it
    credentials: tuple[bytes, bytes] | None  # None if the client has needed no login

    def __repr__(self) -> str:
        """Name only the client, so that no log message or traceback shows the password."""
        return f"NewLogin(client_id={self.client_id}, ...)"


class SessionlessClient(NamedTuple):
    """A client that C has admitted."""

    record: ConnectionRecord
    held_bytes: int
    unsent_bytes: int
    socket: int
    tls: object = None
    # These are set only for a client that gets its session:
    upstreams: tuple[OpenedUpstream, ...] = ()  # at a router
    connection: int = -1  # the index of the multiplexed connection, if the client is one of its streams
    token: bytes = b""  # of the router, if C has answered the client's AZIMUTH.OPEN

    @property
    def id(self) -> int:
        """The client's id, as CLIENT LIST shows it."""
        return self.record.id

    @property
    def address(self) -> str:
        return self.record.address

    @property
    def user(self) -> str:
        """The client's user, or "" if it has not logged in."""
        return self.record.state.user


class SessionlessTotals(NamedTuple):
    """The totals of the clients that have not got a session."""

    open: int = 0
    closed: int = 0
    commands: int = 0  # of both
    bytes_in: int = 0
    bytes_out: int = 0


class AdmissionCore(Protocol):
    """The C extension's interface for these clients. cluster/native/admission_binding.py documents it."""

    @property
    def count(self) -> int: ...
    @property
    def is_accepting(self) -> bool: ...
    def reserve_id(self, at_least: int, /) -> int: ...
    def admit(self, socket: int, tls: object, address: str, first: bytes, /) -> int: ...
    def count_from(self, host: str, /) -> int: ...
    def totals(self) -> SessionlessTotals: ...
    def find(self, which: SessionlessFilter, /) -> list[int]: ...
    def read(self, client: int, /) -> SessionlessClient | None: ...
    def take(self, client: int, /) -> SessionlessClient | None: ...
    def find_bound(self, client_id: int, key: bytes | None, /) -> int: ...
    def count_by_token(self) -> Mapping[bytes, int]: ...
    def repeat_logins_until(self, until_us: int, /) -> None: ...
    def take_new_logins(self, until_us: int, /) -> list[NewLogin]: ...
    def take_closed_logins(self) -> list[int]: ...
    def start_accepting(self, listener: int, /) -> bool: ...
    def stop_accepting(self) -> tuple[int, str] | None: ...
