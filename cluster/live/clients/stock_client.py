"""Wraps redis-py's cluster client so that it returns the same results as `raw_client`.

`cluster/live/clients/redis_py.py` disables its silent retries and classifies its errors. This module adds:

* Unconverted replies: RESP2, bytes, and no callbacks that turn `:1` into True or an array into a dict. The
  workloads need the exact reply.
* Transactions, through the cluster pipeline. With retries disabled, it sends `MULTI` … `EXEC` once, in one
  write. It then learns from `MOVED` but does not follow it, so this module resends such a transaction, which
  was not executed. It also does not refresh the slot map after a lost connection (it waits for five errors,
  counted per pipeline), so a program that only runs transactions would keep trying a dead primary. This
  module refreshes the map, as redis-py does for a single command.
* A few more definite errors of a stock engine.

This describes redis-py 8.1. Unlike in `raw_client`, no single timeout bounds an operation: after a lost
connection, redis-py asks node after node for the slot map before it raises.
"""

import time
from collections.abc import Sequence
from typing import Any

import redis
from redis.cluster import RedisCluster

from azimuth.cluster.live.clients.demo_check import Outcome
from azimuth.cluster.live.clients.raw_client import DEFINITE_LIVE, OPEN, Answer, Security
from azimuth.cluster.live.clients.redis_py import classify, connect
from azimuth.cluster.scenario.workloads.base import REDIRECTS_MAX, Request
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.scenario.workloads.kinds import LISTEN, LISTEN_S, MESSAGES
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER
from azimuth.cluster.scenario.workloads.values import expand, size_of

# Commands whose parsed replies redis-py needs to connect. All other replies are left unconverted.
CALLBACKS_KEPT = ("COMMAND", "CLUSTER", "HELLO", "CLIENT", "INFO")
ANNOTATION = "caused error: "  # in a pipeline, redis-py puts this before the node's error text
MULTI_REFUSED = "Command # 0 "  # how the error text starts if MULTI itself was refused

# Definite errors in addition to those that `classify` knows.
DEFINITE_TOO = (redis.exceptions.ExecAbortError, redis.exceptions.OutOfMemoryError)
# Errors that a fault can explain: a lost connection, a timeout, or a failed slot map refresh after either.
QUIET = (
    redis.exceptions.ConnectionError,
    redis.exceptions.TimeoutError,
    redis.exceptions.RedisClusterException,
)

# Errors after which redis-py refreshes the slot map for a single command.
SLOTS_OLD = (
    redis.exceptions.ConnectionError,
    redis.exceptions.TimeoutError,
    redis.exceptions.ClusterDownError,
    redis.exceptions.SlotNotCoveredError,
)

_Cluster: Any = RedisCluster


class BareCluster(_Cluster):  # type: ignore[misc]
    """A RedisCluster that returns replies without converting them to Python-friendly types."""

    def get_redis_connection(self, node: Any) -> Any:
        found = super().get_redis_connection(node)
        callbacks = found.response_callbacks
        for name in [name for name in callbacks if not name.startswith(CALLBACKS_KEPT)]:
            callbacks.pop(name, None)
        return found


class StockClient:
    """A test client that performs one operation at a time through redis-py's RedisCluster."""

    def __init__(
        self, addresses: Sequence[tuple[str, int]], timeout_s: float, security: Security = OPEN
    ) -> None:
        """Connect to the cluster. Raises RedisClusterException if no address answers."""
        options: dict[str, Any] = {"decode_responses": False, "protocol": 2}
        if security.logs_in:
            options |= {"username": WRITER, "password": PASSWORD}
        if security.authority is not None:
            options |= {"ssl": True, "ssl_ca_certs": security.authority}
        self._db = connect(addresses, timeout_s, make=BareCluster, **options)

    def call(self, request: Request) -> Answer:
        """Perform one operation and return its result. The request is resent only after a node has replied
        that it did not execute the request."""
        # redis-py looks up a command's keys and options by their text, so only values are passed as bytes.
        commands = [[expand(word) if size_of(word) else word for word in words] for words in request.commands]
        try:
            if request.command == LISTEN:
                return Answer(Result.OK, self._listen(*request.commands[0]))
            if len(commands) == 1:
                return Answer(Result.OK, self._db.execute_command(*commands[0]))
            assert commands[0] == ["MULTI"] and commands[-1] == ["EXEC"], request.commands
            return Answer(Result.OK, self._transact(commands[1:-1]))
        except Exception as error:  # unknown errors count as in doubt
            return understand_error(error)

    def _listen(self, how: str, channel: str) -> list[bytes]:
        messages: list[bytes] = []
        sharded = how == "SSUBSCRIBE"
        subscriber = self._db.pubsub(node=None if sharded else self._db.get_random_node())
        receive = subscriber.get_sharded_message if sharded else subscriber.get_message
        try:
            (subscriber.ssubscribe if sharded else subscriber.subscribe)(channel)
            deadline = time.monotonic() + LISTEN_S
            while (left := deadline - time.monotonic()) > 0:
                message = receive(ignore_subscribe_messages=True, timeout=left)
                if message is not None and message["type"].encode() in MESSAGES:
                    messages.append(message["data"])
        finally:
            subscriber.close()
        return messages

    def _transact(self, commands: Sequence[Sequence[str | bytes]]) -> list[object]:
        for _ in range(REDIRECTS_MAX):
            try:
                return self._transact_once(commands)
            except redis.exceptions.MovedError:
                pass  # not executed; redis-py has updated its slot map
        return self._transact_once(commands)

    def _transact_once(self, commands: Sequence[Sequence[str | bytes]]) -> list[object]:
        with self._db.pipeline(transaction=True) as pipeline:
            for words in commands:
                pipeline.execute_command(*words)
            try:
                replies: list[object] = pipeline.execute()
            except redis.exceptions.MovedError:
                raise
            except Exception as error:
                # Some errors are raised before EXEC's reply is read. The next command must not get that
                # reply.
                self._db.disconnect_connection_pools()
                if isinstance(error, SLOTS_OLD):
                    self._db.nodes_manager.initialize()
                raise
        return replies

    def close(self) -> None:
        self._db.close()


def understand_error(error: Exception) -> Answer:
    """Convert a redis-py exception to an Answer: FAIL if the operation certainly did not run, otherwise
    DOUBT."""
    text = str(error).rpartition(ANNOTATION)[2]
    aborted = isinstance(error.__context__, redis.exceptions.ExecAbortError)  # `error` caused the abort
    if _is_definite(error, text):
        if str(error).startswith(MULTI_REFUSED) and not aborted:
            return Answer(Result.DOUBT, unexpected_error=f"MULTI: {text}")  # later commands may have run
        return Answer(Result.FAIL)
    if aborted:
        return Answer(Result.FAIL, unexpected_error=text)
    if isinstance(error, QUIET) or text.startswith(("INDOUBT", "EXECUTED")):
        return Answer(Result.DOUBT)
    return Answer(Result.DOUBT, unexpected_error=f"{type(error).__name__}: {text}")


def _is_definite(error: Exception, text: str) -> bool:
    if classify(error) is Outcome.REFUSED or isinstance(error, DEFINITE_TOO):
        return True
    # redis-py has no exception class for these errors, so the text still starts with the error code.
    return type(error) is redis.exceptions.ResponseError and text.split(" ", 1)[0] in DEFINITE_LIVE
