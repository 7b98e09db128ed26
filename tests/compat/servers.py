"""The two sides of the differential test, a cluster and stock Valkey, and a client for both."""

import hashlib
import os
import re
import socket
import ssl
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from unittest import mock

from azimuth.cluster import native
from azimuth.cluster.access.acl import ALL_USERS, OPEN_ACCESS
from azimuth.cluster.access.operations import change_access
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_command
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.types import NodeId
from tests.compat.conversations import (
    CONNECTIONS,
    INITIAL_DATA,
    LARGE_DATA,
    PARAMETERS,
    PASSWORD,
    USERS,
    Step,
    Words,
    templates_in,
)
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import StockEngine, stock_engine, valkey_binary
from tests.support.waiting import wait_until

Address = tuple[str, int]

HOST: Final = "127.0.0.1"
TIMEOUT_S: Final = 10.0 * slowness()
CLOSED: Final = b"(closed)"  # in place of a reply
SILENT: Final = b"(no reply)"
MALFORMED: Final = b"(not RESP)"
# An idle engine notices a timeout up to 0.1 s late. A client that closes earlier gets no further replies.
BLOCKED_S: Final = 0.25
_BLOCKING: Final = re.compile(rb"BLPOP|BZPOP", re.I)
# Messages and invalidations, whose time of arrival is not defined
_MESSAGE: Final = re.compile(rb"[*>][234]\r\n\$\d+\r\n(?:[ps]?message|invalidate)\r\n")
PASSWORD_HASH: Final = hashlib.sha256(PASSWORD.encode()).hexdigest()


class Connection:
    """A connection that returns raw replies. `messages` holds the messages that arrived between them."""

    def __init__(
        self, address: Address, timeout_s: float = TIMEOUT_S, tls: ssl.SSLContext | None = None
    ) -> None:
        self.socket = socket.create_connection(address, timeout_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=address[0])
        self.messages: list[bytes] = []
        self._splitter = ReplySplitter()
        self._replies: deque[bytes] = deque()
        self._end = b""

    def call(self, commands: Sequence[Words]) -> list[bytes]:
        """Send a pipeline, and return a reply or its placeholder for each command."""
        self.send(commands)
        return self.receive(len(commands))

    def send(self, commands: Sequence[Words]) -> None:
        with suppress(OSError):  # the server may have replied before it closed the connection
            self.socket.sendall(b"".join(map(encode_command, commands)))

    def receive(self, count: int) -> list[bytes]:
        """Return the next `count` replies, with a placeholder for each that does not arrive."""
        while len(self._replies) < count and not self._end:
            try:
                data = self.socket.recv(1 << 20)
            except OSError as error:
                self._end = SILENT if isinstance(error, TimeoutError) else CLOSED
                break
            self._end = b"" if data else CLOSED
            try:
                replies = self._splitter.feed(data)
            except ValueError:
                self._end = MALFORMED
                break
            for reply in replies:
                (self.messages if _MESSAGE.match(reply) else self._replies).append(reply)
        return [self._replies.popleft() if self._replies else self._end for _ in range(count)]

    def close(self) -> None:
        self.socket.close()


def run_dialogue(address: Address, steps: Sequence[Step], timeout_s: float = TIMEOUT_S) -> list[list[bytes]]:
    """Run a dialogue, and return the replies of each step."""
    with ExitStack() as stack:
        opened = [stack.enter_context(closing(Connection(address, timeout_s))) for _ in range(CONNECTIONS)]
        return [opened[step.connection].call(step.commands) for step in steps]


def run_stream(address: Address, pieces: Sequence[bytes], timeout_s: float = TIMEOUT_S) -> bytes:
    """Send `pieces`, close the sending side, and return all bytes received until the server closes."""
    found = []
    with socket.create_connection(address, timeout_s) as connection:
        with suppress(OSError):  # the server has already sent an error and closed
            for piece in pieces:
                connection.sendall(piece)
            time.sleep(BLOCKED_S * len(_BLOCKING.findall(b"".join(pieces))))
            connection.shutdown(socket.SHUT_WR)
        try:
            while data := connection.recv(1 << 16):
                found.append(data)
        except TimeoutError:
            found.append(b"... and did not close the connection")
        except OSError:
            pass
    return b"".join(found)


def _words(line: str) -> Words:
    return tuple(line.encode().split())


class NotReadyError(Exception):
    """A server has not accepted the commands that prepare a conversation."""


