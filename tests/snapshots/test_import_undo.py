"""An import that fails takes back what it wrote, and nothing that another client did. The cluster is a stock
server."""

import os
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import hiredis
import pytest

from azimuth.cluster.control.snapshots import restore
from azimuth.cluster.control.snapshots.shard_link import ShardSilent
from azimuth.cluster.errors import AzimuthError
from tests.snapshots.conftest import Valkey, fake_launcher
from tests.snapshots.test_large import Link

Commands = Sequence[Any]
VALUE_AT = {b"MSETNX": 2, b"SET": 2, b"RESTORE": 3}


def words_of(command: Any) -> list[Any]:
    reader = hiredis.Reader()
    reader.feed(command if isinstance(command, bytes) else hiredis.pack_command(command))
    return list(reader.gets())


@pytest.mark.parametrize("write", VALUE_AT)
@pytest.mark.parametrize(
    "why", ["'{k}77' is there already", "is gone", "disk is too full", "has another value", "is silent"]
)
def test_what_others_have_written_stays_and_nothing_else(
    why: str,
    write: bytes,
    valkey: Callable[..., Valkey],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    source, cluster = valkey("source"), valkey("target").client
    for number in range(200):
        if write == b"RESTORE":  # with such long members, each engine dumps a set in another order
            source.client.sadd(f"{{k}}{number}", *(letter * 100 for letter in "abcdefghijklmnop"))
        else:
            source.client.set(f"{{k}}{number}", number, px=60_000_000 if write == b"SET" else None)
    source.client.save()
    other = b"{k}77" if "already" in why else b"other"

    class Faulty(Link):
        def run(
            self, commands: Commands, doubtful: set[int] | None = None, *, raw: bool = False
        ) -> list[Any]:
            words = words_of(commands[0]) if commands else []
            if words[:1] != [write]:
                return super().run(commands, doubtful, raw=raw)
            if why == "has another value":
                self._times = 2  # the answer is not lost
                words[VALUE_AT[write]] = cluster.dump(other)
            replies = super().run([tuple(words), *commands[1:]], doubtful, raw=raw)
            if why == "is silent":
                raise ShardSilent(why)
            return replies

    def after_a_batch(*said: object) -> None:
        if target.scratch is None:  # it still loads
            return
        target.wait()
        if why == "is gone":
            os.kill(target.scratch.client.info()["process_id"], signal.SIGKILL)
        elif why == "disk is too full":
            monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=100 << 20))

    monkeypatch.setattr(
        "azimuth.cluster.control.snapshots.target.ShardLink", lambda *_, **__: Faulty(cluster)
    )
    monkeypatch.setattr("azimuth.cluster.control.snapshots.scratch.BATCH_KEYS", 50)
    monkeypatch.setattr(restore.Target, "check_empty", lambda self: cluster.set(other, "acked"))
    with (
        pytest.raises(AzimuthError, match=why),
        restore.Target(fake_launcher(tmp_path, tmp_path)) as target,
    ):
        restore.fill(
            target, [restore.file_source(source.directory / "dump.rdb")], restore.Restored(), after_a_batch
        )
    assert (cluster.keys("*"), cluster.get(other)) == ([other], b"acked")
