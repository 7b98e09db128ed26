"""Wraps redis-py's cluster client so that it returns the same results as `raw_client`.

`cluster/live/clients/redis_py.py` says which of its silent retries are closed and what its errors mean. Here
come:

* replies as they are: RESP2, bytes, no callbacks that turn `:1` into True or an array into a dict, because
  the workloads read a reply as a witness.
* transactions, through the cluster pipeline. It sends `MULTI` … `EXEC` in one piece and, without retries,
  once. It does not follow `MOVED` then (it only learns from it), so that is done here; such a transaction was
  not executed. Nor does it ask for the slots again when a connection is lost (it counts to five first, and
  each pipeline counts for itself), so a program of nothing but transactions would go on asking a dead
  primary: done here, as redis-py does it for a single command.
* a few more errors of a stock engine that are definite.

Read in redis-py 8.1. What an operation may take is not bounded by one timeout as in `raw_client`: after a
lost connection redis-py asks for the slots again, node by node, before it says anything.
"""

import time
from collections.abc import Sequence
from typing import Any

import redis
from redis.cluster import RedisCluster

from azimuth.cluster.live.clients.demo_check import Outcome
from azimuth.cluster.live.clients.raw_client import DEFINITE_LIVE, OPEN, Answer, Security
from azimuth.cluster.live.clients.redis_py import classify, connect
from azimuth.cluster.sim.workloads.base import REDIRECTS_MAX, Request
from azimuth.cluster.sim.workloads.history import Result
from azimuth.cluster.sim.workloads.kinds import LISTEN, LISTEN_S, MESSAGES
from azimuth.cluster.sim.workloads.users import PASSWORD, WRITER

# What redis-py itself reads when it connects; the replies to all others are left as they are.
CALLBACKS_KEPT = ("COMMAND", "CLUSTER", "HELLO", "CLIENT", "INFO")
ANNOTATION = "caused error: "  # in a pipeline, redis-py puts its own words before the node's
MULTI_REFUSED = "Command # 0 "  # so it begins then

# Refusals besides those that `classify` knows.
DEFINITE_TOO = (redis.exceptions.ExecAbortError, redis.exceptions.OutOfMemoryError)
# What a fault explains: the connection, the time, or the slots, asked for again after one of these.
QUIET = (
    redis.exceptions.ConnectionError,
    redis.exceptions.TimeoutError,
    redis.exceptions.RedisClusterException,
)

# After these redis-py asks for the slots again, if it was a single command.
SLOTS_OLD = (
    redis.exceptions.ConnectionError,
    redis.exceptions.TimeoutError,
    redis.exceptions.ClusterDownError,
    redis.exceptions.SlotNotCoveredError,
)

_Cluster: Any = RedisCluster


class BareCluster(_Cluster):  # type: ignore[misc]
    """A RedisCluster whose nodes' replies are not turned into anything."""

    def get_redis_connection(self, node: Any) -> Any:
        found = super().get_redis_connection(node)
        callbacks = found.response_callbacks
        for name in [name for name in callbacks if not name.startswith(CALLBACKS_KEPT)]:
            callbacks.pop(name, None)
        return found


class StockClient:
    """One RedisCluster."""

    def __init__(
        self, addresses: Sequence[tuple[str, int]], timeout_s: float, security: Security = OPEN
    ) -> None:
        """Raises redis's RedisClusterException if no address answers."""
        options: dict[str, Any] = {"decode_responses": False, "protocol": 2}
        if security.logs_in:
            options |= {"username": WRITER, "password": PASSWORD}
        if security.authority is not None:
            options |= {"ssl": True, "ssl_ca_certs": security.authority}
        self._db = connect(addresses, timeout_s, make=BareCluster, **options)

    def call(self, request: Request) -> Answer:
        """One operation. Its words are sent a second time only if a node said that it didn't execute them."""
        commands = request.commands
        try:
            if request.command == LISTEN:
                return Answer(Result.OK, self._listen(*commands[0]))
            if len(commands) == 1:
                return Answer(Result.OK, self._db.execute_command(*commands[0]))
            assert commands[0] == ("MULTI",) and commands[-1] == ("EXEC",), commands
            return Answer(Result.OK, self._transact(commands[1:-1]))
        except Exception as error:  # of any kind: what is not understood is in doubt
            return understand_error(error)

    def _listen(self, how: str, channel: str) -> list[bytes]:
        heard: list[bytes] = []
        sharded = how == "SSUBSCRIBE"
        subscriber = self._db.pubsub(node=None if sharded else self._db.get_random_node())
        hear = subscriber.get_sharded_message if sharded else subscriber.get_message
        try:
            (subscriber.ssubscribe if sharded else subscriber.subscribe)(channel)
            deadline = time.monotonic() + LISTEN_S
            while (left := deadline - time.monotonic()) > 0:
                message = hear(ignore_subscribe_messages=True, timeout=left)
                if message is not None and message["type"].encode() in MESSAGES:
                    heard.append(message["data"])
        finally:
            subscriber.close()
        return heard

    def _transact(self, commands: Sequence[tuple[str, ...]]) -> list[object]:
        for _ in range(REDIRECTS_MAX):
            try:
                return self._transact_once(commands)
            except redis.exceptions.MovedError:
                pass  # not executed; the client has put the slot where it belongs
        return self._transact_once(commands)

    def _transact_once(self, commands: Sequence[tuple[str, ...]]) -> list[object]:
        with self._db.pipeline(transaction=True) as pipeline:
            for words in commands:
                pipeline.execute_command(*words)
            try:
                replies: list[object] = pipeline.execute()
            except redis.exceptions.MovedError:
                raise
            except Exception as error:
                # Some errors end it before EXEC's reply was read: the next command must not get it.
                self._db.disconnect_connection_pools()
                if isinstance(error, SLOTS_OLD):
                    self._db.nodes_manager.initialize()
                raise
        return replies

    def close(self) -> None:
        self._db.close()


def understand_error(error: Exception) -> Answer:
    """When in doubt, DOUBT."""
    text = str(error).rpartition(ANNOTATION)[2]
    aborted = isinstance(error.__context__, redis.exceptions.ExecAbortError)  # and the error is why
    if _is_definite(error, text):
        if str(error).startswith(MULTI_REFUSED) and not aborted:
            return Answer(Result.DOUBT, trouble=f"MULTI: {text}")  # what followed may have been executed
        return Answer(Result.FAIL)
    if aborted:
        return Answer(Result.FAIL, trouble=text)
    if isinstance(error, QUIET) or text.startswith("INDOUBT"):
        return Answer(Result.DOUBT)
    return Answer(Result.DOUBT, trouble=f"{type(error).__name__}: {text}")


def _is_definite(error: Exception, text: str) -> bool:
    if classify(error) is Outcome.REFUSED or isinstance(error, DEFINITE_TOO):
        return True
    # redis-py has no class for these, so the node's own word is still there.
    return type(error) is redis.exceptions.ResponseError and text.split(" ", 1)[0] in DEFINITE_LIVE
