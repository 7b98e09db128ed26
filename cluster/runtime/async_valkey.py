"""The Valkey of a node of an asynchronous cluster: its command line, its nodes.conf, what it says of itself.

This is stock Valkey Cluster, as ElastiCache without durability configures it:
no file holds data (`save ""`, `appendonly no`),
a reply waits for no replica, and the primaries elect a replica in place of one of theirs. Azimuth's part is
to start it. The cluster is not put together by CLUSTER MEET: each node finds a nodes.conf that says it all,
with ids that follow from the description, so all nodes may start at once and in any order. From then on the
file is Valkey's.

Every order goes over one unix socket, whose path is relative to the engine's directory: its name cannot be
too long for the system, and DEBUG DIGEST is allowed to local connections alone. Code that opens an
`EngineLink` must be in that directory.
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
from azimuth.cluster.errors import ConfigError, EngineError
from azimuth.cluster.runtime.config import bus_port
from azimuth.cluster.runtime.valkey.binary import parse_info, version_in_info
from azimuth.cluster.types import NodeId, Offset, Term

# How long a node is silent before its peers suspect it; an election begins half a second to a second later.
# Valkey's default of 15 s is for networks; on one machine of two cores nine nodes under load never missed
# 1 s, and ElastiCache's control plane also acts within seconds.
NODE_TIMEOUT_MS: Final = 1_000
SOCKET_NAME: Final = "engine.sock"
NODES_NAME: Final = "nodes.conf"
LOG_NAME: Final = "engine.log"
# An RDB that a replica was receiving when it died would be loaded at its next start: as data from nowhere.
STALE_FILES: Final = (SOCKET_NAME, "*.rdb")


# -- addresses ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Addresses:
    """Where one Valkey is found. All but the first three are for what stands between the nodes."""

    host: str  # where its peers reach it: an address, not a name
    port: int
    bus_port: int
    bind_source: str = ""  # the address its own connections to peers come from
    client_host: str = ""  # what clients are told, if they do not go the peers' way


def direct_addresses(topology: Topology) -> dict[NodeId, Addresses]:
    """All nodes at their configured addresses. ConfigError if a name is unknown."""
    return {node.id: Addresses(_resolve(node), node.port, bus_port(node)) for node in topology.nodes}


def _resolve(node: NodeSpec) -> str:
    try:
        return str(socket.getaddrinfo(node.host, node.port, type=socket.SOCK_STREAM)[0][4][0])
    except OSError as error:
        raise ConfigError(f"node {node.id}: host {node.host}: {error.strerror}") from None


def load_links(path: Path, topology: Topology, me: NodeId) -> dict[NodeId, Addresses]:
    """`--links FILE`: {"nodes": {id: {"announce_host", "announce_port", "announce_bus_port", "bind_source",
    "announce_client_host"}}}, each key optional; the same file for every node. ConfigError, one line.

    Without "nodes" the keys are this node's own. It then finds the others first where the description says,
    until they have announced themselves.
    """
    keys = {"announce_host", "announce_port", "announce_bus_port", "bind_source", "announce_client_host"}
    addresses = direct_addresses(topology)
    try:
        raw = json.loads(path.read_text(encoding="utf-8"))
        nodes = raw.get("nodes", {me: raw})
        for node, given in nodes.items():
            if unknown := sorted(set(given) - keys):
                raise ConfigError(f"{path}: nodes.{node}.{unknown[0]}: unknown key")
            plain = addresses[NodeId(node)]
            addresses[NodeId(node)] = Addresses(
                host=str(given.get("announce_host", plain.host)),
                port=int(given.get("announce_port", plain.port)),
                bus_port=int(given.get("announce_bus_port", plain.bus_port)),
                bind_source=str(given.get("bind_source", "")),
                client_host=str(given.get("announce_client_host", "")),
            )
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    except KeyError as error:
        raise ConfigError(f"{path}: nodes.{error.args[0]}: no such node") from None
    except (ValueError, TypeError, AttributeError) as error:
        raise ConfigError(f"{path}: not a description of links: {error}") from None
    return addresses


# -- before the start --------------------------------------------------------------------------------------


def nodes_conf(topology: Topology, me: NodeId, addresses: Mapping[NodeId, Addresses]) -> str:
    """A whole new cluster as Valkey would have written it: the first node of each shard is its primary, and
    shard i has the configuration epoch i, since no two may share one.
    """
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
    """Whether the node whose nodes.conf this is would come up as a primary."""
    lines = (line.split() for line in text.splitlines())
    return any(len(words) > 2 and {"myself", "master"} <= set(words[2].split(",")) for words in lines)


def prepare(directory: Path, conf: str) -> bool:
    """Make the engine's directory ready. `conf` is written if there is no nodes.conf yet. Returns whether the
    engine will come up as a primary that was one before and holds nothing any more.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for pattern in STALE_FILES:
        for stale in directory.glob(pattern):
            stale.unlink()
    path = directory / NODES_NAME
    # An empty one says nothing: a disk may have been full when the file was made.
    if path.exists() and path.stat().st_size > 0:
        return is_primary_in(path.read_text(errors="replace"))
    temporary = path.with_suffix(".new")
    temporary.write_text(conf)
    os.replace(temporary, path)
    return False


