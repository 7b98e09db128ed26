"""Configures redis-py's cluster client so that it never retries a command, and classifies its errors.

A client that retries silently hides double application: an INCR whose answer was lost is sent again and both
count. redis-py 6 to 8.1 can resend in three places, and this module disables all of them.

* `RedisCluster.retry`: how often `_internal_execute_command` runs again after ConnectionError, TimeoutError,
  ClusterDownError or SlotNotCoveredError. Its default is 3; here a `Retry` with 0 retries.
* the pools' own `Retry`: set by `RedisCluster` itself to 0 retries, for connecting too.
* a health check before a command could reconnect: off unless `health_check_interval` is given.

The client still follows MOVED and ASK and waits on TRYAGAIN (up to 16 times, `RedisClusterRequestTTL`). Each
of those means that the node did *not* execute the command, so no command takes effect twice.
tests/live/clients/test_redis_py.py counts what arrives at a server that drops every connection.

After a lost connection the client has to ask for the current primaries. Since 8.2 it does so once a second at
most, which makes a failover of a quarter of a second look four times as long; this module lowers that
interval to 20 ms.
"""

import inspect
from collections.abc import Sequence
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode, RedisCluster
from redis.retry import Retry

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.live.clients.demo_check import Outcome

SOCKET_TIMEOUT_S = 3.0
REFRESH_OPTION, REFRESH_INTERVAL_S = "topology_refresh_min_interval", 0.02

# Raised when no node returned the slot map. redis-py 8.2 added a separate class for this.
UNREACHABLE = {
    redis.exceptions.RedisClusterException,
    getattr(redis.exceptions, "RedisClusterUnreachableError", redis.exceptions.RedisClusterException),
}
# Errors that mean the node did not execute the command: -CLUSTERDOWN, -TRYAGAIN, -LOADING …
DEFINITE_ERRORS = (
    redis.exceptions.AskError,  # and MovedError, which inherits from it
    redis.exceptions.ClusterDownError,
    redis.exceptions.TryAgainError,
    redis.exceptions.BusyLoadingError,
    redis.exceptions.ReadOnlyError,
    redis.exceptions.ClusterCrossSlotError,
    redis.exceptions.NoPermissionError,
    redis.exceptions.OutOfMemoryError,
)


# redis-py is only partly annotated, so treat its constructors as Any.
_make_node: Any = ClusterNode
_make_cluster: Any = RedisCluster


def connect(
    addresses: Sequence[tuple[str, int]],
    timeout_s: float | None = None,
    *,
    make: Any = _make_cluster,
    **options: Any,
) -> Any:
    """Return a redis-py RedisCluster client with automatic retries disabled.

    `make` is the client class to instantiate. `options`, such as `protocol`, are passed to that class, and
    replace the defaults. Raises RedisClusterException if no address answers.
    """
    if timeout_s is None:
        timeout_s = SOCKET_TIMEOUT_S * slowness()
    if REFRESH_OPTION in inspect.signature(RedisCluster.__init__).parameters:
        options = {REFRESH_OPTION: REFRESH_INTERVAL_S, **options}
    defaults = {
        "retry": Retry(NoBackoff(), 0),
        "require_full_coverage": False,  # one shard without a primary must not stop work on the others
        "socket_timeout": timeout_s,
        "socket_connect_timeout": timeout_s,
        "decode_responses": True,
    }
    return make(startup_nodes=[_make_node(host, port) for host, port in addresses], **(defaults | options))


def classify(error: Exception) -> Outcome:
    """Return REFUSED if `error` proves that the command was not executed, and IN_DOUBT otherwise."""
    if type(error) in UNREACHABLE and isinstance(error.__context__, Exception):
        # Refreshing the slot map failed while the command's own error was being handled. Classify that
        # original error.
        return classify(error.__context__)
    if isinstance(error, redis.exceptions.ConnectionError) and refused_before_sending(error):
        return Outcome.REFUSED
    if isinstance(error, redis.exceptions.SlotNotCoveredError) and only_redirects(error.__context__):
        return Outcome.REFUSED  # the client knows no node to send it to
    if isinstance(error, redis.exceptions.ClusterError) and str(error) == "TTL exhausted.":
        return Outcome.REFUSED  # sixteen nodes in a row answered MOVED, ASK or TRYAGAIN
    if isinstance(error, redis.exceptions.AuthenticationError) and only_redirects(error.__context__):
        return Outcome.REFUSED
    if isinstance(error, DEFINITE_ERRORS):
        return Outcome.REFUSED
    return Outcome.IN_DOUBT


def refused_before_sending(error: BaseException) -> bool:
    """Return whether redis-py's `error` means that the connection was refused before the command could run.

    redis-py may send a command, get an error, and then reconnect to refresh its slot map. If that connection
    is refused, the command may already have run. This function therefore also checks the earlier exceptions
    in the chain.
    """
    cause = error.__context__
    return isinstance(cause, ConnectionRefusedError) and only_redirects(cause.__context__)


def only_redirects(error: BaseException | None) -> bool:
    """Return whether `error` and all exceptions chained to it show that the command was not executed.

    Examples of such exceptions are MOVED, ASK and a refused connection.
    """
    harmless = (redis.exceptions.MovedError, redis.exceptions.AskError, ConnectionRefusedError, LookupError)
    while error is not None:
        if not (isinstance(error, harmless) or found_closed(error)):
            return False
        error = error.__context__
    return True


def found_closed(error: BaseException) -> bool:
    """Return whether redis-py's connection pool raised `error` while checking an idle connection. In that
    case the command has not been sent yet."""
    trace = error.__traceback__
    return trace is not None and trace.tb_frame.f_code.co_name in ("ensure_connection", "get_connection")
