"""The boundary between bugs that end one client's connection and bugs that end the node.

Code that works for one client runs inside `call_for` or a `contained` method: its input, the callbacks for
its replies, and its timeouts. An unexpected exception there is *contained*: it is logged and counted, and the
connection is closed without a reply, so the outcome of the client's commands is in doubt. The same holds
for a connection to the peer port (runtime/net/grpc_connection.py).

An exception stays fatal if it has unwound a function that may have left shared state half changed: Raft, the
WAL, the reply gate, a lane, the C extension. A module or a whole package sets `HOLDS_SHARED_STATE` to False
if it holds only one client's state, or no state on which an acknowledgement depends. A module without that
declaration counts as shared, and a test demands one in cluster/front/, forwarder/ and router/.
"""

import sys
import traceback
from collections.abc import Callable
from functools import partial, wraps
from typing import Concatenate, Final, NamedTuple, Protocol, runtime_checkable

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.types import Log

HOLDS_SHARED_STATE = False

EVENT: Final = "client_error_contained"
_PACKAGE: Final = "azimuth.cluster."
# The lane's wrappers around a client's receiver hold no state of the lane.
_REPLY_WRAPPERS: Final = {
    (f"{_PACKAGE}front.lanes.lane", "deliver"),
    (f"{_PACKAGE}front.lanes.lane_completions", "deliver"),
    (f"{_PACKAGE}front.lanes.lane_completions", "_set_outcome"),
}


@runtime_checkable
class ErrorOwner(Protocol):
    """A client session, as the owner of the errors that occur while the node works for it."""

    def on_internal_error(self, error: Exception) -> None:
        """Close the connection because of the unexpected `error`. Raises `error` again if it is fatal. The
        caller must be the `except` block that caught it."""
        ...


def call_for[**Arguments](
    owner: ErrorOwner, function: Callable[Arguments, object], *args: Arguments.args, **kw: Arguments.kwargs
) -> None:
    """Call `function`, which works for the one client `owner`, and contain its errors."""
    try:
        function(*args, **kw)
    except Exception as error:
        owner.on_internal_error(error)


def contained[Owner: ErrorOwner, **Arguments, Result](
    method: Callable[Concatenate[Owner, Arguments], Result],
) -> Callable[Concatenate[Owner, Arguments], Result | None]:
    """Make a session's method contain its errors. The method then returns None."""

    @wraps(method)
    def call(owner: Owner, /, *args: Arguments.args, **kw: Arguments.kwargs) -> Result | None:
        try:
            return method(owner, *args, **kw)
        except Exception as error:
            owner.on_internal_error(error)
            return None

    return call


class ContainedLanes(NamedTuple):
    """A stand-in for `engine` whose connections belong to one client, and contain their callbacks' errors."""

    engine: OpensLanes
    owner: ErrorOwner

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        return self.engine.open_lane(
            lambda data: call_for(self.owner, on_data, data), partial(call_for, self.owner, on_closed)
        )


def declared_sharing(module: str) -> bool | None:
    """Return `HOLDS_SHARED_STATE` of an imported module, or else of its nearest package that sets it. Returns
    None if there is no such declaration."""
    declared: bool | None = getattr(sys.modules.get(module), "HOLDS_SHARED_STATE", None)
    return declared_sharing(module.rpartition(".")[0]) if declared is None and "." in module else declared


def is_fatal(error: Exception) -> bool:
    """Return whether `error` may have damaged shared state on its way to the function that caught it."""
    _catcher, *unwound = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    functions = [(str(frame.f_globals.get("__name__")), frame.f_code.co_name) for frame in unwound]
    return any(
        module.startswith(_PACKAGE) and declared_sharing(module) is not False
        for module, name in functions
        if (module, name) not in _REPLY_WRAPPERS
    )


class ClientErrors:
    """A node's record of the errors that it has contained."""

    def __init__(self, log: Log, *, contains: bool) -> None:
        """Start without errors. Without `contains` every error is fatal, so that it fails a test or a
        simulation."""
        self.count = 0
        self.contains = contains
        self.log = log

    def record(self, error: Exception, client_id: int, address: str) -> None:
        """Log and count `error`, or raise it again if it is fatal. Its message is not logged, because it may
        quote a password or a value."""
        if not self.contains or is_fatal(error):
            raise error
        self.count += 1
        exception = "".join(traceback.format_tb(error.__traceback__)) + type(error).__name__
        self.log.error(EVENT, client=client_id, address=address, exception=exception)
