"""A client's link to the native path (front/engine/native_path.py), which handles data commands in C.

The native path owns the socket, and the session receives only the input that needs Python (native_client.py).
"""

from typing import NamedTuple, Protocol

from azimuth.cluster.front.engine.client_record import RecordFields
from azimuth.cluster.front.engine.native_admission import RecordChange, SessionlessClient
from azimuth.cluster.front.engine.native_core import ClientMemory, ClientProfile, ClientStatus
from azimuth.cluster.front.engine.native_path import NativePath


class Usage(NamedTuple):
    """A client's activity counters, for CLIENT LIST."""

    commands: int
    last_command: str  # a recent command, not necessarily the last
    bytes_in: int
    bytes_out: int
    seconds_idle: int


class LoggedIn(Protocol):
    @property
    def user(self) -> str: ...


class NativeLink:
    """The state of one client on the native path. Without a native path, its methods have no effect."""

    def __init__(self, native_path: NativePath | None, client: LoggedIn) -> None:
        self._native_path = native_path
        self._client = client
        self.client_id = 0  # set once the native path has the socket
        self._profile = ClientProfile()  # the one that C has

    def attach(self, number: int, client: SessionlessClient) -> None:
        """Link the session to the client with the id `number`, which C has served without a session."""
        self.client_id = number
        self._profile = ClientProfile(
            client.greeting, may_not_transact=client.may_not_transact, needs_login=not client.user
        )

    @property
    def can_take_back(self) -> bool:
        """Whether the native path serves commands, and may not have the client yet."""
        native_path = self._native_path
        return native_path is not None and native_path.serves and bool(self.client_id)

    @property
    def adopts_lanes(self) -> bool:
        """Whether the native path can take over the client's dedicated lane."""
        return self._native_path is not None and self._native_path.adopts_lanes

    def adopt_lane(self, socket: int, engine_client: int) -> None:
        assert self._native_path is not None
        self._native_path.adopt_lane(self.client_id, socket, engine_client)

    @property
    def has_unread_input(self) -> bool:
        """Whether the thread has received input from the client that is not processed yet."""
        native_path = self._native_path
        return (
            native_path is not None and bool(self.client_id) and native_path.core.has_unread(self.client_id)
        )

    def recall(self, *, has_input: bool) -> bool:
        """Let C pass the client to Python if it has unanswered commands, or if the client `has_input`.
        Returns whether C still has unanswered commands."""
        native_path = self._native_path
        if native_path is None or not self.client_id:
            return False
        return native_path.core.upstreams.recall(self.client_id, has_input)

    @property
    def status(self) -> ClientStatus:
        """The client's state in C, such as an open transaction or a blocking command."""
        if self._native_path is None or not self.client_id:
            return ClientStatus()
        return self._native_path.core.status(self.client_id)

    def measure_memory(self) -> ClientMemory:
        """Return the memory that C holds for the client."""
        if self._native_path is None or not self.client_id:
            return ClientMemory()
        return self._native_path.core.measure_memory(self.client_id)

    @property
    def _may_not_transact(self) -> bool:
        assert self._native_path is not None
        return self._client.user in self._native_path.users_without_transactions

    def set_profile(self, profile: ClientProfile) -> None:
        """Pass the client's settings to the native path, before the client switches to it."""
        assert self._native_path is not None
        profile = profile._replace(may_not_transact=self._may_not_transact, needs_login=not self._client.user)
        if profile != self._profile:
            self._profile = profile
            self._native_path.core.introduce(self.client_id, profile)

    def on_users_changed(self) -> None:
        """Pass the user's current permission for transactions to the native path."""
        if self._native_path is not None and self.client_id:
            self.set_profile(self._profile)

    def switch_to(self, fields: RecordFields, greeting: bytes) -> RecordChange:
        """Return the change that sets `fields`, and gives a client this one's user and its `greeting`."""
        return RecordChange(fields, greeting, self._may_not_transact)

    def take_record_fields(self) -> RecordFields | None:
        """Remove and return the fields that C has set by repeating a command, or None if there are none."""
        if self._native_path is None or not self.client_id:
            return None
        return self._native_path.core.take_record_fields(self.client_id)

    def begin_unblock(self) -> int:
        """Record that the node is about to interrupt the client's blocking command in C. Returns the client
        ID to pass to CLIENT UNBLOCK, or 0 if the client is not blocked there."""
        if self._native_path is None or not self.client_id:
            return 0
        return self._native_path.core.begin_unblock(self.client_id)

    def take_blocked_us(self) -> int:
        """Return how long a blocking command has waited that C has just handed to the session, or 0."""
        if self._native_path is None or not self.client_id:
            return 0
        return self._native_path.core.take_blocked_us(self.client_id)

    def take_back(self) -> None:
        """Let the native path handle the client from now on, unless it does already."""
        assert self._native_path is not None
        self._native_path.take_back(self.client_id)

    def close(self) -> None:
        self.client_id = 0

    def add_usage(self, in_python: Usage, now_us: int) -> Usage:
        """Return the client's counters on both paths, given those of the Python path."""
        if self._native_path is None or not self.client_id:
            return in_python
        in_c = self._native_path.core.usage(self.client_id)
        commands, last_command = (
            in_python.commands + in_c.commands,
            in_c.last_command or in_python.last_command,
        )
        seconds_idle = (now_us - in_c.received_us) // 1_000_000
        return Usage(commands, last_command, in_c.bytes_in, in_c.bytes_out, seconds_idle)
