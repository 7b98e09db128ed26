"""Loses commands or their replies in a failover, and compares the outcome with one execution on stock Valkey.

A proxy is in front of each node's client port, so it is between every forwarder and the primary. The test
itself reads and prepares the data at the nodes' own ports. Each example has a connection of its own, because
a forwarder treats every command behind a write as a write. One failover has these steps:

1. The proxy holds all bytes to the primary, or all bytes from it. Then every client sends its command.
2. The test verifies the loss: no client has a reply, and the primary has executed all commands or none.
3. Another client restores the keys of some examples. A second execution is then visible even for a command
   such as SET. For PUBLISH it is visible because the only subscriber is lost with the primary.
4. The primary is killed. The replies, and then all data, must equal those of the stock server.

A blocking example whose reply is lost is blocked before step 1, and woken at the old primary. One whose
command is lost blocks at the new primary, and is woken there.
"""

import select
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import Final, Literal, NamedTuple

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.live.faults.links import ProxyLinks
from azimuth.cluster.live.faults.proxy import Listener
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.runtime.process_setup import raise_descriptors
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.security.tls import AUTHORITY
from azimuth.cluster.types import NodeId
from tests.compat.conversations import PASSWORD, USERS, Words
from tests.compat.data_set import DataSet
from tests.compat.servers import CLOSED, HOST, PASSWORD_HASH, Address, Connection, free_ports
from tests.compat.write_examples import DATABASES, FIRST_TAG, SECOND_TAG, Example
from tests.support import modules
from tests.support.command_templates import without_times
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

Lost = Literal["reply", "command"]
Forwarder = Literal["follower", "plain-router", "cluster-router"]

USER: Final = "app"
WAIT_MS: Final = round(DEADLINE_S * 1000)  # for a primary
CALLS_MAX: Final = 1000  # each has two connections
FORWARDERS: Final = NodeId("forwarders")  # the proxy's name for all that connect to it


class Call(NamedTuple):
    """An example, and the way in which a client sends it."""

    example: Example
    protocol: int = 2
    in_transaction: bool = False
    is_undone: bool = False  # another client restores its keys before the failover

    @property
    def opening(self) -> list[Words]:
        """The commands that are answered before the loss. The writes connect the client to each shard."""
        writes = [(b"DEL", tag.encode()) for tag in (FIRST_TAG, SECOND_TAG)]
        queued = [(b"MULTI",), self.example.command] if self.in_transaction else []
        return [(b"HELLO", b"%d" % self.protocol), *writes, *queued]

    @property
    def last_command(self) -> Words:
        return (b"EXEC",) if self.in_transaction else self.example.command

    def __str__(self) -> str:
        text = " ".join(repr(word)[2:-1][:60] for word in self.example.command)
        return f"{text} (RESP{self.protocol}{', in a transaction' * self.in_transaction})"


