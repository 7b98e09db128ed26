"""Random data of every type and encoding pass a snapshot, its verification and a restore, on real engines."""

from contextlib import closing

import hiredis
import pytest

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore import large_values, run
from azimuth.cluster.backups.commands.restore.shard_link import ask_raw
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import Offset
from tests.backups.fake_cluster import fake_launcher, use_as_cluster
from tests.backups.random_data import random_commands
from tests.backups.real_clusters import snapshot_json
from tests.backups.stock_server import connect
from tests.support.engine_driver import KINDS, digest_of, dumped, engines, feed_empty, pack, until_offset
from tests.support.seeds import seeds

pytestmark = pytest.mark.process

SEEDS = seeds(1, range(1, 8))
NEGATIVE_ZERO = [
    ("ZADD", "shrunk", 1, "x" * 100, "-0", "zero"), ("ZREM", "shrunk", "x" * 100),
    ("ZADD", "long member", 1, "x" * 100, "-0", "zero"),
    ("ZADD", "large", *(word for number in range(200) for word in (1, number)), "-0", "zero"),
]  # fmt: skip


def execute(client, commands):
    commands = list(commands)
    with client.client() as single:
        for begin in range(0, len(commands), 500):
            ask_raw(single, commands[begin : begin + 500])


def contents(client):
    """Return all keys with what a client can read of them. Scores are numbers, so -0 equals 0."""
    found = {}
    with client.client() as single:
        for key in client.keys("*"):
            kind, deadline = ask_raw(single, [("TYPE", key), ("PEXPIRETIME", key)])
            if kind == b"zset":
                value = client.zrange(key, 0, -1, withscores=True)
            elif kind == b"set":
                value = client.smembers(key)
            elif kind == b"hash":
                fields = sorted(client.hgetall(key).items())
                value = fields, client.hpexpiretime(key, *(field for field, _ in fields))
            elif kind == b"stream":
                groups = sorted(group["name"] for group in client.xinfo_groups(key))
                value = ask_raw(single, [("XRANGE", key, "-", "+")]), groups
            else:
                value = client.get(key) if kind == b"string" else client.lrange(key, 0, -1)
            found[key] = kind, deadline, value
    return found


async def snapshot_digests(kind, commands, directory):
    """Feed commands to an engine as a snapshot job does. Return its digest, that of a second engine that has
    loaded its dump, and the dump."""
    stream = b"".join(pack(*words) for words in commands)
    async with engines(kind, directory) as make:
        engine, recorder = await make()
        await feed_empty(engine, recorder)
        engine.feed(stream)
        await until_offset(engine, recorder, len(stream))
        before = await digest_of(engine, last=True)
        assert before[0] == len(stream)
        assert await dumped(engine, "one") == ""
        second, recorder = await make()
        await recorder.until_event("feed_requested", None)
        second.feed_full(Offset(len(stream)), "one")
        return before, await digest_of(second, last=True), DataFile(engine.snapshot_path("one"))


def effects_of(server, commands):
    """Return the commands that a server would send to a replica for `commands`."""
    server.client.config_set("aof-use-rdb-preamble", "no")
    server.client.config_set("appendonly", "yes")
    while server.client.info("persistence")["aof_rewrite_in_progress"]:
        pass
    server.client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    execute(server.client, commands)
    reader = hiredis.Reader()
    reader.feed(next(server.directory.glob("appendonlydir/*.incr.aof")).read_bytes())
    return list(iter(reader.gets, False))


@pytest.mark.parametrize("seed", SEEDS)
async def test_digest_of_a_snapshot_survives_saving_and_loading(seed, valkey, tmp_path):
    commands = effects_of(valkey(), random_commands(seed, keys=150, databases=16, expired=True))
    before, after, file = await snapshot_digests("valkey", commands, tmp_path)
    assert before == after
    with loaded(find_engine(None), file, "it") as scratch:
        assert scratch.digest() == before[1]


@pytest.mark.parametrize("kind", KINDS[1:])
async def test_negative_zero_changes_only_where_a_load_would_change_it(kind, tmp_path):
    before, after, file = await snapshot_digests(kind, [("SELECT", 0), *NEGATIVE_ZERO], tmp_path)
    assert before == after
    with loaded(find_engine(None), file, "it") as scratch:
        scores = [str(scratch.client.zscore(key, "zero")) for key in ("shrunk", "long member", "large")]
    assert scores == ["0.0", "-0.0", "-0.0"]


async def test_digest_still_differs_for_the_smallest_change_of_a_score(tmp_path):
    digests = set()
    for number, score in enumerate(("-0", "-5e-324")):
        (tmp_path / str(number)).mkdir()
        commands = [("SELECT", 0), ("ZADD", "set", score, "a", 1, "x" * 100), ("ZREM", "set", "x" * 100)]
        (_, digest), _, _ = await snapshot_digests("valkey", commands, tmp_path / str(number))
        digests.add(digest)
    assert len(digests) == 2


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("command_bytes_max", [1 << 20, 300], ids=["whole", "in parts"])
@pytest.mark.parametrize("expired", [False, True], ids=["", "expired"])
def test_import_by_key_accepts_any_value(seed, command_bytes_max, expired, valkey, tmp_path, monkeypatch):
    """The target has other limits for its compact encodings than the source."""
    source, cluster = valkey("source"), valkey("target")
    source.client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    execute(source.client, [*random_commands(seed, expired=expired), *NEGATIVE_ZERO])
    source.client.save()
    for kind in ("zset", "hash", "set"):
        cluster.client.config_set(f"{kind}-max-listpack-entries", 1000 * (seed % 2))
    use_as_cluster(cluster, monkeypatch)
    monkeypatch.setattr(large_values, "PART_BYTES", 4000)
    with run.Target(fake_launcher(tmp_path, tmp_path, command_bytes_max)) as target:
        sources = [run.file_source(source.directory / "dump.rdb")]
        run.fill(target, sources, run.Restored(), no_report)
    if not expired:
        assert contents(cluster.client) == contents(source.client)


@pytest.mark.e2e
@pytest.mark.parametrize("seed", seeds(1, range(1, 5)))
def test_cluster_with_random_data_is_saved_verified_and_restored(seed, make_cluster, tmp_path):
    encrypt = None if seed % 2 else f"file:{tmp_path / 'master.keys'}"
    cluster = make_cluster(plain=True, encrypt=encrypt)
    directory = cluster.launcher.directory
    with closing(connect(*cluster.address(cluster.primary()))) as client:
        if seed > 2:
            client.config_set("zset-max-listpack-entries", 1000 * (seed % 2))
        execute(client, [*random_commands(seed, keys=100), *NEGATIVE_ZERO])
        saved = contents(client)
        assert len(saved) > 80
        snapshot_json("create", "it", "--dir", directory)
        snapshot_json("verify", "it", "--dir", directory)
        client.flushall()
        snapshot_json("restore", "it", "--dir", directory, "--store", directory / "snapshots")
        assert contents(client) == saved
