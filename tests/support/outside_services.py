"""Stand-ins for a name server and for a KMS, each with latency, throttling and outages.

A test changes a stand-in's attributes while it runs.
"""

import json
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TYPE_A = b"\0\1"
ANSWER, SERVER_FAILURE, UNKNOWN_NAME = b"\x81\x80", b"\x81\x82", b"\x81\x83"


class NameServer:
    """A DNS server on UDP port 53 of `address`, which knows the IPv4 addresses in `names`."""

    def __init__(self, address: str, names: Mapping[str, str]) -> None:
        self.names = dict(names)
        self.latency_s = 0.0
        self.is_throttling = False  # answers SERVFAIL
        self.is_down = False  # does not answer
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.bind((address, 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            query, sender = self._socket.recvfrom(512)
            if not self.is_down:
                threading.Timer(self.latency_s, self._socket.sendto, (self._reply(query), sender)).start()

    def _reply(self, query: bytes) -> bytes:
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode().lower())
            at += 1 + length
        question, address = query[12 : at + 5], self.names.get(".".join(labels))
        flags = SERVER_FAILURE if self.is_throttling else ANSWER if address else UNKNOWN_NAME
        record = b""
        if flags == ANSWER and question[-4:-2] == TYPE_A:
            record = b"\xc0\x0c" + TYPE_A + b"\0\1" + bytes(4) + b"\0\4" + socket.inet_aton(address)
        return query[:2] + flags + b"\0\1\0" + bytes([bool(record)]) + bytes(4) + question + record


class Kms(ThreadingHTTPServer):
    """A KMS whose ciphertext is the plaintext."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _KmsHandler)
        self.latency_s = 0.0
        self.error: tuple[int, str] | None = None  # the HTTP status and the code of every answer
        self.is_down = False  # closes each connection without an answer
        self.requests = 0
        self.authorization = ""  # that header of the last request

    def throttle(self) -> None:
        self.error = 400, "ThrottlingException"

    @property
    def environment(self) -> dict[str, str]:
        """The variables that make boto3 use this server."""
        return {
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server_port}",
        }


class _KmsHandler(BaseHTTPRequestHandler):
    server: Kms

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests += 1
        self.server.authorization = self.headers.get("Authorization", "")
        time.sleep(self.server.latency_s)
        if self.server.is_down:
            return
        blob = request.get("Plaintext") or request["CiphertextBlob"]
        status, reply = 200, {"KeyId": "one", "Plaintext": blob, "CiphertextBlob": blob}
        if self.server.error is not None:
            status, code = self.server.error
            reply = {"__type": code, "message": "as the test has asked"}
        with suppress(ConnectionError):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def running_kms() -> Iterator[Kms]:
    with Kms() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
