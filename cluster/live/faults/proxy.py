"""A TCP proxy process for all traffic between nodes. It can cut links, and delay or drop data.

    python -P -m azimuth.cluster.live.faults.proxy

The first line on stdin is the configuration, `{"listeners": [...], "avoid": [port, ...], "seed": 7}`. The
reply is `{"ok": true, "listening": [[host, port], ...]}`, in the order of the listeners. Each further line is
a command, answered by `{"ok": true}` once it has taken effect, or by `{"ok": false, "error": "..."}`:

    {"do": "cut", "fault": 7, "pairs": [["0001-001", "0001-002"], ...]}  the number is chosen by the caller
    {"do": "slow", "fault": 8, "pairs": [...], "delay_ms": 30}
    {"do": "lossy", "fault": 9, "pairs": [...], "drop_percent": 5}
    {"do": "distance", "pairs": [...], "delay_ms": 35}  a permanent delay, which `heal` does not end
    {"do": "undo", "fault": 7}             only this fault; an unknown number is ignored
    {"do": "heal", "nodes": ["0001-001"]}  all faults on links from and to these nodes; null: on all links
    {"do": "figures"}                      {"ok": true, "links": [{"from", "to", "passed", "waiting"}, ...]}

`cluster/live/faults/proxy_stream.py` describes the effect of each fault. Faults on one link add up: the link
works again when all its cuts are undone. The proxy exits when stdin closes, so it cannot outlive its parent.

**Identifying peers.** Each listener has one destination. The dialing peer is either configured (`from_node`)
or looked up by the connection's source address (`from_by_source`). There "*" matches all unlisted addresses;
without "*" their connections are reset. The lookup is for systems in which all peers reach a member at the
same address. Where loopback has only one address, `from_by_pid_file` identifies the process that owns the
connecting socket instead.

**Listeners on request.** With `"on_request": true`, the reply also has a `"lookup_port"`. A node sends the
line `[its id, the peer's id, host, port]` there, and receives the port of a listener for that link. So nodes
may be added at any time, and faults may name any node.

**Opening a connection** needs both directions, as TCP's handshake does. While either is cut, a new connection
is accepted and held. If the dialer gives up before the link heals, the destination never sees the connection,
as with a lost SYN. A slow link adds one round trip, and a lost SYN is retransmitted after a second. Unlike on
a real network, a connection to a dead node is accepted and then reset, not refused.
"""

import asyncio
import json
import math
import random
import resource
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, TextIO

import psutil
import uvloop

from azimuth.cluster.live.faults.node_wrapper import PROXY_HOST
from azimuth.cluster.live.faults.proxy_stream import TIMEOUT_MAX_S, Flow, Link, Side

SYN_TIMEOUT_S = 1.0
ANY_SOURCE = "*"
LINE_BYTES_MAX = 16 << 20  # enough for all pairs of a large cluster
FAULTS = {"cut": "", "slow": "delay_ms", "lossy": "drop_percent"}  # fault kind -> the key of its amount

Address = tuple[str, int]
Pair = tuple[str, str]


class BadCommand(Exception):
    """A command on stdin is invalid. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class Listener:
    """The configuration of one listener of the fault-injecting proxy.

    It holds the address to listen on, the address to forward to, and the names of the nodes at both ends.
    """

    listen: Address  # with port 0, the system chooses the port
    to: Address
    to_node: str
    from_node: str | None = None  # None: see from_by_source
    from_by_source: Mapping[str, str] = field(default_factory=dict)  # source address, or "*", to name
    from_by_pid_file: Mapping[str, str] = field(default_factory=dict)  # the same for all listeners

    def dialer(self, source: str) -> str | None:
        """Return the name of the connecting node, given its IP address `source`. Returns None if the node is
        unknown."""
        if self.from_node is not None:
            return self.from_node
        return self.from_by_source.get(source, self.from_by_source.get(ANY_SOURCE))

    def names(self) -> set[str]:
        dialers = {*self.from_by_source.values(), *self.from_by_pid_file.values()}
        return {self.to_node} | (dialers if self.from_node is None else {self.from_node})

    def as_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, raw: dict[str, Any]) -> Listener:
        listen, to = raw.pop("listen"), raw.pop("to")
        return cls(listen=(str(listen[0]), int(listen[1])), to=(str(to[0]), int(to[1])), **raw)


async def sleep_at_least(seconds: float) -> None:
    """Sleep until `seconds` have passed. The loop's timers count whole milliseconds, and can fire early."""
    until = time.monotonic() + seconds
    while (left_s := until - time.monotonic()) > 0:  # noqa: ASYNC110  # it waits for a time
        await asyncio.sleep(math.ceil(left_s * 1000) / 1000)