class Servers:
    """A cluster with TLS, a user and the modules, a forwarder in front of it, and a stock server."""

    def __init__(self, stack: ExitStack, forwarder: Forwarder) -> None:
        """Start all processes. `stack` ends them."""
        raise_descriptors(CALLS_MAX, beside=CALLS_MAX)
        self.is_plain = forwarder != "cluster-router"
        self._stack = stack
        self._databases = DATABASES if self.is_plain else DATABASES[:1]
        launcher = stack.enter_context(TemporaryClusters()).launcher()
        self.cluster = stack.enter_context(closing(RunningCluster(launcher)))
        options = UpOptions(
            shards=1 if self.is_plain else 2,
            plain=self.is_plain,
            tls=True,
            modules=modules.ALL,
            election_timeout_ms=(1500, 3000),
        )
        make_anywhere(launcher, options, adjust=self._start_proxy)
        change_access(
            launcher, "user create", {"name": USER, "rules": USERS[USER], "passwords": [PASSWORD_HASH]}
        )
        authority = launcher.config.tls_in(launcher.directory) / f"{AUTHORITY}.crt"
        self._tls = ssl.create_default_context(cafile=authority)
        self.router = None
        if forwarder != "follower":
            self.router = stack.enter_context(
                TemporaryRouter(launcher, "--primary-wait-ms", str(WAIT_MS), "--cross-slot", "split")
            )
        self.stock_address: Address = (HOST, free_ports(1)[0])
        arguments = ["--bind", HOST, "--port", str(self.stock_address[1])]
        arguments += [word for module in modules.ALL for word in ("--loadmodule", module)]
        stack.enter_context(stock_engine(valkey_binary(), *arguments))

    def _start_proxy(self, config: ClusterConfig) -> ClusterConfig:
        """Start a proxy for the nodes of `config`, and return a configuration in which they are behind it."""
        nodes = config.topology.nodes
        listeners = [Listener((it.host, 0), (it.host, it.port), it.id, FORWARDERS) for it in nodes]
        self.proxy = self._stack.enter_context(closing(ProxyLinks(config.topology, listeners)))
        self.proxy.start()
        ports = {node.id: port for node, (_, port) in zip(nodes, self.proxy.listening, strict=True)}

        def behind_proxy(node: NodeSpec) -> NodeSpec:
            return replace(node, port=ports[node.id], bind_port=node.port)

        shards = [replace(it, nodes=tuple(map(behind_proxy, it.nodes))) for it in config.topology.shards]
        topology = replace(config.topology, shards=tuple(shards))
        limits = replace(config.limits, unavailable_wait_ms=WAIT_MS)
        return replace(config, topology=topology, limits=limits, primaries_return_after_s=0)

    def connect(self, stack: ExitStack, address: Address) -> Connection:
        """Open a connection that `stack` closes, and log in unless it leads to the stock server."""
        tls = None if address == self.stock_address else self._tls
        connection = stack.enter_context(closing(Connection(address, DEADLINE_S, tls)))
        if tls is not None:
            assert connection.call([(b"AUTH", USER.encode(), PASSWORD.encode())]) == [b"+OK\r\n"]
        return connection

    def own_address(self, node: NodeId) -> Address:
        """Return the address at which `node` is reached without the proxy."""
        return self.cluster.launcher.node(node).client_listener

    def forwarder_address(self) -> Address:
        if self.router is not None:
            return self.router.address
        primary = self.cluster.primary()
        return self.own_address(next(node for node in self.cluster.launcher.node_ids() if node != primary))

    def stock_data(self, stack: ExitStack) -> DataSet:
        """Return the data of the stock server, with a subscriber."""
        data = DataSet([self.connect(stack, self.stock_address)], self._databases)
        data.subscribe(self.connect(stack, self.stock_address))
        return data

    def cluster_data(self, stack: ExitStack) -> DataSet:
        """Return the data of the current primaries."""
        primaries = [self.cluster.primary(shard.id) for shard in self.cluster.launcher.topology.shards]
        return DataSet([self.connect(stack, self.own_address(node)) for node in primaries], self._databases)


@contextmanager
def servers_behind(forwarder: Forwarder) -> Iterator[Servers]:
    with ExitStack() as stack:
        yield Servers(stack, forwarder)


