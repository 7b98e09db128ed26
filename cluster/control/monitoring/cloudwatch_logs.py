"""The CloudWatch Logs destination of `azimuth logs --to`, with one stream for each log of each node.

1. A stream or group is created only after the service reports it missing. So a role without
   `logs:CreateLogGroup` works with an existing group, and a deleted stream or group is created again.
2. A failure affects only its own stream. The lines that were not accepted are reported, so that a retry
   repeats no other line.
3. A line that the service rejects for its timestamp is sent again with the service's time. A line that is too
   large or invalid is shortened, so that it cannot block its stream.
"""

import json
import re
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Any, Final, NamedTuple

from azimuth.cluster.control.aws import NotSent, aws_client
from azimuth.cluster.control.monitoring.log_forwarding import LinesNotSent
from azimuth.cluster.control.monitoring.logs import Line, shortened
from azimuth.cluster.errors import ConfigError, one_line
from azimuth.cluster.system.aws_errors import is_transient

EVENTS_MAX, EVENTS_BYTES_MAX, EVENT_BYTES = 10_000, 1_000_000, 26  # the limits of one request
MESSAGE_BYTES_MAX: Final = (256 << 10) - EVENT_BYTES  # Amazon now allows 1 MB; compatible servers may not
AGE_MAX_MS: Final = 23 * 3_600_000  # a request may span one day, which is also the shortest retention
_GROUP_NAME: Final = re.compile(r"[.\-_/#A-Za-z0-9]{1,512}")
_NOT_FOUND, _EXISTS = "ResourceNotFoundException", "ResourceAlreadyExistsException"


class _Event(NamedTuple):
    timestamp_ms: int
    message: str  # ASCII, so characters are bytes
    line: Line
    is_replaced: bool = False  # the service has rejected the original message
    is_redated: bool = False  # the service has rejected the original timestamp


class _Refused(NotSent):
    """An error response of the service."""

    def __init__(self, message: str, response: dict[str, Any], *, is_transient: bool) -> None:
        super().__init__(message, is_transient=is_transient)
        self.code: str = response.get("Error", {}).get("Code", "")
        self.response = response


class _Unreachable(NotSent):
    """A failure without a response, for example of the connection. It affects all streams."""


