"""Decides whether the proof may write to a cluster, and runs its worker (proof.py) accordingly.

Until the user turns the proof on or off, it writes only while the cluster is known to hold no other keys.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.service.console.database import Database, Login, LoginRequired, Refused
from azimuth.cluster.service.console.key_browser import holds_user_keys
from azimuth.cluster.service.console.proof import Proof, Report, job_for

CHECK_EVERY_S: Final = 3.0
CHECK_TIMEOUT_S: Final = 0.5  # the check delays the page's updates


class ProofControl:
    """The state of one cluster's proof. `update` and `stop` belong to the polling thread; the other methods
    may be called from any thread."""

    def __init__(self, on_report: Callable[[Report], None]) -> None:
        self.choice: bool | None = None  # whether the user has turned the proof on or off
        self.login: Login | None = None  # kept in memory only
        self._on_report = on_report
        self._proof = Proof(self._note_report)
        self._lock = threading.Lock()  # held while the worker is started, stopped or suspended
        self._worker_login: Login | None = None
        self._is_denied = False
        # What the last check found: "empty", "data", "unreadable", "login", or "" before the first result
        self._contents = ""
        self._checked_at = 0.0

    def offer_login(self, login: Login) -> None:
        """Use `login` for the proof, unless its present login works."""
        if self.login is None or self._is_denied or self._contents in ("login", "unreadable"):
            self.login, self._checked_at = login, 0.0

    def withdraw_login(self, login: Login | None) -> None:
        """Stop using `login`, if it is the very login that was offered."""
        if self.login is login:
            self.login, self._checked_at = None, 0.0

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Verify and remove the proof's keys, and write no new ones during the `with` block."""
        with self._lock:
            self._proof.stop()
            yield

    def stop(self) -> None:
        """Stop the worker. The cluster's contents are checked again before the next start."""
        with self.suspended():
            self._contents, self._checked_at = "", 0.0

    def update(self, launcher: Launcher, status: Mapping[str, Any], pause_ms: int) -> dict[str, Any]:
        """Start, reconfigure or stop the worker. Returns whether the proof is `on`, and what it `waits_for`:
        "data" or "unreadable" if the user must turn it on, "login", or ""."""
        login = self.login
        is_free = self._lock.acquire(blocking=False)  # a suspended proof sends no command at all
        try:
            if self.choice is None and is_free:
                self._check_contents(Database(launcher, status, login))
            waits_for = self._contents if self.choice is None and self._contents != "empty" else ""
            is_on = self.choice is not False and waits_for not in ("data", "unreadable")
            may_write = self.choice or (is_on and self._contents == "empty")
            if is_free:
                if may_write and any(shard["primary"] for shard in status["shards"]):
                    slots = {shard["id"]: shard["slots"] for shard in status["shards"]}
                    self._worker_login = login
                    self._proof.run(job_for(launcher, slots, login, pause_ms))
                elif not is_on or (login is None and self._worker_login is not None):
                    # A worker that never had a login keeps running, to verify its last writes once it has
                    # one.
                    self._proof.stop()
        finally:
            if is_free:
                self._lock.release()
        return {"on": is_on, "waits_for": waits_for}

    def _check_contents(self, database: Database) -> None:
        is_recent = self._contents and time.monotonic() - self._checked_at < CHECK_EVERY_S
        if self._contents == "data" or is_recent:
            return
        self._checked_at = time.monotonic()
        try:
            self._contents = "data" if holds_user_keys(database, CHECK_TIMEOUT_S * slowness()) else "empty"
        except LoginRequired:
            self._contents = "login"
        except Refused as error:
            if str(error).startswith("NOPERM"):
                self._contents = "unreadable"
        except AzimuthError:
            pass  # a shard is unavailable, which is when the proof matters most: the last result stands

    def _note_report(self, report: Report) -> None:
        self._is_denied = bool(report["denied"])
        self._on_report(report)
