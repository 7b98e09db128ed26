"""The boundary between bugs that end one client's connection and bugs that end the node.

Code that works for one client runs inside `call_for` or a `contained` method: its input, the callbacks for
its replies, and its timeouts. An unexpected exception there is *contained*: it is logged and counted, and the
connection is closed without a reply, so the outcome of the client's commands is in doubt. The same holds
for a connection to the peer port (runtime/net/grpc_connection.py).

An exception stays fatal if it has unwound a function of any module that is not listed in `CLIENT_MODULES`.
That function may have left shared state half changed: Raft, the WAL, the reply gate, a lane, the C extension.
A new module is fatal until someone lists it.
"""

import traceback
from collections.abc import Callable
from functools import partial, wraps
from typing import Concatenate, Final, NamedTuple, ParamSpec, Protocol, TypeVar, runtime_checkable

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.types import Log

EVENT: Final = "client_error_contained"
_PACKAGE: Final = "azimuth.cluster."
# Packages and modules that hold one client's state, or no state on which an acknowledgement depends.
CLIENT_MODULES: Final = (
    "az.topology",
    "errors",
    "front.commands",
    "front.engine.acl_rules",
    "front.engine.client_errors",
    "front.engine.cursors",
    "front.engine.fallbacks",
    "front.engine.forwarded",
    "front.engine.forwarding",
    "front.engine.message_batches",
    "front.engine.node_tokens",
    "front.engine.pubsub",
    "front.engine.reply_rewriting",
    "front.protocol",
    "front.search",
    "front.session",
    "front.settlement.binding",
    "front.settlement.protocol",
    "node.clients.availability",
    "node.clients.fallback_reasons",
    "node.clients.follower_view",
    "node.clients.forwarder",
    "node.clients.info_fields",
    "node.clients.manager",
    "node.clients.native_host",
    "node.clients.open_sessions",
    "node.clients.pause_detector",
    "node.clients.replica_offsets",
    "node.clients.sentinel",
    "node.clients.unblock",
    "node.psync",
    "node.search.service",
    "node.settlement.service",
    "node.users",
    "rdb",
    "router.cluster_view",
    "router.command_filter",
    "router.keyless",
    "router.merged_replies",
    "router.monitor",
    "router.requests",
    "router.router",
    "router.returned_commands",
    "router.routing_lane",
    "router.users",
    "runtime.info_fields",
    "runtime.net.admin_proxy",
    "runtime.net.client_connection",
    "runtime.net.codec",
    "runtime.net.grpc_connection",
    "runtime.net.grpc_stream",
    "runtime.net.peer_transport",
    "runtime.net.slots_codec",
    "runtime.security.iam",
    "runtime.security.iam_keys",
    "runtime.security.tls",
    "runtime.security.tls_layer",
    "shard.acl",
    "shard.routing.slots",
)
_PREFIXES: Final = tuple(f"{_PACKAGE}{name}." for name in CLIENT_MODULES)
# The lane's wrappers around a client's receiver hold no state of the lane.
_REPLY_WRAPPERS: Final = {
    (f"{_PACKAGE}front.engine.lane", "deliver"),
    (f"{_PACKAGE}front.engine.lane_completions", "deliver"),
    (f"{_PACKAGE}front.engine.lane_completions", "_set_outcome"),
    (f"{_PACKAGE}front.settlement.forwarding_lane", "deliver"),
}


@runtime_checkable
class ErrorOwner(Protocol):
    """A client session, as the owner of the errors that occur while the node works for it."""

    def on_internal_error(self, error: Exception) -> None:
        """Close the connection because of the unexpected `error`. Raises `error` again if it is fatal. The
        caller must be the `except` block that caught it."""
        ...


_Owner = TypeVar("_Owner", bound=ErrorOwner)
_Result = TypeVar("_Result")
_Arguments = ParamSpec("_Arguments")


def call_for(
    owner: ErrorOwner, function: Callable[_Arguments, object], *args: _Arguments.args, **kw: _Arguments.kwargs
) -> None:
    """Call `function`, which works for the one client `owner`, and contain its errors."""
    try:
        function(*args, **kw)
    except Exception as error:
        owner.on_internal_error(error)


def contained(
    method: Callable[Concatenate[_Owner, _Arguments], _Result],
) -> Callable[Concatenate[_Owner, _Arguments], _Result | None]:
    """Make a session's method contain its errors. The method then returns None."""

    @wraps(method)
    def call(owner: _Owner, /, *args: _Arguments.args, **kw: _Arguments.kwargs) -> _Result | None:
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


def is_fatal(error: Exception) -> bool:
    """Return whether `error` may have damaged shared state on its way to the function that caught it."""
    _catcher, *unwound = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    functions = [(str(frame.f_globals.get("__name__")), frame.f_code.co_name) for frame in unwound]
    return any(
        module.startswith(_PACKAGE) and not f"{module}.".startswith(_PREFIXES)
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
        self._log = log

    def record(self, error: Exception, client_id: int, address: str) -> None:
        """Log and count `error`, or raise it again if it is fatal. Its message is not logged, because it may
        quote a password or a value."""
        if not self.contains or is_fatal(error):
            raise error
        self.count += 1
        exception = "".join(traceback.format_tb(error.__traceback__)) + type(error).__name__
        self._log.error(EVENT, client=client_id, address=address, exception=exception)
