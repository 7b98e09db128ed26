"""Injects faults into the links between real nodes.

    links = ProxyLinks(config.topology)
    links.start()
    files = links.write_configs(config, directory)     # the configuration file to start each node with
    undo = links.cut([(a, b), (b, a)])                 # pairs are directed: (sender, receiver)
    undo()
    links.close()

Rules for all implementations of `Links`:
1. Injecting or undoing a fault has taken effect when the call returns.
2. Each undo function undoes only its own fault: a link that was cut twice works again when both cuts are
   undone. Calling it again, or after `heal` or `close`, does nothing.
3. `heal` ends all faults on all links from or to the given nodes.
4. After a `LinksError`, the state of the links is unknown.

`ProxyLinks` routes all links through one process (`cluster/live/faults/proxy.py`) and needs no privileges or
kernel support. The other implementation is in `cluster/live/faults/netns.py`.

**Addresses.** Each node gets its own configuration, in which every other node's `peer_port` is the proxy's
listener for that pair. Hosts and client ports are unchanged, so clients connect to the nodes directly; only
the bus port in CLUSTER NODES, which no client uses, is the proxy's. Every directed pair gets a listener,
although only one node of a pair dials, so that no connection can bypass the proxy. Status and other admin
calls go directly to the nodes and work while all links are cut.
"""

import json
import select
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import IO, Any, Protocol

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.faults.proxy import Address, Listener
from azimuth.cluster.system.config import ClusterConfig, bus_port, save
from azimuth.cluster.types import NodeId

PROXY_COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.live.faults.proxy")
ANSWER_TIMEOUT_S = 30.0
CLOSE_TIMEOUT_S = 10.0

Pair = tuple[NodeId, NodeId]  # from, to
Undo = Callable[[], None]


class LinksError(AzimuthError):
    """A link fault could not be injected or healed. The message is a single line for the user."""


class Links(Protocol):
    """The interface for cutting, delaying or dropping the network traffic between nodes.

    Links are directed (sender, receiver) pairs. A fault is in effect when its method returns, and the
    returned function undoes only that fault.
    """

    def start(self) -> None: ...
    def close(self) -> None: ...
    def cut(self, pairs: Collection[Pair]) -> Undo: ...
    def slow(self, pairs: Collection[Pair], delay_ms: int) -> Undo: ...
    def lossy(self, pairs: Collection[Pair], drop_percent: float) -> Undo: ...
    def heal(self, nodes: Collection[NodeId] | None = None) -> None: ...


