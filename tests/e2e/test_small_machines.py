"""The ordinary programs that the previous release serves on small machines are served by default today.

Each node runs in a cgroup of 512 MB, and the router in one of 160 MB or 4 GB. The run against
the previous release shows that the programs do not ask for more than that release could do.
"""

import os
import resource
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

import hiredis
import pytest

from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.live.router import THIS_RELEASE, TemporaryRouter
from tests.support.cgroups import command_in_cgroup, memory_cgroups, oom_kills, parent_cgroup, start_in_cgroup
from tests.support.releases import previous_release
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        parent_cgroup() is None, reason="needs a writable memory cgroup in AZIMUTH_TEST_CGROUP"
    ),
]
KB, MB = 1 << 10, 1 << 20
NODE_BYTES, ROUTER_BYTES = 512 * MB, {"sidecar": 160 * MB, "ample router": 4096 * MB}
KEY, PASSWORD = "{b}key", "a-password-for-this-test"  # the key is in the first shard


class Client:
    """A connection that never retries."""

    def __init__(self, address: tuple[str, int], context: ssl.SSLContext | None) -> None:
        self._socket, self._reader = socket.create_connection(address, DEADLINE_S), hiredis.Reader()
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # as client libraries do
        if context is not None:
            self._socket = context.wrap_socket(self._socket, server_hostname=address[0])

    def send(self, *words: Any, times: int = 1) -> None:
        self._socket.sendall(hiredis.pack_command(words) * times)

    def read(self) -> Any:
        """Return the next reply. Raises hiredis.ReplyError or ConnectionError if the command has failed."""
        while (reply := self._reader.gets()) is False:
            if not (data := self._socket.recv(64 * KB)):
                raise ConnectionError("the server has closed the connection")
            self._reader.feed(data)
        if isinstance(reply, hiredis.ReplyError):
            raise reply
        return reply

    def call(self, *words: Any) -> Any:
        self.send(*words)
        return self.read()

    def close(self) -> None:
        self._socket.close()


Connect = Callable[[], Client]


# -- the programs ------------------------------------------------------------------------------------------


def connection_pool(connect: Connect, count: int) -> None:
    clients = [connect() for _ in range(count)]
    for _ in range(2):
        for client in clients:
            assert client.call("EXISTS", "{b}absent") == 0


def broadcast_of_500_kb(connect: Connect, count: int) -> None:
    subscribers, message = [connect() for _ in range(count)], os.urandom(500_000)
    for subscriber in subscribers:
        subscriber.call("SUBSCRIBE", KEY)
    with ThreadPoolExecutor(count) as pool:
        received = pool.map(lambda subscriber: subscriber.read()[2] == message, subscribers)
        connect().call("PUBLISH", KEY, message)
        assert all(received)


def large_reply(connect: Connect, megabytes: int) -> None:
    client, value = connect(), os.urandom(MB)
    client.call("SET", KEY, value)
    assert client.call("MGET", *[KEY] * megabytes).count(value) == megabytes


def script_that_writes_much(connect: Connect, megabytes: int) -> None:
    script = (
        "local v = string.rep('x', 2^20) for _ = 1, ARGV[1] do redis.call('set', KEYS[1], v) end return 1"
    )
    assert connect().call("EVAL", script, 1, KEY, megabytes) == 1


def consumer_without_count(connect: Connect, entries: int) -> None:
    client, stream = connect(), "{b}stream"
    client.call(
        "EVAL", "for _ = 1, ARGV[1] do redis.call('xadd', KEYS[1], '*', 'f', 1) end", 1, stream, entries
    )
    client.call("XGROUP", "CREATE", stream, "group", 0)
    [(_, delivered)] = client.call("XREADGROUP", "GROUP", "group", "c" * KB, "STREAMS", stream, ">")
    assert len(delivered) == entries
    client.call("DEL", stream)


def long_transaction(connect: Connect, commands: int) -> None:
    client = connect()
    client.call("MULTI")
    client.send("SET", KEY, bytes(90), times=commands)
    assert {client.read() for _ in range(commands)} == {b"QUEUED"}
    assert len(client.call("EXEC")) == commands


def command_with_many_arguments(connect: Connect, count: int) -> None:
    assert connect().call("SREM", "{b}absent", *["member:1234"] * count) == 0


PROGRAMS = (
    ("primary", consumer_without_count, 16_000),
    ("primary", script_that_writes_much, 30),
    ("sidecar", connection_pool, 1000),
    ("sidecar", large_reply, 24),
    ("sidecar", long_transaction, 40_000),
    ("sidecar", command_with_many_arguments, 300_000),
    ("sidecar", broadcast_of_500_kb, 40),
    ("ample router", connection_pool, 2500),
    ("ample router", broadcast_of_500_kb, 300),
    ("primary", broadcast_of_500_kb, 200),
    ("primary", connection_pool, 2500),
    ("primary", large_reply, 70),
)


# -- the machines ------------------------------------------------------------------------------------------


