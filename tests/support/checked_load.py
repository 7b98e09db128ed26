"""Background writes to a real cluster, with a check that no acknowledged write is lost.

The load never repeats a write whose outcome is unknown, so a value that appears twice is the cluster's fault.
So is a value whose write got a definite error.
"""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.system.security.pem import redis_py_options
from tests.support.waiting import DEADLINE_S, wait_until

Address = tuple[str, int]
LISTS = 64  # enough that every shard of a small cluster has some
LISTS_OF_STOCK_CLIENT = 500
PAUSE_S = 0.005
REDIRECTS_MAX = 5


class NotExecutedError(redis.RedisError):
    """The client could not connect, or got only redirects."""


DEFINITE_ERRORS = (
    NotExecutedError,
    redis.exceptions.BusyLoadingError,
    redis.exceptions.ClusterDownError,
    redis.exceptions.OutOfMemoryError,
    redis.exceptions.ReadOnlyError,
    redis.exceptions.TryAgainError,
)


def list_keys(count: int) -> list[str]:
    return [f"load:{number}" for number in range(count)]


class CheckedLoad:
    """Client threads that append increasing numbers to lists in many slots, while the `with` block runs.

    `to` makes a load that continues through failures, and `through` one in which no write may fail.
    """

    def __init__(
        self, clients: Sequence[Any], *, lists: int, may_fail: bool, pause_s: float = PAUSE_S
    ) -> None:
        self._clients = clients
        self.client = clients[0]
        self._may_fail = may_fail
        self._pause_s = pause_s if may_fail else 0
        self._acknowledged: dict[str, list[int]] = {key: [] for key in list_keys(lists)}
        self.in_doubt: set[int] = set()  # the values of writes whose outcome is unknown
        self._violations: list[str] = []
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(index,)) for index in range(len(clients))]
        self.errors: Counter[str] = Counter()  # failed writes, by error text

    @classmethod
    def to(
        cls, addresses: Sequence[Address], *, clients: int = 1, lists: int = LISTS, **options: Any
    ) -> CheckedLoad:
        """Return a load on the cluster at `addresses`. `options` are those of `RedirectedClient`."""
        return cls(
            [RedirectedClient(addresses, **options) for _ in range(clients)], lists=lists, may_fail=True
        )

    @classmethod
    def through(cls, client: Any) -> CheckedLoad:
        """Return a load that uses a stock client without pauses. The caller closes the client."""
        return cls([client], lists=LISTS_OF_STOCK_CLIENT, may_fail=False)

    def __enter__(self) -> CheckedLoad:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._finish()

    @property
    def acknowledged(self) -> int:
        return sum(map(len, self._acknowledged.values()))

    def acknowledged_in(self, key: str) -> int:
        return len(self._acknowledged[key])

    def wait_for_progress(self) -> None:
        """Wait until every list, and so every shard that has slots, has acknowledged another write."""
        before = {key: len(values) for key, values in self._acknowledged.items()}

        def has_grown() -> bool:
            assert not self._violations, self._violations
            assert all(thread.is_alive() for thread in self._threads), "the load has ended"
            return all(len(self._acknowledged[key]) > count for key, count in before.items())

        wait_until(has_grown, "every list has a new write")

    def verify(self, reader: Any = None) -> None:
        """Stop the load, and assert that each list has its acknowledged writes once and in order. It may also
        have writes whose outcome was unknown, each at most once. `reader` is another client to read with."""
        self._finish()
        assert self.acknowledged, "no write was acknowledged"
        try:
            for key, acknowledged in self._acknowledged.items():
                found = [int(value) for value in self._read(reader or self.client, key)]
                assert len(found) == len(set(found)), f"{key} has a value twice"
                certain = [value for value in found if value not in self.in_doubt]
                assert certain == acknowledged, f"{key} differs in {sorted({*certain} ^ {*acknowledged})}"
        finally:
            self._close()

    def _finish(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._close()
        assert not self._violations, self._violations

    def _run(self, index: int) -> None:
        """Write with one client. No two clients share a list or a value."""
        client, step = self._clients[index], len(self._clients)
        keys = list(self._acknowledged)[index::step]
        for value, key in zip(itertools.count(index, step), itertools.cycle(keys)):
            if self._stop.wait(self._pause_s):
                return
            try:
                length = client.execute_command("RPUSH", key, value)
            except Exception as error:
                description = f"{type(error).__name__}: {error}"
                if not (self._may_fail and isinstance(error, redis.RedisError)):
                    self._violations.append(description)
                    return
                if not isinstance(error, DEFINITE_ERRORS):
                    self.in_doubt.add(value)
                self.errors[description] += 1
                continue
            least = len(self._acknowledged[key]) + 1
            if length < least or (length > least and not self._may_fail):
                self._violations.append(f"{key} has {length} values after {value}, not {least}")
            self._acknowledged[key].append(value)

    def _read(self, client: Any, key: str) -> list[bytes]:
        deadline = time.monotonic() + DEADLINE_S
        while self._may_fail and time.monotonic() < deadline:
            with suppress(redis.RedisError):
                return client.execute_command("LRANGE", key, 0, -1)
            time.sleep(PAUSE_S)
        return client.execute_command("LRANGE", key, 0, -1)

    def _close(self) -> None:
        for client in self._clients:
            if isinstance(client, RedirectedClient):
                client.close()


class RedirectedClient:
    """A client for the load's lists that follows redirects, avoids failed nodes and never retries."""

    def __init__(
        self,
        addresses: Sequence[Address],
        *,
        ca: Path | None = None,
        username: str | None = None,
        password: str | None = None,
        translate: Callable[[Address], Address] = lambda address: address,
    ) -> None:
        """Prepare a client of the cluster at `addresses`, which may be a plain one. `ca` turns TLS on.
        `translate` maps the address in a redirect to the one to connect to."""
        tls = {} if ca is None else redis_py_options(ca)
        self._options = {"username": username, "password": password, **tls}
        self._translate = translate
        self._addresses = list(addresses)
        self._turn = itertools.count()
        self._clients: dict[Address, redis.Redis] = {}
        self._owners: dict[str, Address] = {}
        self.redirected_to: set[Address] = set()

    def execute_command(self, command: str, key: str, *arguments: object) -> Any:
        """Send a command to the key's owner, following redirects. Raises RedisError."""
        for _ in range(REDIRECTS_MAX):
            address = self._owners.get(key) or self._addresses[next(self._turn) % len(self._addresses)]
            try:
                reply = self._connected(address).execute_command(command, key, *arguments)
            except redis.exceptions.MovedError as moved:
                self.redirected_to.add((moved.host, moved.port))
                self._owners[key] = self._translate((moved.host, moved.port))
                continue
            except NotExecutedError, redis.ConnectionError, redis.TimeoutError:
                self._avoid(address)
                raise
            except redis.RedisError:
                self._owners.pop(key, None)
                raise
            self._owners[key] = address
            if address not in self._addresses:
                self._addresses.append(address)
            return reply
        del self._owners[key]
        raise NotExecutedError("too many redirects")

    def _avoid(self, address: Address) -> None:
        """Send the keys of a failed node to other nodes, so that not each of them times out there."""
        others = [other for other in self._addresses if other[0] != address[0]] or self._addresses
        for key in list_keys(LISTS):
            if self._owners.get(key, address) == address:
                self._owners[key] = others[next(self._turn) % len(others)]

    def _connected(self, address: Address) -> redis.Redis:
        """Return a client that is connected to `address`. Raises NotExecutedError."""
        if address not in self._clients:
            self._clients[address] = redis.Redis(
                *address,
                retry=Retry(NoBackoff(), 0),
                socket_timeout=3 * slowness(),
                socket_connect_timeout=slowness(),
                **self._options,
            )
        pool = self._clients[address].connection_pool
        try:
            pool.release(pool.get_connection())
        except redis.RedisError as error:
            raise NotExecutedError(f"{type(error).__name__}: {error}") from error
        return self._clients[address]

    def close(self) -> None:
        while self._clients:
            self._clients.popitem()[1].close()
