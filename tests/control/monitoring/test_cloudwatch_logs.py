"""Forwarding to CloudWatch Logs, against a local server that returns the service's documented errors."""

import json
import threading
import time
from collections.abc import Callable, Collection, Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import cbor2
import pytest

from azimuth.cluster.control.monitoring.cloudwatch_logs import CloudWatchLogs
from azimuth.cluster.control.monitoring.log_forwarding import Checkpoint, Forwarder, LinesNotSent
from azimuth.cluster.errors import ConfigError

pytestmark = pytest.mark.nightly

HOUR_MS = 3_600_000
FIRST, SECOND = "demo/audit/0001-001", "demo/audit/0001-002"


class Service:
    """One log group. `refuse(operation, request)` may return an error code, which is sent instead."""

    def __init__(self) -> None:
        self.url = ""
        self.has_group = True
        self.streams: dict[str, list[dict[str, Any]]] = {}
        self.clock_offset_ms = 0
        self.refuse: Callable[[str, dict[str, Any]], str | None] = lambda operation, request: None

    def numbers(self, stream: str) -> list[int | None]:
        return [line.get("number") for line in self.streams.get(stream, [])]

    def now_ms(self) -> int:
        return int(time.time() * 1000) + self.clock_offset_ms

    def answer(self, operation: str, request: dict[str, Any]) -> dict[str, Any]:
        stream = request.get("logStreamName")
        if code := self.refuse(operation, request):
            return {"__type": code, "message": "refused", "expectedSequenceToken": "7"}
        if operation == "CreateLogGroup":
            self.has_group = True
        elif not self.has_group or (operation == "PutLogEvents" and stream not in self.streams):
            return {"__type": "ResourceNotFoundException"}
        elif operation == "CreateLogStream":
            self.streams[stream] = []
        else:
            times = [event["timestamp"] for event in request["logEvents"]]
            sizes = [len(event["message"]) + 26 for event in request["logEvents"]]
            if times != sorted(times) or max(sizes) > 256 << 10 or sum(sizes) > 1 << 20:
                return {"__type": "InvalidParameterException"}
            first = sum(at < self.now_ms() - 24 * HOUR_MS for at in times)
            end = sum(at <= self.now_ms() + 2 * HOUR_MS for at in times)
            self.streams[stream] += [json.loads(it["message"]) for it in request["logEvents"][first:end]]
            info = {"tooOldLogEventEndIndex": first} if first else {}
            info |= {"tooNewLogEventStartIndex": end} if end < len(times) else {}
            return {"rejectedLogEventsInfo": info} if info else {}
        return {}


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Iterator[Service]:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_MAX_ATTEMPTS"):
        monkeypatch.setenv(name, "1")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    fake = Service()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            is_cbor = "cbor" in self.headers["content-type"]
            request = (cbor2 if is_cbor else json).loads(self.rfile.read(int(self.headers["content-length"])))
            operation = self.path.split("/")[-1] if is_cbor else self.headers["x-amz-target"].split(".")[-1]
            answer = fake.answer(operation, request)
            data = cbor2.dumps(answer) if is_cbor else json.dumps(answer).encode()
            self.send_response_only(400 if "__type" in answer else 200)
            self.send_header("date", self.date_time_string(fake.now_ms() / 1000))
            self.send_header("content-length", str(len(data)))
            self.send_header("smithy-protocol", "rpc-v2-cbor")
            self.end_headers()
            self.wfile.write(data)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        fake.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield fake
        server.shutdown()


def line(number: int, node: str = "0001-001", **more: Any) -> dict[str, Any]:
    return {
        "log": "audit",
        "node": node,
        "timestamp": datetime.now(UTC).isoformat(),
        "number": number,
        **more,
    }


def logs(service: Service) -> CloudWatchLogs:
    return CloudWatchLogs("group", "demo", service.url)


