"""The states of a connection that carries one client's commands to a primary, and the legal transitions."""

from enum import Enum, auto
from typing import Final

HOLDS_SHARED_STATE = False


class State(Enum):
    """The state of a `Connection`."""

    CONNECTING = auto()  # the handshake is not answered yet, so no command of the client is sent
    UNBOUND = auto()  # a primary of release 0.7.0 records no replies, so a write in flight cannot be settled
    BOUND = auto()  # the primary records the replies to writes, and serves only in its current term
    OUTDATED = auto()  # it must be replaced; the node gets no new command, but may still reply
    SETTLING = auto()  # the connection is lost, and a `Resumption` answers its requests
    LOST = auto()  # nothing more can be settled, and the owner is about to close the connection
    CLOSED = auto()


class Event(Enum):
    """A cause of a change of `State`."""

    ACCEPTED_UNBOUND = auto()
    ACCEPTED_BOUND = auto()
    REPLACEMENT_DUE = auto()  # the primary has changed, or could now bind a new connection
    REPLACEMENT_CANCELLED = auto()  # of an unbound connection to the current primary
    SETTLEMENT_BEGUN = auto()
    LOSS_REPORTED = auto()
    CLOSED = auto()


_ENDS: Final = {Event.LOSS_REPORTED: State.LOST, Event.CLOSED: State.CLOSED}
_WHILE_OPEN: Final = {Event.REPLACEMENT_DUE: State.OUTDATED, Event.SETTLEMENT_BEGUN: State.SETTLING, **_ENDS}

TRANSITIONS: Final[dict[State, dict[Event, State]]] = {
    State.CONNECTING: {
        Event.ACCEPTED_UNBOUND: State.UNBOUND,
        Event.ACCEPTED_BOUND: State.BOUND,
        Event.REPLACEMENT_DUE: State.OUTDATED,
        **_ENDS,
    },
    State.UNBOUND: _WHILE_OPEN,  # only requests that were never sent are settled
    State.BOUND: _WHILE_OPEN,
    State.OUTDATED: {
        Event.ACCEPTED_UNBOUND: State.OUTDATED,  # the primary was replaced during the handshake
        Event.ACCEPTED_BOUND: State.OUTDATED,
        Event.REPLACEMENT_CANCELLED: State.UNBOUND,
        **_WHILE_OPEN,
    },
    State.SETTLING: {Event.REPLACEMENT_DUE: State.SETTLING, **_ENDS},
    State.LOST: {Event.REPLACEMENT_DUE: State.LOST, **_ENDS},
    State.CLOSED: dict.fromkeys(Event, State.CLOSED),  # events may already have been on their way
}
