"""`azimuth undo` on real nodes."""

import json
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis
from click.testing import CliRunner

from azimuth.cli.changes.undo import undo as undo_command
from azimuth.cluster.changes.commands.undo_link import UndoLink
from azimuth.cluster.changes.commands.undo_writer import UndoWriter
from azimuth.cluster.shard.routing.slots import key_slot
from tests.e2e.point_in_time import pass_a_second
from tests.support import modules
from tests.support.programs import azimuth, azimuth_json, refusal, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e
MakeCluster = Callable[..., RunningCluster]
HOUR_MS = 3_600_000


def value_of(client: Any, key: str | bytes) -> Any:
    """Return all that a client can see of a key, apart from idle times."""
    match kind := client.type(key):
        case b"string":
            value = client.get(key)
        case b"list":
            value = client.lrange(key, 0, -1)
        case b"set":
            value = client.smembers(key)
        case b"zset":
            value = client.zrange(key, 0, -1, withscores=True)
        case b"hash":
            fields = client.hgetall(key)
            value = fields, client.hpexpiretime(key, *sorted(fields))
        case b"stream":
            groups = client.xinfo_groups(key)
            pending = [client.xpending(key, group["name"]) for group in groups]
            value = client.xrange(key), groups, pending
        case _:
            value = client.dump(key)
    return kind, value, client.pexpiretime(key)


def data_of(client: Any, pattern: str = "*") -> dict[bytes, Any]:
    return {key: value_of(client, key) for key in client.scan_iter(pattern, count=1000)}


def actions(result: dict[str, Any]) -> dict[str, str]:
    return {each["key"]: each["action"] for each in result["keys"]}


def add_stream(client: Any, key: str, size: int = 10) -> None:
    for number in range(1, 21):
        client.xadd(key, {"field": os.urandom(size)}, id=f"{number}-1")
    client.xgroup_create(key, "group", "0")
    client.xreadgroup("group", "worker", {key: ">"}, count=5)


def undo_here(cluster: RunningCluster, *words: str) -> tuple[int, dict[str, str]]:
    """Run the command in this process, so that a test can act between its steps."""
    arguments = [*words, "--json", "--dir", str(cluster.launcher.directory)]
    done = CliRunner().invoke(undo_command, arguments, catch_exceptions=False)
    return done.exit_code, actions(json.loads(done.stdout))


def once_before(monkeypatch: pytest.MonkeyPatch, owner: type, method: str, act: Callable[[], Any]) -> None:
    """Run `act` once, and let no call of `method` begin before it has ended."""
    original, pool = getattr(owner, method), ThreadPoolExecutor(1)
    first = [act]

    def patched(*arguments: Any) -> Any:
        pool.submit(lambda: first and first.pop()()).result()
        return original(*arguments)

    monkeypatch.setattr(owner, method, patched)


