"""Checks whether the ports that nodes will listen on are free.

A closed connection keeps its port for a minute (TIME_WAIT). That is harmless for connections to a node. But
if the kernel had assigned the port to another process's outgoing connection, it cannot be bound until then.
"""

import socket
import time
from collections.abc import Callable, Sequence
from typing import Any

import psutil

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.types import NodeId

RELEASED_WITHIN_S = 75.0  # TIME_WAIT lasts 60 s on Linux
POLL_S = 0.2
WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # each with a local address that reaches such a listener


class PortsLinger(ConfigError):
    """An error raised when the ports that nodes need are held only by closed connections in TIME_WAIT, and so
    will soon be free."""


def once_released[T](action: Callable[[], T], on_progress: Callable[[str], None] | None) -> T:
    """Call `action` and return its result, retrying while a port that it needs is in TIME_WAIT.

    `action` must raise PortsLinger for such a port. The error is re-raised after RELEASED_WITHIN_S seconds,
    or at once if there is no `on_progress` callback to report the wait to.
    """
    for _ in Waiter(RELEASED_WITHIN_S, poll_s=POLL_S, clock=time).polls():
        try:
            return action()
        except PortsLinger as error:
            if on_progress is None:
                raise
            on_progress(str(error).partition(": ")[0])
            last_error = error
    raise last_error


def check_ports_free(config: ClusterConfig, nodes: Sequence[NodeId] | None = None) -> None:
    """Raise ConfigError, listing the ports, if any port of `nodes` (default all) is in use."""
    topology = config.topology
    specs = list(topology.nodes) if nodes is None else [topology.node(node) for node in nodes]
    elsewhere = next((node for node in specs if not is_here(node.peer_listener[0])), None)
    if elsewhere is not None:
        raise ConfigError(
            f"node {elsewhere.id} is on {elsewhere.host}, which is not an address of this machine: "
            "start it there, with `azimuth node run`"
        )
    taken = [
        port for node in specs for port in config.ports(node) if not port_is_free(node.peer_listener[0], port)
    ]
    if taken:
        ports = ", ".join(str(port) for port in sorted(taken))
        if _only_linger(taken):
            raise PortsLinger(
                f"connections that have just ended hold port {ports} for up to a minute: "
                "try again then, or choose another --port"
            )
        raise ConfigError(
            f"port {ports} on {specs[0].host} in use: stop what uses it, or choose another --port"
        )


def is_here(host: str) -> bool:
    """Return whether `host` is an address of this machine."""
    return port_is_free(host, 0)


def node_here(topology: Topology) -> NodeId:
    """Return the node that is configured to run on this machine. Raises ConfigError unless there is exactly
    one."""
    name = socket.gethostname()
    short = name.partition(".")[0]
    named = [node.id for node in topology.nodes if node.host == name or node.host.partition(".")[0] == short]
    here = named or [node.id for node in topology.nodes if _has_address_here(node)]
    if len(here) == 1:
        return here[0]
    found = f"{', '.join(here)} are" if here else "no node of the cluster is"
    raise ConfigError(f"{found} on this machine, {name}: say which one with --node")


def _has_address_here(node: NodeSpec) -> bool:
    """Return whether the node's host, or the specific address that it binds, belongs to this machine."""
    return is_here(node.host) or (node.bind_host not in ("", *WILDCARDS) and is_here(node.bind_host))


def port_is_free(host: str, port: int) -> bool:
    """Return whether `host` has an IPv4 or IPv6 address on this machine, and `port` can be bound on each such
    address."""
    try:
        found = socket.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError, UnicodeError:
        return False
    local = [(family, address) for family, _, _, _, address in found if _can_bind(family, address, 0)]
    return bool(local) and all(_can_bind(family, address, port) for family, address in local)


def _can_bind(family: socket.AddressFamily, address: tuple[Any, ...], port: int) -> bool:
    """Return whether a socket can be bound to `port` at `address`, which is a result of getaddrinfo.

    The test socket never listens, because that would make the port look taken to another command that tests
    it at the same time.
    """
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address[0], port, *address[2:]))
    except OSError:
        return False
    return True


def _only_linger(ports: Sequence[int]) -> bool:
    """Return whether only connections in TIME_WAIT hold `ports`. Returns False if the system does not list
    connections (macOS without root)."""
    try:
        connections = psutil.net_connections("tcp")
    except psutil.Error:
        return False
    states: dict[int, set[str]] = {port: set() for port in ports}
    for one in connections:
        if one.laddr and one.laddr.port in states:
            states[one.laddr.port].add(one.status)
    return all(found == {psutil.CONN_TIME_WAIT} for found in states.values())