class ProxyProcess:
    """A thread-safe handle on the child process that runs the fault-injecting TCP proxy. Commands and replies
    are single lines of JSON."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._child: subprocess.Popen[bytes] | None = None
        self._stderr: IO[bytes] | None = None
        self._unread = b""
        self.lookup_port = 0  # where nodes request listeners, if the proxy was started without any

    @property
    def pid(self) -> int | None:
        return None if self._child is None else self._child.pid

    def start(self, listeners: Sequence[Listener], avoid: Collection[int], seed: int) -> list[Address]:
        """Start the proxy and return the address of each listener, in order. Raises LinksError, after
        cleaning up, on failure."""
        assert self._child is None, "started twice"
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115  # closed by close()
        try:
            self._child = subprocess.Popen(
                PROXY_COMMAND,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._stderr,
                bufsize=0,
                start_new_session=True,  # only the parent gets Ctrl-C; the proxy exits when stdin closes
            )
            rows = [listener.as_json() for listener in listeners]
            answer = self.ask(
                {"listeners": rows, "avoid": sorted(avoid), "seed": seed, "on_request": not rows}
            )
            self.lookup_port = answer.get("lookup_port", 0)
        except OSError as error:
            self.close()
            raise LinksError(f"the link proxy cannot be started: {error.strerror}") from None
        except BaseException:
            self.close()
            raise
        return [(str(host), int(port)) for host, port in answer["listening"]]

    def ask(self, command: dict[str, Any]) -> dict[str, Any]:
        """Send a command to the proxy and return its reply. Raises LinksError on an error reply or a
        timeout."""
        with self._lock:
            child = self._child
            if child is None or child.stdin is None:
                raise LinksError("the link proxy is not running")
            try:
                child.stdin.write(json.dumps(command).encode() + b"\n")
            except BrokenPipeError:
                raise LinksError(f"the link proxy has ended: {self._last_error_line()}") from None
            answer: dict[str, Any] = json.loads(self._read_line(child))
        if not answer["ok"]:
            raise LinksError(f"the link proxy: {answer['error']}")
        return answer

    def _read_line(self, child: subprocess.Popen[bytes]) -> bytes:
        assert child.stdout is not None
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        while b"\n" not in self._unread:
            left_s = deadline - time.monotonic()
            if left_s <= 0 or not select.select([child.stdout], [], [], left_s)[0]:
                raise LinksError(f"the link proxy has not answered within {ANSWER_TIMEOUT_S:.0f} s")
            data = child.stdout.read(1 << 16)
            if not data:
                raise LinksError(f"the link proxy has ended: {self._last_error_line()}")
            self._unread += data
        line, _, self._unread = self._unread.partition(b"\n")
        return line

    def _last_error_line(self) -> str:
        assert self._stderr is not None
        self._stderr.seek(0)
        lines = self._stderr.read().decode(errors="replace").split("\n")
        return next((line for line in reversed(lines) if line.strip()), "it printed no error")

    def close(self) -> None:
        """Stop the proxy process and wait until it has exited. Idempotent."""
        with self._lock:
            child, self._child = self._child, None
            if child is not None:
                assert child.stdin is not None and child.stdout is not None
                child.stdin.close()
                try:
                    child.wait(CLOSE_TIMEOUT_S)
                except subprocess.TimeoutExpired:
                    child.kill()
                    child.wait()
                child.stdout.close()
            if self._stderr is not None:
                self._stderr.close()
                self._stderr = None


class ProxyLinks:
    """A network fault injector that routes all traffic between nodes through one TCP proxy process.

    By default, the proxy has one listener for each ordered pair of nodes, and `configs` generates node
    configurations that use them.

    Pass `listeners` to replace the default listeners. The caller must then configure the nodes' addresses
    itself, without `configs`. `further_listeners` are added instead, for example for the nodes' clients.
    With an empty list, the nodes request their listeners at `lookup_port` (node_wrapper.py).
    """

    def __init__(
        self,
        topology: Topology,
        listeners: Sequence[Listener] | None = None,
        *,
        seed: int = 0,
        further_listeners: Sequence[Listener] = (),
    ) -> None:
        self._topology = topology
        self._pairs: list[Pair] = []  # the pairs of the default listeners
        if listeners is None:
            self._pairs = [(a.id, b.id) for a in topology.nodes for b in topology.nodes if a is not b]
            listeners = [self._between(dialer, to) for dialer, to in self._pairs]
        self._listeners = list(listeners)
        self._further_listeners = further_listeners
        self._seed = seed
        self._process = ProxyProcess()
        self._fault = 0
        self._counting = threading.Lock()
        self.listening: list[Address] = []  # in the order of the listeners; empty before the start
        self.further_addresses: list[Address] = []  # likewise, of the further listeners

    def _between(self, dialer: NodeId, to: NodeId) -> Listener:
        spec = self._topology.node(to)
        # Listen on the node's own host, because the configuration has one host for both clients and peers.
        return Listener(listen=(spec.host, 0), to=(spec.host, spec.peer_port), to_node=to, from_node=dialer)

    @property
    def pid(self) -> int | None:
        """The pid of the proxy process, or None if it is not running."""
        return self._process.pid

    @property
    def lookup_port(self) -> int:
        return self._process.lookup_port

    def start(self) -> None:
        """Start the proxy and wait until it listens. Raises LinksError, after cleaning up, on failure."""
        avoid = {
            port for node in self._topology.nodes for port in (node.port, node.peer_port, bus_port(node))
        }
        addresses = self._process.start([*self._listeners, *self._further_listeners], avoid, self._seed)
        count = len(self._listeners)
        self.listening, self.further_addresses = addresses[:count], addresses[count:]

    def close(self) -> None:
        """Stop the proxy, which closes all connections through it. Idempotent."""
        self._process.close()

    # -- node configurations -------------------------------------------------------------------------------

    def configs(self, config: ClusterConfig) -> dict[NodeId, ClusterConfig]:
        """Return a copy of `config` for each node, changed so that the node connects to the other nodes
        through the proxy. Call `start` first."""
        assert self._pairs, "custom listeners have no node configurations"
        assert self.listening, "the ports are known after the start"
        ports = {pair: address[1] for pair, address in zip(self._pairs, self.listening, strict=True)}
        return {
            node.id: replace(config, topology=_seen_by(node.id, config.topology, ports))
            for node in config.topology.nodes
        }

    def write_configs(self, config: ClusterConfig, directory: Path) -> dict[NodeId, Path]:
        """Write a configuration file for each node, and return the paths by node.

        Each file routes its node's connections to other nodes through the proxy. `directory` is created if
        needed. Raises ConfigError on failure.
        """
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        paths = {}
        for node, seen in self.configs(config).items():
            paths[node] = directory / f"{node}.toml"
            save(seen, paths[node])
        return paths

    # -- faults --------------------------------------------------------------------------------------------

    def cut(self, pairs: Collection[Pair]) -> Undo:
        return self._apply("cut", pairs)

    def slow(self, pairs: Collection[Pair], delay_ms: int) -> Undo:
        """Delay the traffic between each (sender, receiver) pair of nodes by `delay_ms`, and return the undo
        function.

        If several faults delay the same link, their delays add up.
        """
        return self._apply("slow", pairs, delay_ms=delay_ms)

    def set_distance(self, pairs: Collection[Pair], delay_ms: float) -> None:
        """Delay the traffic between each (sender, receiver) pair of nodes permanently. Faults add to this
        delay, and `heal` keeps it."""
        self._process.ask({"do": "distance", "pairs": sorted(pairs), "delay_ms": delay_ms})

    def lossy(self, pairs: Collection[Pair], drop_percent: float) -> Undo:
        """Simulate packet loss between each (sender, receiver) pair of nodes, and return the undo function.

        `drop_percent` is the loss rate. A lost packet only delays the stream, as a TCP retransmission would.
        All data still arrives.
        """
        return self._apply("lossy", pairs, drop_percent=drop_percent)

    def heal(self, nodes: Collection[NodeId] | None = None) -> None:
        self._process.ask({"do": "heal", "nodes": None if nodes is None else sorted(nodes)})

    def figures(self) -> dict[tuple[str, str], tuple[int, int]]:
        """Return (bytes forwarded, bytes queued) for each link that has been used."""
        rows = self._process.ask({"do": "figures"})["links"]
        return {(row["from"], row["to"]): (row["passed"], row["waiting"]) for row in rows}

    def _apply(self, kind: str, pairs: Collection[Pair], **options: float) -> Undo:
        with self._counting:
            self._fault += 1
            fault = self._fault
        self._process.ask({"do": kind, "fault": fault, "pairs": sorted(pairs), **options})

        def undo() -> None:
            if self._process.pid is not None:
                self._process.ask({"do": "undo", "fault": fault})

        return undo


def _seen_by(node: NodeId, topology: Topology, ports: Mapping[Pair, int]) -> Topology:
    """Return the topology to give to `node`, so that it reaches the other nodes through the proxy. Each other
    node's peer port is replaced with the proxy port `ports[node, other]`."""
    shards = tuple(
        replace(
            shard,
            nodes=tuple(
                spec if spec.id == node else replace(spec, peer_port=ports[node, spec.id])
                for spec in shard.nodes
            ),
        )
        for shard in topology.shards
    )
    return replace(topology, shards=shards)
