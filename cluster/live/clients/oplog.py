"""The operation log: a client process writes each operation to disk before it sends it.

A file holds msgpack arrays, one after the other:

| record | fields |
|---|---|
| begin: before sending | `[0, id, client, workload, command, key, argument, began_us, shard, final]` |
| end: all is understood | `[1, id, result, reply, ended_us, by]`; result: "ok", "fail" or "doubt" |

Rules:
1. A record is one `write` to the kernel, so it outlives its process. It isn't synced: the machine on which
   the clients run is not one of those that fail.
2. Ids count from 0 in each file. An operation without an end is in doubt, however its process ended.
3. Times are microseconds of CLOCK_MONOTONIC, which all processes of a machine share. The begin is taken
   before the record is written, the end after the reply was parsed: what is recorded is never shorter than
   what was.
4. A write that fails once is final (`LogFailed`): half a record may stand there, so nothing may follow it.
   Nothing may be sent either, for what isn't recorded cannot be judged.
5. A file is new. A client process that is started again has another one.

`by` is "host:port" of the node that answered, or empty where the client does not know.

Tuples come back as tuples, lists as lists, bytes as bytes: a checker gets what the workload understood.
"""

import os
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgpack

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.sim.workloads.base import Request
from azimuth.cluster.sim.workloads.history import Op, Result
from azimuth.cluster.sim.workloads.pipelines import PIPELINE
from azimuth.cluster.types import ShardId

BEGIN = 0
END = 1
TUPLE = 1  # msgpack extension: a tuple, packed as a list


class LogFailed(AzimuthError):
    """A record could not be written. Nothing more may be sent, nothing more may be written."""


class LogDamaged(AzimuthError):
    """What stands in a log is no record. A last record that was cut off is none of that."""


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
    """The log of one process. Its threads may all write."""

    def __init__(self, path: Path) -> None:
        """FileExistsError if there is a file already."""
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._lock = threading.Lock()
        self._begun = 0
        self._totals = dict.fromkeys(Result, 0)
        self._failed = False

    def begin(self, client: int, workload: str, request: Request, *, final: bool) -> int:
        """Record that an operation begins now. Returns its id. LogFailed: it must not be sent."""
        began_us = now_us()
        with self._lock:
            number = self._begun
            self._begun += 1
            asked = (client, workload, request.command, request.key, request.argument)
            self._write(_pack([BEGIN, number, *asked, began_us, request.shard, final]))
        return number

    def end(self, number: int, result: Result, reply: object, by: str = "") -> None:
        """Record how it ended, now. It counts in `totals` once the record is written."""
        record = _pack([END, number, result.value, reply, now_us(), by])
        with self._lock:
            self._write(record)
            self._totals[result] += 1

    def totals(self) -> Mapping[Result, int]:
        """How many operations ended how, so far."""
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
    """The operations of all logs, by the time they began, numbered from 0; and the shard of each number.

    Logs may still be written: what isn't there yet is read next time. LogDamaged if one holds nonsense,
    FileNotFoundError if one is missing. Clients of different logs are told apart only by their numbers.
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
    """The "host:port" that answered each operation, where known, by its number in `read_log`."""
    found: list[tuple[int, int, int, str]] = []
    for place, path in enumerate(paths):
        answers = {record[1]: record[5] for record in _records(path) if record[0] == END and record[5]}
        for number, (op, _) in enumerate(_read_file(path)):
            found.append((op.began_us, place, number, answers.get(number, "")))
    found.sort(key=lambda one: one[:3])
    return {number: by for number, (_, _, _, by) in enumerate(found) if by}


def _read_file(path: Path) -> list[tuple[Op, ShardId]]:
    """In the order of their ids."""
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
            case _:
                raise LogDamaged(f"{path}: no record: {str(record)[:100]}")
    return ops


def _result(path: Path, word: str) -> Result:
    try:
        return Result(word)
    except ValueError:
        raise LogDamaged(f"{path}: no result: {word[:100]}") from None


def _finish(op: Op, result: Result, reply: object, ended_us: int) -> None:
    """As in the simulator, an operation in doubt has no end time, and a pipeline keeps its replies."""
    op.result = result
    if result is not Result.DOUBT:
        op.ended_us = ended_us
    if result is Result.OK or op.command == PIPELINE:
        op.reply = reply


def _records(path: Path) -> Iterator[Any]:
    with open(path, "rb") as file:
        unpacker = msgpack.Unpacker(file, ext_hook=_unpack_tuple, max_buffer_size=1 << 30)
        try:
            yield from unpacker  # it stops at a record that was cut off
        except (ValueError, msgpack.exceptions.UnpackException, LogDamaged) as error:
            raise LogDamaged(f"{path}: {str(error) or type(error).__name__}") from None
