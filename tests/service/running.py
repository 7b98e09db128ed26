"""Helpers for tests that run the service as a separate process, with real nodes."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import redis

from tests.support.waiting import DEADLINE_S, wait_until

OPEN = {"NodeType": "db.r7g.large", "ACLName": "open-access"}


@contextmanager
def served(root: Path, how_to_end: int = signal.SIGTERM, options: Sequence[str] = ()) -> Iterator[str]:
    """Run `azimuth serve` and yield its URL. It is stopped with the signal `how_to_end`."""
    argv = [sys.executable, "-m", "azimuth", "serve", "--port", "0", "--root", str(root), *options]
    environment = {**os.environ, "XDG_CONFIG_HOME": str(root / "keys")}
    process = subprocess.Popen(argv, cwd=root, stdout=subprocess.PIPE, text=True, env=environment)
    try:
        assert process.stdout is not None
        found = re.match(r"http://\S+", process.stdout.readline())
        assert found is not None
        yield found[0]
    finally:
        process.send_signal(how_to_end)
        process.wait(DEADLINE_S)
        if process.stdout is not None:
            process.stdout.close()


def described(client: Any, name: str) -> Any:
    return client.describe_clusters(ClusterName=name, ShowShardDetails=True)["Clusters"][0]


def until_available(client: Any, name: str) -> Any:
    def available() -> bool:
        status = described(client, name)["Status"]
        assert status != "create-failed", client.describe_events(SourceName=name)["Events"][-1]["Message"]
        return bool(status == "available")

    wait_until(available, f"{name} is available")
    return described(client, name)


def until_gone(client: Any, name: str) -> None:
    def gone() -> bool:
        try:
            return not described(client, name)
        except client.exceptions.ClusterNotFoundFault:
            return True

    wait_until(gone, f"{name} is gone")


def db_of(cluster: Any, **login: Any) -> redis.RedisCluster[str]:
    endpoint = cluster["ClusterEndpoint"]
    return redis.RedisCluster(host=endpoint["Address"], port=endpoint["Port"], decode_responses=True, **login)
