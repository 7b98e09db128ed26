"""The command line and log format that all writer programs share, whatever their client and language.

A writer is started with `--addresses JSON --keys JSON --log FILE --timeout-ms N --pause-ms N`, creates one
client object from the addresses ([[host, port]]), and works until its standard input closes. On all keys
concurrently, it repeatedly RPUSHes a new value and reads it back at the position that the reply gave. Every
step is one line of JSON in the log:

    ["pushed", key, value, place, time]     acknowledged: the value is at this position, counted from 1
    ["read", key, place, value, time]       the value that the same client then read there; null if none
    ["failed", key, value, error, time]     refused or in doubt: the value may be in the list, at most once

Values are unique, so the final list shows which pushes took effect. Time is in seconds since the Unix epoch.
"""

import argparse
import json
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, TextIO


class Log:
    """A thread-safe writer of the JSON log."""

    def __init__(self, file: TextIO) -> None:
        self._file = file
        self._lock = threading.Lock()

    def pushed(self, key: str, value: str, place: int) -> None:
        self._write("pushed", key, value, place)

    def read(self, key: str, place: int, value: str | None) -> None:
        self._write("read", key, place, value)

    def failed(self, key: str, value: str, error: Exception) -> None:
        self._write("failed", key, value, f"{type(error).__name__}: {error}")

    def _write(self, *words: object) -> None:
        line = json.dumps([*words, time.time()])
        with self._lock:
            self._file.write(line + "\n")
            self._file.flush()


class Given(NamedTuple):
    addresses: list[tuple[str, int]]
    keys: list[str]
    log: Log
    timeout_ms: int  # per command
    pause_ms: int  # between two steps on a key


def parse_arguments(argv: Sequence[str]) -> Given:
    parser = argparse.ArgumentParser()
    for name in ("--addresses", "--keys"):
        parser.add_argument(name, type=json.loads, required=True)
    parser.add_argument("--log", type=Path, required=True)
    for name in ("--timeout-ms", "--pause-ms"):
        parser.add_argument(name, type=int, required=True)
    given = parser.parse_args(argv[1:])
    addresses = [(str(host), int(port)) for host, port in given.addresses]
    keys = [str(key) for key in given.keys]
    return Given(
        addresses, keys, Log(open(given.log, "a", encoding="utf-8")), given.timeout_ms, given.pause_ms
    )


def stopped() -> None:
    """Block until standard input closes."""
    sys.stdin.read()
