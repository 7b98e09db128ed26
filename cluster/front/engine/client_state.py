"""The basic state of one client: its name, user and protocol.

A session (front/session/session.py) is a `Client`. The node's services use this narrow interface, so they do
not depend on how a session works.
"""

from abc import ABC, abstractmethod

from azimuth.cluster.front.engine.forwarding import LeaderFront
from azimuth.cluster.front.engine.pubsub import Subscriptions


class Client(ABC):
    def __init__(self, session_id: int, address: str, user: str) -> None:
        self.id = session_id
        self.address = address
        self.user = user  # "" until the client has logged in
        self.name = b""  # CLIENT SETNAME
        self.library: dict[bytes, bytes] = {}  # CLIENT SETINFO
        self.protocol = 2
        self.database = 0
        self.closed = False
        self.asked: object = None  # identifies the pending asynchronous request to the node
        self.subscriptions: Subscriptions | None = None
        self.leader: LeaderFront | None = None  # set if the client's commands are forwarded to the leader
        self.credentials: tuple[bytes, bytes] | None = None  # for logging in at the leader

    @abstractmethod
    def push(self, data: bytes) -> None:
        """Send a push message, which is not a reply to a command."""

    @abstractmethod
    def wait_is_over(self, now_us: int) -> bool:
        """Return whether the client's wait for a shard primary has timed out. Also returns True if the client
        is not waiting."""

    @abstractmethod
    def retry(self) -> None:
        """Retry the command that waits for a primary."""

    @abstractmethod
    def renew_tracking(self) -> None:
        """Restore the client's CLIENT TRACKING … BCAST after its engine connection was lost. Does nothing for
        other clients."""

    @abstractmethod
    def disconnect(self) -> None:
        """Close the client's connection. Writes in flight may or may not take effect."""
