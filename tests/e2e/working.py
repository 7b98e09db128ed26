"""A client that keeps writing while a test changes the cluster, and helpers to run the commands."""

import json
import subprocess
import threading
from typing import Any

from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from tests.support.programs import run_azimuth
from tests.support.waiting import wait_until


def azimuth(cluster: AzimuthCluster, *words: str) -> "subprocess.CompletedProcess[str]":
    return run_azimuth(cluster.directory, *words, "--json")


def said(done: "subprocess.CompletedProcess[str]") -> Any:
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


class Worker:
    """A background client that appends to lists across all slots. Every write must be acknowledged."""

    def __init__(self, client: Any) -> None:
        self.pushed = 0
        self.errors: list[str] = []
        self._client = client
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work)
        self._thread.start()

    def _work(self) -> None:
        while not self._stop.is_set():
            try:
                length = self._client.rpush(f"list:{self.pushed % 500}", self.pushed)
                assert length == self.pushed // 500 + 1, f"list:{self.pushed % 500} has {length}"
                self.pushed += 1
            except Exception as error:
                self.errors.append(f"{type(error).__name__}: {error}")
                return

    def go_on(self, more: int = 300) -> None:
        """Wait until `more` further writes have been acknowledged."""
        before = self.pushed
        wait_until(lambda: self.pushed > before + more or bool(self.errors), "the client goes on")
        assert not self.errors, self.errors  # pytest does not rewrite asserts in this module

    def __enter__(self) -> "Worker":
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        assert not self.errors, self.errors  # pytest does not rewrite asserts in this module

    def check(self, client: Any) -> None:
        """Assert that every value is stored once and in order."""
        found = {number: client.lrange(f"list:{number}", 0, -1) for number in range(500)}
        assert found == {n: [str(value) for value in range(n, self.pushed, 500)] for n in range(500)}
