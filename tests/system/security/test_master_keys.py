"""Test key providers, and how a node handles a lost, wrong or rotated master key."""

import asyncio
import stat
import sys
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.errors import ConfigError, WalCorrupt
from azimuth.cluster.node.data_directory import startup
from azimuth.cluster.raft.messages import Entry, EntryKind, HardState
from azimuth.cluster.runtime.storage import data_directory
from azimuth.cluster.runtime.storage.data_directory import OpenedDataDirectory, open_data
from azimuth.cluster.system.security.master_keys import (
    FileProvider,
    KeyUnavailable,
    checked_provider,
    provider_of,
)
from azimuth.cluster.system.security.node_keys import NAME, open_keys
from azimuth.cluster.types import Index, Log, NodeId, NullLog, Term
from tests.support.key_commands import unauthenticated_command

KEY = bytes(range(32))
MARK = b"a marked value"


@pytest.fixture
def provider(tmp_path: Path) -> str:
    path = tmp_path / "master" / "one.keys"
    path.parent.mkdir()
    FileProvider(path).create()
    return f"file:{path}"


def opened(data: Path, provider: str = "", *, log: Log | None = None) -> OpenedDataDirectory:
    return open_data(
        data,
        cluster_id="c",
        node="0001-001",
        shard="0001",
        voters=3,
        segment_bytes=1 << 20,
        log=log or NullLog(),
        key_provider=provider,
    )


def closed(found: OpenedDataDirectory) -> None:
    found.wal.close()
    found.directory.close()


def filled(data: Path, provider: str = "") -> None:
    """Create a data directory with a vote and one log entry that contains MARK."""
    found = opened(data, provider)
    entry = Entry(Index(1), Term(3), EntryKind.EFFECTS, MARK)
    found.wal.writer.write([(HardState(Term(3), NodeId("0001-002")), [entry])])
    found.wal.writer.write_sync_marker()
    closed(found)
    (data / "recovering").unlink()


def shown(data: Path) -> list[str]:
    """Return the files under `data` that contain MARK unencrypted."""
    return [str(path) for path in data.rglob("*") if path.is_file() and MARK in path.read_bytes()]


def test_a_key_file_is_private_and_keeps_older_keys(tmp_path: Path) -> None:
    path = tmp_path / "a.keys"
    keys = FileProvider(path)
    keys.create()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    old = keys.wrap(KEY)
    keys.renew()
    new = keys.wrap(KEY)
    assert old.split(":")[1] != new.split(":")[1], "another master key"
    assert keys.unwrap(old) == keys.unwrap(new) == KEY


@pytest.mark.parametrize(
    "text, says",
    [
        ("", "has no key"),
        ("# nothing\r\n\r\n", "has no key"),
        ("c2hvcnQ=\n", "5 bytes instead of 32"),
        ("not base64!\n", "not base64"),
    ],
)
def test_invalid_key_file_gives_a_one_line_error(tmp_path: Path, text: str, says: str) -> None:
    path = tmp_path / "a.keys"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(KeyUnavailable, match=says) as raised:
        FileProvider(path).wrap(KEY)
    assert "\n" not in str(raised.value) and str(path) in str(raised.value)


def test_key_file_tolerates_changes_by_an_editor(tmp_path: Path) -> None:
    """The file gets a byte order mark, CRLF line endings and extra whitespace."""
    path = tmp_path / "a.keys"
    FileProvider(path).create()
    wrapped = FileProvider(path).wrap(KEY)
    text = path.read_text(encoding="utf-8")
    path.write_bytes(b"\xef\xbb\xbf" + text.replace("\n", "  \r\n\r\n").encode())
    assert FileProvider(path).unwrap(wrapped) == KEY


@pytest.mark.parametrize("text", ["", "file:", "nobody:x", "/etc/key", "kms: "])
def test_invalid_provider_name_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="not a key provider"):
        checked_provider(text)


SCRIPT = """
import base64, sys
line = sys.stdin.readline().strip()
if sys.argv[-1] == "broken": print("the vault is sealed", file=sys.stderr); sys.exit(3)
print(line[::-1])
"""


