"""The console's access to a cluster's data, as an ordinary client.

Every connection goes to a client port and logs in with the credentials that the console's user has typed. So
the nodes enforce that user's permissions. Connections go only to nodes that answered the latest status poll.
"""

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.service.console.connection import (
    DEFAULT_LIMITS,
    Bulk,
    Connection,
    ErrorReply,
    Limits,
    Omitted,
    Reply,
)
from azimuth.cluster.shard.routing.slots import key_slot, parse_slot_range
from azimuth.cluster.system.security.tls import AUTHORITY

SERVES_CLIENTS: Final = ("primary", "replica")


class LoginRequired(AzimuthError):
    """The cluster needs a login, and none was given or it is not valid."""


class Refused(AzimuthError):
    """A node replied with an error, for example because the user lacks a permission."""


@dataclass(frozen=True, slots=True)
class Login:
    user: str
    password: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Node:
    """A node that serves clients."""

    id: str
    shard: str
    is_primary: bool
    announced: str  # "host:port" as in redirects
    host: str  # with `port`, the address that this machine connects to
    port: int


class Database:
    """A cluster's nodes at one moment, and the login with which to connect to them."""

    def __init__(self, launcher: Launcher, status: Mapping[str, Any], login: Login | None) -> None:
        """Take the nodes from `status`, which has the form of `azimuth status --json`."""
        self.login = login
        self.databases = DATABASES if status["plain"] else 1
        self.nodes = serving_nodes(launcher, status)
        self._slots: dict[str, list[str]] = {shard["id"]: shard["slots"] for shard in status["shards"]}
        self._authority = authority_of(launcher)

    @property
    def shards(self) -> list[str]:
        return list(self._slots)

    def primary(self, shard: str) -> Node:
        """Return the shard's primary. Raises AzimuthError if it has none."""
        if shard not in self._slots:
            raise ConfigError(f"there is no shard {shard[:20]!r}")
        for node in self.nodes:
            if node.shard == shard and node.is_primary:
                return node
        raise AzimuthError(f"shard {shard} has no primary at the moment")

    def any_node(self) -> Node:
        """Return a node that serves clients, preferably a primary. Raises AzimuthError if there is none."""
        if not self.nodes:
            raise AzimuthError("no node of the cluster serves clients at the moment")
        return self.nodes[0]

    def owner(self, key: bytes) -> Node:
        """Return the primary of the shard that owns `key`. Raises AzimuthError if there is none."""
        slot = key_slot(key)
        for shard, ranges in self._slots.items():
            if any(each.first <= slot <= each.last for each in map(parse_slot_range, ranges)):
                return self.primary(shard)
        raise AzimuthError(f"slot {slot} is moving to another shard: try again")

    def connect(self, node: Node, database: int = 0, limits: Limits = DEFAULT_LIMITS) -> Connection:
        """Connect to `node`, log in and select `database`. Raises LoginRequired, Refused or
        ConnectionLost."""
        connection = Connection(node.host, node.port, self._authority)
        try:
            if self.login is not None:
                checked(connection.call(["AUTH", self.login.user, self.login.password], limits))
            if database:
                checked(connection.call(["SELECT", database], limits))
        except AzimuthError:
            connection.close()
            raise
        return connection


def checked(reply: Reply) -> Reply:
    """Return `reply`. Raises LoginRequired or Refused if it is an error."""
    if not isinstance(reply, ErrorReply):
        return reply
    if reply.code == "NOAUTH":
        raise LoginRequired("this cluster requires a login")
    if reply.code == "WRONGPASS":
        raise LoginRequired("the user or the password is wrong, or the user is disabled")
    raise Refused(reply.text)


def as_array(reply: Reply) -> list[Reply]:
    """Return the items of an array reply. Raises AzimuthError for any other or a truncated reply."""
    items = checked(reply)
    if not isinstance(items, list):
        raise AzimuthError("the node's reply is not an array")
    if items and isinstance(items[-1], Omitted):
        raise AzimuthError("the node's reply is too large to show")
    return items


def as_bulk(reply: Reply) -> Bulk:
    """Return a bulk string reply. Raises AzimuthError for any other reply."""
    bulk = checked(reply)
    if not isinstance(bulk, Bulk):
        raise AzimuthError("the node's reply is not a string")
    return bulk


def serving_nodes(launcher: Launcher, status: Mapping[str, Any]) -> list[Node]:
    """Return the nodes that serve clients according to `status`, primaries first."""
    nodes = []
    for shard in status["shards"]:
        for node in shard["nodes"]:
            if node["role"] in SERVES_CLIENTS and node["az"] not in status["isolated"]:
                host, _, port = node["address"].rpartition(":")
                if (spec := launcher.topology.find(node["id"])) is not None:
                    host, port = spec.host, spec.port
                is_primary = node["id"] == shard["primary"]
                nodes.append(Node(node["id"], shard["id"], is_primary, node["address"], host, int(port)))
    return sorted(nodes, key=lambda node: not node.is_primary)


def authority_of(launcher: Launcher) -> str:
    """Return the absolute path of the CA certificate that clients need, or "" without TLS."""
    config = launcher.config
    return str((config.tls_in(launcher.directory) / f"{AUTHORITY}.crt").absolute()) if config.tls else ""


def connection_line(launcher: Launcher, status: Mapping[str, Any]) -> str:
    """Return a shell command that connects redis-cli to a serving node, or "" if there is none. The page
    appends the options for a login."""
    nodes = serving_nodes(launcher, status)
    if not nodes:
        return ""
    host, _, port = nodes[0].announced.rpartition(":")
    words = ["redis-cli", *([] if status["plain"] else ["-c"])]
    words += [*([] if host == "127.0.0.1" else ["-h", host]), "-p", port]
    if authority := authority_of(launcher):
        words += ["--tls", "--cacert", authority]
    return shlex.join(words)
