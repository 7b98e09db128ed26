"""Manages the worker process behind the console's proof panel (proof_worker.py), and keeps its counts across
restarts."""

import json
import os
import secrets
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import end_children
from azimuth.cluster.service.console.database import Login, authority_of
from azimuth.cluster.system.security.pem import redis_py_options

PAUSE_MS: Final = 25  # after each write to a shard: at most 40 a second
END_S: Final = 10.0
SUMS: Final = ("acked", "in_doubt", "refused", "checked", "unverified", "lost", "duplicated", "ghosts")
Report = dict[str, Any]


def job_for(
    launcher: Launcher, shards: Mapping[str, list[str]], login: Login | None, pause_ms: int
) -> dict[str, Any]:
    """Build the settings for the worker process of the web console's durability test.

    The worker writes test keys to the cluster and verifies them. `shards` maps each shard to its slot ranges,
    such as "0-5460". `login` holds the client's credentials, if the cluster has users. `pause_ms` is the
    pause after each write to a shard.
    """
    config = launcher.config
    nodes = [node for node in config.topology.nodes if not node.journal_only]
    tls = redis_py_options(authority_of(launcher)) if config.tls else {}
    credentials = {"username": login.user, "password": login.password} if login else {}
    return {
        "worker": 0,
        "addresses": [[node.host, node.port] for node in nodes],
        # An announced address may be reachable only from the clients' network.
        "announced": [[node.client_address, [node.host, node.port]] for node in nodes],
        "shards": {shard: [_ends(run) for run in runs] for shard, runs in shards.items() if runs},
        "pause_ms": pause_ms,
        "plain": config.plain,
        "options": {**credentials, **tls},
    }


def _ends(run: str) -> list[int]:
    first, _, last = run.partition("-")
    return [int(first), int(last or first)]


class Proof:
    """The web console's durability test for one cluster, which shows that no acknowledged write is lost.

    This class manages a worker process that writes test keys and verifies them. A background thread passes
    each report of the worker to `on_report`.
    """

    def __init__(self, on_report: Callable[[Report], None]) -> None:
        self._on_report = on_report
        self._process: subprocess.Popen[str] | None = None
        self._listener = threading.Thread()
        self._job: dict[str, Any] = {}
        self._before: Report = {}  # totals of earlier worker processes
        self._last: Report = {}

    def run(self, job: dict[str, Any]) -> None:
        """Start the durability test's worker process with the settings `job`.

        If the worker is already running, it is sent the settings if they have changed. Calls of `run` and
        `stop` must not overlap.
        """
        if self._process is not None and self._process.poll() is not None:
            self._forget()
        if self._process is None:
            self._start({**job, "run": secrets.token_hex(3)})
        elif {**job, "run": self._job["run"]} != self._job:
            self._send_job({**job, "run": self._job["run"]})
        self._job = {**job, "run": self._job.get("run", "")}

    def stop(self) -> None:
        """Stop the worker process, waiting up to END_S for it to verify and delete the test keys that it
        wrote."""
        process = self._process
        if process is None:
            return
        assert process.stdin is not None
        with suppress(OSError):
            process.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(END_S)
        self._forget()

    def _start(self, job: dict[str, Any]) -> None:
        argv = [sys.executable, "-P", "-m", "azimuth.cluster.service.console.proof_worker"]
        self._process = subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
            start_new_session=True, env={**os.environ, "PYTHONUNBUFFERED": "1"},
        )  # fmt: skip
        self._job = job
        self._send_job(job)
        self._listener = threading.Thread(
            target=self._listen, args=(self._process,), name="proof", daemon=True
        )
        self._listener.start()

    def _send_job(self, job: dict[str, Any]) -> None:
        assert self._process is not None and self._process.stdin is not None
        with suppress(OSError):  # the worker has exited; the next `run` restarts it
            self._process.stdin.write(json.dumps(job) + "\n")
            self._process.stdin.flush()

    def _listen(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            report = json.loads(line)
            self._last = report
            before = self._before
            self._on_report(
                {
                    **report,
                    **{name: report[name] + before.get(name, 0) for name in SUMS},
                    "last_gap": report["last_gap"] or before.get("last_gap"),
                    "findings": [*before.get("findings", []), *report["findings"]],
                    "at": time.time(),
                }
            )

    def _forget(self) -> None:
        if self._process is None:
            return
        end_children([self._process])
        self._listener.join(END_S)  # the final report includes the last round
        self._process = None
        last, before = self._last, self._before
        self._last = {}
        if last:
            last = {**last, "unverified": last["acked"] - last["checked"]}  # nobody will read the rest back
            self._before = {
                **{name: last[name] + before.get(name, 0) for name in SUMS},
                "last_gap": last["last_gap"] or before.get("last_gap"),
                "findings": [*before.get("findings", []), *last["findings"]],
            }