@pytest.mark.feature("operate/undo")
def test_every_type_is_undone_and_later_writes_stay(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2, archive_days=1)
    with cluster.client(decode_responses=False) as client:
        for name in ("string", "later", "deleted-later", "ttl", "renamed", "untouched", "got-ttl", "same"):
            client.set(f"k:{name}", name)
        client.set(b"k:\xff binary", b"\x00", px=HOUR_MS)
        client.rpush("k:list", *range(300))
        client.sadd("k:set", *(f"member{number}" for number in range(300)))
        client.zadd("k:zset", {"a": 1.5, "b": 2})
        for name in ("k:hash", "k:field-ttl", "k:field-got-ttl", "k:fields-got-ttl"):
            client.hset(name, mapping={"a": 1, "b": 2})
            client.hpexpire(name, HOUR_MS, "a")
        add_stream(client, "k:stream")
        add_stream(client, "k:acknowledged")
        client.set("other", "old")
        before = data_of(client, "k:*")
        client.set("k:short-lived", 1, px=4_000)
        client.hset("k:short-field", mapping={"a": 1, "b": 2})
        client.hpexpire("k:short-field", 4_000, "a")
        start = pass_a_second()
        client.delete("k:short-lived", "k:list", "k:stream", b"k:\xff binary")
        client.hset("k:short-field", "b", "bad")
        for name in ("k:string", "k:later", "k:deleted-later", "k:new", "k:hash", "other"):
            client.set(name, "bad")
        client.set("k:same", "same")
        client.pexpire("k:ttl", HOUR_MS)
        client.rename("k:renamed", "{k:renamed}2")
        client.spop("k:set", 10)
        client.zincrby("k:zset", 1, "a")
        client.hpexpire("k:field-ttl", 2 * HOUR_MS, "a")
        client.xack("k:acknowledged", "group", "1-1")
        client.pexpire("k:got-ttl", 3_000)
        client.hpexpire("k:field-got-ttl", 3_000, "b")
        client.hpexpire("k:fields-got-ttl", 3_000, "a", "b")
        end = pass_a_second()
        client.set("k:later", "good")
        client.unlink("k:deleted-later")
        wait_until(lambda: not client.exists("k:fields-got-ttl"), "the keys have expired")
        moved = [str(slot) for slot in map(key_slot, before) if slot < 8192]
        azimuth(cluster, "slots", "move", *moved, "--to", "0002")
        words, damaged = ("undo", "--from", start, "--until", end, "--keys", "k:*"), data_of(client)

        planned = actions(azimuth_json(cluster, *words, "--dry-run"))
        assert data_of(client) == damaged
        assert {key: action for key, action in planned.items() if action != "restore"} == {
            "k:later": "skip", "k:deleted-later": "skip", "k:new": "delete", "k:same": "unchanged",
            "k:short-lived": "expire",
        }  # fmt: skip
        done = run_azimuth(cluster, *words, "--json")
        assert (done.returncode, actions(json.loads(done.stdout))) == (1, planned)
        assert client.hgetall("k:short-field") == {b"b": b"2"}
        expected = before | {b"k:short-field": value_of(client, "k:short-field")}
        kept = {key: value for key, value in expected.items() if key != b"k:deleted-later"}
        assert data_of(client) == kept | {
            key: damaged[key] for key in (b"k:later", b"other", b"{k:renamed}2")
        }

        listed = [line.split()[:2] for line in run_azimuth(cluster, *words).stdout.splitlines()[:-1]]
        assert listed == [["skip", "k:deleted-later"], ["skip", "k:later"]]
        assert "k:later  (replaces a later write)" in azimuth(cluster, *words, "--replace")
        assert data_of(client, "k:*") == expected
        assert set(actions(azimuth_json(cluster, *words)).values()) == {"unchanged", "expire"}
    assert "must be after --from" in refusal(cluster, "undo", "--from", end, "--until", start, "--keys", "*")


