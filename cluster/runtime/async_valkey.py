"""The Valkey of a node in an asynchronous cluster: its command line, its nodes.conf and its status.

This is stock Valkey Cluster, configured like ElastiCache without durability: no file holds data (`save ""`,
`appendonly no`), replies do not wait for replicas, and the primaries elect a replica to replace a failed
primary. Azimuth only starts it. The cluster is not formed with CLUSTER MEET. Each node gets a complete
nodes.conf with ids derived from the configuration, so nodes may start at once and in any order. Valkey owns
the file from then on.

Admin commands use a unix socket, because DEBUG DIGEST is allowed only on local connections. Its path is
relative, so it cannot exceed the system's length limit. A process that opens an `EngineLink` must therefore
have the engine's directory as its working directory.
"""

import asyncio
import json
import os
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, cast

import hiredis

from azimuth.cluster.az.topology import NodeSpec, Topology, redis_node_id, redis_shard_id
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import ConfigError, EngineError
from azimuth.cluster.system.config import bus_port
from azimuth.cluster.system.valkey.binary import version_in_info
from azimuth.cluster.types import NodeId, Offset, Term

# How long a node may be silent before its peers suspect it. An election starts 0.5 to 1 s later. Valkey's
# default of 15 s is meant for real networks. Nine loaded nodes on one two-core machine never exceeded 1 s,
# and ElastiCache's control plane also acts within seconds.
NODE_TIMEOUT_MS: Final = 1_000
SOCKET_NAME: Final = "engine.sock"
NODES_NAME: Final = "nodes.conf"
LOG_NAME: Final = "engine.log"
PID_NAME: Final = "valkey.pid"
# A replica that died during a full sync leaves an RDB, which it would wrongly load at its next start.
STALE_FILES: Final = (SOCKET_NAME, "*.rdb")


# -- addresses ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Addresses:
    """The network addresses of one Valkey. `bind_source` and `client_host` are used only with a proxy between
    the nodes."""

    host: str  # the IP address (not a name) at which peers reach it
    port: int
    bus_port: int
    bind_source: str = ""  # the source address of its connections to peers
    client_host: str = ""  # the address announced to clients, if it differs from `host`


def direct_addresses(topology: Topology) -> dict[NodeId, Addresses]:
    """Return the configured address of every node. Raises ConfigError if a host name cannot be resolved."""
    return {node.id: Addresses(_resolve(node), node.port, bus_port(node)) for node in topology.nodes}


def _resolve(node: NodeSpec) -> str:
    try:
        return str(socket.getaddrinfo(node.host, node.port, type=socket.SOCK_STREAM)[0][4][0])
    except OSError as error:
        raise ConfigError(f"node {node.id}: host {node.host}: {error.strerror}") from None


def load_links(path: Path, topology: Topology, me: NodeId) -> dict[NodeId, Addresses]:
    """Return every node's addresses for a cluster whose nodes connect through proxies (`--links`).

    The JSON file `path` overrides the addresses in `topology`. Its format is {"nodes": {NODE_ID: SETTINGS}}.
    A file that contains just SETTINGS applies only to this node, `me`. The optional keys of SETTINGS are
    "announce_host", "announce_port", "announce_bus_port", "bind_source" and "announce_client_host".

    Raises ConfigError if the file is unreadable or invalid.
    """
    keys = {"announce_host", "announce_port", "announce_bus_port", "bind_source", "announce_client_host"}
    addresses = direct_addresses(topology)
    try:
        raw = json.loads(path.read_text(encoding="utf-8"))
        nodes = raw.get("nodes", {me: raw})
        for node, given in nodes.items():
            if unknown := sorted(set(given) - keys):
                raise ConfigError(f"{path}: nodes.{node}.{unknown[0]}: unknown key")
            direct = addresses[NodeId(node)]
            addresses[NodeId(node)] = Addresses(
                host=str(given.get("announce_host", direct.host)),
                port=int(given.get("announce_port", direct.port)),
                bus_port=int(given.get("announce_bus_port", direct.bus_port)),
                bind_source=str(given.get("bind_source", "")),
                client_host=str(given.get("announce_client_host", "")),
            )
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    except KeyError as error:
        raise ConfigError(f"{path}: nodes.{error.args[0]}: no such node") from None
    except (ValueError, TypeError, AttributeError) as error:
        raise ConfigError(f"{path}: not a valid links file: {error}") from None
    return addresses


# -- before the start --------------------------------------------------------------------------------------