@pytest.mark.process
def test_command_provider_wraps_keys_and_reports_errors(tmp_path: Path) -> None:
    script = tmp_path / "wrap.py"
    script.write_text(SCRIPT, encoding="utf-8")
    keys = provider_of(f"command:{sys.executable} {script}")
    wrapped = keys.wrap(KEY)
    assert wrapped.startswith("command:")
    assert keys.unwrap(wrapped) == KEY
    script.write_text(SCRIPT.replace('== "broken"', '== "unwrap"'), encoding="utf-8")
    with pytest.raises(KeyUnavailable, match="unwrap failed: the vault is sealed"):
        keys.unwrap(wrapped)
    with pytest.raises(KeyUnavailable, match="no such file"):
        provider_of(f"command:{tmp_path}/nothing").wrap(KEY)


def test_kms_provider_wraps_keys_and_reports_errors(amazon: str, monkeypatch: pytest.MonkeyPatch) -> None:
    import boto3

    monkeypatch.setenv("AWS_ENDPOINT_URL", amazon)
    made: Any = boto3.client("kms").create_key()["KeyMetadata"]
    for name in (made["KeyId"], made["Arn"]):
        keys = provider_of(f"kms:{name}")
        wrapped = keys.wrap(KEY)
        assert KEY not in wrapped.encode()
        assert keys.unwrap(wrapped) == KEY
    with pytest.raises(KeyUnavailable, match=r"^KMS key alias/nobody: .*NotFound") as raised:
        provider_of("kms:alias/nobody").wrap(KEY)
    assert "\n" not in str(raised.value)


def test_lost_or_wrong_key_gives_a_one_line_error_and_changes_no_files(tmp_path: Path, provider: str) -> None:
    data = tmp_path / "data"
    filled(data, provider)
    assert shown(data) == []
    before = sorted(data.rglob("*"))
    other = tmp_path / "other.keys"
    FileProvider(other).create()
    master = Path(provider.removeprefix("file:"))
    kept = master.rename(tmp_path / "away")
    for asked, says in (
        (provider, "no such file"),
        (f"file:{other}", "has no key"),
        ("", "names no key provider"),
    ):
        with pytest.raises(ConfigError, match=says) as raised:
            opened(data, asked)
        assert "\n" not in str(raised.value)
        assert sorted(data.rglob("*")) == before
    kept.rename(master)
    own = (data / NAME).rename(tmp_path / NAME)
    with pytest.raises(ConfigError, match="is missing, and the data beside it are encrypted"):
        opened(data, provider)
    own.rename(data / NAME)
    found = opened(data, provider)
    assert found.wal.hard_state == HardState(Term(3), NodeId("0001-002"))
    assert not found.recovering
    closed(found)


def test_key_opens_at_every_stage_of_a_provider_change(tmp_path: Path, provider: str) -> None:
    other = tmp_path / "other.keys"
    FileProvider(other).create()
    first = open_keys(tmp_path, provider, needed=False)
    assert first is not None
    assert open_keys(tmp_path, f"file:{other}", needed=True) is not None, "cluster.toml was first"
    assert first.rewrap(f"file:{other}") == ""
    assert open_keys(tmp_path, provider, needed=True) is not None, "the node was first"
    Path(provider.removeprefix("file:")).unlink()
    last = open_keys(tmp_path, f"file:{other}", needed=True)
    assert last is not None and last._key == first._key
    assert "no such file" in first.rewrap(provider), "and it stays as it was"
    assert first.trouble() == ""


@pytest.mark.process
def test_node_that_missed_a_change_of_the_key_command_gets_its_own_key(tmp_path: Path) -> None:
    before = open_keys(tmp_path, unauthenticated_command(1), needed=False)
    assert open_keys(tmp_path, unauthenticated_command(2), needed=True)._key == before._key


@pytest.mark.process
def test_wrong_key_from_a_command_stops_the_start_and_changes_nothing(tmp_path: Path) -> None:
    data, program = tmp_path / "data", tmp_path / "key.sh"
    provider = f"command:sh {program}"

    def use_master_key(number: int) -> None:
        program.write_text(unauthenticated_command(number).removeprefix("command:"))

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}

    use_master_key(1)
    filled(data, provider)
    before = files()
    use_master_key(2)
    with pytest.raises(KeyUnavailable, match="does not open the log"):
        opened(data, provider)
    assert files() == before
    use_master_key(1)
    found = opened(data, provider)
    assert found.wal.entries(Index(1), Index(1), 1 << 20)[0].payload == MARK
    closed(found)


