"""Test log rotation, resuming reads from a position, and the lines of the audit log."""

import asyncio
import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.front.session.slow_log import SlowClients
from azimuth.cluster.runtime.logs.audit import ACT, BY, Audited, without_secrets
from azimuth.cluster.runtime.logs.events import AUDIT_NAME, REFUSED_NAME, History
from azimuth.cluster.runtime.logs.reader import engine_lines, read_files, slow_lines
from azimuth.cluster.runtime.logs.rotating_file import LineFile, old_of, read_after
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.process_setup import JsonLog
from tests.native.scripted_front import real_table

LABELS = {"node": "0001-001"}


def read_all(path: Path, after: str = "") -> tuple[list[bytes], str]:
    found: list[bytes] = []
    while True:
        data, after = read_after(path, after)
        found += data.splitlines()
        if not data:
            return found, after


def test_a_reader_misses_nothing_while_a_file_is_rotated(tmp_path: Path) -> None:
    path, after, read = tmp_path / "log.jsonl", "", []
    file = LineFile(path, 300)
    for number in range(200):
        file.add(f"line {number}")
        if number % 20 == 19:
            lines, after = read_all(path, after)
            read += lines
    assert read == [b"line %d" % number for number in range(200)]
    assert old_of(path).stat().st_size + path.stat().st_size < 700


def test_reading_resumes_after_copy_and_truncate_rotation(tmp_path: Path) -> None:
    path = tmp_path / "engine.log"
    path.write_text("one\ntwo\n", encoding="utf-8")
    lines, after = read_all(path)
    with open(path, "a", encoding="utf-8") as engine:
        engine.write("three\n")
        engine.flush()
        shutil.copyfile(path, old_of(path))
        os.truncate(path, 0)
        engine.write("four\ntorn")
    more, after = read_all(path, after)
    assert lines + more == [b"one", b"two", b"three", b"four"]
    assert read_all(path, after)[0] == []


def test_stale_position_returns_all_remaining_lines(tmp_path: Path) -> None:
    path = tmp_path / "log.jsonl"
    LineFile(path, 1000).add("x")
    assert read_all(path, "1:700")[0] == [b"x"]
    with pytest.raises(ValueError, match="invalid"):
        read_after(path, "../../etc/passwd")


def test_engine_lines_without_a_prefix_get_the_previous_timestamp() -> None:
    text = b"7:M 20 Dec 2026 16:49:08.615 * Ready\n7:M 20 Dec 2026 16:49:09.000 # === BUG\nstack:\n\n"
    ready, bug, stack = engine_lines(text)
    assert (ready["message"], ready["level"], ready["role"]) == ("Ready", "notice", "primary")
    assert bug["level"] == "warning"
    assert (stack["message"], stack["timestamp"]) == ("stack:", bug["timestamp"])


@pytest.mark.process
def test_slow_log_has_the_keys_of_commands_but_no_other_arguments() -> None:
    many = [b"MSET", *[b"k", b"secret"] * 15, b"... (10 more arguments)"]
    logged = [[b"SET", b"k\xff", b"secret"], [b"ping"], [b"ROLE"], many]
    entries = [[number, 1_700_000_000, 10_000, args] for number, args in enumerate(logged)]
    commands, table = SlowClients().attributed(b"slow", entries[::-1]), real_table()
    data, after = slow_lines(commands, table, 42, "", LABELS)
    lines = [json.loads(line) for line in data.splitlines()]
    assert [(line["command"], line["keys"]) for line in lines] == [
        ("SET ... (2 more arguments)", ["k\\xff"]),
        ("ping", []),
        ("MSET ... (40 more arguments)", ["k"] * 15),
    ]
    assert lines[0]["duration_us"] == 10_000 and b"secret" not in data
    assert slow_lines(commands, table, 42, after, LABELS) == (b"", after)
    assert slow_lines(commands, table, 43, after, LABELS)[0] == data, "a new engine restarts its ids"


@pytest.mark.parametrize(
    ("said", "kept"),
    [
        ("on >hunter2 ~* +@all", "on >… ~* +@all"),
        ("#" + "a" * 64, "#…"),
        ("redis://bob:hunter2@host:1/0", "redis://…@host:1/0"),
        ("x" * 500, "x" * 200 + "…"),
    ],
)
def test_secrets_are_masked(said: str, kept: str) -> None:
    assert without_secrets(said) == kept


class Service:
    """A fake Admin service."""

    async def Status(self, request: Any, context: Any) -> str:
        return "status"

    async def Access(self, request: Any, context: Any) -> admin_pb2.AccessReply:
        return admin_pb2.AccessReply(accepted=request.action != "user delete", reason="there is no such user")

    async def Transfer(self, request: Any, context: Any) -> None:
        raise RuntimeError("aborted")


class Context:
    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        return (BY, "älice\n{".encode()), (ACT, "a1"), ("other", "x")

    def details(self) -> str:
        return "not now"


def test_each_admin_request_is_audited_without_secrets(tmp_path: Path) -> None:
    history = History(tmp_path)
    log = JsonLog(history, node="0001-001")
    service = Audited(Service(), log, history, lambda context: {"address": "10.0.0.9:5"})
    fields = {"name": "bob", "rules": "~* >hunter2", "passwords": ["5e88489"]}

    async def administer() -> None:
        context = Context()
        assert await service.Status(None, context) == "status"
        await service.Access(admin_pb2.AccessRequest(), context)  # read-only
        for action in ("user create", "user create", "user delete"):
            request = admin_pb2.AccessRequest(action=action, fields=json.dumps(fields).encode())
            await service.Access(request, context)
        with pytest.raises(RuntimeError):
            await service.Transfer(admin_pb2.TransferRequest(to_node="0001-002"), context)

    asyncio.run(administer())
    text = (tmp_path / AUDIT_NAME).read_text(encoding="utf-8")
    created, deleted, moved = map(json.loads, text.strip().splitlines())
    assert "hunter2" not in text
    assert "5e88489" not in text
    assert created["with"] == {"action": "user create", "name": "bob", "rules": "~* >…"}
    assert (created["by"], created["act"], created["address"]) == ("älice\n{", "a1", "10.0.0.9:5")
    assert "refused" not in created
    assert deleted["refused"] == "there is no such user"
    assert (moved["what"], moved["with"], moved["refused"]) == (
        "Transfer",
        {"to_node": "0001-002"},
        "not now",
    )


def test_refusals_go_to_their_own_file_and_are_read_with_the_audit_log(tmp_path: Path) -> None:
    history = History(tmp_path)
    log = JsonLog(history)
    log.info("administered", what="Transfer")
    log.warning("login_refused", user="x\n{}")
    history.flush()
    assert (tmp_path / REFUSED_NAME).exists()
    data, _ = read_files(tmp_path, "audit", "", LABELS)
    assert [json.loads(line)["event"] for line in data.splitlines()] == ["administered", "login_refused"]