def nodes_conf(topology: Topology, me: NodeId, addresses: Mapping[NodeId, Addresses]) -> str:
    """Return the nodes.conf of a new cluster, as Valkey would write it for node `me`. The first node of each
    shard is its primary. Shard i gets configuration epoch i, because epochs must be unique."""
    lines = []
    for epoch, shard in enumerate(topology.shards, 1):
        primary = shard.nodes[0].id
        for node in shard.nodes:
            at = addresses[node.id]
            flags = ["myself"] if node.id == me else []
            flags.append("master" if node.id == primary else "slave")
            of = "-" if node.id == primary else redis_node_id(topology.cluster_id, primary)
            slots = [str(slots) for slots in shard.slots] if node.id == primary else []
            where = f"{at.host}:{at.port}@{at.bus_port},,tls-port=0"
            where += f",shard-id={redis_shard_id(topology.cluster_id, shard.id)}"
            name = redis_node_id(topology.cluster_id, node.id)
            words = [name, where, ",".join(flags), of, "0", "0", str(epoch), "connected", *slots]
            lines.append(" ".join(words))
    return "\n".join([*lines, f"vars currentEpoch {len(topology.shards)} lastVoteEpoch 0", ""])


def is_primary_in(text: str) -> bool:
    """Return whether a node with this nodes.conf would start as a primary."""
    lines = (line.split() for line in text.splitlines())
    return any(len(words) > 2 and {"myself", "master"} <= set(words[2].split(",")) for words in lines)


def prepare(directory: Path, conf: str) -> bool:
    """Create the engine's directory and remove stale files from it, before the engine starts.

    Also writes `conf` to nodes.conf if that file is missing. Returns True if an existing nodes.conf makes
    this node a primary, which would then restart without its data.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for pattern in STALE_FILES:
        for stale in directory.glob(pattern):
            stale.unlink()
    path = directory / NODES_NAME
    # Treat an empty file as missing: the disk may have been full when the file was created.
    if path.exists() and path.stat().st_size > 0:
        return is_primary_in(path.read_text(errors="replace"))
    temporary = path.with_suffix(".new")
    temporary.write_text(conf)
    os.replace(temporary, path)
    return False


def command_line(binary: Path, directory: Path, node: NodeSpec, at: Addresses, maxclients: int) -> list[str]:
    """Return the engine's command line. Options that are not listed keep Valkey's defaults."""
    options: list[tuple[str, ...]] = [
        ("bind", node.host),
        ("port", str(node.port)),
        ("protected-mode", "no"),
        ("unixsocket", SOCKET_NAME),
        ("unixsocketperm", "700"),
        ("dir", str(directory)),
        ("daemonize", "no"),
        ("pidfile", PID_NAME),  # for a proxy, which may identify the engine by its process
        ("logfile", ""),
        ("always-show-logo", "no"),
        ("save", ""),
        ("appendonly", "no"),
        ("rdb-del-sync-files", "yes"),
        ("repl-diskless-sync", "yes"),
        ("repl-diskless-sync-delay", "0"),
        ("enable-debug-command", "local"),  # for DEBUG DIGEST
        ("shutdown-timeout", "2"),
        ("maxclients", str(maxclients)),
        ("cluster-enabled", "yes"),
        ("cluster-config-file", NODES_NAME),
        ("cluster-port", str(bus_port(node))),
        ("cluster-node-timeout", str(NODE_TIMEOUT_MS)),
        ("cluster-require-full-coverage", "no"),
        ("cluster-allow-replica-migration", "no"),
        ("cluster-replica-validity-factor", "0"),  # a replica stays eligible after any disconnection
        ("cluster-announce-ip", at.host),
        ("cluster-announce-port", str(at.port)),
        ("cluster-announce-bus-port", str(at.bus_port)),
    ]
    if at.bind_source:
        options.append(("bind-source-addr", at.bind_source))
    if at.client_host:
        options.append(("cluster-announce-client-ipv4", at.client_host))
        if at.port != node.port:
            options.append(("cluster-announce-client-port", str(node.port)))
    argv = [str(binary)]
    for name, *values in options:
        argv += [f"--{name}", *values]
    return argv


# -- while it runs -----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class View:
    """The state of one Valkey and of its cluster, as that Valkey reports it."""

    version: str
    pid: int
    is_primary: bool
    serves: bool  # not loading, and cluster_state is ok
    link_up: bool  # a replica is connected to its primary
    syncing: bool  # a replica is in a full sync
    offset: Offset  # the end of a primary's stream, or how much a replica has applied
    epoch: Term  # configuration epoch of the node's shard
    primary: NodeId | None  # the shard's primary according to this node, possibly itself
    # Nodes that this node suspects, or that a majority of primaries marked as failed
    failed: frozenset[NodeId]


def read_view(info: object, cluster_info: object, nodes: object, names: Mapping[str, NodeId]) -> View:
    """Build a `View` from the replies to INFO, CLUSTER INFO and CLUSTER NODES. `names` maps Valkey's node ids
    to Azimuth's."""
    fields, cluster = parse_info(info), parse_info(cluster_info)
    assert isinstance(nodes, bytes)
    is_primary = fields["role"] == "master"
    primary: NodeId | None = None
    failed = set()
    for words in (line.split() for line in nodes.decode(errors="replace").splitlines()):
        flags = set(words[2].split(","))
        name = names.get(words[0])
        if "myself" in flags:
            primary = name if is_primary else names.get(words[3])
        elif name is not None and flags & {"fail", "fail?"}:
            failed.add(name)
    return View(
        version=version_in_info(fields),
        pid=int(fields["process_id"]),
        is_primary=is_primary,
        serves=cluster["cluster_state"] == "ok" and fields["loading"] == "0",
        link_up=fields.get("master_link_status") == "up",
        syncing=fields.get("master_sync_in_progress") == "1",
        offset=Offset(int(fields["master_repl_offset"] if is_primary else fields["slave_repl_offset"])),
        epoch=Term(int(cluster["cluster_my_epoch"])),
        primary=primary,
        failed=frozenset(failed),
    )