class Pair:
    """A cluster, and stock servers with the same users and roles.

    A *role* is "primary", "replica" or "router". A plain cluster's replica is a follower. A follower and a
    router must answer like a standalone server. If there is a router, it gets the commands for every role.
    """

    def __init__(
        self,
        cluster: RunningCluster,
        stocks: dict[str, tuple[StockEngine, Address]],
        router: TemporaryRouter | None = None,
        zone: str = "",
    ) -> None:
        self.cluster = cluster
        self.zone = zone  # in which the router reads, or "" if it reads at the primaries
        self.router = router
        self.is_plain = cluster.launcher.config.plain
        self.needs_login = False
        self._stocks = stocks
        self._nodes: dict[str, NodeId] = {}
        self._resets = 0
        for user, rules in USERS.items():
            self.create_user(user, rules)
        self.require_login(True)
        self.find_roles()

    def create_user(self, name: str, rules: str) -> None:
        """Create a user with `PASSWORD` in the cluster, but not in the stock servers."""
        user = {"name": name, "rules": rules, "passwords": [PASSWORD_HASH]}
        change_access(self.cluster.launcher, "user create", user)

    def command_docs(self) -> Any:
        with self._stocks["primary"][0].connect() as connection:
            connection.call(b"HELLO", b"3", b"AUTH", b"harness", PASSWORD.encode())
            return connection.call(b"COMMAND", b"DOCS")

    def read_commands(self) -> list[str]:
        """Return the names of the engine's commands that only read."""
        reply = self._prepare(self._stocks["primary"][1], ["ACL CAT read"], is_stock=True)
        return sorted(reply.decode().split()[2::2])

    def require_login(self, is_required: bool) -> None:
        """Admit the users of `USERS`, or else every client without a login."""
        change_access(self.cluster.launcher, "acl apply", {"name": ALL_USERS if is_required else OPEN_ACCESS})
        default = "off resetpass" if is_required else "on nopass"
        created = [f"ACL SETUSER {user} reset on >{PASSWORD} {rules}" for user, rules in USERS.items()]
        lines = created if is_required else [f"ACL DELUSER {' '.join(USERS)}"]
        for address in {address for _, address in self._stocks.values()}:
            self._prepare(address, [f"ACL SETUSER default {default}", *lines], is_stock=True)
        self.needs_login = is_required
        if (router := self.router) is not None:  # it closes its connections when it learns of the change
            wait_until(lambda: self._asks_for_login(router.address) == is_required, "the router has followed")

    def _asks_for_login(self, address: Address) -> bool | None:
        """Return whether the server at `address` requires a login. Returns None if it cannot serve."""
        with closing(Connection(address)) as connection:
            (reply,) = connection.call([(b"DBSIZE",)])
        return True if reply.startswith(b"-NOAUTH") else False if reply[:1] == b":" else None

    def reload_configuration(self) -> None:
        """Read cluster.toml again, after a command has changed the members."""
        self.cluster.launcher = Launcher(self.cluster.launcher.directory)
        self.cluster.admin.learn(self.cluster.launcher.topology.nodes)

    def find_roles(self) -> None:
        """Wait until the cluster is healthy, and choose a node for each role."""
        self.cluster.wait_caught_up()
        primary = self.cluster.primary()
        self._nodes = {"primary": primary, "replica": self.replicas_beside(primary)[0]}

    def replicas_beside(self, primary: NodeId) -> list[NodeId]:
        """Return the other members of the first shard, whose primary is `primary`."""
        return [node.id for node in self.cluster.launcher.topology.shards[0].nodes if node.id != primary]

    def has_same_primary(self) -> bool:
        """Return whether the node that `find_roles` chose as the primary still is one."""
        statuses = self.cluster.admin.statuses([self._nodes["primary"]])
        return [status.serving for status in statuses.values()] == ["primary"]

    def addresses(self, role: str) -> tuple[Address, Address]:
        """Return the addresses of the stock server and of the node or router with `role`."""
        if self.router is not None:
            return self._stocks["primary"][1], self.router.address
        return self._stocks[role][1], self.cluster.address(self._nodes[role])

    def stock_link(self, role: str) -> bytes | None:
        """Return the two addresses of the replication connection in the stock server with `role`, once that
        connection exists. Returns None if the stock server is a standalone one.

        The client id would not identify the connection: a replica keeps it across a partial resync.
        """
        if self.is_plain or self.router is not None:
            return None
        command = f"CLIENT LIST TYPE {'replica' if role == 'primary' else 'master'}"

        def find() -> list[bytes]:
            clients = self._prepare(self._stocks[role][1], [command], is_stock=True)
            return re.findall(rb"\bl?addr=\S+", clients)

        wait_until(lambda: bool(find()), "the stock replica is connected")
        return b" ".join(find())

    def reset(self, role: str, *, parameters: bool) -> None:
        """Restore the initial data on both sides, and wait until the servers with `role` have it. With
        `parameters`, also undo CONFIG SET. Raises NotReadyError if a server refuses."""
        self._resets += 1
        marker = f"{{k}}reset{self._resets}"
        settings = " ".join(f"{name} {value}" for name, value in PARAMETERS.items())
        local = ["CLIENT UNPAUSE", "SCRIPT FLUSH", *[f"CONFIG SET {settings}"] * parameters]
        data = ["FLUSHALL", "FUNCTION FLUSH", *templates_in(INITIAL_DATA), f"SET {marker} 1"]
        data += LARGE_DATA if self.zone else []
        for side, (primary, target) in enumerate(zip(*map(self.addresses, ("primary", role)), strict=True)):
            self._prepare(primary, [*local, *data], is_stock=not side)
            if role == "replica" and not self.is_plain:
                self._prepare(target, local, is_stock=not side)
                self._wait_for_key(target, marker, is_stock=not side)

    def _wait_for_key(self, address: Address, key: str, *, is_stock: bool) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while self._prepare(address, ["READONLY", f"EXISTS {key}"], is_stock=is_stock) != b":1\r\n":
            if time.monotonic() > deadline:
                raise NotReadyError(f"the replica at {address} has not received {key}")
            time.sleep(0.005)

    def _prepare(self, address: Address, lines: Sequence[str], *, is_stock: bool) -> bytes:
        """Run commands with all permissions, and return the last reply."""
        login = [f"AUTH {'harness' if is_stock else 'app'} {PASSWORD}"] * (is_stock or self.needs_login)
        with closing(Connection(address)) as connection:
            replies = connection.call([_words(line) for line in (*login, *lines)])
        if errors := [reply for reply in replies if reply[:1] in b"-("]:
            raise NotReadyError(f"the server at {address} replied {errors[0]!r}")
        return replies[-1]


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


