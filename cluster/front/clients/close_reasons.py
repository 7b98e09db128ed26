"""The reasons for which a router or a follower closes a client's connection (front/session/closing.py).

docs/reference/exactly-once.md lists them for users, and the simulator verifies each stated reason.
"""

from enum import Enum, auto, unique
from typing import Final

from azimuth.cluster.errors import ClientRefused

HOLDS_SHARED_STATE = False


class Manner(Enum):
    """What happens to a client's unanswered commands before its connection is closed."""

    AT_ONCE = auto()  # the replies to the commands in flight are dropped
    AFTER_REPLIES = auto()  # the commands in flight are answered, and later ones get no reply
    REFUSE_REST = auto()  # the commands in flight are answered, and later ones get the error REFUSED
    SERVE_REST = auto()  # all received commands run, as far as the primaries accept them


@unique
class CloseReason(Enum):
    """A reason to close a connection, with its `manner`, and a `text` that completes "because …"."""

    # The reply to a command is lost, and only the end of the connection can report that.
    NO_PRIMARY = Manner.AFTER_REPLIES, "no primary was found in time"
    REPEATED_FAILURE = Manner.AFTER_REPLIES, "a command has lost its connection too often"
    OUTCOME_UNKNOWN = Manner.AFTER_REPLIES, "the log cannot prove the outcome of a write"
    CANNOT_SETTLE = Manner.AFTER_REPLIES, "a lost command is of a kind that leaves no record"
    OWN_ENGINE_LOST = Manner.AFTER_REPLIES, "the client's own node has stopped executing its commands"

    # The client must go, but nothing is in doubt.
    LOGIN_REFUSED = Manner.SERVE_REST, "a primary has refused the client's login or database"
    KILLED = Manner.REFUSE_REST, "CLIENT KILL or a node has ended this connection"
    ACCESS_ENDED = Manner.REFUSE_REST, "the login or the network of this connection is no longer allowed"
    MESSAGES_MISSED = Manner.REFUSE_REST, "this connection would miss messages or invalidations"
    TEMPORARY_ERROR = Manner.AFTER_REPLIES, "the connection is of no use after a temporary error"
    CACHE_OUTDATED = Manner.AFTER_REPLIES, "the client discards its cache only on a new connection"
    DISMISSED = Manner.AFTER_REPLIES, "the server is about to stop, or needs a new login"

    # Nobody waits for a reply, or none can be sent any more.
    ABANDONED = Manner.AT_ONCE, "the client has closed its side after a wait"
    TIMEOUT = Manner.AT_ONCE, "the client has exceeded a timeout"
    STOPPED = Manner.AT_ONCE, "the server no longer serves this cluster"

    def __init__(self, manner: Manner, text: str) -> None:
        self.manner = manner
        self.text = text


LOST_TOO_OFTEN: Final = ClientRefused.because(CloseReason.REPEATED_FAILURE.text)  # if nothing is in doubt
