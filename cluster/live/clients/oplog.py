"""The operation log: a client process writes each operation to disk before it sends it.

A file is a sequence of msgpack arrays:

| record | fields |
|---|---|
| begin: before sending | `[0, id, client, workload, command, key, argument, began_us, shard, final]` |
| subscription: behind a forwarder | `[2, id, subscribed_us, unsubscribed_us]`, as in `Op` |
| end: after the reply | `[1, id, result, reply, ended_us, by]`; result: "ok", "fail" or "doubt" |

Rules:
1. A record is one `write` system call, so it survives a crash of its process. It is not synced, because
   faults are never injected into the clients' machine.
2. Ids count from 0 in each file. An operation without an end record is in doubt, however its process ended.
3. Times are microseconds of CLOCK_MONOTONIC, which all processes of a machine share. The begin time is taken
   before the record is written and the end time after the reply is parsed, so the recorded interval contains
   the real one.
4. A failed write is final (`LogFailed`): the file may end in a partial record, so nothing may follow it. No
   operation may be sent either, because an unrecorded operation cannot be checked.
5. A log file is never reopened. A restarted client process gets a new file.

`by` is the "host:port" of the node that answered, or empty if the client does not know it.

Tuples, lists and bytes keep their types, so a checker gets exactly the values that the workload parsed.
"""

import os
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgpack

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.scenario.workloads.base import Request
from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.scenario.workloads.pipelines import PIPELINE
from azimuth.cluster.types import ShardId

BEGIN = 0
END = 1
SUBSCRIPTION = 2
TUPLE = 1  # msgpack extension: a tuple, packed as a list


class LogFailed(AzimuthError):
    """A record could not be written to the operation log. No further operation may be sent or logged."""


class LogDamaged(AzimuthError):
    """An operation log contains an invalid record. A truncated last record does not count as damage."""


def now_us() -> int:
    return time.monotonic_ns() // 1000


def _pack_tuple(value: object) -> object:
    if isinstance(value, tuple):
        return msgpack.ExtType(TUPLE, _pack(list(value)))
    raise TypeError(f"{value!r} cannot be stored in an operation log")


def _pack(value: object) -> bytes:
    packed: bytes = msgpack.packb(value, default=_pack_tuple, strict_types=True)
    return packed


def _unpack_tuple(code: int, data: bytes) -> object:
    if code != TUPLE:
        raise LogDamaged(f"no extension {code}")
    return tuple(msgpack.unpackb(data, ext_hook=_unpack_tuple))


class OpLog:
    """A thread-safe log file of one test client process's operations.

    The start and the result of each operation are logged. The consistency check reads the log after the run.
    """

    def __init__(self, path: Path) -> None:
        """Create the log file. Raises FileExistsError if `path` already exists."""
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._lock = threading.Lock()
        self._begun = 0
        self._totals = dict.fromkeys(Result, 0)
        self._failed = False

    def begin(self, client: int, workload: str, request: Request, *, final: bool) -> int:
        """Log the start of a client operation, and return the operation's id.

        `final` is true for the verification reads at the end of a run. Raises LogFailed if the log cannot be
        written. In that case the caller must not send the operation.
        """
        began_us = now_us()
        with self._lock:
            number = self._begun
            self._begun += 1
            asked = (client, workload, request.command, request.key, request.argument)
            self._write(_pack([BEGIN, number, *asked, began_us, request.shard, final]))
        return number

    def end(self, number: int, result: Result, reply: object, by: str = "") -> None:
        """Log the result and end time of the client operation with the id `number`.

        `by` is the address of the node that answered, if known. Also updates the operation counts by outcome.
        """
        record = _pack([END, number, result.value, reply, now_us(), by])
        with self._lock:
            self._write(record)
            self._totals[result] += 1

    def subscription(self, number: int, subscribed_us: int, unsubscribed_us: int | None) -> None:
        """Log the period in which the LISTEN operation with the id `number` had to receive every message."""
        with self._lock:
            self._write(_pack([SUBSCRIPTION, number, subscribed_us, unsubscribed_us]))

    def totals(self) -> Mapping[Result, int]:
        """Return the number of finished operations by outcome (succeeded, failed or unknown)."""
        with self._lock:
            return dict(self._totals)

    def close(self) -> None:
        with self._lock:
            self._failed = True
            os.close(self._file)

    def _write(self, record: bytes) -> None:
        if self._failed:
            raise LogFailed("the operation log has failed or is closed")
        self._failed = True
        try:
            written = os.write(self._file, record)
        except OSError as error:
            raise LogFailed(f"cannot write the operation log: {error.strerror}") from None
        if written != len(record):
            raise LogFailed(f"cannot write the operation log: {written} bytes of {len(record)}")
        self._failed = False


