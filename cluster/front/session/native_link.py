"""A client's link to the native path (front/native/path.py), which handles data commands in C.

The native path owns the socket, and the session receives only the input that needs Python (native_client.py).
"""

from azimuth.cluster.front.clients.client_record import RecordFields
from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.front.native.admission import RecordChange
from azimuth.cluster.front.native.core import ClientMemory, ClientStatus
from azimuth.cluster.front.native.path import NativePath


class NativeLink:
    """The state of one client on the native path. Without a native path, its methods have no effect."""

    def __init__(self, native_path: NativePath | None, record: ConnectionRecord) -> None:
        self._native_path = native_path
        self._record = record
        self.client_id = 0  # set once the native path has the socket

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
        return self._record.state.user in self._native_path.users_without_transactions

    def set_greeting(self, greeting: bytes) -> None:
        """Pass C the commands that give a new lane the client's database, user and RESP version, and that
        user's permissions."""
        assert self._native_path is not None
        self._native_path.core.set_greeting(self.client_id, greeting)
        self._record.needs_login = not self._record.state.user
        self.on_users_changed()

    def on_users_changed(self) -> None:
        """Pass the user's current permission for transactions to the native path."""
        if self._native_path is not None and self.client_id:
            self._record.may_not_transact = self._may_not_transact

    def switch_to(self, fields: RecordFields, greeting: bytes) -> RecordChange:
        """Return the change that sets `fields`, and gives a client this one's user and its `greeting`."""
        return RecordChange(fields, greeting, self._may_not_transact)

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

    def maybe_take_back(self) -> bool:
        """Let the native path handle the client from now on, and return whether it has changed hands."""
        assert self._native_path is not None
        return self._native_path.maybe_take_back(self.client_id)

    def close(self) -> None:
        self.client_id = 0