def _pack(words: Sequence[str]) -> bytes:
    return cast(bytes, hiredis.pack_command(cast("tuple[bytes]", tuple(words))))


class EngineLink:
    """A connection for sending control commands to the local Valkey, one request at a time. Valkey's unix
    socket must be in this process's working directory."""

    def __init__(self, names: Mapping[str, NodeId]) -> None:
        self._names = names
        self._lock = asyncio.Lock()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def poll(self, timeout_s: float) -> View:
        """Poll the engine's state. Raises EngineError if the engine is loading or does not answer in time."""
        commands = [
            ("INFO", "server", "persistence", "replication"),
            ("CLUSTER", "INFO"),
            ("CLUSTER", "NODES"),
        ]
        info, cluster_info, nodes = await self.ask(commands, timeout_s)
        try:
            return read_view(info, cluster_info, nodes, self._names)
        except KeyError, AssertionError:
            raise EngineError(f"answered {info!r}"[:200]) from None

    async def digest(self, timeout_s: float) -> tuple[Offset, str]:
        """Return the current offset and the digest of the data set at that offset. Raises EngineError."""
        replies = await self.ask([("MULTI",), ("DEBUG", "DIGEST"), ("ROLE",), ("EXEC",)], timeout_s)
        match replies[-1]:
            case [bytes(digest), [b"master", int(offset), *_]]:
                return Offset(offset), digest.decode()
            case [bytes(digest), [b"slave", _, _, _, int(offset)]]:
                return Offset(offset), digest.decode()
            case other:
                raise EngineError(f"answered DEBUG DIGEST with {other!r}")

    async def order(self, words: Sequence[str], timeout_s: float) -> None:
        """Send one command. Raises EngineError if there is no reply or the reply is an error."""
        (reply,) = await self.ask([words], timeout_s)
        if isinstance(reply, hiredis.ReplyError):
            raise EngineError(str(reply))

    async def ask(self, commands: Sequence[Sequence[str]], timeout_s: float) -> list[object]:
        """Send several commands and return their replies, including error replies. Raises EngineError if the
        replies do not arrive in time."""
        try:
            async with asyncio.timeout(timeout_s), self._lock:
                try:
                    return await self._exchange(commands)
                except BaseException:
                    self.close()  # a late reply would be mistaken for the reply to the next command
                    raise
        except TimeoutError:
            raise EngineError(f"did not answer within {timeout_s:g} s") from None
        except (OSError, EOFError) as error:
            raise EngineError(f"cannot be reached: {error}") from None

    async def _exchange(self, commands: Sequence[Sequence[str]]) -> list[object]:
        if self._streams is None:
            self._streams = await asyncio.open_unix_connection(SOCKET_NAME)
        source, sink = self._streams
        sink.write(b"".join(_pack(words) for words in commands))
        parser = hiredis.Reader()
        replies: list[object] = []
        while len(replies) < len(commands):
            data = await source.read(1 << 16)
            if not data:
                raise EOFError("it closed the connection")
            parser.feed(data)
            while (reply := parser.gets()) is not False:
                replies.append(reply)
        return replies

    def close(self) -> None:
        streams, self._streams = self._streams, None
        if streams is not None:
            with suppress(RuntimeError):  # the loop is closed
                streams[1].close()
