"""Destinations for `azimuth logs --to`: a rotating file, syslog, or CloudWatch Logs."""

import json
import logging
import os
import re
import time
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler, SysLogHandler
from pathlib import Path
from typing import Any, Final, Protocol

from azimuth.cluster.az.topology import PORT_MAX
from azimuth.cluster.control.aws import NotSent, as_not_sent, aws_client
from azimuth.cluster.control.monitoring.logs import Line
from azimuth.cluster.errors import ConfigError

FILES_KEPT: Final = 5
EVENTS_MAX, EVENTS_BYTES_MAX, EVENT_BYTES = 10_000, 1_000_000, 26  # CloudWatch's request limits
AGE_MAX_MS: Final = 23 * 3_600_000
SYSLOG_PORT: Final = 514
_LIKE_A_SERVICE: Final = re.compile(r"(syslog|cloudwatch)(:|$)|\w+://")  # never meant as a file name
_SYSLOG: Final = re.compile(r"syslog(?:://([^/:]+|\[[^]]+\])(?::(\d+))?)?")


class Destination(Protocol):
    def send(self, lines: Sequence[Line]) -> None:
        """Deliver `lines`. Raises NotSent on failure."""


def destination(text: str, *, cluster: str, file_mb: int, endpoint_url: str | None) -> Destination:
    """Return the destination that `text` names: PATH, syslog, syslog://HOST[:PORT] or cloudwatch:GROUP.
    Raises ConfigError."""
    if text.startswith("cloudwatch:") and text != "cloudwatch:":
        return _CloudWatchLogs(text.removeprefix("cloudwatch:"), cluster, endpoint_url)
    match = _SYSLOG.fullmatch(text)
    is_mistyped = int(match[2] or 0) > PORT_MAX if match else _LIKE_A_SERVICE.match(text)
    if is_mistyped:
        raise ConfigError(f"--to {text}: must be a path, syslog, syslog://HOST:PORT or cloudwatch:GROUP")
    try:
        if match is not None:
            address = (match[1].strip("[]"), int(match[2] or SYSLOG_PORT)) if match[1] else "/dev/log"
            return _Handler(_Syslog(address, SysLogHandler.LOG_DAEMON), text)
        return _Handler(_File(Path(text).expanduser(), file_mb << 20), text)
    except OSError as error:
        raise ConfigError(f"--to {text}: {(error.strerror or str(error)).lower()}") from None


class _Handler:
    """A destination that writes through a handler of Python's `logging` module."""

    def __init__(self, handler: logging.Handler, name: str) -> None:
        self._handler = handler
        self._name = name

    def send(self, lines: Sequence[Line]) -> None:
        try:
            for line in lines:
                self._handler.emit(logging.makeLogRecord({"msg": json.dumps(line), "levelname": "INFO"}))
        except OSError as error:
            raise NotSent(f"--to {self._name}: {(error.strerror or str(error)).lower()}") from None


class _File(RotatingFileHandler):
    def __init__(self, path: Path, bytes_max: int) -> None:
        super().__init__(path, maxBytes=bytes_max, backupCount=FILES_KEPT, encoding="utf-8")

    def _open(self) -> TextIOWrapper:
        """Open the file with mode 0600, because the log names the cluster's administrators."""
        return open(self.baseFilename, "a", encoding="utf-8", opener=_private)

    def handleError(self, record: logging.LogRecord) -> None:
        raise  # `logging` calls this method from an `except` block


class _Syslog(SysLogHandler):
    ident = "azimuth: "
    append_nul = False

    def handleError(self, record: logging.LogRecord) -> None:
        raise  # `logging` calls this method from an `except` block


def _private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CLOEXEC, 0o600)


class _CloudWatchLogs:
    """A CloudWatch Logs destination, with one stream for each log of each node."""

    def __init__(self, group: str, cluster: str, endpoint_url: str | None) -> None:
        self._client = aws_client("logs", endpoint_url)
        self._group = group
        self._cluster = cluster
        self._known: set[str] = set()

    def send(self, lines: Sequence[Line]) -> None:
        streams: defaultdict[str, list[Line]] = defaultdict(list)
        for line in lines:
            streams[f"{self._cluster}/{line['log']}/{line.get('node', 'commands')}"].append(line)
        for stream, own in streams.items():
            self._make(stream)
            now_ms = time.time_ns() // 1_000_000
            for batch in _batches([_event(line, now_ms) for line in own]):
                with as_not_sent(self._client):
                    self._client.put_log_events(
                        logGroupName=self._group, logStreamName=stream, logEvents=batch
                    )

    def _make(self, stream: str) -> None:
        if stream in self._known:
            return
        exists = self._client.exceptions.ResourceAlreadyExistsException
        for make, names in (
            (self._client.create_log_group, {"logGroupName": self._group}),
            (self._client.create_log_stream, {"logGroupName": self._group, "logStreamName": stream}),
        ):
            with as_not_sent(self._client):
                try:
                    make(**names)
                except exists:
                    pass
        self._known.add(stream)


def _event(line: Line, now_ms: int) -> dict[str, Any]:
    """Convert `line` to a CloudWatch log event, with its timestamp clamped to the last day.

    CloudWatch drops events that are too old or in the future, and a request may span at most a day. The
    message keeps the original timestamp.
    """
    at_ms = int(datetime.fromisoformat(line["timestamp"]).timestamp() * 1000)
    return {"timestamp": min(max(at_ms, now_ms - AGE_MAX_MS), now_ms), "message": json.dumps(line)}


def _batches(events: list[dict[str, Any]]) -> list[list[dict[str, Any]]]:
    """Split `events` into batches that fit CloudWatch's limits for one request."""
    batches: list[list[dict[str, Any]]] = []
    size = 0
    for event in events:
        size += len(event["message"]) + EVENT_BYTES  # the JSON is ASCII, so characters are bytes
        if not batches or size > EVENTS_BYTES_MAX or len(batches[-1]) == EVENTS_MAX:
            batches.append([])
            size = len(event["message"]) + EVENT_BYTES
        batches[-1].append(event)
    return batches
