"""JSON documents, filters and sketches on real nodes, and commands that the operator allows by name."""

import hashlib
import json
import random
import select
from contextlib import suppress
from dataclasses import replace

import google_crc32c
import pytest
import redis

from azimuth.cluster import native
from azimuth.cluster.backups.commands.catalog import load_set
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.config import NEW_KEY_FILE
from tests.e2e.raw import Connection
from tests.e2e.sabotage import engine_client, write_on_replica_only
from tests.engine.module_inputs import COMMON, CRASHING, DEEP_PATHS, DOCUMENT, HUGE_INDEXES, OVERSIZED
from tests.engine.module_writes import random_float
from tests.support.modules import ALL, BLOOM, JSON, needs_modules
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import REDIS_ERRORS, RunningCluster
from tests.support.stock_engine import redis8_binary
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]
PASSWORD = "a-password-of-some-length"
ANY_COMMAND = (
    "#!lua name=any\nredis.register_function('any', function(k, a) return redis.call(unpack(a)) end)"
)
USERS = {
    "admin": "~* &* +@all",
    "app": "~*app:* +@all -@dangerous +restore",  # CF.LOADCHUNK needs RESTORE
    "reader": "%R~*app:* +@json -@write +@connection +@scripting +cluster|slots",
}


def mismatches(cluster):
    shards = json.loads(run_azimuth(cluster.launcher.directory, "check", "--json").stdout)["shards"]
    assert all(shard["complete"] for shard in shards)
    return sorted(each["key"] for shard in shards for each in shard["mismatches"])


@pytest.fixture(scope="module", params=["three shards", "plain"])
def secured(request):
    """Return a cluster with modules, TLS and `USERS`."""
    with TemporaryClusters() as temporary:
        cluster, is_plain = RunningCluster(temporary.launcher()), request.param == "plain"
        try:
            cluster.up(shards=1 if is_plain else 3, plain=is_plain, tls=True, modules=(JSON, BLOOM))
            for user, access in USERS.items():
                words = ("user", "create", user, "--access", access, "--password-file", "-")
                azimuth(cluster, *words, stdin=PASSWORD)
            yield cluster
        finally:
            cluster.close()


def connect(cluster, user, *, node=None, **options):
    """Return a stock client. In a plain cluster it talks to a follower, unless `node` is given."""
    launcher = cluster.launcher
    options |= {"username": user, "password": PASSWORD, "decode_responses": True, "ssl": True}
    options["ssl_ca_certs"] = str(launcher.config.tls_in(launcher.directory) / "ca.crt")
    if node is None and not launcher.config.plain:
        return cluster.client(**options)
    host, port = cluster.address(node or follower(cluster))
    return redis.Redis(host=host, port=port, **options)


def follower(cluster, shard="0001"):
    primary = cluster.primary(shard)
    return next(node for node in cluster.launcher.node_ids() if node.startswith(shard) and node != primary)


@needs_modules
@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_works_unchanged(secured, protocol):
    with connect(secured, "app", protocol=protocol) as client:
        documents, bloom, cuckoo, sketches = client.json(), client.bf(), client.cf(), client.cms()
        a, b, c, d, e, f, g = (f"{{{protocol}}}app:{name}" for name in "abcdefg")
        assert documents.mset([(a, "$", {"n": 1, "x": {"n": 2.5}, "list": [1]}), (b, "$", {"n": "é"})])
        assert documents.mget([a, b, c], "$.n") == [[1], ["é"], None]
        assert documents.numincrby(a, "$..n", 1) == [2, 3.5]
        assert documents.arrinsert(a, "$..list", 0, "first") == [2]
        assert documents.merge(a, "$", {"x": None}) and documents.get(a) == {"n": 2, "list": ["first", 1]}

        assert bloom.create(c, 0.01, 100, expansion=1) and bloom.madd(c, "x", "y") == [1, 1]
        assert bloom.insert(c, ["x", "z"], expansion=1) == [0, 1] and not bloom.exists(c, "none")
        assert cuckoo.insert(d, ["x", "y"], capacity=100) == [1, 1] and cuckoo.delete(d, "x")
        cursor, chunk = cuckoo.scandump(d, 0)
        while cursor:
            assert cuckoo.loadchunk(e, cursor, chunk)
            cursor, chunk = cuckoo.scandump(d, cursor)
        assert cuckoo.mexists(e, "x", "y") == [0, 1]
        assert sketches.initbydim(f, 100, 3) and sketches.initbydim(g, 100, 3)
        assert sketches.incrby(f, ["x"], [3]) == [3] and sketches.merge(g, 2, [f, f], [1, 2])
        assert sketches.query(g, "x") == [9]
        assert client.command_getkeys("JSON.MGET", a, b, "$") == [a, b]
    assert mismatches(secured) == []


