"""Snapshots that are made from a stock server instead of a cluster."""

import hashlib
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import google_crc32c

from azimuth.cluster.backups.commands.catalog import (
    Piece,
    SnapshotSet,
    new_attempt,
    no_report,
    publish,
    put_piece,
)
from azimuth.cluster.backups.commands.store import DirectoryRepository, SnapshotRepository
from azimuth.cluster.shard.routing.slots import even_slot_ranges, key_slot
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from tests.backups.stock_server import Valkey, fill_with_everything

CLUSTER_ID = "0123456789abcdef"
Fill = Callable[[Any], None]


def write_piece(server: Valkey, path: Path, shard: str, slots: tuple[str, ...]) -> Snapshot:
    """Save the server's data to `path` and return a manifest for it, as a node would."""
    digest = server.client.execute_command("DEBUG", "DIGEST").decode()
    server.client.save()
    shutil.move(server.directory / "dump.rdb", path)
    data = path.read_bytes()
    return Snapshot(
        cluster_id=CLUSTER_ID, shard=shard, slots=slots, index=7, term=1, offset=100, stream_crc32c=5,
        digest=digest, engine_version="Valkey 9.1.2", size=len(data),
        sha256=hashlib.sha256(data).hexdigest(),
            crc32c=google_crc32c.value(data), created_ms=1_700_000_000_000,
    )  # fmt: skip


def make_set(
    store: SnapshotRepository,
    name: str,
    server: Valkey,
    directory: Path,
    shards: int = 2,
    fill: Fill | None = None,
) -> SnapshotSet:
    """Create a snapshot with `shards` shards, each holding the keys of its slots."""
    (fill or fill_with_everything)(server.client)
    client, pieces, attempt = server.client, [], new_attempt()
    kept = {
        key: (client.dump(key), client.execute_command("PEXPIRETIME", key)) for key in list(client.keys("*"))
    }
    for number, span in enumerate(even_slot_ranges(shards), start=1):
        shard = f"{number:04}"
        client.flushall()
        for key, (payload, expire) in kept.items():
            if span.first <= key_slot(key) <= span.last:
                client.restore(key, max(expire, 0), payload, absttl=True)
        path = directory / f"{shard}.tmp.rdb"
        piece = Piece(f"{attempt}/{shard}.rdb", write_piece(server, path, shard, (str(span),)))
        put_piece(store, name, piece, path, no_report)
        path.unlink()
        pieces.append(piece)
    made = SnapshotSet(name, "demo", CLUSTER_ID, 1_700_000_000_000, tuple(pieces))
    publish(store, made)
    return made


def rewritten(store: DirectoryRepository, made: SnapshotSet, **changes: Any) -> None:
    """Replace a snapshot's manifest with a valid one that has `changes` applied."""
    store.delete(f"{made.name}/manifest.json")
    publish(store, replace(made, **changes))