def command_line(binary: Path, directory: Path, node: NodeSpec, at: Addresses, maxclients: int) -> list[str]:
    """Stock but for what is named here."""
    options: list[tuple[str, ...]] = [
        ("bind", node.host),
        ("port", str(node.port)),
        ("protected-mode", "no"),
        ("unixsocket", SOCKET_NAME),
        ("unixsocketperm", "700"),
        ("dir", str(directory)),
        ("daemonize", "no"),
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
        ("cluster-replica-validity-factor", "0"),  # any replica may try, however long it was alone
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
    """What a Valkey says of itself and of its cluster."""

    version: str
    pid: int
    is_primary: bool
    serves: bool  # loaded, and of the opinion that the cluster is well
    link_up: bool  # of a replica: to its primary
    syncing: bool  # of a replica: a full copy is on its way
    offset: Offset  # a primary's end of its stream; how much of it a replica has applied
    epoch: Term  # configuration epoch of the node's shard
    primary: NodeId | None  # the node that it takes for the primary of its shard, itself perhaps
    failed: frozenset[NodeId]  # nodes that it suspects, or that a majority of primaries gave up


def read_view(info: object, cluster_info: object, nodes: object, names: Mapping[str, NodeId]) -> View:
    """From the replies to INFO, CLUSTER INFO and CLUSTER NODES; `names` maps Valkey's ids to ours."""
    said, cluster = parse_info(info), parse_info(cluster_info)
    assert isinstance(nodes, bytes)
    is_primary = said["role"] == "master"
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
        version=version_in_info(said),
        pid=int(said["process_id"]),
        is_primary=is_primary,
        serves=cluster["cluster_state"] == "ok" and said["loading"] == "0",
        link_up=said.get("master_link_status") == "up",
        syncing=said.get("master_sync_in_progress") == "1",
        offset=Offset(int(said["master_repl_offset"] if is_primary else said["slave_repl_offset"])),
        epoch=Term(int(cluster["cluster_my_epoch"])),
        primary=primary,
        failed=frozenset(failed),
    )


def _pack(words: Sequence[str]) -> bytes:
    return cast(bytes, hiredis.pack_command(cast("tuple[bytes]", tuple(words))))


class EngineLink:
    """Orders to the engine whose directory is the working directory. One order at a time."""

    def __init__(self, names: Mapping[str, NodeId]) -> None:
        self._names = names
        self._lock = asyncio.Lock()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def look(self, timeout_s: float) -> View:
        """Raises EngineError if it does not answer in time, or is loading."""
        orders = [("INFO", "server", "persistence", "replication"), ("CLUSTER", "INFO"), ("CLUSTER", "NODES")]
        info, cluster_info, nodes = await self.ask(orders, timeout_s)
        try:
            return read_view(info, cluster_info, nodes, self._names)
        except (KeyError, AssertionError):
            raise EngineError(f"answered {info!r}"[:200]) from None

    async def digest(self, timeout_s: float) -> tuple[Offset, str]:
        """The data set's digest, and the offset at which it was so. Raises EngineError."""
        replies = await self.ask([("MULTI",), ("DEBUG", "DIGEST"), ("ROLE",), ("EXEC",)], timeout_s)
        match replies[-1]:
            case [bytes(digest), [b"master", int(offset), *_]]:
                return Offset(offset), digest.decode()
            case [bytes(digest), [b"slave", _, _, _, int(offset)]]:
                return Offset(offset), digest.decode()
            case other:
                raise EngineError(f"answered DEBUG DIGEST with {other!r}")

    async def order(self, words: Sequence[str], timeout_s: float) -> None:
        """Raises EngineError, also with what the engine said if it refused."""
        (reply,) = await self.ask([words], timeout_s)
        if isinstance(reply, hiredis.ReplyError):
            raise EngineError(str(reply))

    async def ask(self, orders: Sequence[Sequence[str]], timeout_s: float) -> list[object]:
        """The replies to some orders, error replies among them. Raises EngineError if they do not come."""
        try:
            async with asyncio.timeout(timeout_s), self._lock:
                try:
                    return await self._exchange(orders)
                except BaseException:
                    self.close()  # what is still to come would be taken for the answer to something else
                    raise
        except TimeoutError:
            raise EngineError(f"did not answer within {timeout_s:g} s") from None
        except (OSError, EOFError) as error:
            raise EngineError(f"cannot be reached: {error}") from None

    async def _exchange(self, orders: Sequence[Sequence[str]]) -> list[object]:
        if self._streams is None:
            self._streams = await asyncio.open_unix_connection(SOCKET_NAME)
        source, sink = self._streams
        sink.write(b"".join(_pack(words) for words in orders))
        parser = hiredis.Reader()
        replies: list[object] = []
        while len(replies) < len(orders):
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
