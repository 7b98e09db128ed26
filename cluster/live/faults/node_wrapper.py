"""Runs a node of a cluster into which faults are injected.

    python -P -m azimuth.cluster.live.faults.node_wrapper MODULE [--link-proxy PORT] NODE_ARGUMENTS

MODULE is the node's main module, or the shim. With `--link-proxy`, the node connects to its peers through the
proxy (proxy.py). Its configuration keeps the real addresses, because nodes pass those on to new members.

The process holds the node's *disk lock* for its lifetime. A fault takes that lock to damage the node's files,
so an operator's command cannot start the node meanwhile.
"""

import argparse
import asyncio
import faulthandler
import fcntl
import importlib
import json
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final

from azimuth.cluster.types import NodeId

PROXY_HOST: Final = "127.0.0.1"


def try_lock_disk(data: Path) -> IO[bytes] | None:
    """Take the disk lock of the node with the directory `data`, and return the file whose closing releases
    it. Returns None if the lock is taken."""
    locks = data.with_name("locks")
    locks.mkdir(exist_ok=True)
    file = (locks / data.name).open("wb")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    return file


async def request_listener(lookup_port: int, dialer: str, peer: str, host: str, port: int) -> int:
    """Return the port at which the proxy forwards the connections of `dialer` to `peer`, which listens at
    `host` and `port`. Raises OSError."""
    reader, writer = await asyncio.open_connection(PROXY_HOST, lookup_port)
    try:
        writer.write(json.dumps([dialer, peer, host, port]).encode() + b"\n")
        if not (reply := await reader.readline()):
            raise ConnectionError("the link proxy has closed the connection")
        return int(reply)
    finally:
        writer.close()


def connect_through_proxy(node: NodeId, lookup_port: int) -> None:
    """Make this process open its connections to other nodes through the proxy."""
    from azimuth.cluster.runtime.net.peer_transport import PeerTransport

    listeners: dict[tuple[NodeId, str, int], int] = {}

    async def connect(self: PeerTransport, peer: NodeId, host: str, port: int) -> socket.socket:
        if (link := (peer, host, port)) not in listeners:
            listeners[link] = await request_listener(lookup_port, node, *link)
        return await self.resolver.connect(PROXY_HOST, listeners[link])

    PeerTransport.open_socket = connect  # type: ignore[method-assign]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the node, and return its exit code."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("module")
    parser.add_argument("--link-proxy", type=int)
    parser.add_argument("--node", required=True)
    parser.add_argument("--data", type=Path, required=True)
    options, arguments = parser.parse_known_args(argv)
    if (lock := try_lock_disk(options.data)) is None:
        print(f"azimuth: another process or a fault is using {options.data}", file=sys.stderr)
        return 1
    faulthandler.enable()  # only the log can distinguish a crash from a kill by an operator's command
    if options.link_proxy is not None:
        connect_through_proxy(options.node, options.link_proxy)
    with lock:
        arguments += ["--node", options.node, "--data", str(options.data)]
        return int(importlib.import_module(options.module).main(arguments))


if __name__ == "__main__":
    sys.exit(main())
