"""Tests of restoring a multi-shard snapshot into a running cluster. A stock server stands in for the
cluster."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.backups.commands.catalog import fetched, no_report
from azimuth.cluster.backups.commands.restore import run
from azimuth.cluster.backups.commands.restore.new_cluster import Source
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.errors import SnapshotInvalid
from tests.backups.fake_cluster import fake_launcher, use_as_cluster
from tests.backups.sample_snapshots import make_set
from tests.backups.stock_server import Valkey, fill_with_everything

pytestmark = pytest.mark.process

AT_MS = 1 << 45
PASSING = ("soon", "set", "hash", "small")  # each engine dumps a large set or hash in another order


@pytest.mark.parametrize("free_bytes", [0, 1 << 40], ids=["one by one", "side by side"])
def test_restore_writes_all_keys_or_none(
    free_bytes: int,
    valkey: Callable[..., Valkey],
    store: DirectoryRepository,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server, digests = valkey("target"), []
    cluster = server.client

    def make_data(client: Any) -> None:
        fill_with_everything(client)
        client.execute_command("HPEXPIREAT", "hash", AT_MS, "FIELDS", 1, "field-7")
        for key in PASSING:
            client.pexpireat(key, AT_MS)
        digests.append(client.execute_command("DEBUG", "DIGEST"))

    def fill(*some: Source) -> None:
        with run.Target(fake_launcher(tmp_path, tmp_path / "elsewhere")) as target:
            run.fill(target, some, run.Restored(), no_report)

    pieces = make_set(store, "it", valkey("source"), tmp_path, 3, make_data).pieces
    sources = [
        Source("it", it.snapshot.size, partial(fetched, store, "it", it), it.snapshot) for it in pieces
    ]
    use_as_cluster(server, monkeypatch)
    monkeypatch.setattr(run, "memory_bytes", lambda: free_bytes)
    assert len(list(run.side_by_side(sources, free_bytes))) == (1 if free_bytes else 3)

    with pytest.raises(SnapshotInvalid, match="digest"):
        fill(*sources[:2], sources[2]._replace(manifest=replace(pieces[2].snapshot, digest="1" * 40)))
    assert cluster.dbsize() == 0

    use_as_cluster(server, monkeypatch, loses_replies=True)
    fill(*sources)
    assert [cluster.execute_command("DEBUG", "DIGEST")] == digests
    assert {cluster.pexpiretime(key) for key in PASSING} == {AT_MS}
