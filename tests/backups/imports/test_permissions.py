"""Tests that an import's check of a user's permissions predicts what writing the data would do."""

import os
from contextlib import nullcontext

import pytest
import redis

from azimuth.cluster.access.acl import User
from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.imports.engine import empty_engine
from azimuth.cluster.backups.commands.imports.permissions import PermissionCheck
from azimuth.cluster.backups.commands.restore import run, shard_link
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.system.valkey.binary import find_engine
from tests.backups.fake_cluster import fake_launcher
from tests.backups.imports.sample_files import file_with_indexes
from tests.backups.stock_server import LIBRARY, connect
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.programs import run_azimuth

pytestmark = pytest.mark.process

PASSWORD = "a-password-of-some-length"
COMMAND_BYTES_MAX = 2000
CONTENTS = {
    "string": [("SET", "app:text", "x")],
    "expiring": [("SET", "app:soon", "x", "EX", 100_000)],
    "hash": [("HSET", "app:hash", "field", "x")],
    "large": [("RPUSH", "app:list", *(os.urandom(100) for _ in range(50)))],
    "foreign": [("SET", "{app:text}other", "x")],
    "database": [("SELECT", 3), ("SET", "app:elsewhere", "x")],
    "library": [("FUNCTION", "LOAD", LIBRARY)],
}


@pytest.mark.parametrize(
    ("access", "contents", "refusal"),
    [
        ("~* +@all -@admin", list(CONTENTS), ""),
        ("~app:* +@all -restore", ["string", "expiring"], ""),
        ("~app:* +@all -restore", ["string", "hash"], "the key 'app:hash'.*'restore' command"),
        ("~app:* +@all", ["string", "foreign"], "the key '{app:text}other'"),
        ("~* +@all -@write", ["string"], "the key 'app:text'"),
        ("%W~* +@all", ["expiring"], "the key 'app:soon'"),
        ("~app:* +@all", ["large"], "the key 'app:list'.*azimuth-restore-"),
        ("~* +@all -renamenx", ["large"], "the key 'app:list'.*'renamenx' command"),
        ("~* +@all -lrange", ["large"], "the key 'app:list'.*'lrange' command"),
        ("~* +@all -select", ["string"], ""),
        ("~* +@all -select", ["database"], "database 3 of dump.rdb"),
        ("~* +@all db=0", ["string", "database"], "database 3 of dump.rdb"),
        ("~* +@all -dbsize", ["string"], "'dbsize' command"),
        ("~* +@all -function|load", ["string"], ""),
        ("~* +@all -function|load", ["library"], "the function library 'mylib'"),
    ],
)
def test_check_refuses_exactly_what_the_server_would_refuse(
    valkey, tmp_path, monkeypatch, access, contents, refusal
):
    source, cluster, binary = valkey("source"), valkey("target"), find_engine(None)
    with source.client.client() as client:
        shard_link.ask_raw(client, [*(words for name in contents for words in CONTENTS[name]), ("SAVE",)])
    file = source.directory / "dump.rdb"
    cluster.client.execute_command("ACL", "SETUSER", "app", "on", "nopass", *access.split())
    options = {"unix_socket_path": str(cluster.door), "username": "app", "password": "any"}
    monkeypatch.setattr(
        shard_link, "_connect", lambda *args: connect(**options, db=args[3], single_connection_client=True)
    )
    with run.Target(fake_launcher(tmp_path, tmp_path, COMMAND_BYTES_MAX, plain=True)) as target:
        with (
            empty_engine(binary, ()) as engine,
            loaded(binary, DataFile(file), "it") as scratch,
            pytest.raises(ConfigError, match=f"user app may not import .*{refusal}")
            if refusal
            else nullcontext(),
        ):
            check = PermissionCheck(User("app", access), engine)
            check.check_libraries(scratch.functions())
            check.check_keys(target, scratch, "dump.rdb", no_report)
        with pytest.raises((AzimuthError, redis.ResponseError)) if refusal else nullcontext():
            run.fill(target, [run.file_source(file)], run.Restored(), no_report)


@pytest.mark.e2e
@pytest.mark.nightly
@needs_modules
def test_dry_run_and_import_agree_for_users_with_few_permissions(make_cluster, tmp_path):
    file = tmp_path / "dump.rdb"
    file.write_bytes(
        file_with_indexes(
            "FT.CREATE people PREFIX 2 app: person: SCHEMA name TAG",
            "FT.ALIASADD everyone people",
            "FT.DICTADD words one",
            "HSET app:1 name Ada",
            "JSON.SET app:2 $ {}",
        )
    )
    cluster = make_cluster(shards=2, tls=True, modules=(JSON, SEARCH))
    directory = cluster.launcher.directory

    def with_password(*words):
        return run_azimuth(directory, *words, "--password-file", "-", stdin=PASSWORD)

    assert with_password("user", "create", "app").returncode == 0
    command = ("snapshot", "import", str(file), "--user", "app")
    for access, refusal in (
        ("~* +@all -ft.create", "'ft.create' command"),
        ("~* +@all -ft.aliasupdate", "'ft.aliasupdate' command"),
        ("~* +@all -ft.dictadd", "'ft.dictadd' command"),
        ("~* +@all -ft._list", "'ft._list' command"),
        ("~app:* +@all", "~person:*"),
        ("~* +@all -@dangerous", "'restore' command"),
        ("~app:* %R~person:* +@all -@admin -info", ""),
    ):
        assert with_password("user", "update", "app", "--access", access).returncode == 0
        dry, real = with_password(*command, "--dry-run"), with_password(*command)
        if refusal:
            assert dry.returncode == real.returncode != 0 and dry.stderr == real.stderr, access
            assert refusal in " ".join(real.stderr.split()), access
        else:
            assert (dry.returncode, real.returncode) == (0, 0), dry.stderr + real.stderr
    authority = str(cluster.launcher.config.tls_in(directory) / "ca.crt")
    login = {"username": "app", "password": PASSWORD, "ssl": True, "ssl_ca_certs": authority}
    with redis.Redis(*cluster.address(cluster.primary()), **login, protocol=2) as client:
        assert client.execute_command("FT.SEARCH", "everyone", "*", "NOCONTENT") == [1, b"app:1"]
