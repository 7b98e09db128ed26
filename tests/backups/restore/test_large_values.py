"""Values that no single command can carry are restored in parts. The cluster is a stock server."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import large_values, run
from tests.backups.fake_cluster import COMMAND_BYTES_MAX, fake_launcher, use_as_cluster
from tests.backups.stock_server import Valkey, fill_with_everything

pytestmark = pytest.mark.process


@pytest.fixture
def source(valkey: Callable[..., Valkey]) -> Valkey:
    """Return a server that holds large values of every type and has saved them."""
    server = valkey("source")
    fill_with_everything(server.client)
    client = server.client
    client.set("bytes", os.urandom(3000))
    client.hset("passing", mapping={f"field-{n}": os.urandom(20) for n in range(100)})
    client.execute_command("HEXPIRE", "passing", 1_000_000, "FIELDS", 1, "field-7")
    client.pexpire("passing", 60_000_000)
    for n in range(2, 300):
        client.xadd("stream", {"field": os.urandom(10)}, id=f"{n}-1")
    client.xreadgroup("group", "you", {"stream": ">"}, count=100)
    client.xdel("stream", "299-1")
    client.save()
    return server


def fill(server: Valkey, source: Valkey, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(large_values, "PART_BYTES", COMMAND_BYTES_MAX // 2)
    use_as_cluster(server, monkeypatch, loses_replies=True)
    launcher = fake_launcher(tmp_path, tmp_path / "elsewhere", COMMAND_BYTES_MAX)
    rdb = source.directory / "dump.rdb"
    in_parts, write_large = set(), run.Target.write_large
    monkeypatch.setattr(
        run.Target, "write_large", lambda *words: in_parts.add(words[2]) or write_large(*words)
    )
    with run.Target(launcher) as target:
        run.fill(target, [run.file_source(rdb)], run.Restored(), no_report)
    assert {b"bytes", b"list", b"set", b"hash", b"ranks", b"stream", b"passing"} <= in_parts


def test_values_too_large_for_one_command_are_restored_in_parts(
    source: Valkey,
    valkey: Callable[..., Valkey],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = valkey("target")
    fill(server, source, tmp_path, monkeypatch)
    ours, theirs = server.client, source.client
    assert ours.execute_command("DEBUG", "DIGEST") == theirs.execute_command("DEBUG", "DIGEST")
    for words in (
        ("PEXPIRETIME", "passing"),
        ("HPEXPIRETIME", "passing", "FIELDS", 2, "field-7", "field-8"),
        ("XINFO", "GROUPS", "stream"),
        ("XPENDING", "stream", "group"),
    ):
        assert ours.execute_command(*words) == theirs.execute_command(*words)
    assert ours.xinfo_stream("stream")["max-deleted-entry-id"] == b"299-1"


def test_a_large_key_of_another_client_stays_and_the_temporary_key_is_removed(
    source: Valkey, valkey: Callable[..., Valkey], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = valkey("target")
    monkeypatch.setattr(run.Target, "check_empty", lambda self: server.client.set("ranks", "acked"))
    with pytest.raises(run.RestoreFailed, match="key 'ranks' is there already"):
        fill(server, source, tmp_path, monkeypatch)
    assert server.client.get("ranks") == b"acked"
    assert server.client.keys("azimuth-restore-*") == []