class SmallMachines:
    """A cluster of one release: plain, or else with two shards, TLS and a user."""

    def __init__(self, stack: ExitStack, release: Sequence[str], *, is_plain: bool) -> None:
        """Start the cluster, and leave its removal to `stack`."""
        removed_last, shards = stack.enter_context(ExitStack()), 1 if is_plain else 2
        self._release, self._context = release, None
        self._launcher = launcher = stack.enter_context(TemporaryClusters()).launcher()
        port, options = free_base_port(shards, 2, DEFAULT_AZS), "--plain" if is_plain else "--tls"
        self._run(
            release, "up", options, "--shards", shards, "--port", port, "--election-timeout-ms", "3000,6000"
        )
        self._cluster = stack.enter_context(closing(RunningCluster(launcher)))
        if not is_plain:
            self._run(release, "user", "create", "app", "--password-file", "-", text=PASSWORD)
            self._context = ssl.create_default_context(
                cafile=launcher.config.tls_in(launcher.directory) / "ca.crt"
            )
        self._run(release, "down")
        self._cgroups = removed_last.enter_context(memory_cgroups(launcher.node_ids(), NODE_BYTES))
        for node, cgroup in self._cgroups.items():
            start_in_cgroup(launcher, node, cgroup, python=release[0])
        launcher.wait_serving()

    def _run(self, release: Sequence[str], *words: object, text: str = "") -> None:
        command = [*release, *map(str, words), "--dir", self._launcher.directory]
        subprocess.run(command, input=text, text=True, check=True, stdout=subprocess.DEVNULL)

    @contextmanager
    def clients_of(self, place: str) -> Iterator[Connect]:
        """Yield a function that connects to the primary or a new router. Checks that nothing was killed."""
        with ExitStack() as stack:
            address, cgroups = self._cluster.address(self._cluster.primary()), dict(self._cgroups)
            if place in ROUTER_BYTES:
                cgroups |= stack.enter_context(memory_cgroups(["router"], ROUTER_BYTES[place]))
                command = command_in_cgroup(cgroups["router"], self._release)
                router = TemporaryRouter(self._launcher, "--primary-wait-ms", "30000", azimuth=command)
                address = stack.enter_context(router).address

            def connect() -> Client:
                client = stack.enter_context(closing(Client(address, self._context)))
                client.call(*(("AUTH", "app", PASSWORD) if self._context else ("PING",)))
                return client

            try:
                yield connect
            finally:
                assert not [name for name, cgroup in cgroups.items() if oom_kills(cgroup)]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """Yield an exit stack, and allow as many open files as possible until it is closed."""
    with ExitStack() as opened:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        opened.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        yield opened


@pytest.mark.parametrize("is_plain", [True, False], ids=["plain", "shards-tls-user"])
@pytest.mark.parametrize("version", ["previous", "current"])
def test_ordinary_programs_are_served(stack, tmp_path, version, is_plain) -> None:
    release = THIS_RELEASE if version == "current" else previous_release(tmp_path)
    machines, failures = SmallMachines(stack, release, is_plain=is_plain), []
    for place, program, size in PROGRAMS:
        try:
            with machines.clients_of(place) as connect:
                program(connect, size)
        except (AssertionError, OSError, hiredis.ReplyError) as error:
            failures.append(f"{program.__name__}({size}) at the {place}: {error!r}")
    assert not failures, "\n".join(failures)


def readers_that_never_read(connect: Connect, count: int) -> None:
    control, readers = connect(), [connect() for _ in range(count)]
    control.call("SET", KEY, bytes(MB))
    for reader in readers:
        reader.send("MGET", *[KEY] * 2, times=50)
    wait_until(
        lambda: control.call("CLIENT", "LIST").count(b"cmd=mget") in range(1, count), "some are disconnected"
    )


def subscribers_that_never_read(connect: Connect, count: int) -> None:
    control, subscribers = connect(), [connect() for _ in range(count)]
    for subscriber in subscribers:
        subscriber.call("SUBSCRIBE", KEY)
    wait_until(lambda: control.call("PUBLISH", KEY, bytes(100 * KB)) == 0, "all are disconnected")


def connections_that_grow_at_the_limit(connect: Connect, count: int) -> None:
    clients = []
    with pytest.raises((hiredis.ReplyError, OSError)):
        clients.extend(connect() for _ in range(count))
    for words in (("EXISTS", "a"), ("EXISTS", "b"), ("SUBSCRIBE", "a")):
        for client in clients:
            with suppress(OSError):
                client.send(*words)
        clients[0].read()
        for client in clients[1:]:
            with suppress(OSError):
                client.read()


EXCESSIVE_PROGRAMS = (
    ("sidecar", readers_that_never_read, 100),
    ("sidecar", subscribers_that_never_read, 100),
    ("sidecar", connections_that_grow_at_the_limit, 9000),
    ("primary", readers_that_never_read, 200),
    ("primary", subscribers_that_never_read, 100),
)


@pytest.mark.parametrize("is_plain", [True, False], ids=["plain", "shards-tls-user"])
def test_excessive_programs_get_no_process_killed(stack, is_plain) -> None:
    machines = SmallMachines(stack, THIS_RELEASE, is_plain=is_plain)
    for place, program, size in EXCESSIVE_PROGRAMS:
        with machines.clients_of(place) as connect:
            program(connect, size)