class CloudWatchLogs:
    def __init__(self, group: str, cluster: str, endpoint_url: str | None) -> None:
        """Create the client. Raises ConfigError if `group` is not a valid name, or boto3 is not set up."""
        if not _GROUP_NAME.fullmatch(group):
            raise ConfigError(
                "--to cloudwatch:GROUP: a group name has up to 512 letters, digits and . - _ / #"
            )
        self._client = aws_client("logs", endpoint_url)
        self._group = group
        self._cluster = cluster

    def send(self, lines: Sequence[Line]) -> None:
        """Deliver `lines`. Raises LinesNotSent, with the lines that the service has not accepted."""
        streams: defaultdict[str, list[_Event]] = defaultdict(list)
        now_ms = time.time_ns() // 1_000_000
        for line in lines:
            stream = f"{self._cluster}/{line['log']}/{line.get('node', 'commands')}"
            streams[stream].append(_event(line, now_ms))
        unsent: list[Line] = []
        failure: NotSent | None = None
        for stream, events in streams.items():
            batches = deque(_batches(sorted(events, key=lambda event: event.timestamp_ms)))
            try:
                while batches and not isinstance(failure, _Unreachable):
                    remaining = self._send_batch(stream, batches[0])
                    batches.popleft()
                    batches.extendleft(reversed(remaining))
            except NotSent as error:
                failure = error
            unsent += (event.line for batch in batches for event in batch)
        if failure is not None:
            raise LinesNotSent(str(failure), unsent, is_transient=failure.is_transient)

    def _send_batch(self, stream: str, batch: list[_Event]) -> list[list[_Event]]:
        """Send one batch, and return the batches that must be sent in place of the events that the service
        has rejected. Raises NotSent if the service has accepted no event and no change of the batch helps."""
        try:
            response = self._put(stream, batch)
        except _Refused as error:
            if error.code == "DataAlreadyAcceptedException":
                return []
            if error.code != "InvalidParameterException" or batch[0].is_replaced:
                raise
            if len(batch) > 1:  # find the invalid event
                return [batch[: len(batch) // 2], batch[len(batch) // 2 :]]
            return [[batch[0]._replace(message=_placeholder(batch[0].line, str(error)), is_replaced=True)]]
        info = response.get("rejectedLogEventsInfo", {})
        first = max(info.get("tooOldLogEventEndIndex", 0), info.get("expiredLogEventEndIndex", 0))
        end = max(first, info.get("tooNewLogEventStartIndex", len(batch)))
        rejected = batch[:first] + batch[end:]
        if len(rejected) == len(batch) and batch[0].is_redated:
            raise NotSent(f"CloudWatch Logs rejects the timestamps of stream {stream}; check the clock")
        now_ms = _service_time_ms(response)
        return (
            [[event._replace(timestamp_ms=now_ms, is_redated=True) for event in rejected]] if rejected else []
        )

    def _put(self, stream: str, batch: list[_Event]) -> dict[str, Any]:
        """Call PutLogEvents, and create the stream if it is missing. Raises NotSent."""
        events = [{"timestamp": event.timestamp_ms, "message": event.message} for event in batch]
        request = {"logStreamName": stream, "logEvents": events}
        try:
            return self._call("put_log_events", **request)
        except _Refused as error:
            if error.code == _NOT_FOUND:
                self._create_stream(stream)
            elif error.code == "InvalidSequenceTokenException" and "expectedSequenceToken" in error.response:
                request["sequenceToken"] = error.response["expectedSequenceToken"]  # only older servers
            else:
                raise
        return self._call("put_log_events", **request)

    def _create_stream(self, stream: str) -> None:
        """Create `stream`, and the group too if it is missing. Raises NotSent."""
        if self._try("create_log_stream", (_EXISTS, _NOT_FOUND), logStreamName=stream) == _NOT_FOUND:
            try:
                self._try("create_log_group", (_EXISTS, "OperationAbortedException"))  # another process
            except _Refused as error:
                message = f"log group {self._group} does not exist, and cannot be created: {error}"
                raise _Refused(message, error.response, is_transient=error.is_transient) from None
            self._try("create_log_stream", (_EXISTS,), logStreamName=stream)

    def _try(self, operation: str, tolerated: Sequence[str], **request: object) -> str:
        """Call `operation`, and return "" or an error code in `tolerated`. Raises NotSent for other
        errors."""
        try:
            self._call(operation, **request)
        except _Refused as error:
            if error.code not in tolerated:
                raise
            return error.code
        return ""

    def _call(self, operation: str, **request: object) -> dict[str, Any]:
        """Call `operation` on the log group. boto3 retries throttled and failed requests. Raises NotSent."""
        from botocore.exceptions import BotoCoreError, ClientError

        url = self._client.meta.endpoint_url
        try:
            return dict(getattr(self._client, operation)(logGroupName=self._group, **request))
        except ClientError as error:
            message = f"{url}: {one_line(str(error))}"
            raise _Refused(message, error.response, is_transient=is_transient(error)) from None
        except BotoCoreError as error:
            raise _Unreachable(f"{url}: {one_line(str(error))}", is_transient=is_transient(error)) from None


def _event(line: Line, now_ms: int) -> _Event:
    """Convert `line` to an event that is dated within the last day and fits the size limit. The message keeps
    the original timestamp."""
    at_ms = now_ms
    with suppress(KeyError, TypeError, ValueError):
        at_ms = int(datetime.fromisoformat(line["timestamp"]).timestamp() * 1000)
    message = json.dumps(line)
    if len(message) > MESSAGE_BYTES_MAX:
        message = json.dumps(shortened(line))
    return _Event(min(max(at_ms, now_ms - AGE_MAX_MS), now_ms), message, line)


def _placeholder(line: Line, error: str) -> str:
    """Return the message that stands in for a line that the service has refused with `error`."""
    kept: Line = {name: line[name] for name in ("log", "node", "timestamp") if name in line}
    return json.dumps(shortened({**kept, "error": error}))


def _service_time_ms(response: dict[str, Any]) -> int:
    """Return the time in the Date header of `response`, or this machine's time if there is none."""
    with suppress(KeyError, ValueError):
        return int(
            parsedate_to_datetime(response["ResponseMetadata"]["HTTPHeaders"]["date"]).timestamp() * 1000
        )
    return time.time_ns() // 1_000_000


def _batches(events: list[_Event]) -> Iterator[list[_Event]]:
    """Split `events` into batches that fit the limits of one request."""
    batch: list[_Event] = []
    size = 0
    for event in events:
        added = len(event.message) + EVENT_BYTES
        if batch and (size + added > EVENTS_BYTES_MAX or len(batch) == EVENTS_MAX):
            yield batch
            batch, size = [], 0
        batch.append(event)
        size += added
    if batch:
        yield batch
