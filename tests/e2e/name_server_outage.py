"""A program that runs a plain cluster by host names while its name servers fail. It needs a network namespace
and a mount namespace of its own: `python -m tests.e2e.name_server_outage DIRECTORY`."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import redis

from tests.support.outside_services import NameServer
from tests.support.programs import AZIMUTH, run_azimuth
from tests.support.running_cluster import NO_RETRY
from tests.support.waiting import wait_until, written_text

NAMES = {f"db{number}.example.test": f"127.0.0.{number + 1}" for number in (1, 2, 3)}
PORT = 7001


def all_nodes_take_writes() -> bool:
    try:
        return all(redis.Redis(address, PORT, retry=NO_RETRY).set("k", "v") for address in NAMES.values())
    except redis.RedisError:
        return False


def start_node(directory: Path, number: int, undo: ExitStack) -> subprocess.Popen[bytes]:
    argv = [*AZIMUTH, "node", "run", "--config", directory / "cluster.toml", "--node", f"0001-00{number}"]
    with (directory / f"{number}.log").open("w") as log:
        process = undo.enter_context(subprocess.Popen(argv, stderr=log))
    undo.callback(process.kill)
    return process


def main(directory: Path) -> None:
    (directory / "resolv.conf").write_text("nameserver 127.0.0.53\nnameserver 127.0.0.54\n")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf"], check=True)
    os.environ["RES_OPTIONS"] = "timeout:4 attempts:1"  # longer than the timeout of a connection
    first, second = NameServer("127.0.0.53", NAMES), NameServer("127.0.0.54", NAMES)
    places = [f"az-{zone}={name}" for zone, name in zip("abc", NAMES, strict=True)]
    plan = subprocess.check_output([*AZIMUTH, "node", "plan", "--plain", "--no-tls", *places])
    (directory / "cluster.toml").write_bytes(plan)

    def nodes() -> list[dict]:
        return json.loads(run_azimuth(directory, "status", "--json").stdout)["shards"][0]["nodes"]

    with ExitStack() as undo:
        first.is_throttling = second.is_throttling = True
        processes = [start_node(directory, number, undo) for number in (1, 2, 3)]
        wait_until(lambda: "start_delayed" in written_text(directory / "1.log"), "a node waits for its name")
        first.is_down, second.is_throttling = True, False
        assert (formed := run_azimuth(directory, "init")).returncode == 0, formed.stderr
        wait_until(all_nodes_take_writes, "the cluster serves with the second name server")
        wait_until(
            lambda: sorted(node["role"] for node in nodes()) == ["primary", "replica", "replica"],
            "status reaches all nodes",
        )

        first.is_down = first.is_throttling = False
        for server in (first, second):
            del server.names["db3.example.test"]
        processes[2].kill()
        wait_until(lambda: "cannot look up db3.example.test" in str(nodes()), "status names the lookup")
        assert "name_not_resolved" in written_text(directory / "1.log")
        first.names = second.names = dict(NAMES)
        wait_until(lambda: "cannot look up" not in str(nodes()), "the nodes have recovered")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
