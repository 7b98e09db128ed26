"""A log that one engine has written is replayed by an engine with the other form of listpacks."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from azimuth.cluster.archive.commands.feed import replay_into
from azimuth.cluster.archive.layout import BaseHeader
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.system.valkey.binary import EMPTY_RDB
from tests.rdb.samples import saved, server_of
from tests.support.stock_engine import valkey_binary

pytestmark = pytest.mark.process


def test_base_and_logged_payloads_of_valkey_9_0_are_converted(tmp_path):
    with server_of("valkey90", tmp_path) as source:
        source.client.xadd("base", {"body": "x" * 16_378})
        data, payload, entries = saved(source), source.client.dump("base"), source.client.xrange("base")
    effects = encode_command([b"RESTORE", b"log", b"0", payload]) + encode_command([b"SET", b"last", b"1"])
    base = BaseHeader(100, 0, len(data), "", "Valkey 9.0.3")
    reader = SimpleNamespace(base=base, base_file=lambda: [data], effects=lambda: [effects])
    (empty := tmp_path / "empty.rdb").write_bytes(EMPTY_RDB)
    with loaded(Path(valkey_binary()), DataFile(empty), "the archive") as scratch:
        replay_into(scratch.client, reader, base.offset + len(effects), lambda size: None)
        assert scratch.client.xrange("base") == scratch.client.xrange("log") == entries
        assert sorted(scratch.client.keys()) == [b"base", b"last", b"log"]
    with loaded(Path(valkey_binary()), DataFile(source.directory / "dump.rdb"), "the base") as scratch:
        assert scratch.client.xrange("base") == entries
