"""Tests that the function libraries in an exported file are rewritten so that Redis can load them."""

from collections.abc import Callable

import pytest

from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.functions import make_portable
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.front.protocol.lua import library_for_engine
from azimuth.cluster.system.valkey.binary import find_engine
from tests.backups.stock_server import Valkey

pytestmark = pytest.mark.process

LIBRARIES = {
    "old": "redis.register_function('old', function() return redis.call('GET', 'server.name') end)",
    "new": "server.register_function('new', function() return 1 end) -- on the local server",
    "alias": "local server = server\nserver.register_function('alias', function() return 1 end)",
    "index": "server['register_function']('index', function() return 1 end)",
    "long": "redis.register_function('long', function() return server.call('INFO') end)"
    + "\n-- words" * 3000,
    "both": "local server = redis\nserver.register_function('both', function() return 1 end)",
    "hidden": "server.register_function('hidden', function(server) return server.n end)",
}


def test_functions_that_only_valkey_knows_are_rewritten(valkey: Callable[..., Valkey]) -> None:
    server = valkey()
    server.client.set("key", "x" * 100_000)
    server.client.save()
    dump = server.directory / "dump.rdb"
    before = dump.stat().st_ino
    assert make_portable(dump) == {} and dump.stat().st_ino == before
    written = {name: f"#!lua name={name}\n{code}".encode() for name, code in LIBRARIES.items()}
    for code in written.values():
        server.client.function_load(library_for_engine(code, cluster_enabled=True))
    server.client.save()
    assert make_portable(dump) == {"long": True, "new": True, "hidden": False, "alias": False, "index": False}
    for name in ("long", "new"):
        written[name] = written[name].replace(b"server.", b"redis.")
    assert written["long"] in dump.read_bytes() and dump.read_bytes()[-8:] != bytes(8), "with a checksum"
    with loaded(find_engine(None), DataFile(dump), dump.name) as scratch:
        assert scratch.functions() == written
        assert scratch.client.strlen("key") == 100_000
