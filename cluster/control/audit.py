"""Which user administers a cluster from here: the command line's side of cluster/runtime/logs/audit.py.

A command that changes something is an act. It leaves one line in `audit.jsonl` beside cluster.toml when it is
over, however it ended. The nodes that it asks write down what they were asked for, with the act's number, so
that a reader can put them together (cluster/control/monitoring/logs.py), and with the name of its user.

`azimuth serve` acts for others (`on_behalf`), in many threads at once. So the acting user belongs to the
context.
"""

import getpass
import json
import os
import secrets
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Final

from azimuth.cluster.runtime.logs.audit import ACT, BY, without_secrets
from azimuth.cluster.runtime.logs.events import AUDIT_BYTES_MAX, AUDIT_NAME
from azimuth.cluster.runtime.logs.rotating_file import LineFile

RECORDS_NAME: Final = "service.db"  # of `azimuth serve`
KEEPERS: Final = ("cluster.toml", RECORDS_NAME)  # where one of these is, acts are written down


@dataclass(frozen=True, slots=True)
class Asker:
    """The user that requested the current act."""

    by: str = ""  # "": the user of this machine
    address: str = ""
    act: str = ""


_present: ContextVar[Asker] = ContextVar("asker", default=Asker())  # noqa: B039  # it is frozen


@cache
def user() -> str:
    """Of this machine: alice@laptop. With `sudo` the calling user, and over SSH from where."""
    try:
        name = os.environ.get("SUDO_USER") or getpass.getuser()
    except (OSError, KeyError):  # a container without a list of users
        name = str(os.getuid())
    return f"{name}@{socket.gethostname()}"


def asker() -> Asker:
    """To go on for later, in another thread or after a restart."""
    return _present.get()


@contextmanager
def on_behalf(of: Asker) -> Iterator[None]:
    """Acts inside this block are logged under another user."""
    before = _present.set(of)
    try:
        yield
    finally:
        _present.reset(before)


def metadata() -> tuple[tuple[str, str | bytes], ...]:
    """For each call of a node."""
    now = _present.get()
    by = f"{now.by} from {now.address}" if now.by else user()
    return (BY, by.encode()), *([(ACT, now.act)] if now.act else [])


@contextmanager
def act(directory: Path, what: str, given: Mapping[str, object]) -> Iterator[None]:
    """What happens inside is one act, or a part of one. `directory`: of the cluster; without one there is
    nothing to write to. `given`: what the user has said."""
    now = _present.get()
    with on_behalf(replace(now, act=now.act or secrets.token_hex(8))):
        refused = "interrupted"
        try:
            yield
            refused = ""
        except Exception as error:
            refused = without_secrets(" ".join(str(error).split()))
            raise
        finally:
            _note(directory, what, given, refused)


def _note(directory: Path, what: str, given: Mapping[str, object], refused: str) -> None:
    now = _present.get()
    line = {
        "what": what,
        "with": given,
        "by": now.by or user(),
        "act": now.act,
        "address": now.address if now.by else os.environ.get("SSH_CONNECTION", "").partition(" ")[0],
        "refused": refused,
        "event": "administered",
        "timestamp": datetime.now(UTC).isoformat().replace("+00:00", "Z"),
    }
    if any((directory / name).is_file() for name in KEEPERS):
        file = LineFile(directory / AUDIT_NAME, AUDIT_BYTES_MAX)
        file.add(json.dumps({key: value for key, value in line.items() if value}))
        file.sync()
