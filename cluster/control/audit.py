"""Audit logging of administrative commands: the caller's side of cluster/runtime/logs/audit.py.

Each command that changes something is one audit event. When the command ends, successfully or not, it appends
a line to `audit.jsonl` next to cluster.toml. The nodes that it calls log each request with the event's id
(the field `act`) and the user's name, so that a reader can correlate the lines
(cluster/control/monitoring/logs.py).

`azimuth serve` acts for other users (`on_behalf`) in many threads at once, so the acting user is a context
variable.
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

RECORDS_NAME: Final = "service.db"  # the database of `azimuth serve`
AUDITED_DIRECTORY_FILES: Final = (
    "cluster.toml",
    RECORDS_NAME,
)  # a directory with one of these files gets an audit log


@dataclass(frozen=True, slots=True)
class Asker:
    """The user who requested the current operation, and the id of its audit event."""

    by: str = ""  # empty for the local user
    address: str = ""
    act: str = ""


_current_asker: ContextVar[Asker] = ContextVar("asker", default=Asker())  # noqa: B039  # it is frozen


@cache
def user() -> str:
    """Return the local user as `name@host`. Under `sudo`, the name is that of the invoking user."""
    try:
        name = os.environ.get("SUDO_USER") or getpass.getuser()
    except OSError, KeyError:  # a container without a list of users
        name = str(os.getuid())
    return f"{name}@{socket.gethostname()}"


def asker() -> Asker:
    """Return the user who requested the current operation, for the audit log.

    Pass the result to `on_behalf` to act as the same user in another thread or after a restart.
    """
    return _current_asker.get()


@contextmanager
def on_behalf(of: Asker) -> Iterator[None]:
    """Attribute the audit events inside the block to the user `of`."""
    before = _current_asker.set(of)
    try:
        yield
    finally:
        _current_asker.reset(before)


def metadata() -> tuple[tuple[str, str | bytes], ...]:
    """Return the gRPC metadata that identifies the acting user and the audit event to a node."""
    now = _current_asker.get()
    by = f"{now.by} from {now.address}" if now.by else user()
    return (BY, by.encode()), *([(ACT, now.act)] if now.act else [])


@contextmanager
def act(directory: Path, what: str, given: Mapping[str, object]) -> Iterator[None]:
    """Record in the audit log that the `with` block ran the command `what` with the arguments `given`.

    The log line is written when the block ends, and includes the error if the block failed. Nested blocks log
    the same event id. Nothing is logged unless `directory` is a cluster's directory or the root directory of
    `azimuth serve`.
    """
    now = _current_asker.get()
    with on_behalf(replace(now, act=now.act or secrets.token_hex(8))):
        refused = "interrupted"
        try:
            yield
            refused = ""
        except Exception as error:
            refused = without_secrets(" ".join(str(error).split()))
            raise
        finally:
            _write_audit_line(directory, what, given, refused)


def _write_audit_line(directory: Path, what: str, given: Mapping[str, object], refused: str) -> None:
    now = _current_asker.get()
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
    if any((directory / name).is_file() for name in AUDITED_DIRECTORY_FILES):
        file = LineFile(directory / AUDIT_NAME, AUDIT_BYTES_MAX)
        file.add(json.dumps({key: value for key, value in line.items() if value}))
        file.sync()