class RecordingLog(NullLog):
    def __init__(self) -> None:
        self.events: list[str] = []

    def error(self, event: str, **fields: object) -> None:
        self.events.append(event)

    def info(self, event: str, **fields: object) -> None:
        self.events.append(event)


def test_provider_loss_and_recovery_are_each_logged_once(tmp_path: Path, provider: str) -> None:
    keys = open_keys(tmp_path, provider, needed=False)
    assert keys is not None
    master, log = Path(provider.removeprefix("file:")), RecordingLog()

    async def until(event: str) -> None:
        async with asyncio.timeout(30):
            while event not in log.events:  # noqa: ASYNC110  # a log has no event to wait for
                await asyncio.sleep(0.001)

    async def story() -> None:
        watch = asyncio.create_task(keys.watch(log, 0.001))
        kept = master.rename(tmp_path / "away")
        await until("key_provider_lost")
        kept.rename(master)
        await until("key_provider_back")
        watch.cancel()

    asyncio.run(story())
    assert log.events == ["key_provider_lost", "key_provider_back"]


def test_unencrypted_node_is_encrypted_at_startup(tmp_path: Path, provider: str) -> None:
    data = tmp_path / "data"
    filled(data)
    assert shown(data)
    closed(opened(data))  # without a provider it opens as before
    found = opened(data, provider)
    assert found.wal.hard_state == HardState(Term(3), NodeId("0001-002"))
    assert found.wal.entries(Index(1), Index(1), 1 << 20)[0].payload == MARK
    assert not found.recovering
    closed(found)
    assert shown(data) == []


@pytest.mark.parametrize("call", ["os.rename", "shutil.rmtree", "startup.copy_log"])
@pytest.mark.parametrize("number", [1, 2])
def test_encryption_at_startup_survives_interruption(
    tmp_path: Path, provider: str, call: str, number: int
) -> None:
    """The start is interrupted before call number `number`. The next start must succeed from the files that
    are left."""
    data, calls = tmp_path / "data", 0
    filled(data)
    name = call.split(".")[1]
    target = (
        startup if call.startswith("startup") else getattr(data_directory, call.split(".", maxsplit=1)[0])
    )
    original = getattr(target, name)

    class Killed(BaseException): ...

    def counted(*words: Any, **options: Any) -> Any:
        nonlocal calls
        calls += 1
        if calls == number:
            raise Killed
        return original(*words, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(target, name, counted)
        try:
            closed(opened(data, provider))
        except Killed:
            pass
    found = opened(data, provider)
    assert found.wal.hard_state == HardState(Term(3), NodeId("0001-002"))
    assert found.wal.last_index == 1
    assert not found.recovering
    closed(found)
    assert shown(data) == []


def test_encrypted_node_does_not_keep_a_corrupt_unencrypted_log(tmp_path: Path, provider: str) -> None:
    data = tmp_path / "data"
    filled(data)
    segment = next((data / "wal").glob("*.wal"))
    raw = bytearray(segment.read_bytes())
    raw[raw.index(MARK)] ^= 1
    segment.write_bytes(raw)
    found = opened(data, provider)
    assert found.recovering
    closed(found)
    assert not (data / "wal.bad").exists()


def test_small_shard_refuses_a_corrupt_encrypted_log(tmp_path: Path, provider: str) -> None:
    data = tmp_path / "data"
    filled(data, provider)
    segment = next((data / "wal").glob("*.wal"))
    raw = bytearray(segment.read_bytes())
    raw[130] ^= 1
    segment.write_bytes(raw)
    with pytest.raises(WalCorrupt):
        open_data(
            data, cluster_id="c", node="0001-001", shard="0001", voters=1,
            segment_bytes=1 << 20, log=NullLog(), key_provider=provider,
        )  # fmt: skip
