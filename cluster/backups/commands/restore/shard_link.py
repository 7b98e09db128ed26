"""A connection to a shard's primary that follows failovers, so that a restore survives them.

A command that was refused during a failover is resent. So is a command whose outcome is in doubt, unless the
caller opts out: a client may have deleted the key that the first attempt wrote.
"""

import re
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import hiredis
import redis

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.system.security.pem import redis_py_options
from azimuth.cluster.types import NodeId

RETRY_S: Final = 30.0  # give up after this long without progress
PAUSE_S: Final = 0.05
SOCKET_TIMEOUT_S: Final = 60.0
RECEIVE_BYTES: Final = 64 << 10  # each recv allocates this much
_TRANSIENT: Final = re.compile(r"^(INDOUBT|CLUSTERDOWN|TRYAGAIN|LOADING|MASTERDOWN|READONLY)\b")
_make_client: Any = redis.Redis  # typed as Any because its annotations are incomplete
_pack: Any = hiredis.pack_command  # its type stub accepts only one-element tuples

Words = tuple[bytes | str | int, ...]
Command = Words | bytes  # bytes are an encoded command, which requires `raw`


IN_DOUBT: Final = object()  # in place of the reply to a command that may or may not have been executed


class Login(NamedTuple):
    """The credentials for the target cluster."""

    user: str
    password: str


class ShardSilent(AzimuthError):
    """A shard has not accepted a command although it was retried for `RETRY_S` seconds."""