def test_role_without_create_log_group_works_with_an_existing_group(service: Service) -> None:
    service.refuse = lambda operation, _: "AccessDeniedException" if operation == "CreateLogGroup" else None
    logs(service).send([line(1)])
    assert service.numbers(FIRST) == [1]
    service.has_group = False
    with pytest.raises(LinesNotSent, match="log group group does not exist, and cannot be created"):
        logs(service).send([line(2)])


def test_deleted_group_and_stream_are_created_again(service: Service) -> None:
    destination = logs(service)
    destination.send([line(1)])
    service.has_group, service.streams = False, {}
    destination.send([line(2)])
    assert service.numbers(FIRST) == [2]


def test_sequence_token_errors_of_older_servers_are_handled(service: Service) -> None:
    service.streams[FIRST] = []
    service.refuse = lambda _, request: (
        None if "sequenceToken" in request else "InvalidSequenceTokenException"
    )
    logs(service).send([line(1)])
    service.refuse = lambda *_: "DataAlreadyAcceptedException"
    logs(service).send([line(1)])
    assert service.numbers(FIRST) == [1]


def test_oversized_invalid_and_unordered_lines_do_not_block_the_others(service: Service) -> None:
    service.refuse = lambda _, request: "InvalidParameterException" if "poison" in str(request) else None
    early = line(0)
    logs(service).send([line(1, text="é" * 300_000), line(2, text="poison"), line(3), early])
    assert service.numbers(FIRST) == [0, 1, None, 3]
    assert [it.get("truncated") for it in service.streams[FIRST]] == [None, True, True, None]


@pytest.mark.parametrize("offset_hours", [-5, 5])
def test_lines_rejected_for_their_time_arrive_once(service: Service, offset_hours: int) -> None:
    service.clock_offset_ms = offset_hours * HOUR_MS
    logs(service).send([line(1, timestamp="2020-01-01T00:00:00Z"), line(2), line(3, timestamp="invalid")])
    assert sorted(service.numbers(FIRST)) == [1, 2, 3]


def test_invalid_group_name_is_refused_before_any_request(service: Service) -> None:
    with pytest.raises(ConfigError, match="group name"):
        CloudWatchLogs("a group", "demo", service.url)


class Reader:
    """A reader of the list `log`, with one position for each node."""

    def __init__(self, log: list[dict[str, Any]], checkpoint: Checkpoint) -> None:
        self._log, self._positions = log, checkpoint.positions.setdefault("audit", {})

    def read(self, paused: Collection[tuple[str, str]] = ()) -> list[dict[str, Any]]:
        unread = [it for it in self._log if it["number"] > int(self._positions.get(it["node"], 0))]
        found = [it for it in unread if ("audit", it["node"]) not in paused]
        self._positions.update({it["node"]: str(it["number"]) for it in found})
        return found


@pytest.mark.parametrize(
    "code",
    [
        "ThrottlingException",
        "ServiceUnavailableException",
        "AccessDeniedException",
        "UnrecognizedClientException",
        "InvalidParameterException",
    ],
)
def test_failing_stream_neither_blocks_nor_repeats_lines_across_runs(
    service: Service, tmp_path: Path, code: str
) -> None:
    log = [line(number, filler="x" * 200_000) for number in range(1, 7)] + [line(7, "0001-002")]

    def run() -> None:
        checkpoint = Checkpoint(tmp_path / "sent.json", "cloudwatch:group")
        Forwarder(Reader(log, checkpoint), logs(service).send, checkpoint).forward()

    # The first batch of the first stream is accepted, and its second one is not.
    service.refuse = lambda _, it: code if it["logStreamName"] == FIRST and service.numbers(FIRST) else None
    for number in (8, 10):
        with pytest.raises(LinesNotSent, match=code):
            run()
        log += [line(number), line(number + 1, "0001-002")]
    assert (service.numbers(FIRST), service.numbers(SECOND)) == ([1, 2, 3, 4], [7, 9])
    service.refuse = lambda *_: None
    run()
    run()
    assert (service.numbers(FIRST), service.numbers(SECOND)) == ([1, 2, 3, 4, 5, 6, 8, 10], [7, 9, 11])
