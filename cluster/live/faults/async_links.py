"""Routes the links of stock Valkey Cluster through the fault proxy, for `--compare async`.

Each engine announces the proxy's listeners as its address, so the proxy must find out who connects there.
On Linux, each engine has its own loopback addresses. Where loopback has only 127.0.0.1, as on macOS, the
listeners differ in their ports, and the proxy looks up the process behind each connection. That is slower,
and needs an engine that can announce another port to clients than to its peers.
"""

import socket
from collections.abc import Sequence

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.faults.proxy import Address, Listener
from azimuth.cluster.runtime.async_valkey import PID_NAME
from azimuth.cluster.system.config import bus_port


def async_listeners(launcher: Launcher) -> list[Listener]:
    """Return two proxy listeners for each engine: one for its client port, which also carries replication,
    and one for its cluster bus port."""
    nodes = launcher.topology.nodes
    ports = [(n, node, port) for n, node in enumerate(nodes, 1) for port in (node.port, bus_port(node))]
    if _has_loopback_range():
        sources = {_source_address(n): str(node.id) for n, node in enumerate(nodes, 1)}
        return [
            Listener((_proxy_address(n), port), (node.host, port), node.id, from_by_source=sources)
            for n, node, port in ports
        ]
    files = {str(launcher.node_directory(it.id) / "engine" / PID_NAME): str(it.id) for it in nodes}
    return [Listener((it.host, 0), (it.host, port), it.id, from_by_pid_file=files) for _, it, port in ports]


def async_links(listeners: Sequence[Listener], listening: Sequence[Address]) -> dict[str, object]:
    """Return the contents of the nodes' `--links` file. `listening` has the addresses of `listeners`."""
    each_node = zip(listeners[::2], listening[::2], listening[1::2], strict=True)
    nodes = {
        listener.to_node: {
            "announce_host": host,
            "announce_port": port,
            "announce_bus_port": bus_address[1],
            "announce_client_host": listener.to[0],
            "bind_source": _source_address(n) if listener.from_by_source else "",
        }
        for n, (listener, (host, port), bus_address) in enumerate(each_node, 1)
    }
    return {"nodes": nodes}


def _has_loopback_range() -> bool:
    try:
        socket.create_server((_source_address(1), 0)).close()
    except OSError:
        return False
    return True


def _proxy_address(number: int) -> str:
    return f"127.2.{number // 250}.{number % 250 + 1}"


def _source_address(number: int) -> str:
    return f"127.1.{number // 250}.{number % 250 + 1}"
