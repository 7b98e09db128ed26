"""Reads keys and values through the console's data browser."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from azimuth.cluster.service.console.database import Database, Login
from azimuth.cluster.service.console.key_browser import KeyIds, read_value, scan


def fake_launcher(tls: Path | None = None) -> Any:
    config = SimpleNamespace(tls=tls, tls_in=lambda directory: tls)
    return SimpleNamespace(config=config, directory=Path(), topology=SimpleNamespace(find=lambda node: None))


def database_at(port: int, login: Login | None = None, *, with_dead_shard: bool = False) -> Database:
    node = {"id": "0001-001", "az": "a", "role": "primary", "address": f"127.0.0.1:{port}"}
    shards = [{"id": "0001", "slots": ["0-16383"], "primary": node["id"], "nodes": [node]}]
    if with_dead_shard:
        shards.insert(0, {"id": "0000", "slots": [], "primary": None, "nodes": []})
    return Database(fake_launcher(), {"plain": True, "isolated": [], "shards": shards}, login)


def all_keys(database: Database, pattern: str = "", ids: KeyIds | None = None, number: int = 0) -> list[Any]:
    keys, cursor = [], ""
    while cursor is not None:
        page = scan(database, ids or KeyIds(), number, pattern, "", cursor)
        assert page["problems"] == [] and len(page["keys"]) < 400
        keys, cursor = keys + page["keys"], page["cursor"]
    return keys


def all_pages(database: Database, key: bytes) -> list[list[list[str]]]:
    pages, cursor = [], ""
    while cursor is not None:
        page = read_value(database, 0, key, cursor)
        pages.append([[cell["text"] for cell in row] for row in page["rows"]])
        cursor = page["cursor"]
    return pages
