"""Point-in-time restore with real nodes and engines, through the command line."""

import json
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest
import redis

from azimuth.cluster.archive.commands.times import parse_time, time_text
from azimuth.cluster.control.local.launcher import Launcher
from tests.e2e.copies import flushes
from tests.e2e.point_in_time import compact_log, pass_a_second, restored
from tests.support import modules
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e
MakeCluster = Callable[..., RunningCluster]
LIBRARY = (
    "#!lua name=lib\nredis.register_function('run', function(keys, args) return redis.call(args[1]) end)"
)


def test_flushall_is_undone_after_the_encrypted_cluster_is_gone(
    make_cluster: MakeCluster, short_path: Path
) -> None:
    store, key = short_path / "store", short_path / "master.keys"
    old = make_cluster(shards=2, archive_days=1, store=str(store), encrypt=f"file:{key}")
    with old.client() as client:
        client.function_load(LIBRARY)
        for number in range(50):
            client.set(f"secret{number}", number)
        # A late replay as a client's commands would let this key expire in between.
        client.set("counter", 5, px=1_000)
        client.pexpire("counter", 600_000)
        client.incr("counter")
        pass_a_second()
        pass_a_second()
        client.flushall()
    event = flushes(old, 2)[0]
    assert "FLUSHALL by user default at 127.0.0.1:" in event.message
    assert "log archive" in azimuth(old.launcher.directory, "keys", "rotate")
    key.write_text(key.read_text().splitlines()[-1])  # only the new master key is kept
    assert "the log archive is complete" in azimuth(old.launcher.directory, "down", "--wipe")
    assert not any(b"secret" in path.read_bytes() for path in store.rglob("*") if path.is_file())

    second_before = time_text(parse_time(event.at) // 1000 * 1000 - 1000)
    dry_run = ("snapshot", "restore", "--to-time", second_before, "--store", str(store), "--dry-run")
    moved = key.rename(short_path / "moved.keys")
    assert "name its master key with --encrypt" in run_azimuth(short_path / "new", *dry_run).stderr
    moved.rename(key)
    assert json.loads(azimuth(short_path / "new", *dry_run, "--json"))["kept"] == ["encryption"]
    with restored(short_path / "new", store, second_before, "--shards", "1") as new, new.client() as client:
        assert client.dbsize() == 51
        assert (int(client.get("secret7")), int(client.get("counter"))) == (7, 6)
        assert client.fcall("run", 1, "key", "DBSIZE") == 51


@pytest.mark.nightly
def test_plain_cluster_is_restored_from_a_bucket_with_databases_and_shifted_expiry(
    make_cluster: MakeCluster, short_path: Path, amazon: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import boto3

    monkeypatch.setenv("AWS_ENDPOINT_URL", amazon)
    boto3.client("s3").create_bucket(Bucket="archive-of-plain")
    store, old = "s3://archive-of-plain/prefix", make_cluster(plain=True)
    with redis.Redis(*old.addresses[0], db=3) as client:
        client.incr("early", 3)
        compact_log(old, client)  # after the base snapshot, the stream is in database 3
        azimuth(old.launcher.directory, "snapshot", "schedule", "--archive-days", "2", "--store", store)
        s3 = boto3.client("s3")
        wait_until(lambda: ".base" in str(s3.list_objects_v2(Bucket="archive-of-plain")), "archiving begins")
        pass_a_second()
        client.hset("hash", mapping={"short": 1, "long": 2})
        client.execute_command("HPEXPIRE", "hash", 600_000, "FIELDS", 1, "short")
        client.set("session", 1, px=600_000)
        expires_ms = client.pexpiretime("session")
        then = pass_a_second()
        client.delete("session")
    # The cluster keeps running, so the command waits for the archive.
    with restored(short_path / "new", store, then, "--shift-expiry") as new:
        shift_ms_max = time.time() * 1000 - parse_time(then)
        with redis.Redis(*new.addresses[0], db=3) as client:
            assert sorted(client.keys()) == [b"early", b"hash", b"session"]
            assert client.get("early") == b"3"
            shift_ms = client.pexpiretime("session") - expires_ms
            assert 50 < shift_ms < shift_ms_max
            short, long = client.execute_command("HPEXPIRETIME", "hash", "FIELDS", 2, "short", "long")
            assert (short > expires_ms + shift_ms / 2, long) == (True, -1)
    (archive,) = json.loads(azimuth(old.launcher.directory, "snapshot", "list", "--json"))["archives"]
    assert archive["from"] <= then <= archive["to"]
    objects = boto3.client("s3").list_objects_v2(Bucket="archive-of-plain")["Contents"]
    assert any(each["Key"].endswith(".part") for each in objects)


@pytest.mark.nightly
def test_restore_spans_an_added_shard_a_lost_zone_a_crash_and_a_removed_shard(
    make_cluster: MakeCluster, short_path: Path
) -> None:
    store = short_path / "store"
    old = make_cluster(shards=1, archive_days=1, store=str(store))
    directory, times = old.launcher.directory, {}

    def write(value: str) -> None:
        with RunningCluster(Launcher(directory)).client() as client:
            for number in range(100):
                old.try_until_acked(client, "SET", f"key{number}", value)

    azimuth(directory, "shard", "add")
    azimuth(directory, "slots", "move", "0-999", "--to", "0002")
    old.launcher = Launcher(directory)
    old.kill_az(old.az_of(old.primary()))
    write("two shards")
    old.launcher.kill(old.launcher.node_ids())
    pass_a_second()
    times["two shards"] = pass_a_second()
    old.again()
    write("one again")
    azimuth(directory, "slots", "move", "0-999", "--to", "0001")
    base = max(store.glob("archive.*/0002/*/*.base"))
    intact = base.read_bytes()
    base.write_bytes(bytes(len(intact)))
    assert "cannot replay it" in run_azimuth(directory, "shard", "remove", "0002").stderr
    base.write_bytes(intact)
    azimuth(directory, "shard", "remove", "0002")
    old.launcher = Launcher(directory)
    azimuth(directory, "down")
    times["one again"] = "latest"
    (archive,) = json.loads(azimuth(directory, "snapshot", "list", "--json"))["archives"]
    assert len(archive["ranges"]) == 1
    for shards, (value, then) in zip((2, 1), times.items(), strict=True):
        with (
            restored(short_path / str(shards), store, then) as new,
            new.client(decode_responses=True) as client,
        ):
            assert len(new.launcher.topology.shards) == shards
            assert {client.get(f"key{number}") for number in range(100)} == {value}


@pytest.mark.nightly
def test_a_broken_store_is_reported_blocks_no_write_and_is_caught_up_later(
    make_cluster: MakeCluster, short_path: Path
) -> None:
    store = short_path / "blocked" / "store"
    store.parent.touch()
    cluster = make_cluster(archive_days=1, store=str(store))
    directory = cluster.launcher.directory
    with cluster.client() as client:
        client.set("key", 1)
    wait_until(lambda: "cannot archive the log" in json.dumps(cluster.overview()), "status shows the failure")
    assert "azimuth_archive_lag_seconds" in azimuth(directory, "metrics")
    failed = run_azimuth(directory, "down", "--wipe")
    assert failed.returncode == 1 and "the log archive is incomplete" in failed.stderr
    with cluster.client() as client:
        assert client.incr("key") == 2
    failed = run_azimuth(directory, "down")
    assert (failed.returncode, cluster.launcher.running(), cluster.launcher.exists()) == (1, {}, True)
    assert "the log archive is incomplete" in failed.stderr
    failed = run_azimuth(directory, "down", "--wipe")
    assert (failed.returncode, cluster.launcher.running(), cluster.launcher.exists()) == (1, {}, True)
    assert "--wipe --force" in failed.stderr

    store.parent.unlink()
    store.parent.mkdir()
    cluster.again()
    azimuth(directory, "down")
    restore = ("snapshot", "restore", "--store", str(store), "--to-time")
    azimuth(short_path / "new", *restore, "latest", "--dry-run")
    (generation,) = store.glob("archive.*/0001/*")
    segment = min(generation.glob("*.log"))
    segment.write_bytes(segment.read_bytes()[:-1])
    damaged = run_azimuth(short_path / "new", *restore, "latest")
    assert damaged.returncode != 0
    assert "is damaged or truncated" in damaged.stderr
    assert not (short_path / "new").exists()


@pytest.mark.nightly
def test_every_way_to_flush_is_logged_with_its_user(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(plain=True)
    users = ("direct", "transaction", "script", "function", "follower")
    for user in (*users, "default"):
        azimuth(
            cluster.launcher.directory, "user", "create", user, "--no-password", "--access", "~* &* +@all"
        )
    azimuth(cluster.launcher.directory, "user", "create", "refused", "--no-password", "--access", "~* +@read")
    primary = cluster.primary()
    follower = next(node for node in cluster.launcher.node_ids() if node != primary)

    def connect(user: str) -> redis.Redis:
        return redis.Redis(
            *cluster.address(follower if user == "follower" else primary), username=user, password="x"
        )

    began = datetime.now(UTC)
    with connect("refused") as client, pytest.raises(redis.ResponseError):
        client.flushall()
    with connect("direct") as client:
        client.function_load(LIBRARY)
        client.flushall()
    with connect("transaction") as client:
        client.pipeline().set("key", 1).flushdb().execute()
    with connect("script") as client:
        for command in ("DBSIZE", "DBSIZE", "flushall"):  # the last call is on the native path
            client.eval("return redis.call(ARGV[1])", 0, command)
    with connect("function") as client:
        client.fcall("run", 0, "FLUSHDB")
    with connect("follower") as client:
        client.flushall(asynchronous=True)
    events = flushes(cluster, len(users))
    assert [event.message.split()[3] for event in events] == list(users)
    assert all(began <= datetime.fromisoformat(event.at) for event in events[1:])


@pytest.mark.nightly
@modules.needs_modules
def test_module_data_and_indexes_are_restored_from_the_base_and_the_log(
    make_cluster: MakeCluster, short_path: Path
) -> None:
    store = short_path / "store"
    old = make_cluster(plain=True, modules=modules.ALL)
    with redis.Redis(*old.addresses[0]) as client:
        client.execute_command("FT.CREATE", "index", "ON", "JSON", "SCHEMA", "$.n", "AS", "n", "NUMERIC")
        for number in range(3):
            client.execute_command("JSON.SET", f"base{number}", "$", json.dumps({"n": number}))
        compact_log(old, client)
        azimuth(old.launcher.directory, "snapshot", "schedule", "--archive-days", "1", "--store", str(store))
        pass_a_second()
        client.execute_command("JSON.NUMINCRBY", "base1", "$.n", 10)
        client.execute_command("BF.ADD", "filter", "member")
        then = pass_a_second()
        client.flushall()
    azimuth(old.launcher.directory, "down")
    assert any(store.rglob("*.part"))

    without = run_azimuth(short_path / "new", "snapshot", "restore", "--store", str(store), "--to-time", then)
    assert without.returncode != 0
    assert "--module" in without.stderr
    options = [word for path in modules.ALL for word in ("--module", path)]
    with restored(short_path / "new", store, then, *options) as new, redis.Redis(*new.addresses[0]) as client:
        assert client.execute_command("BF.EXISTS", "filter", "member")
        assert client.execute_command("JSON.GET", "base1", "$.n") == b"[11]"
        wait_until(
            lambda: b"base1" in repr(client.execute_command("FT.SEARCH", "index", "@n:[11 11]")).encode(),
            "the index finds the document",
        )


@pytest.mark.parametrize("force", [False, True])
def test_deletion_of_a_crashed_cluster_completes_its_archive_unless_forced(make_cluster, short_path, force):
    store = short_path / "store"
    cluster = make_cluster(shards=1, replicas=1, archive_days=1, store=str(store))
    with cluster.client() as client:
        client.set("key", "the last write")
    cluster.launcher.kill(cluster.launcher.node_ids())
    done = run_azimuth(cluster.launcher.directory, "down", "--wipe", *["--force"] * force)
    assert done.returncode == 0 and not cluster.launcher.exists(), done.stderr
    if force:
        assert "may lack the last writes" in done.stderr
    else:
        assert any(b"the last write" in path.read_bytes() for path in store.rglob("*.log"))