@needs_modules
def test_rights_and_refusals_hold_in_transactions_scripts_and_functions(secured):
    mine, secret = "{b}app:1", "{b}secret"  # in the first shard
    primary = secured.primary()
    with (
        connect(secured, "admin", node=primary) as admin,
        connect(secured, "app", node=primary) as app,
        connect(secured, "reader", node=primary) as reader,
    ):
        admin.json().mset([(mine, "$", 1), (secret, "$", 2)])
        admin.function_load(ANY_COMMAND, replace=True)
        assert reader.json().get(mine) == 1
        assert reader.eval_ro("return redis.call('JSON.MGET', KEYS[1], KEYS[1], '.')", 1, mine) == ["1", "1"]
        with pytest.raises(redis.exceptions.NoPermissionError):
            reader.json().set(mine, "$", 3)
        for command, error in (
            (("JSON.MGET", mine, secret, "$"), "permissions"),
            (("CMS.MERGE", mine, 1, secret), "permissions"),
            (("TOPK.RESERVE", mine, 3), "decays at random"),
        ):
            for words in (
                command,
                ("EVAL", "return redis.call(unpack(ARGV))", 1, mine, *command),
                ("FCALL", "any", 1, mine, *command),
            ):
                with pytest.raises(redis.ResponseError, match=error):
                    app.execute_command(*words)
        denied, allowed = app.json().pipeline(), app.json().pipeline()
        with pytest.raises(redis.ResponseError, match="permissions"):
            denied.set(mine, "$", [4]).mget([mine, secret], "$").execute()
        assert allowed.mget([mine, mine], ".").numincrby(mine, "$[*]", 1e300).execute() == [[1, 1], []]
        assert "+json.get" in admin.acl_getuser("reader")["commands"]
        if not secured.launcher.config.plain:
            with pytest.raises(redis.ResponseError, match="same slot"):
                admin.json().mget([mine, "{a}"], "$")


@needs_modules
def test_commands_take_the_native_path_and_replicas_serve_reads(secured):
    key, primary, replica = "{b}app:native", secured.primary(), follower(secured)
    with connect(secured, "admin", node=primary) as admin, connect(secured, "app", node=primary) as app:
        before = admin.info()
        for number in range(50):
            app.json().set(key, "$", {"n": number})
            app.json().numincrby(key, "$.n", 1)
            assert app.json().mget([key, key], ".n") == [number + 1] * 2
            app.bf().add(f"{key}:bf", number)
        if native.HAS_TLS and "native_commands" in before:
            assert admin.info()["native_commands"] - before["native_commands"] >= 195
    secured.wait_caught_up()
    with connect(secured, "app", node=replica, single_connection_client=True) as client:
        client.readonly()
        wait_until(lambda: client.bf().exists(f"{key}:bf", 49), "the replica has the last write")
        assert client.json().mget([key, key], ".n") == [50, 50]
        if not secured.launcher.config.plain:
            with pytest.raises(redis.exceptions.MovedError):
                client.execute_command("CF.COMPACT", key)