def socket_owners(pid_files: Mapping[str, str]) -> dict[tuple[Address, int], str]:
    """Return the name of the process that owns each TCP connection, by its local address and remote port."""
    owners: dict[tuple[Address, int], str] = {}
    for path, name in pid_files.items():
        with suppress(OSError, ValueError, psutil.Error):  # that process does not run
            sockets = psutil.Process(int(Path(path).read_bytes())).net_connections("tcp4")
            owners |= {
                ((it.laddr[0], it.laddr[1]), it.raddr[1]): name for it in sockets if it.laddr and it.raddr
            }
    return owners


@dataclass(frozen=True, slots=True)
class Fault:
    """An active network fault (cut, delay or packet loss) on a set of links between nodes."""

    kind: str
    pairs: frozenset[Pair]
    amount: float


class Proxy:
    """A TCP proxy that forwards the traffic between nodes and can cut it, delay it or simulate packet loss.
    New connections are set up by tasks in the task group `tasks`."""

    def __init__(self, listeners: Iterable[Listener], rng: random.Random, tasks: asyncio.TaskGroup) -> None:
        self.listeners = tuple(listeners)
        names = sorted({name for listener in self.listeners for name in listener.names()})
        self.links = {(a, b): Link(rng) for a in names for b in names}
        self._rng = rng
        self._takes_requests = False
        self._requested: dict[tuple[str, str, Address], int] = {}  # the ports of listeners on request
        self._tasks = tasks
        self._listing, self._listings_begun = asyncio.Lock(), 0
        self._owners: dict[tuple[Address, int], str] = {}
        self._faults: dict[int, Fault] = {}
        self._distance_ms: dict[Pair, float] = {}
        self._changed = asyncio.Event()  # set and replaced whenever the faults change
        self._commands: dict[str, Callable[[dict[str, Any]], dict[str, Any]]] = {
            **dict.fromkeys(FAULTS, self._on_fault),
            "undo": self._on_undo,
            "heal": self._on_heal,
            "figures": self._on_figures,
            "distance": self._on_distance,
        }

    # -- connections ---------------------------------------------------------------------------------------

    async def listen(self, avoid: set[int]) -> list[Address]:
        """Bind all listeners and return their addresses. A listener configured with port 0 gets a free port
        that is not in `avoid`. Raises OSError if binding fails."""
        return [await self._listen(listener, avoid) for listener in self.listeners]

    async def listen_for_requests(self) -> int:
        """Start creating listeners on request, and return the port that takes the requests."""
        self._takes_requests = True
        server = await asyncio.start_server(self._on_request, PROXY_HOST, 0, backlog=1024)
        return int(server.sockets[0].getsockname()[1])

    async def _on_request(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError, ValueError):  # the node may have been killed
            dialer, peer, host, port = json.loads(await reader.readline())
            if (link := (dialer, peer, (host, port))) not in self._requested:
                self._add_links([(dialer, peer), (peer, dialer)])
                listener = Listener((PROXY_HOST, 0), (host, port), peer, dialer)
                _, self._requested[link] = await self._listen(listener, set())
            if not writer.is_closing():
                writer.write(b"%d\n" % self._requested[link])

    def _add_links(self, pairs: Iterable[Pair]) -> None:
        self.links |= {pair: Link(self._rng) for pair in pairs if pair not in self.links}

    async def _listen(self, listener: Listener, avoid: set[int]) -> Address:
        loop = asyncio.get_running_loop()
        host, port = listener.listen
        unwanted: list[asyncio.Server] = []  # kept open so that the system does not offer the same port again
        try:
            while True:
                server = await loop.create_server(lambda: self._accept(listener), host, port, backlog=1024)
                found = int(server.sockets[0].getsockname()[1])
                if port or found not in avoid:
                    return host, found
                unwanted.append(server)
        finally:
            for server in unwanted:
                server.close()

    def _accept(self, listener: Listener) -> Side:
        return Side(lambda dialer: self._on_dialed(listener, dialer))

    def _on_dialed(self, listener: Listener, dialer: Side) -> None:
        if listener.from_by_pid_file:
            self._tasks.create_task(self._identify(listener, dialer, dialer.address()))
        else:
            self._forward(listener, dialer, listener.dialer(dialer.address()[0]))

    async def _identify(self, listener: Listener, dialer: Side, source: Address) -> None:
        """Forward a connection once its process is known. Listing sockets is slow, so one listing serves all
        connections that were accepted before it began."""
        listings = self._listings_begun
        async with self._listing:
            if self._listings_begun == listings:
                self._listings_begun += 1
                self._owners = await asyncio.to_thread(socket_owners, listener.from_by_pid_file)
            name = self._owners.get((source, dialer.listening_port))
        self._forward(listener, dialer, None if dialer.is_gone else name)

    def _forward(self, listener: Listener, dialer: Side, name: str | None) -> None:
        if name is None:
            dialer.abort()
            return
        target = Side()
        dialer.out = target.inbound = Flow(self.links[name, listener.to_node], dialer, target)
        target.out = dialer.inbound = Flow(self.links[listener.to_node, name], target, dialer)
        if dialer.early:
            dialer.out.push(dialer.early)
        self._tasks.create_task(self._establish(listener.to, dialer.out, dialer.inbound))

    async def _establish(self, to: Address, forth: Flow, back: Flow) -> None:
        dialer, target = forth.source, forth.sink
        try:
            if not (forth.link.is_clean and back.link.is_clean):
                await self._shake_hands(forth, back)
            await asyncio.get_running_loop().create_connection(lambda: target, *to)
        except (OSError, asyncio.CancelledError) as error:
            forth.close()
            back.close()
            dialer.abort()
            target.abort()
            if isinstance(error, OSError):
                return
            raise
        forth.open()
        back.open()

    async def _shake_hands(self, forth: Flow, back: Flow) -> None:
        """Wait as long as a TCP handshake would take under the active network faults.

        `forth` and `back` are the two directions of the new proxied connection. While either direction is
        cut, the wait continues. Cancels the current task if the connecting node disconnects.
        """
        task = asyncio.current_task()
        assert task is not None
        dialer = forth.source
        dialer.on_gone = task.cancel
        if dialer.is_gone:
            task.cancel()
        timeout_s = SYN_TIMEOUT_S
        try:
            while True:
                if forth.link.cuts or back.link.cuts:
                    await self._changed.wait()
                elif forth.link.loses() or back.link.loses():
                    await sleep_at_least(timeout_s)
                    timeout_s = min(2 * timeout_s, TIMEOUT_MAX_S)
                else:
                    await sleep_at_least(forth.link.delay_s + back.link.delay_s)
                    if not forth.link.cuts and not back.link.cuts:
                        return
        finally:
            dialer.on_gone = None

    # -- commands ------------------------------------------------------------------------------------------

    def do(self, command: dict[str, Any]) -> dict[str, Any]:
        """Execute one control command, such as "cut" or "heal", and return its JSON reply. Raises BadCommand
        if the command is invalid."""
        handler = self._commands.get(str(command.get("do")))
        if handler is None:
            raise BadCommand(f"do: there are {', '.join(self._commands)}, not {command.get('do')!r}")
        return {"ok": True, **handler(command)}

    def _on_fault(self, command: dict[str, Any]) -> dict[str, Any]:
        number, kind = int(command["fault"]), str(command["do"])
        if number in self._faults:
            raise BadCommand(f"fault {number} already exists")
        pairs = self._pairs_of(command)
        amount = float(command[FAULTS[kind]]) if FAULTS[kind] else 1.0
        self._faults[number] = Fault(kind, pairs, amount)
        self._apply(pairs)
        return {}

    def _on_distance(self, command: dict[str, Any]) -> dict[str, Any]:
        pairs = self._pairs_of(command)
        self._distance_ms |= dict.fromkeys(pairs, float(command["delay_ms"]))
        self._apply(pairs)
        return {}

    def _pairs_of(self, command: dict[str, Any]) -> frozenset[Pair]:
        pairs = frozenset((str(a), str(b)) for a, b in command["pairs"])
        if self._takes_requests:
            self._add_links(pairs)
        for a, b in sorted(pairs - set(self.links)):
            raise BadCommand(f"there is no link from {a} to {b}")
        return pairs

    def _on_undo(self, command: dict[str, Any]) -> dict[str, Any]:
        fault = self._faults.pop(int(command["fault"]), None)
        if fault is not None:
            self._apply(fault.pairs)
        return {}

    def _on_heal(self, command: dict[str, Any]) -> dict[str, Any]:
        nodes = command["nodes"]
        healed = {pair for pair in self.links if nodes is None or pair[0] in nodes or pair[1] in nodes}
        left = {number: replace(fault, pairs=fault.pairs - healed) for number, fault in self._faults.items()}
        self._faults = {number: fault for number, fault in left.items() if fault.pairs}
        self._apply(healed)
        return {}

    def _on_figures(self, command: dict[str, Any]) -> dict[str, Any]:
        rows = [
            {"from": pair[0], "to": pair[1], "passed": link.passed, "waiting": link.waiting}
            for pair, link in sorted(self.links.items())
            if link.passed or link.flows
        ]
        return {"links": rows}

    def _apply(self, pairs: Iterable[Pair]) -> None:
        """Apply the active faults (cuts, delays and packet loss) to the given links between nodes.

        `pairs` lists the links as (sender, receiver). Also forwards any queued data that the faults no longer
        hold back.
        """
        ordered = sorted(pairs)
        for pair in ordered:
            link = self.links[pair]
            link.cuts = int(self._total("cut", pair))
            link.delay_s = (self._distance_ms.get(pair, 0.0) + self._total("slow", pair)) / 1000
            link.drop = min(1.0, self._total("lossy", pair) / 100)
        for pair in ordered:
            self.links[pair].flush()
        self._changed.set()
        self._changed = asyncio.Event()

    def _total(self, kind: str, pair: Pair) -> float:
        return sum(f.amount for f in self._faults.values() if f.kind == kind and pair in f.pairs)


