"""Tests that the operation log reads back what was written, even if the writer died or the file was
truncated."""

import os
import resource
import signal
import subprocess
import sys
import threading
from pathlib import Path

import msgpack
import pytest

from azimuth.cluster.live.clients.oplog import (
    LogDamaged,
    LogFailed,
    OpLog,
    answered_by,
    read_log,
)
from azimuth.cluster.scenario.workloads.base import Request
from azimuth.cluster.scenario.workloads.history import NEVER_US, Op, Result
from azimuth.cluster.types import ShardId
from tests.live.clients.faulty_node import read_history

SHARD = ShardId("0001")
OTHER_SHARD = ShardId("0002")


def request(value: str, shard: ShardId = SHARD) -> Request:
    return Request(shard, "SET", f"key of {value}", value, (("SET", f"key of {value}", value),))


def fields(op: Op) -> tuple[object, ...]:
    """Return all fields of `op` except its number."""
    return (op.client, op.workload, op.command, op.key, op.argument, op.began_us, op.ended_us, op.result,
            op.reply, op.final)  # fmt: skip


def write_some(path: Path) -> OpLog:
    """Log three operations, one acknowledged, one refused and one unfinished, and return the open log."""
    log = OpLog(path)
    first = log.begin(3, "register", request("a"), final=False)
    second = log.begin(4, "register", request("b", OTHER_SHARD), final=True)
    log.end(second, Result.FAIL, None)
    log.end(first, Result.OK, "old")
    log.begin(5, "register", request("c"), final=False)
    return log


def test_operations_are_read_back_as_written(tmp_path: Path) -> None:
    log = write_some(tmp_path / "log")
    history, shards = read_log([tmp_path / "log"])
    assert [op.number for op in history] == [0, 1, 2]
    assert [(op.client, op.workload, op.command, op.argument, op.final) for op in history] == [
        (3, "register", "SET", "a", False),
        (4, "register", "SET", "b", True),
        (5, "register", "SET", "c", False),
    ]
    assert [(op.result, op.reply) for op in history] == [
        (Result.OK, "old"),
        (Result.FAIL, None),
        (Result.DOUBT, None),
    ]
    assert history[0].began_us <= history[1].began_us <= history[1].ended_us <= history[0].ended_us
    assert history[0].ended_us <= history[2].began_us
    assert shards == {0: SHARD, 1: OTHER_SHARD, 2: SHARD}
    assert log.totals() == {Result.OK: 1, Result.FAIL: 1, Result.DOUBT: 0}


@pytest.mark.parametrize("result", [Result.FAIL, Result.DOUBT])
def test_pipeline_keeps_its_replies_whatever_its_result(tmp_path: Path, result: Result) -> None:
    log = OpLog(tmp_path / "log")
    pipeline = Request(SHARD, "PIPELINE", "k", (("RPUSH", "a"),), (("RPUSH", "k", "a"),))
    log.end(log.begin(0, "pipeline", pipeline, final=False), result, ["-TRYAGAIN"])
    assert [op.reply for op in read_history([tmp_path / "log"])] == [["-TRYAGAIN"]]


def test_operation_in_doubt_has_no_end_time(tmp_path: Path) -> None:
    log = OpLog(tmp_path / "log")
    log.end(log.begin(0, "set", request("a"), final=False), Result.DOUBT, None)
    log.begin(0, "set", request("b"), final=False)
    for op in read_history([tmp_path / "log"]):
        assert (op.result, op.ended_us, op.reply) == (Result.DOUBT, NEVER_US, None)


@pytest.mark.parametrize(
    "reply",
    [
        None,
        7,
        "text",
        b"bytes",
        ["a", "b"],
        (["a"], 2, ("x", None)),
        [1, [b"x", [2.5]]],
        (),
        [True],
        -(1 << 62),
    ],
)
def test_values_keep_their_types(tmp_path: Path, reply: object) -> None:
    log = OpLog(tmp_path / "log")
    argument = (("RPUSH", "k", "v"), ("LRANGE", "k", None))
    asked = Request(SHARD, "TXN", "k", argument, ())
    log.end(log.begin(0, "transaction", asked, final=False), Result.OK, reply)
    (op,) = read_history([tmp_path / "log"])
    assert op.argument == argument
    assert repr(op.reply) == repr(reply)


def test_log_truncated_at_any_byte_is_readable(tmp_path: Path) -> None:
    """All complete records are read. An operation whose end record is truncated is in doubt."""
    write_some(tmp_path / "log").close()
    whole = (tmp_path / "log").read_bytes()
    ends = [0]
    unpacker = msgpack.Unpacker()
    unpacker.feed(whole)
    while ends[-1] < len(whole):
        unpacker.skip()
        ends.append(unpacker.tell())
    assert len(ends) == 6
    wanted = {  # by the number of whole records: begin a, begin b, end b, end a, begin c
        0: [],
        1: [Result.DOUBT],
        2: [Result.DOUBT, Result.DOUBT],
        3: [Result.DOUBT, Result.FAIL],
        4: [Result.OK, Result.FAIL],
        5: [Result.OK, Result.FAIL, Result.DOUBT],
    }
    for size in range(len(whole) + 1):
        cut = tmp_path / f"cut-{size}"
        cut.write_bytes(whole[:size])
        records = sum(end <= size for end in ends) - 1
        assert [op.result for op in read_history([cut])] == wanted[records], size


def test_a_log_can_be_read_while_it_is_written(tmp_path: Path) -> None:
    log = OpLog(tmp_path / "log")
    assert read_history([tmp_path / "log"]) == []
    number = log.begin(0, "set", request("a"), final=False)
    assert [op.result for op in read_history([tmp_path / "log"])] == [Result.DOUBT]
    log.end(number, Result.OK, 1)
    assert [op.result for op in read_history([tmp_path / "log"])] == [Result.OK]