@needs_modules
@pytest.mark.feature("use/modules")
def test_acknowledged_writes_survive_the_loss_of_a_zone(secured):
    zone, acknowledged = secured.az_of(secured.primary()), []
    with connect(secured, "app") as client:

        def has_written(count):
            key = f"app:zone:{len(acknowledged)}"
            with suppress(*REDIS_ERRORS):
                client.json().set(key, "$", {"key": key})
                client.bf().add("app:zone:bf", key)
                client.cf().addnx("app:zone:cf", key)
                acknowledged.append(key)
            return len(acknowledged) >= count

        wait_until(lambda: has_written(20), "documents are written")
        secured.kill_az(zone)
        wait_until(lambda: has_written(40), "documents are written without the zone")
        assert [client.json().get(key, ".key") for key in acknowledged] == acknowledged
        assert all(client.bf().mexists("app:zone:bf", *acknowledged))
        assert all(client.cf().mexists("app:zone:cf", *acknowledged))
    secured.start_az(zone)
    secured.wait_caught_up()
    assert mismatches(secured) == []


@needs_modules
@pytest.mark.parametrize("path", ["1", "0"], ids=["native", "python"])
def test_read_waits_for_an_uncommitted_write_to_any_of_its_keys(make_cluster, monkeypatch, path):
    monkeypatch.setenv("AZIMUTH_NATIVE", path)
    cluster = make_cluster(plain=True, modules=(JSON, BLOOM), election_timeout_ms=(5_000, 6_000))
    primary = cluster.primary()
    writer, other, *readers = (Connection(cluster.address(primary)) for _ in range(5))
    for command in (
        "JSON.MSET a $ 0 b $ 0 c $ 0",
        "CF.ADD cuckoo x",
        "CMS.INITBYDIM s 9 2",
        "CMS.INITBYDIM t 9 2",
    ):
        writer.call(*command.split())
    writer.call("CMS.INCRBY", "t", "x", 5)
    followers = [node for node in cluster.launcher.node_ids() if node != primary]
    cluster.launcher.pause(followers)
    for command in ("CMS.MERGE s 1 t", "CF.DEL cuckoo x", "JSON.MSET a $ 1 b $ 1"):
        writer.send(*command.split())
    with engine_client(cluster, primary) as engine:
        wait_until(lambda: engine.json().get("b") == 1, "the engine has executed the writes")
    for reader, command in zip(readers, ("JSON.GET b", "CMS.QUERY s x", "CF.EXISTS cuckoo x"), strict=True):
        reader.send(*command.split())
    assert [other.call("JSON.GET", "c") for _ in range(3)] == [b"0"] * 3
    assert select.select([reader._socket for reader in readers], [], [], 0)[0] == []
    cluster.launcher.resume(followers)
    assert [reader.read() for reader in readers] == [b"1", [5], 0]


@needs_modules
@pytest.mark.parametrize("path", ["1", "0"], ids=["native", "python"])
def test_commands_that_would_crash_a_module_get_an_error(make_cluster, monkeypatch, path):
    monkeypatch.setenv("AZIMUTH_NATIVE", path)
    cluster = make_cluster(plain=True, modules=(JSON, BLOOM), election_timeout_ms=(5_000, 6_000))
    errors = dict.fromkeys([*CRASHING, *DEEP_PATHS], "can crash") | dict.fromkeys(HUGE_INDEXES, "18 digits")
    errors |= {text.replace(" k ", " f "): "limit" for text, error in OVERSIZED.items() if "limit" in error}
    with cluster.node_client(cluster.primary()) as client:
        client.execute_command("JSON.SET", "k", "$", DOCUMENT)
        for command, error in errors.items():
            for words in (command.split(), ["EVAL", "return redis.call(unpack(ARGV))", 0, *command.split()]):
                with pytest.raises(redis.ResponseError, match=error):
                    client.execute_command(*words)
            transaction = client.pipeline().execute_command(*command.split()).exists("k")
            refusal, exists = transaction.execute(raise_on_error=False)
            assert error in str(refusal) and exists == 1
        assert client.json().get("k") == json.loads(DOCUMENT) and client.dbsize() == 1
        for command in COMMON:
            client.execute_command("JSON.SET", "k", "$", DOCUMENT)
            assert len(client.pipeline().execute_command(*command.split()).execute()) == 1
    assert mismatches(cluster) == []