def test_write_just_before_the_transaction_is_never_overwritten(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(archive_days=1)
    with cluster.client(decode_responses=False) as client:
        names = ["{a}same value", "{a}neighbour", "recreated", "before watch"]
        client.mset_nonatomic(dict.fromkeys(names, "old"))
        add_stream(client, "stream")
        start = pass_a_second()
        client.mset_nonatomic(dict.fromkeys(names, "bad"))
        client.delete("recreated")
        client.xadd("stream", {"field": "bad"})
        pass_a_second()

        def write_without_changing_values() -> None:
            client.set("{a}same value", "bad")
            client.set("recreated", 1)
            client.delete("recreated")
            client.xack("stream", "group", "1-1")  # WATCH does not notice this

        once_before(monkeypatch, UndoLink, "begin", lambda: client.set("before watch", "new"))
        once_before(monkeypatch, UndoLink, "commit", write_without_changing_values)
        code, done = undo_here(cluster, "--from", start, "--keys", "*")
        assert (code, done) == (1, dict.fromkeys([*names, "stream"], "skip") | {"{a}neighbour": "restore"})
        assert client.mget_nonatomic(names) == [b"bad", b"old", None, b"new"]
        assert (client.xlen("stream"), client.xpending("stream", "group")["pending"]) == (21, 4)


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["killed primary", "moved slots", "lost replies"])
def test_fault_after_the_watch_loses_neither_the_undo_nor_a_later_write(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    cluster, names = make_cluster(shards=2, archive_days=1), [f"k{number}" for number in range(40)]
    with cluster.client(decode_responses=False) as client:
        client.mset_nonatomic(dict.fromkeys(names, "old"))
        start = pass_a_second()
        client.flushall()
        end = pass_a_second()
        victim, commit = next(name for name in names if key_slot(name.encode()) < 8192), UndoLink.commit

        def act() -> None:
            if fault == "killed primary":
                cluster.launcher.kill([cluster.primary()])
            elif fault == "moved slots":
                azimuth(cluster, "slots", "move", "0-8191", "--to", "0002")
            cluster.try_until_acked(client, "SET", victim, "new")

        if fault == "lost replies":
            monkeypatch.setattr(UndoLink, "commit", lambda link, words: commit(link, words) and link.close())
        once_before(monkeypatch, UndoLink, "commit", act)
        code, done = undo_here(cluster, "--from", start, "--until", end, "--keys", "unused:*", "k*")
        assert (code, done) == (1, dict.fromkeys(names, "restore") | {victim: "skip"})
        assert [client.get(name) for name in names] == [b"new" if it == victim else b"old" for it in names]


@pytest.mark.nightly
@modules.needs_modules
def test_large_values_are_undone_by_two_commands_after_a_killed_one(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(archive_days=1, modules=(modules.JSON, modules.BLOOM))
    with cluster.client(decode_responses=False) as client:
        for number in range(3):
            part = [os.urandom(300_000) for _ in range(10)]
            client.append("k:string", b"".join(part))
            client.rpush("k:list", *part)
            client.hset("k:hash", mapping={f"{number}.{at}": it for at, it in enumerate(part)})
            client.execute_command("JSON.SET", "k:json", f"$.a{number}" if number else "$", "{}")
            client.execute_command(
                "JSON.SET", "k:json", f"$.b{number}", json.dumps(os.urandom(1_600_000).hex())
            )
        client.pexpire("k:list", HOUR_MS)
        client.hpexpire("k:hash", HOUR_MS, "1.1")
        add_stream(client, "k:stream", 450_000)
        client.execute_command("JSON.SET", "k:small-json", "$", '{"a":[0.1,2]}')
        client.execute_command("BF.ADD", "k:filter", "item")
        client.execute_command("CMS.INITBYDIM", "k:sketch", 100, 3)

        def data() -> dict[bytes, Any]:
            found = data_of(client)
            found |= {key: client.execute_command("JSON.GET", key) for key in found if b"json" in key}
            found[b"k:filter"] = client.execute_command("BF.EXISTS", "k:filter", "item")
            return found | {b"k:sketch": client.execute_command("CMS.QUERY", "k:sketch", "item")}

        before, start = data(), pass_a_second()
        client.delete("k:string", "k:list", "k:json", "k:small-json", "k:filter")
        client.hset("k:hash", "more", 1)
        client.xgroup_destroy("k:stream", "group")
        client.execute_command("CMS.INCRBY", "k:sketch", "item", 1)
        words = ("--from", start, "--until", pass_a_second(), "--keys", "k:*")

        def die(*arguments: Any) -> None:
            raise SystemExit(9)

        monkeypatch.setattr(UndoLink, "commit", die)
        monkeypatch.setattr(UndoWriter, "remove", lambda *arguments: None)
        killed = CliRunner().invoke(undo_command, [*words, "--dir", str(cluster.launcher.directory)])
        assert killed.exit_code == 9 and data_of(client, "*undo*")
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda _: azimuth(cluster, "undo", *words), range(2)))
        assert data() == before
        repeated = actions(azimuth_json(cluster, "undo", *words))
        assert repeated == dict.fromkeys(map(bytes.decode, before), "unchanged")


