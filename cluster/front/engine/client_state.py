"""What a node knows of one client, whatever that client is doing: its name, its user, its protocol.

A session (front/session/session.py) is a `Client`. The node's services take this narrow view, so they need
not know how a session works.
"""

from abc import ABC, abstractmethod

from azimuth.cluster.front.engine.forwarding import LeaderFront
from azimuth.cluster.front.engine.pubsub import Subscriptions


class Client(ABC):
    def __init__(self, session_id: int, address: str, user: str) -> None:
        self.id = session_id
        self.address = address
        self.user = user  # "" until it has logged in
        self.name = b""  # CLIENT SETNAME
        self.library: dict[bytes, bytes] = {}  # CLIENT SETINFO
        self.protocol = 2
        self.database = 0
        self.closed = False
        self.asked: object = None  # identifies the question to the node that it waits for
        self.subscriptions: Subscriptions | None = None
        self.leader: LeaderFront | None = None  # executes its commands, instead of this node's engine
        self.credentials: tuple[bytes, bytes] | None = None  # to log in there

    @abstractmethod
    def push(self, data: bytes) -> None:
        """Send a message that is no reply to a command."""

    @abstractmethod
    def wait_is_over(self, now_us: int) -> bool:
        """It has waited for a primary as long as it may, or waits no longer: `retry` will do something."""

    @abstractmethod
    def retry(self) -> None:
        """Try the command that waits for a primary again."""

    @abstractmethod
    def renew_tracking(self) -> None:
        """Registers CLIENT TRACKING … BCAST with the engine again, if the client uses it."""

    @abstractmethod
    def disconnect(self) -> None:
        """What is in flight is in doubt."""