def fill(client):
    """Store documents with floats that loading changes, filters and sketches, some of them large."""
    rng = random.Random(1)
    for number in range(30):
        vector = [random_float(rng) for _ in range(20)]
        client.json().set(f"doc:{number}", "$", {"name": f"name-{number:03}", "vector": vector})
        client.bf().madd(f"bf:{number}", *range(number + 100))
        client.cf().insert(f"cf:{number}", list(range(number + 1)), capacity=8)
        client.cms().initbydim(f"cms:{number}", 50, 3)
        client.cms().incrby(f"cms:{number}", ["x"], [number])
    client.expire("doc:0", 100_000)
    client.json().set("{b}doc", "$", [rng.randbytes(500).hex() for _ in range(5_000)])
    client.bf().create("{b}bf", 0.001, 20_000_000)  # 36 MB
    client.bf().madd("{b}bf", *range(1000))


def assert_filled(client):
    for number in range(30):
        assert client.json().get(f"doc:{number}", ".name") == f"name-{number:03}"
        assert client.bf().exists(f"bf:{number}", number + 99) and client.cf().exists(f"cf:{number}", number)
        assert client.cms().query(f"cms:{number}", "x") == [number]
    assert client.json().arrlen("{b}doc") == 5_000 and all(client.bf().mexists("{b}bf", *range(1000)))
    assert client.ttl("doc:0") > 0


def change_stored_document(directory, name):
    """Change one letter of a document in a snapshot, and make all checksums match. The digest stays."""
    found = load_set(open_repository(str(directory)), name)
    for place, piece in enumerate(found.pieces):
        path = directory / name / piece.file
        data = path.read_bytes()
        if b"one-text" in data:
            data = data.replace(b"one-text", b"two-text")[:-8] + bytes(8)  # without the RDB checksum
            path.write_bytes(data)
            sums = {"sha256": hashlib.sha256(data).hexdigest(), "crc32c": google_crc32c.value(data)}
            changed = replace(piece, snapshot=replace(piece.snapshot, **sums))
            found = replace(found, pieces=(*found.pieces[:place], changed, *found.pieces[place + 1 :]))
    (directory / name / "manifest.json").write_bytes(found.encode())


@needs_modules
def test_values_survive_moves_snapshots_and_restores_and_changes_are_found(make_cluster, tmp_path):
    cluster, store = make_cluster(shards=2, modules=(JSON, BLOOM)), ("--store", str(tmp_path / "store"))
    with cluster.client() as client:
        fill(client)
    slots = ("0-999", str(key_slot(b"b")))
    azimuth(cluster, "slots", "move", *slots, "--to", "0002")
    with cluster.client() as client:
        assert_filled(client)
    azimuth(cluster, "snapshot", "create", "all", *store)
    azimuth(cluster, "snapshot", "verify", "all", *store)
    azimuth(cluster, "snapshot", "export", "all", *store, "--to", str(tmp_path / "files"))

    victim = follower(cluster, "0002")
    cluster.launcher.kill([victim])
    cluster.launcher.start([victim])  # it loads a snapshot, or the log
    cluster.wait_caught_up()
    assert mismatches(cluster) == []
    write_on_replica_only(cluster, victim, "JSON.SET", "{b}doc", "$[4000]", '"other"')
    write_on_replica_only(cluster, victim, "BF.ADD", "{b}bf", "other")
    assert mismatches(cluster) == ["{b}bf", "{b}doc"]
    cluster.close()

    for options in ((), ("--no-pause",)):
        target = make_cluster(shards=1, modules=(JSON, BLOOM))
        azimuth(target, "snapshot", "restore", "all", *store, *options)
        with target.client() as client:
            assert_filled(client)
            client.flushall()
            azimuth(target, "snapshot", "import", str(tmp_path / "files" / "all-0002.rdb"), *options)
            assert client.json().arrlen("{b}doc") == 5_000 and client.bf().exists("{b}bf", 999)
        target.close()