def test_operations_of_several_logs_are_sorted_by_start_time(tmp_path: Path) -> None:
    logs = [OpLog(tmp_path / name) for name in ("one", "two")]
    for turn in range(6):
        log, shard = (logs[0], SHARD) if turn % 3 else (logs[1], OTHER_SHARD)
        number = log.begin(turn, "set", request(f"v{turn}", shard), final=False)
        log.end(number, Result.OK, 1)
    paths = [tmp_path / "one", tmp_path / "two"]
    history, shards = read_log(paths)
    assert [op.argument for op in history] == [f"v{turn}" for turn in range(6)]
    assert [op.number for op in history] == list(range(6))
    assert [shards[op.number] for op in history] == [OTHER_SHARD, SHARD, SHARD] * 2
    swapped = read_history(paths[::-1])
    assert [fields(op) for op in swapped] == [fields(op) for op in history]


def test_the_answering_node_is_known_where_it_was_logged(tmp_path: Path) -> None:
    logs = [OpLog(tmp_path / name) for name in ("one", "two")]
    for turn, by in enumerate(("a:1", "", "b:2")):
        log = logs[turn % 2]
        log.end(log.begin(0, "set", request(f"v{turn}"), final=False), Result.OK, 1, by)
    logs[0].begin(0, "set", request("no end"), final=False)
    assert answered_by([tmp_path / "one", tmp_path / "two"]) == {0: "a:1", 2: "b:2"}


def test_threads_can_write_concurrently(tmp_path: Path) -> None:
    log = OpLog(tmp_path / "log")

    def work(client: int) -> None:
        for turn in range(200):
            number = log.begin(client, "set", request(f"{client}-{turn}"), final=False)
            log.end(number, Result.OK, [client, turn])

    threads = [threading.Thread(target=work, args=(client,)) for client in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    history = read_history([tmp_path / "log"])
    assert len(history) == 800
    assert all(op.result is Result.OK and f"{op.client}-{op.reply[1]}" == op.argument for op in history)  # type: ignore[index]


def test_existing_log_is_not_overwritten(tmp_path: Path) -> None:
    write_some(tmp_path / "log").close()
    with pytest.raises(FileExistsError):
        OpLog(tmp_path / "log")
    assert len(read_history([tmp_path / "log"])) == 3


def test_missing_log_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        read_history([tmp_path / "none"])


BEGINS = msgpack.packb([0, 0, 1, "set", "SADD", "k", "v", 10, "0001", False])


@pytest.mark.parametrize(
    "data",
    [
        b"\xc1",
        b"\x07",
        b"\x93\x01\x02\x03",
        msgpack.packb([1, 0, "ok", None, 10, ""]),  # an end without a begin
        msgpack.packb([0, 1, 1, "set", "SADD", "k", "v", 10, "0001", False]),  # skips id 0
        BEGINS + BEGINS,
        BEGINS + msgpack.packb([1, 0, "ok", 1, 20, ""]) * 2,
        BEGINS + msgpack.packb([1, 0, "perhaps", 1, 20, ""]),
        BEGINS + msgpack.packb([1, 0, "ok", msgpack.ExtType(9, b""), 20, ""]),
        BEGINS + msgpack.packb([2, 0, "ok", None, 20, ""]),
        BEGINS + msgpack.packb([1, 0, "ok", None, 20]),
    ],
)
def test_damaged_log_raises_with_the_file_name(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "log").write_bytes(data)
    with pytest.raises(LogDamaged, match="/log: "):
        read_history([tmp_path / "log"])


def test_nothing_is_logged_after_a_failed_write(tmp_path: Path) -> None:
    """A file size limit causes a partial write of one record."""
    log = OpLog(tmp_path / "log")
    old = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    number = log.begin(0, "set", request("first"), final=False)
    size = (tmp_path / "log").stat().st_size
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (size + 5, old[1]))
        with pytest.raises(LogFailed, match="5 bytes of"):
            log.begin(0, "set", request("second"), final=False)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, old)
        signal.signal(signal.SIGXFSZ, handler)
    with pytest.raises(LogFailed):
        log.end(number, Result.OK, 1)
    with pytest.raises(LogFailed):
        log.begin(0, "set", request("third"), final=False)
    assert [op.result for op in read_history([tmp_path / "log"])] == [Result.DOUBT]
    assert log.totals()[Result.OK] == 0


@pytest.mark.process
def test_a_log_survives_the_kill_of_its_writer(tmp_path: Path) -> None:
    """Each record has reached the kernel when the call returns; the process buffers nothing."""
    script = (
        "import os, signal, sys\n"
        "from pathlib import Path\n"
        "from azimuth.cluster.live.clients.oplog import OpLog\n"
        "from azimuth.cluster.scenario.workloads.history import Result\n"
        "from azimuth.cluster.scenario.workloads.kinds import Request\n"
        "log = OpLog(Path(sys.argv[1]))\n"
        "for turn in range(3):\n"
        "    number = log.begin(0, 'set', Request('0001', 'SADD', 'k', str(turn), ()), final=False)\n"
        "    if turn < 2: log.end(number, Result.OK, 1)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    done = subprocess.run([sys.executable, "-c", script, str(tmp_path / "log")], check=False, env=os.environ)
    assert done.returncode == -signal.SIGKILL
    results = [op.result for op in read_history([tmp_path / "log"])]
    assert results == [Result.OK, Result.OK, Result.DOUBT]
