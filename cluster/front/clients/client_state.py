"""The interface of a client's session (front/session/session.py) for the node's services and for the
session's own parts, so that they do not depend on how a session works."""

from typing import Protocol

from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.front.session.pubsub import Subscriptions

HOLDS_SHARED_STATE = False


class Client(Protocol):
    """A client's identity, and the ways to send it data."""

    id: int
    closed: bool
    connection_record: ConnectionRecord
    farewell: bytes  # makes the node that forwards this client's commands disconnect the client

    @property
    def record(self) -> ClientRecord:
        """The client's login, names and settings. Only `change_record` replaces them."""
        ...

    @property
    def address(self) -> str: ...
    @property
    def readonly(self) -> bool: ...
    @property
    def user(self) -> str:
        """The client's user, or "" until it has logged in."""
        ...

    @property
    def name(self) -> bytes: ...
    @property
    def protocol(self) -> int: ...
    @property
    def database(self) -> int: ...
    @property
    def subscriptions(self) -> Subscriptions | None: ...

    @property
    def has_ended(self) -> bool:
        """Whether the client has closed its connection, or its sending side."""
        ...

    @property
    def only_blocks(self) -> bool:
        """Whether the only command in flight is one that may block indefinitely."""
        ...

    @property
    def pending_request(self) -> object:
        """A token for the asynchronous operation of the node that the client waits for, or None."""
        ...

    def change_record(self, record: ClientRecord) -> None:
        """Replace the client's record after a command has succeeded, and update its connections."""
        ...

    def deliver(self, data: bytes, count: int) -> None:
        """Send the replies to the client's `count` oldest commands in flight."""
        ...

    def push(self, data: bytes) -> None:
        """Send a push message, which is not a reply to a command."""
        ...

    def wait_is_over(self, now_us: int) -> bool:
        """Return whether the client's wait for a shard primary has timed out. Also returns True if the client
        is not waiting."""
        ...

    def retry(self) -> None:
        """Retry the command that waits for a primary."""
        ...

    def renew_tracking(self) -> None:
        """Restore the client's CLIENT TRACKING … BCAST after its engine connection was lost. Does nothing for
        other clients."""
        ...

    def on_internal_error(self, error: Exception) -> None:
        """Close the connection because of the unexpected `error`, or raise it again if it is fatal
        (client_errors.py)."""
        ...

    def give_up(self, reason: CloseReason, *, at_once: bool = False) -> None:
        """Close the client's connection in the manner of `reason` (front/session/closing.py). `at_once` means
        that a command in flight will never be answered."""
        ...

    def disconnect(self) -> None:
        """Close the client's connection. Writes in flight may or may not take effect."""
        ...