@needs_modules
def test_verify_and_the_background_check_find_a_changed_document(make_cluster, tmp_path):
    cluster, store = make_cluster(plain=True, modules=(JSON,)), ("--store", str(tmp_path))
    with cluster.node_client(cluster.primary()) as client:
        client.json().set("doc", "$", "one-text")  # too short to be compressed
    cluster.wait_caught_up()
    write_on_replica_only(cluster, follower(cluster), "JSON.SET", "doc", "$", '"two-text"')
    wait_until(lambda: '"doc" has another value' in cluster.overview()["reason"], "the background check")

    azimuth(cluster, "snapshot", "create", "all", *store)
    azimuth(cluster, "snapshot", "verify", "all", *store)
    change_stored_document(tmp_path, "all")
    done = run_azimuth(cluster.launcher.directory, "snapshot", "verify", "all", *store)
    assert done.returncode == 1 and "loads, but its digest is" in done.stderr


@pytest.mark.skipif(redis8_binary() is None, reason="needs Redis 8")
def test_vector_sets_of_redis_8_run_once_the_operator_allows_them(make_cluster):
    cluster = make_cluster(plain=True, engine=redis8_binary())
    add = ("VADD", "vectors", "VALUES", 2, 1, 0, "east")
    in_script = ("EVAL", "return redis.call('vadd', unpack(ARGV))", 0, *add[1:])

    def assert_refused(client):
        for command in (add, in_script):
            with pytest.raises(redis.ResponseError, match="`azimuth commands allow"):
                client.execute_command(*command)

    with cluster.node_client(follower(cluster)) as client:
        assert_refused(client)
        refused = run_azimuth(cluster.launcher.directory, "commands", "allow", "VADD", "Debug")
        assert refused.returncode != 0 and "DEBUG cannot be allowed" in refused.stderr
        assert json.loads(azimuth(cluster, "commands", "allow", "vAdd", "VSIM", "--json"))["allow"] == [
            "vadd", "vsim",
        ]  # fmt: skip
        assert (client.execute_command(*add), client.execute_command(*in_script)) == (1, 0)
        for number in range(100):
            client.execute_command("VADD", "vectors", "VALUES", 2, -1, number, f"other{number}")
        with pytest.raises(redis.ResponseError, match="allow VREM"):
            client.execute_command("VREM", "vectors", "east")
    azimuth(cluster, "snapshot", "create", "vectors")
    assert mismatches(cluster) == []
    write_on_replica_only(cluster, follower(cluster), *add[:-1], "extra")
    assert mismatches(cluster) == ["vectors"]

    nodes = cluster.launcher.node_ids()
    cluster.launcher.kill(nodes)
    cluster.again()
    with cluster.node_client(cluster.primary()) as client:
        assert client.execute_command("VSIM", "vectors", "VALUES", 2, 1, 0, "COUNT", 1) == ["east"]
        assert azimuth(cluster, "commands", "deny", "vadd").split() == ["VSIM"]
        assert_refused(client)

    words = ("user", "create", "app", "--access", "~* +@read +@write", "--password-file", "-")
    azimuth(cluster, *words, stdin=PASSWORD)
    with redis.Redis(*cluster.address(cluster.primary()), username="app", password=PASSWORD) as client:
        assert client.exists("vectors")
        azimuth(cluster, "commands", "allow", "VCARD")
        assert client.execute_command("VCARD", "vectors") == 101


@needs_modules
def test_function_from_before_a_module_was_added_gets_its_checks(make_cluster, monkeypatch):
    monkeypatch.setenv("AZIMUTH_NATIVE", "0")
    cluster = make_cluster(plain=True, encrypt=NEW_KEY_FILE)
    with cluster.node_client(cluster.primary()) as client:
        client.function_load(ANY_COMMAND)
    azimuth(cluster, "upgrade", *(word for path in ALL for word in ("--module", path)))

    def refusal():
        with pytest.raises(redis.ResponseError) as raised:
            client.fcall("any", 0, "TOPK.RESERVE", "top", 3)
        return str(raised.value)

    with cluster.node_client(cluster.primary()) as client:
        wait_until(lambda: "decays at random" in refusal(), "the function is refused with the reason")
        client.execute_command("FT.CREATE", "all", "ON", "JSON", "SCHEMA", "$[0]", "AS", "first", "NUMERIC")
        client.json().set("doc", "$", [random_float(random.Random(seed)) for seed in range(100)])
    azimuth(cluster, "snapshot", "create", "indexed")
    azimuth(cluster, "snapshot", "verify", "indexed")
