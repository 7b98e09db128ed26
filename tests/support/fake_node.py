"""A fake node process with only the Admin service and a dummy child in place of the engine.

The first node of each shard reports that it is primary. Files beside the cluster's directory change its
behaviour. The nodes listed in `fail` exit at once with a line on stderr, like nodes that cannot start; with
`full-disk` they first fill the disk. With `no-engine`, all nodes report that their engines keep dying. With
`old-release`, they report a version that is too old for a rolling upgrade.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc

from azimuth import __version__
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc

_Base: Any = admin_pb2_grpc.AdminServicer  # generated code, not annotated


class FakeAdmin(_Base):  # type: ignore[misc]  # its base is Any, see above
    def __init__(self, status: dict[str, Any]) -> None:
        self._status = status
        self._isolated: list[str] = []

    def Status(self, request: object, context: object) -> admin_pb2.StatusReply:
        return admin_pb2.StatusReply(**self._status, isolated_from=self._isolated)

    def Isolate(self, request: admin_pb2.IsolateRequest, context: object) -> admin_pb2.IsolateReply:
        self._isolated = list(request.azs)
        return admin_pb2.IsolateReply()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--config", type=Path)
    parser.add_argument("--node")
    parser.add_argument("--data", type=Path)
    options = parser.parse_args()
    failing = options.config.parent.parent / "fail"
    if failing.exists() and options.node in failing.read_text().split():
        if (failing.parent / "full-disk").exists():
            state = options.config.with_name("state.json")  # the launcher must have recorded this node first
            while not state.exists() or options.node not in state.read_text():
                time.sleep(0.02)
            with suppress(OSError), open(options.data / "filler", "wb", buffering=0) as filler:
                while True:
                    filler.write(bytes(1 << 16))
        sys.exit("azimuth: this node was told to fail")
    config = tomllib.loads(options.config.read_text())  # Azimuth's own reader is slow to import
    shard, spec = next(
        (shard, node) for shard in config["shards"] for node in shard["nodes"] if node["id"] == options.node
    )
    primary = shard["nodes"][0]["id"]
    engine = subprocess.Popen(["sleep", "600"])
    signals: list[int] = []  # not an Event, whose lock the interrupted thread may hold
    signal.signal(signal.SIGTERM, lambda number, frame: signals.append(number))
    server = grpc.server(ThreadPoolExecutor(4))
    # Report that all data came from a snapshot, unless the test has created the file `written`.
    counters = {} if (failing.parent / "written").exists() else {"snapshot_offset": 10}
    status = {
        "cluster_id": config["cluster_id"],
        "node": spec["id"],
        "version": "0.6.0" if (failing.parent / "old-release").exists() else __version__,
        "shard": shard["id"],
        "az": spec["az"],
        "serving": "primary" if spec["id"] == primary else "replica",
        "term": 1,
        "leader": primary,
        "commit_offset": 10,
        "applied_offset": 10 if spec["id"] == primary else 8,
        "counters": counters,
        "engine_pid": engine.pid,
        "engine_version": "Valkey 0",
    }
    if (options.config.parent.parent / "no-engine").exists():
        status |= {
            "serving": "booting",
            "engine_trouble": "ended with exit code 1; it said: no",
            "engine_deaths": 3,
        }
    add_servicer: Any = admin_pb2_grpc.add_AdminServicer_to_server
    add_servicer(FakeAdmin(status), server)
    server.add_insecure_port(f"{spec['host']}:{spec['peer_port']}")
    server.start()
    print('{"event": "node_started"}', file=sys.stderr, flush=True)
    (options.data / "data").touch()
    while not signals:
        time.sleep(0.02)
    server.stop(None)
    engine.kill()
    engine.wait()
    os._exit(0)  # tests start a hundred of these, and unloading gRPC is slow


if __name__ == "__main__":
    main()