class ShardLink:
    """A retrying connection to one shard's primary. It is not thread-safe."""

    def __init__(
        self,
        shard: ShardSpec,
        stopped: threading.Event,
        retry_s: float = RETRY_S,
        login: Login | None = None,
        authority: Path | None = None,
    ) -> None:
        """Prepare a retrying connection to the primary of `shard`.

        Retries end after `retry_s` seconds without progress, or when the event `stopped` is set. `authority`
        is the CA certificate if the cluster uses TLS.
        """
        self.shard = shard
        self._addresses = [(node.host, node.port) for node in shard.nodes if not node.journal_only]
        # Redirects name the addresses that are announced to clients, which a command may not be able to
        # reach.
        self._announced = {node.client_address: (node.host, node.port) for node in shard.nodes}
        self._address = self._addresses[0]
        self._client: Any = None
        self._stopped = stopped
        self._retry_s = retry_s
        self._login = login
        self._authority = authority
        self._database = 0

    @property
    def node(self) -> NodeId | None:
        """The member that has answered last, or None if the shard's specification does not list it."""
        return next((it.id for it in self.shard.nodes if (it.host, it.port) == self._address), None)

    def select(self, database: int) -> None:
        """Select `database` for the following commands."""
        self._database = database
        self.close()

    def run(
        self,
        commands: Sequence[Command],
        doubtful: set[int] | None = None,
        *,
        raw: bool = False,
        resend: bool = True,
    ) -> list[Any]:
        """Run commands on the shard's primary, retrying across failovers, and return the replies.

        Error replies are returned as ResponseError objects. Raises ShardSilent after a timeout, and
        ConfigError if the login fails.

        * `doubtful` collects the indexes of commands whose outcome was unknown after a failed attempt.
        * `resend=False` disables retries for such commands, and returns IN_DOUBT as their reply.
        * `raw=True` skips redis-py's slow reply processing.
        """
        replies: list[Any] = [IN_DOUBT] * len(commands)
        left = list(range(len(commands)))
        doubtful = set() if doubtful is None else doubtful
        deadline = time.monotonic() + self._retry_s
        while True:
            last_error, still = self._attempt(commands, left, replies, doubtful, raw=raw)
            if not resend:
                still = [index for index in still if index not in doubtful]
            if not still:
                return replies
            if len(still) < len(left):
                deadline = time.monotonic() + self._retry_s
            left = still
            if time.monotonic() > deadline or self._stopped.is_set():
                raise ShardSilent(f"shard {self.shard.id} does not take writes: {last_error}")
            self._stopped.wait(PAUSE_S)

    def _attempt(
        self,
        commands: Sequence[Command],
        left: Sequence[int],
        replies: list[Any],
        doubtful: set[int],
        *,
        raw: bool,
    ) -> tuple[str, list[int]]:
        """Make one attempt to run the commands whose indexes are in `left`, storing their replies in
        `replies`. Returns the last error text and the indexes of the commands to retry."""
        sent = False
        try:
            if self._client is None:
                self._client = _connect(self._address, self._login, self._authority, self._database)
            wanted = commands if len(left) == len(commands) else [commands[index] for index in left]
            sent = True
            answers = ask_raw(self._client, wanted) if raw else _ask(self._client, wanted)
        except redis.exceptions.AuthenticationError as error:
            if self._login is None:
                raise ConfigError("this cluster has users: give --user and --password-file") from None
            raise ConfigError(f"user {self._login.user} cannot log in: {error}") from None
        except redis.exceptions.NoPermissionError as error:
            raise ConfigError(f"cannot use database {self._database}: NOPERM {error}") from None
        except (redis.exceptions.RedisError, OSError) as error:
            if isinstance(error, redis.exceptions.ResponseError):
                raise
            self._switch_node()
            doubtful.update(left if sent else ())
            return str(error), list(left)
        if len(left) == len(commands) and not has_errors(answers):
            replies[:] = answers
            return "", []
        last_error, still = "", []
        for index, answer in zip(left, answers, strict=True):
            if isinstance(answer, redis.exceptions.MovedError):
                last_error = f"MOVED to {answer.host}:{answer.port}"
                target = (answer.host, answer.port)
                self._switch_node(self._announced.get(target, target))
            elif isinstance(answer, redis.exceptions.RedisError) and _is_transient(answer):
                last_error = str(answer)
                if last_error.startswith("INDOUBT"):
                    doubtful.add(index)
                if self._client is not None:  # only once, or the errors could lead back to this node
                    self._switch_node()
            else:
                replies[index] = answer
                continue
            still.append(index)
        return last_error, still

    def read_stream(self, replication_id: bytes, start: int, end: int) -> bytes | None:
        """Return the shard's replication stream between two offsets, or None if the node does not send it."""
        with (
            suppress(redis.exceptions.RedisError, OSError),
            _connect(self._address, self._login, self._authority, 0) as client,
            client.connection._sock.makefile("rb") as received,
        ):
            client.connection.send_command("PSYNC", replication_id, start + 1)
            if start <= end and received.readline().startswith(b"+CONTINUE"):
                stream: bytes = received.read(end - start)
                return stream if len(stream) == end - start else None
        return None

    def _switch_node(self, address: tuple[str, int] | None = None) -> None:
        """Close the connection, so that the next attempt connects to `address`, or to the shard's next node
        if `address` is None."""
        place = self._addresses.index(self._address) if self._address in self._addresses else -1
        self._address = address or self._addresses[(place + 1) % len(self._addresses)]
        self.close()

    def close(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()


def _ask(client: Any, commands: Sequence[Command]) -> list[Any]:
    pipeline = client.pipeline(transaction=False)
    for words in commands:
        pipeline.execute_command(*words)
    answers: list[Any] = pipeline.execute(raise_on_error=False)
    return answers


def ask_raw(client: Any, commands: Sequence[Command]) -> list[Any]:
    """Pipeline commands on a single-connection client and return the raw replies, bypassing redis-py's
    per-command overhead."""
    packed = [it if isinstance(it, bytes) else _pack(it) for it in commands]
    connection, incomplete = client.connection, object()
    connection.send_packed_command([b"".join(packed)])
    # Read the socket directly, because one call per reply would dominate. The connection's own buffer is
    # empty.
    reader = hiredis.Reader(replyError=connection._parser.parse_error, notEnoughData=incomplete)
    answers: list[Any] = []
    while len(answers) < len(commands):
        data = connection._sock.recv(RECEIVE_BYTES)
        if not data:
            raise redis.exceptions.ConnectionError("closed by the node")
        reader.feed(data)
        answers += iter(reader.gets, incomplete)
    return answers


def for_each(command: bytes, keys: Sequence[bytes]) -> list[bytes]:
    pattern = b"*2\r\n$%d\r\n%b\r\n$%%d\r\n%%b\r\n" % (len(command), command)
    return [pattern % (len(key), key) for key in keys]


def has_errors(answers: Sequence[object]) -> bool:
    return any(issubclass(kind, Exception) for kind in set(map(type, answers)))


def _is_transient(error: Exception) -> bool:
    if isinstance(error, redis.exceptions.ResponseError):
        again = (
            redis.exceptions.BusyLoadingError,
            redis.exceptions.ClusterDownError,
            redis.exceptions.TryAgainError,
            redis.exceptions.ReadOnlyError,
        )
        return isinstance(error, again) or _TRANSIENT.match(str(error)) is not None
    return True


def _connect(address: tuple[str, int], login: Login | None, authority: Path | None, database: int) -> Any:
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    return _make_client(
        host=address[0],
        port=address[1],
        db=database,
        username=None if login is None else login.user,
        password=None if login is None else login.password,
        socket_timeout=SOCKET_TIMEOUT_S,
        socket_connect_timeout=3,
        retry=Retry(NoBackoff(), 0),
        single_connection_client=True,
        **({} if authority is None else redis_py_options(authority)),
    )