def read_log(paths: Sequence[Path]) -> tuple[list[Op], dict[int, ShardId]]:
    """Merge the operation logs of several client processes into one history for the consistency check.

    Returns (operations, shards). The operations are sorted by start time and renumbered from 0. `shards` maps
    each new number to the operation's shard. Client numbers are not changed.

    The logs may be read while clients still write to them. Raises LogDamaged if a log is invalid, and
    FileNotFoundError if a log is missing.
    """
    found: list[tuple[int, int, int, Op, ShardId]] = []
    for place, path in enumerate(paths):
        for number, (op, shard) in enumerate(_read_file(path)):
            found.append((op.began_us, place, number, op, shard))
    found.sort(key=lambda one: one[:3])
    history: list[Op] = []
    shards: dict[int, ShardId] = {}
    for number, (_, _, _, op, shard) in enumerate(found):
        op.number = number
        shards[number] = shard
        history.append(op)
    return history, shards


def answered_by(paths: Sequence[Path]) -> dict[int, str]:
    """Read the clients' operation logs, and return which node answered each operation.

    The result maps an operation's number to the node's "host:port". Operations are numbered by start time
    across all logs. An operation is omitted if its node is unknown.
    """
    found: list[tuple[int, int, int, str]] = []
    for place, path in enumerate(paths):
        answers = {record[1]: record[5] for record in _records(path) if record[0] == END and record[5]}
        for number, (op, _) in enumerate(_read_file(path)):
            found.append((op.began_us, place, number, answers.get(number, "")))
    found.sort(key=lambda one: one[:3])
    return {number: by for number, (_, _, _, by) in enumerate(found) if by}


def _read_file(path: Path) -> list[tuple[Op, ShardId]]:
    """Return the operations of one log file with their shards, ordered by id."""
    ops: list[tuple[Op, ShardId]] = []
    ended: set[int] = set()
    for record in _records(path):
        match record:
            case [0, int(number), client, workload, command, key, argument, int(began_us), str(shard), final]:
                if number != len(ops):
                    raise LogDamaged(f"{path}: operation {number} begins where {len(ops)} should")
                op = Op(number, client, workload, command, key, argument, began_us, final=final)
                ops.append((op, ShardId(shard)))
            case [1, int(number), str(result), reply, int(ended_us), str()] if number < len(ops):
                if number in ended:
                    raise LogDamaged(f"{path}: operation {number} ends twice")
                ended.add(number)
                _finish(ops[number][0], _result(path, result), reply, ended_us)
            case [2, int(number), int(since_us), int() | None as until_us] if number < len(ops):
                op = ops[number][0]
                op.subscribed_us, op.unsubscribed_us = since_us, until_us
            case _:
                raise LogDamaged(f"{path}: invalid record: {str(record)[:100]}")
    return ops


def _result(path: Path, word: str) -> Result:
    try:
        return Result(word)
    except ValueError:
        raise LogDamaged(f"{path}: invalid result: {word[:100]}") from None


def _finish(op: Op, result: Result, reply: object, ended_us: int) -> None:
    """Store a client operation's result, end time and reply in its history entry `op`.

    An operation with an unknown outcome gets no end time, because it may still take effect later. The reply
    is stored only if the operation succeeded or is a pipeline.
    """
    op.result = result
    if result is not Result.DOUBT:
        op.ended_us = ended_us
    if result is Result.OK or op.command == PIPELINE:
        op.reply = reply


def _records(path: Path) -> Iterator[Any]:
    with open(path, "rb") as file:
        unpacker = msgpack.Unpacker(file, ext_hook=_unpack_tuple, max_buffer_size=1 << 30)
        try:
            yield from unpacker  # stops at a truncated record
        except (ValueError, msgpack.exceptions.UnpackException, LogDamaged) as error:
            raise LogDamaged(f"{path}: {str(error) or type(error).__name__}") from None