# -- the process -------------------------------------------------------------------------------------------


class _StdinClosed(Exception):
    """An exception that shuts the proxy down when its stdin closes. It cancels all pending connection
    attempts."""


async def serve(stdin: TextIO, stdout: TextIO) -> None:
    """Run the proxy until stdin closes. An exception in a callback also ends it, so that a bug in the proxy
    is not mistaken for a network fault."""
    loop = asyncio.get_running_loop()
    main = asyncio.current_task()
    assert main is not None
    bugs: list[BaseException] = []

    def on_bug(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        bugs.append(context.get("exception") or RuntimeError(str(context.get("message"))))
        main.cancel()

    loop.set_exception_handler(on_bug)
    reader = asyncio.StreamReader(limit=LINE_BYTES_MAX)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), stdin)
    try:
        await _serve_commands(reader.readline, stdout)
    except asyncio.CancelledError:
        if bugs:
            raise bugs[0] from None
        raise


async def _serve_commands(readline: Callable[[], Awaitable[bytes]], stdout: TextIO) -> None:
    config = json.loads(await readline())
    listeners = [Listener.from_json(raw) for raw in config["listeners"]]
    async with asyncio.TaskGroup() as tasks:
        proxy = Proxy(listeners, random.Random(config.get("seed", 0)), tasks)
        try:
            listening = await proxy.listen(set(config.get("avoid", ())))
            lookup = {"lookup_port": await proxy.listen_for_requests()} if config.get("on_request") else {}
        except OSError as error:
            _answer(stdout, {"ok": False, "error": f"cannot listen: {error.strerror or error}"})
            return
        _answer(stdout, {"ok": True, "listening": listening, **lookup})
        while line := await readline():
            try:
                answer = proxy.do(json.loads(line))
            except (BadCommand, ValueError, KeyError, TypeError) as error:
                answer = {"ok": False, "error": f"{type(error).__name__}: {error}"}
            _answer(stdout, answer)
        raise _StdinClosed


def _answer(stdout: TextIO, answer: dict[str, Any]) -> None:
    stdout.write(json.dumps(answer) + "\n")
    stdout.flush()


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C, and then closes stdin
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    try:
        uvloop.run(serve(sys.stdin, sys.stdout))
    except* _StdinClosed:
        pass


if __name__ == "__main__":
    main()