def _start_stock(stack: ExitStack, *, is_plain: bool) -> tuple[StockEngine, Address, int]:
    """Start a stock server. Returns it with its address, and the port of its cluster bus."""
    port, bus_port = free_ports(2)
    options = f"--bind {HOST} --port {port} --repl-diskless-sync-delay 0 --hz 100"
    options += f" --user harness on >{PASSWORD} ~* &* +@all --masteruser harness --masterauth {PASSWORD}"
    if not is_plain:
        options += f" --cluster-enabled yes --cluster-port {bus_port}"
    return stack.enter_context(stock_engine(valkey_binary(), *options.split())), (HOST, port), bus_port


def _start_stocks(stack: ExitStack, *, is_plain: bool) -> dict[str, tuple[StockEngine, Address]]:
    primary, address, bus_port = _start_stock(stack, is_plain=is_plain)
    if is_plain:
        return dict.fromkeys(("primary", "replica"), (primary, address))
    replica, replica_address, _ = _start_stock(stack, is_plain=False)
    with primary.connect() as first, replica.connect() as second:
        first.call(*_words("CLUSTER ADDSLOTSRANGE 0 16383"))
        second.call(*_words(f"CLUSTER MEET {HOST} {address[1]} {bus_port}"))
        primary_id: Any = first.call(b"CLUSTER", b"MYID")
        wait_until(lambda: second.call(b"CLUSTER", b"REPLICATE", primary_id) == b"OK", "the servers have met")
        wait_until(
            lambda: (
                "master_link_status:up" in str(second.call(b"INFO"))
                and all("cluster_state:ok" in str(each.call(b"CLUSTER", b"INFO")) for each in (first, second))
            ),
            "the stock cluster serves",
        )
    return {"primary": (primary, address), "replica": (replica, replica_address)}


@contextmanager
def a_pair(
    directory: Path, *, is_plain: bool, is_native: bool, has_router: bool = False, reads_in_zone: bool = False
) -> Iterator[Pair]:
    """Start both sides. `is_native` chooses the data path of all processes, also of those that start later.

    The cluster has one shard, or two if it has a router and is not plain. With `reads_in_zone`, the router
    reads in a zone that begins without a primary, and the collections are large.
    """
    environment = {native.SWITCH: str(int(is_native)), "AWS_EC2_METADATA_DISABLED": "true"}
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, environment))
        cluster = stack.enter_context(closing(RunningCluster(Launcher(directory))))
        cluster.up(2 if has_router and not is_plain else 1, plain=is_plain, election_timeout_ms=(1500, 3000))
        zone, arguments, topology = "", ["--cross-slot", "split"], cluster.launcher.topology
        if reads_in_zone:
            busy = {cluster.az_of(cluster.primary(shard.id)) for shard in topology.shards}
            zone = next(node.az for node in topology.nodes if node.az not in busy)
            arguments += ["--zone", zone, "--read-from", "zone", "--metrics-port", "0"]
        router = stack.enter_context(TemporaryRouter(cluster.launcher, *arguments)) if has_router else None
        yield Pair(cluster, _start_stocks(stack, is_plain=is_plain or has_router), router, zone)
