"""The entry point of a node: `python -m azimuth.cluster.runtime.main --config FILE --node ID --data DIR`."""

import argparse
import asyncio
import gc
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import redirect_stderr
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
import uvloop

from azimuth.cluster import native
from azimuth.cluster.az.topology import ADDRESS_KEYS
from azimuth.cluster.errors import AzimuthError, ServiceError, WalCorrupt
from azimuth.cluster.rdb import encoding
from azimuth.cluster.runtime.admin import AdminService, register_admin
from azimuth.cluster.runtime.logs.background_writer import flush_writers
from azimuth.cluster.runtime.memory.clients import limit_automatic_collections
from azimuth.cluster.runtime.net.listener import bind
from azimuth.cluster.runtime.node_process import NodeProcess
from azimuth.cluster.runtime.process_setup import Stderr, exit_code_of
from azimuth.cluster.runtime.readiness import ReadinessPort
from azimuth.cluster.runtime.startup import restartable_host_errors
from azimuth.cluster.system.config import ClusterConfig, check_runnable, load
from azimuth.cluster.types import NodeId

WAY_OUT: Final = "; see 'A lost or damaged disk' in docs/operate/recovery.md"
# The event loop shares the GIL with the WAL thread and gRPC's threads. At the default of 5 ms, each can delay
# the loop that long. A tenth of the default cut the p99 of a gRPC echo to a quarter.
SWITCH_INTERVAL_S: Final = 0.0005


async def serve(
    config: ClusterConfig, config_path: Path, node_id: NodeId, data: Path, ready_port: int | None = None
) -> int:
    with restartable_host_errors():
        process = NodeProcess(config, config_path, node_id, data)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        # This also replaces handlers that raise, which uvloop does not survive. `nohup` is respected.
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            loop.add_signal_handler(number, process.leave if number == signal.SIGTERM else process.stop)
    probes = None
    try:
        with restartable_host_errors():
            await process.start(partial(register_admin, process))
            if ready_port is not None:
                bound = bind(process.spec.peer_listener[0], ready_port)
                probes = await ReadinessPort(AdminService(process).status).start(bound)
        gc.collect()
        limit_automatic_collections()
        await process.stopped.wait()
    except Exception as error:
        was_stopped_while_waiting = isinstance(error, ServiceError) and process.stopped.is_set()
        if not was_stopped_while_waiting:
            process.exit_code = exit_code_of(error)
            raise
    finally:
        process.stopped.set()
        if probes is not None:
            probes.close()
        await process.close()
    return process.exit_code


def with_addresses(config: ClusterConfig, node_id: str, addresses: Mapping[str, Any]) -> ClusterConfig:
    """Return `config` with other bind and announce settings for one node. `addresses` maps their names to
    their values; a value of None keeps the configured one. Raises ConfigError if a value is invalid."""
    given = {key: value for key, value in addresses.items() if value is not None}
    topology = config.topology
    node = topology.find(NodeId(node_id))
    if node is None or not given:
        return config
    others = [other for other in topology.shard(node.shard).nodes if other is not node]
    return replace(config, topology=topology.with_nodes(node.shard, [*others, replace(node, **given)]))


def run(
    config_path: Path,
    node_id: str,
    data: Path | None,
    addresses: Mapping[str, Any] | None = None,
    ready_port: int | None = None,
) -> int:
    """Run a node in the foreground until SIGTERM and return the exit code. `addresses` overrides the node's
    bind and announce settings. Raises AzimuthError with a one-line message."""
    config = with_addresses(load(config_path), node_id, addresses or {})
    check_runnable(config, config_path, node_id)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    if native.core is not None:
        from azimuth.cluster.native.lzf_binding import decode_lzf  # it needs the extension

        encoding.lzf_decoder = decode_lzf
    directory = data or config_path.parent / "nodes" / node_id
    try:
        # Libraries print warnings to sys.stderr, which must not block the node either.
        with redirect_stderr(Stderr()), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(serve(config, config_path, NodeId(node_id), directory, ready_port))
    finally:
        flush_writers()


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m azimuth.cluster.runtime.main", description="Run one Azimuth node."
    )
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--node", required=True)
    parser.add_argument("--data", type=Path)
    parser.add_argument("--ready-port", type=int)
    for key, kind in ADDRESS_KEYS.items():
        parser.add_argument(f"--{key.replace('_', '-')}", type=kind)
    options = parser.parse_args(argv)
    addresses = {key: getattr(options, key) for key in ADDRESS_KEYS}
    try:
        return run(options.config, options.node, options.data, addresses, options.ready_port)
    except (AzimuthError, grpc.RpcError) as error:
        advice = WAY_OUT if isinstance(error, WalCorrupt) else ""
        Stderr().write(f"azimuth: {error}{advice}\n")
        return exit_code_of(error)


if __name__ == "__main__":
    sys.exit(main())