class Failover:
    """One loss of the first shard's primary, with `calls` in flight."""

    def __init__(self, servers: Servers, stack: ExitStack, calls: Sequence[Call]) -> None:
        """Create the data of all examples on both sides, and connect their clients."""
        self._servers, self._stack, self._calls = servers, stack, calls
        self._queries = [query for call in calls for query in call.example.queries]
        self._primary = servers.cluster.primary()
        self._ours, self._stock = servers.cluster_data(stack), servers.stock_data(stack)
        self._ours.subscribe(servers.connect(stack, servers.own_address(self._primary)))
        for data in (self._ours, self._stock):
            data.clear()
            data.run([command for call in calls for command in call.example.setup])
        self._clients = self._open_clients(servers.forwarder_address())
        self._stock_clients = self._open_clients(servers.stock_address)

    def _open_clients(self, address: Address) -> list[Connection]:
        clients = [self._servers.connect(self._stack, address) for _ in self._calls]
        for client, call in zip(clients, self._calls, strict=True):
            client.send(call.opening)
        for client, call in zip(clients, self._calls, strict=True):
            replies = client.receive(len(call.opening))
            assert all(reply[:1] not in b"-(" for reply in replies), f"{call}: {replies}"
        return clients

    def lose_replies(self) -> list[str]:
        """Let the primary commit all commands, lose their replies, and describe each wrong outcome."""
        self._send(self._clients, lambda call: bool(call.example.wake))
        self._await_blocked(self._ours)
        self._stack.callback(self._servers.proxy.cut([(self._primary, FORWARDERS)]))
        self._wake(self._ours)
        self._send(self._clients, lambda call: not call.example.wake)
        expected = self._execute_on_stock(lambda call: True)
        self._await_equal_contents("the primary has executed all commands")
        undone = [call.example for call in self._calls if call.is_undone]
        for data in (self._ours, self._stock):
            data.delete([example.name.encode() for example in undone])
            data.run([words for it in undone for words in it.setup + it.wake if words[0] != b"FUNCTION"])
        self._kill_primary()
        return self._wrong_outcomes(expected)

    def lose_commands(self) -> list[str]:
        """Lose all commands on their way to the primary, and describe each wrong outcome."""
        proxy, link = self._servers.proxy, (FORWARDERS, self._primary)
        self._stack.callback(proxy.cut([link]))
        self._send(self._clients, lambda call: True)
        size = sum(len(encode_command(call.example.command)) for call in self._calls)
        wait_until(lambda: proxy.figures()[link][1] >= size, "the proxy holds all commands")
        executed = [line for line in self._differences() if not line.startswith(SECOND_TAG)]
        assert executed == [], "the primary must not have executed any command"
        self._kill_primary()
        self._wake(self._ours)
        return self._wrong_outcomes(self._execute_on_stock(lambda call: call.example.is_settled))

    def _send(self, clients: Sequence[Connection], is_sent: Callable[[Call], bool]) -> None:
        for client, call in zip(clients, self._calls, strict=True):
            if is_sent(call):
                client.send([call.last_command])

    def _await_blocked(self, data: DataSet) -> None:
        """Wait until the client of each blocking example is blocked in `data`."""
        count = sum(bool(call.example.wake) for call in self._calls)
        wait_until(lambda: data.count_blocked_clients() == count, f"{count} clients are blocked")

    def _wake(self, data: DataSet) -> None:
        """Wake the clients of the blocking examples, once all of them are blocked in `data`."""
        self._await_blocked(data)
        data.run([words for call in self._calls for words in call.example.wake])

    def _execute_on_stock(self, is_executed: Callable[[Call], bool]) -> list[bytes]:
        """Execute the chosen calls on the stock server, and return the outcome that each client must see."""
        self._send(self._stock_clients, lambda call: bool(call.example.wake))
        self._wake(self._stock)
        replies = [
            _execute(client, call) if is_executed(call) else CLOSED
            for client, call in zip(self._stock_clients, self._calls, strict=True)
        ]
        return [
            reply if call.example.is_settled else CLOSED
            for reply, call in zip(replies, self._calls, strict=True)
        ]

    def _kill_primary(self) -> None:
        """Assert that no client has a reply yet, kill the primary, and connect to its successor."""
        cluster, sockets = self._servers.cluster, select.poll()
        calls = {it.socket.fileno(): call for it, call in zip(self._clients, self._calls, strict=True)}
        for descriptor in calls:
            sockets.register(descriptor, select.POLLIN)
        assert [str(calls[it]) for it, _ in sockets.poll(0)] == [], "no client may have an outcome yet"
        cluster.launcher.kill([self._primary])
        self._stock.unsubscribe()
        cluster.primary(but=self._primary)
        self._ours = self._servers.cluster_data(self._stack)

    def _wrong_outcomes(self, expected: Sequence[bytes]) -> list[str]:
        found = []
        for client, call, theirs in zip(self._clients, self._calls, expected, strict=True):
            (ours,) = client.receive(1)
            if theirs == CLOSED and ours.startswith(b"-INDOUBT "):
                continue  # the outcome cannot be found
            if without_times(ours) != without_times(theirs):
                found.append(f"{call}: got {ours!r} instead of {theirs!r}")
        return found + self._differences()

    def _differences(self) -> list[str]:
        """Describe each difference between the contents of the cluster and those of the stock server."""
        ours = self._ours.contents(self._queries)
        theirs = self._stock.contents(self._queries)
        return [
            f"{name} is {ours.get(name)} instead of {theirs.get(name)}; see "
            + ", ".join(str(call) for call in self._calls if call.example.name in name)
            for name in sorted(ours.keys() | theirs.keys())
            if ours.get(name) != theirs.get(name)
        ]

    def _await_equal_contents(self, what: str) -> None:
        try:
            wait_until(lambda: not self._differences(), what)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *self._differences()])) from None


def _execute(client: Connection, call: Call) -> bytes:
    """Send the last command of `call` and return its reply. A blocking command must already be sent."""
    return (client.receive(1) if call.example.wake else client.call([call.last_command]))[0]


def wrong_outcomes(servers: Servers, calls: Sequence[Call], lost: Lost) -> list[str]:
    """Run one failover in which every call loses its reply or its command. Returns a description of each
    reply and each value that differs from one execution on the stock server."""
    servers.cluster.launcher.start(servers.cluster.launcher.node_ids())
    servers.cluster.wait_caught_up()
    with ExitStack() as stack:
        failover = Failover(servers, stack, calls)
        return failover.lose_replies() if lost == "reply" else failover.lose_commands()