@pytest.mark.nightly
def test_databases_of_a_secured_plain_cluster_are_undone_from_a_bucket(
    make_cluster: MakeCluster, short_path: Path, amazon: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import boto3

    monkeypatch.setenv("AWS_ENDPOINT_URL", amazon)
    boto3.client("s3").create_bucket(Bucket="archive-of-undo")
    store, key_file = "s3://archive-of-undo/prefix", f"file:{short_path / 'master.keys'}"
    cluster, password = (
        make_cluster(plain=True, tls=True, archive_days=1, store=store, encrypt=key_file),
        "p" * 20,
    )
    following = "%R~* &* +psync +replconf +ping"
    writing = "~k* +@read +@write +@transaction +eval +select"
    users = {"app": "~* &* +@all", "undo": f"{following} {writing}", "reader": following}
    for user, access in {**users, "no-select": f"{users['undo']} -select"}.items():
        azimuth(cluster, "user", "create", user, "--access", access, "--password-file", "-", stdin=password)
    authority = cluster.launcher.config.tls_in(cluster.launcher.directory) / "ca.crt"
    options = {"ssl": True, "ssl_ca_certs": str(authority), "username": "app", "password": password}
    clients = [redis.Redis(*cluster.addresses[0], db=number, **options) for number in range(5)]
    for number, client in enumerate(clients):
        client.mset({"k": number, **{f"k{number}.{at}": at for at in range(100)}})
    before, start = list(map(data_of, clients)), pass_a_second()
    clients[0].set("k-new", 1)
    clients[0].swapdb(0, 1)
    clients[2].flushdb()
    clients[3].move("k3.0", 4)
    clients[3].copy("k", "k", destination_db=4, replace=True)
    words = ("undo", "--from", start, "--until", pass_a_second(), "--keys", "k*", "--password-file", "-")
    refused = run_azimuth(cluster, *words, "--user", "reader", stdin=password)
    assert refused.returncode == 1 and "NOPERM" in refused.stderr
    refused = run_azimuth(cluster, *words, "--user", "no-select", stdin=password)
    assert refused.returncode == 1 and "cannot use database 1: NOPERM" in refused.stderr
    azimuth(cluster, *words, "--user", "undo", stdin=password)
    assert list(map(data_of, clients)) == before
    for client in clients:
        client.close()


@pytest.mark.nightly
def test_flushall_of_many_keys_is_undone(make_cluster: MakeCluster) -> None:
    cluster, count = make_cluster(shards=2, archive_days=1), int(os.environ.get("AZIMUTH_UNDO_KEYS", 2_000))
    with cluster.client(decode_responses=False) as client:
        client.mset_nonatomic({f"k{number}": number for number in range(count)})
        start = pass_a_second()
        client.flushall()
        pass_a_second()
        begin = time.monotonic()
        assert azimuth_json(cluster, "undo", "--from", start, "--keys", "*")["counts"]["restore"] == count
        print(f"{count} keys in {time.monotonic() - begin:.1f} s")
        values = client.mget_nonatomic([f"k{number}" for number in range(count)])
        assert list(map(int, values)) == list(range(count))


def test_change_that_has_the_time_of_until_is_reported(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1, archive_days=1)
    pass_a_second()
    start = pass_a_second()
    pass_a_second()
    with cluster.client() as client:
        client.set("k", "bad")
    end = pass_a_second()
    lines = azimuth(cluster, "changes", "--key", "k", "--from", start, "--until", "now").splitlines()
    (shown,) = [event["time"] for event in map(json.loads, lines) if "time" in event]
    words = ("undo", "--from", start, "--keys", "k", "--dry-run", "--until")
    assert "1 change within a second of --until" in run_azimuth(cluster, *words, shown).stderr
    later = run_azimuth(cluster, *words, end)
    assert "1 to delete" in later.stdout and "within a second" not in later.stderr


@pytest.mark.feature("operate/undo")
def test_deletion_shortly_before_an_expiry_is_a_later_write(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1, archive_days=1)
    with cluster.client() as client:
        client.mset({"{k}deleted": "old", "{k}expired": "old"})
        pass_a_second()
        start = pass_a_second()
        expiry_ms = (int(time.time()) + 6) * 1000 + 900
        for key in ("{k}deleted", "{k}expired"):
            client.pexpireat(key, expiry_ms)
        pass_a_second()
        end = pass_a_second()
        wait_until(lambda: time.time() * 1000 > expiry_ms - 1_700, "the keys are about to expire")
        assert client.unlink("{k}deleted") == 1
        wait_until(lambda: not client.exists("{k}expired"), "the other key has expired")
        pass_a_second()
        assert "1 key" in refusal(cluster, "undo", "--from", start, "--until", end, "--keys", "*")
        assert client.mget("{k}deleted", "{k}expired") == [None, "old"]


def test_cluster_without_an_archive_is_refused(cluster: RunningCluster) -> None:
    assert "--archive-days" in refusal(cluster, "undo", "--from", "2026-01-01T00:00Z", "--keys", "*")
