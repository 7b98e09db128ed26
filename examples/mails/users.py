"""People who sign up, and what must be true at the end. The program runs in a temporary copy."""

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from redis import RedisCluster

from azimuth.cluster.errors import ConfigError

PROMISE = "every signup that was accepted gets its mail"
KEY = "{mails}"
PROGRAMS = "node npm"
PAUSE_S = 0.1
PATIENCE_S = 60.0
ENDS_WITH_PARENT = "process.stdin.on('end', process.exit).resume(); require('./app.js')"


class Users:
    def __init__(self) -> None:
        self.copy = tempfile.TemporaryDirectory(prefix="azimuth-mails-")
        for file in ("app.js", "package.json", "package-lock.json"):
            shutil.copy(Path(__file__).with_name(file), self.copy.name)
        install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
        if subprocess.run(install, cwd=self.copy.name, capture_output=True).returncode:
            raise ConfigError(f"BullMQ was not installed: `npm ci` in {Path(__file__).parent} says why")
        self.app = subprocess.Popen(
            ["node", "-e", ENDS_WITH_PARENT],
            cwd=self.copy.name,
            env={**os.environ, "PORT": "0"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        listens = self.app.stdout.readline()
        if not listens:
            raise ConfigError("app.js did not start: it needs Node.js 26 or newer")
        self.port = int(listens.split()[-1])

    def visit(self, user: int, turn: int) -> None:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=30)) as browser:
            browser.request("POST", f"/signups/user-{user}-{turn}")
            if (status := browser.getresponse().status) != HTTPStatus.ACCEPTED:
                raise HTTPException(status)

    def broken(self, done: Sequence[tuple[int, int]]) -> list[str]:
        mails = {f"welcome-user-{user}-{turn}".encode() for user, turn in done}
        deadline = time.monotonic() + PATIENCE_S
        with RedisCluster.from_url(os.environ["REDIS_URL"]) as db:
            while (lost := mails - set(db.hkeys("outbox"))) and time.monotonic() < deadline:
                time.sleep(0.2)
        return [f"{len(lost)} of {len(mails)} mails were never sent"] if lost else []

    def close(self) -> None:
        self.app.kill()
        self.app.communicate()
        self.copy.cleanup()
