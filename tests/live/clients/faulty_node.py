"""A fake node with scripted misbehaviour, and a handle on a worker process."""

import json
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

import hiredis
import pytest

from azimuth.cluster.live.clients.oplog import read_log
from azimuth.cluster.scenario.workloads.history import Op
from tests.support.waiting import DEADLINE_S, wait_until

# A fake node's response to a command: reply bytes, None to close the connection, or b"" to send nothing.
Behaviour = Callable[[list[bytes]], bytes | None]


class FakeNode:
    """A fake server that acts as a one-shard cluster and records all commands except those of the
    handshake."""

    def __init__(self, behaviour: Behaviour | None = None) -> None:
        self.behaviour: Behaviour = behaviour or (lambda command: b"+OK\r\n")
        self.seen: list[list[bytes]] = []
        self.members = [self]  # the shard's nodes in CLUSTER SLOTS, primary first
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._closing = False
        self._connections: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def address(self) -> tuple[str, int]:
        return ("127.0.0.1", self.port)

    def count(self, name: str) -> int:
        return sum(command[0] == name.encode() for command in self.seen)

    def _accept(self) -> None:
        while not self._closing:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self._connections.append(connection)
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        """Serve one connection. Commands that arrive together are answered together, so all are recorded even
        if the client disconnects after the first reply."""
        reader = hiredis.Reader()
        try:
            with connection:
                while data := connection.recv(65536):
                    reader.feed(data)
                    answers: list[bytes | None] = []
                    while None not in answers and (command := reader.gets()) is not False:
                        answers.append(self._answer(command))
                    connection.sendall(b"".join(filter(None, answers)))
                    if None in answers:
                        return
        except OSError:
            return

    def _answer(self, command: list[bytes]) -> bytes | None:
        match command[0].upper():
            case b"CLUSTER":
                rows = [b"*3\r\n$9\r\n127.0.0.1\r\n:%d\r\n$40\r\n%040d\r\n" % (n.port, n.port)
                        for n in self.members]  # fmt: skip
                return b"*1\r\n*%d\r\n:0\r\n:16383\r\n" % (2 + len(rows)) + b"".join(rows)
            case b"COMMAND":
                rows = [b"*6\r\n$%d\r\n%s\r\n:-2\r\n*1\r\n+write\r\n:1\r\n:1\r\n:1\r\n" % (len(n), n)
                        for n in (b"rpush", b"lrange", b"set", b"incr", b"incrby")]  # fmt: skip
                return b"*%d\r\n" % len(rows) + b"".join(rows)
            case b"HELLO" if command[1:2] == [b"3"]:
                return b"%1\r\n+proto\r\n:3\r\n"
            case b"INFO":
                return b"$0\r\n\r\n"
            case b"CLIENT" | b"HELLO":
                return b"+OK\r\n"
            case _:
                self.seen.append(command)
                return self.behaviour(command)

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        self._listener.shutdown(socket.SHUT_RDWR)  # wakes accept(), which close() alone does not
        self._listener.close()
        for connection in self._connections:
            try:
                connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass


def in_turn(*answers: bytes | None) -> Behaviour:
    """Return a behaviour that gives `answers` in order, one per command, and then repeats the last."""
    left = list(answers)
    return lambda command: left.pop(0) if len(left) > 1 else left[0]


def shorten_reply_timeout(monkeypatch: pytest.MonkeyPatch, node: FakeNode, word: bytes) -> list[float | None]:
    """Make a client time out quickly when it reads the reply to a command that contains `word`.

    The short timeout starts once `node` has recorded the command. Connecting and all other commands keep the
    client's own timeout, which can therefore be long enough for a busy machine. Returns a list that receives
    the client's own timeout for each such command.
    """
    senders: list[socket.socket] = []
    timeouts: list[float | None] = []
    sendall = socket.socket.sendall

    def send(sender: socket.socket, data: bytes) -> None:
        sendall(sender, data)
        if word in bytes(data):
            senders.append(sender)

    def with_short_timeout(receive: Callable[..., Any]) -> Callable[..., Any]:
        def call(receiver: socket.socket, *arguments: Any) -> Any:
            if receiver in senders:
                senders.remove(receiver)
                timeouts.append(receiver.gettimeout())
                wait_until(
                    lambda: sum(word in command for command in node.seen) >= len(timeouts),
                    "the node has recorded the command",
                )
                receiver.settimeout(0.01)
            return receive(receiver, *arguments)

        return call

    monkeypatch.setattr(socket.socket, "sendall", send)
    for name in ("recv", "recv_into"):
        monkeypatch.setattr(socket.socket, name, with_short_timeout(getattr(socket.socket, name)))
    return timeouts


def job(**changes: object) -> dict[str, Any]:
    return {
        "worker": 0,
        "via": "raw",
        "addresses": [["127.0.0.1", 1]],
        "shards": {"0001": [[0, 16383]]},
        "seed": 7,
        "clients": [{"client": 0, "kind": "register", "ops_per_second": 20, "keys": 2}],
        "log": "/nowhere/log",
        **changes,
    }


COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.live.clients.worker")


@dataclass
class Worker:
    """A worker process and the latest totals that it printed."""

    process: subprocess.Popen[bytes]
    log: Path
    totals: dict[str, int] = field(default_factory=lambda: {"acked": 0, "failed": 0, "in_doubt": 0})

    @classmethod
    def start(cls, task: dict[str, Any], stderr: IO[bytes] | None = None) -> Worker:
        process = subprocess.Popen(
            COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, start_new_session=True
        )
        worker = cls(process, Path(task["log"]))
        assert process.stdin is not None
        process.stdin.write(json.dumps(task).encode() + b"\n")
        process.stdin.flush()
        threading.Thread(target=worker._listen, daemon=True).start()
        return worker

    def _listen(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.totals = json.loads(line)

    def finish(self) -> int:
        assert self.process.stdin is not None
        self.process.stdin.close()
        return self.process.wait(timeout=DEADLINE_S)


def read_history(paths: Sequence[Path]) -> list[Op]:
    """Return the merged operations of all logs, in the checkers' format."""
    return read_log(paths)[0]
