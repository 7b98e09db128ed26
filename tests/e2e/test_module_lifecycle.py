"""Modules on real nodes: adding one under load, nodes that lack one, snapshots, and encryption at rest."""

import json
from dataclasses import replace

import pytest
import redis

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.system.config import save
from tests.support.checked_load import CheckedLoad
from tests.support.modules import ALL, BLOOM, JSON, SEARCH, needs_modules
from tests.support.programs import azimuth, refusal
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly, needs_modules]
SCRIPT = "return redis.call('JSON.SET', KEYS[1], '$', '1')"


def configure(cluster: RunningCluster, *modules: str) -> None:
    """Edit cluster.toml as an operator would. Running nodes keep their modules."""
    save(replace(cluster.launcher.config, modules=modules), cluster.launcher.config_path)


def restart(cluster: RunningCluster, *nodes: str) -> None:
    cluster.launcher.stop(nodes)
    cluster.launcher.start(nodes)


def module_options(*modules: str) -> list[str]:
    return [word for module in modules for word in ("--module", module)]


def test_module_is_added_under_load_and_works_only_once_every_node_has_it(make_cluster) -> None:
    cluster = make_cluster(shards=2)
    directory, last = cluster.launcher.directory, "0002-003"
    with CheckedLoad.to(cluster.addresses) as load:
        configure(cluster, JSON)
        for node in cluster.launcher.node_ids()[:-1]:
            restart(cluster, node)
            cluster.wait_caught_up()
        with cluster.node_client(cluster.primary()) as primary:
            for command in (("JSON.SET", "b", "$", "1"), ("EVAL", SCRIPT, 1, "b")):
                with pytest.raises(redis.ResponseError, match=r"(?i)unknown|needs"):
                    primary.execute_command(*command)
        text = " ".join(azimuth(directory, "status").split())
        assert text.startswith("ok") and f"ReJSON is not loaded until it is also on {last}" in text
        assert json.loads(azimuth(directory, "upgrade", "--json"))["restarted"] == [last]
        load.wait_for_progress()
        load.verify()
    with cluster.client() as client:
        assert client.json().set("a", "$", {"n": 1}) and client.eval(SCRIPT, 1, "b")
    cluster.assert_replicas_agree()

    configure(cluster)
    for command in (("upgrade", "--all"), ("shard", "add")):
        assert "the cluster needs the module ReJSON 20803" in refusal(directory, *command)
    restart(cluster, last)
    wait_until(lambda: "lacks the module ReJSON" in cluster.overview()["reason"], "the status has the reason")
    configure(cluster, JSON)
    assert f"install it on {last} first" in refusal(directory, "slots", "move", "0-9", "--to", "0002")
    azimuth(directory, "upgrade")
    cluster.assert_replicas_agree()

    azimuth(directory, "down")
    configure(cluster)
    assert "lacks the module ReJSON" in refusal(directory, "up")
    assert cluster.launcher.running() == {}


@pytest.mark.parametrize("at_start", [True, False], ids=["module at the start", "module added later"])
def test_no_engine_frees_json_documents_in_the_background(make_cluster, at_start) -> None:
    cluster = make_cluster(modules=(JSON,) * at_start)
    if not at_start:
        azimuth(cluster.launcher.directory, "upgrade", "--module", JSON)
    with cluster.node_client(cluster.primary()) as client:
        for flush in (["FLUSHALL"], ["FLUSHALL", "ASYNC"], ["FLUSHDB", "ASYNC"]):
            for in_transaction in (False, True):
                pipeline = client.pipeline(in_transaction).execute_command("JSON.SET", "a", "$", '["x"]')
                assert pipeline.execute_command(*flush).dbsize().execute()[1:] == [True, 0]
    cluster.assert_replicas_agree()
    for node in cluster.launcher.node_ids():
        with cluster.node_client(node) as client:
            assert client.info("memory")["lazyfreed_objects"] == 0


def test_snapshot_is_verified_and_restored_with_its_modules_or_names_them(make_cluster, tmp_path) -> None:
    cluster = make_cluster(plain=True, modules=(JSON, BLOOM))
    directory, store = cluster.launcher.directory, str(tmp_path / "store")
    with cluster.node_client("0001-002") as client:
        assert {"ReJSON", "bf"} <= {module["name"] for module in client.module_list()}
        assert {"ReJSON", "bf"} <= {module["name"] for module in client.info("modules")["modules"]}
        with pytest.raises(redis.ResponseError, match="refused"):
            client.module_load(SEARCH)
        for number in range(20):
            client.json().set(f"doc:{number}", "$", {"n": number})
        client.bf().add("seen", "x")
    made = json.loads(azimuth(directory, "snapshot", "create", "s", "--store", store, "--json"))
    assert made["modules"] == {"ReJSON": 20803, "bf": 20802}
    azimuth(directory, "snapshot", "verify", "s", "--store", store)
    assert "other arguments" in refusal(directory, "upgrade", "--module", f"{BLOOM} ERROR_RATE 0.1")
    cluster.close()

    target = RunningCluster(Launcher(tmp_path / "restored"))
    restore = ("snapshot", "restore", "s", "--store", store, "--shards", "2")
    for command in (restore, ("snapshot", "verify", "s", "--store", store)):
        assert "needs the module bf 20802" in refusal(target.launcher.directory, *command, "--module", JSON)
    assert not target.launcher.directory.exists()
    try:
        port = str(free_base_port(2, 2, DEFAULT_AZS))
        azimuth(target.launcher.directory, *restore, "--port", port, *module_options(JSON, BLOOM))
        with target.client() as client:
            assert [client.json().get(f"doc:{number}")["n"] for number in range(20)] == list(range(20))
            assert client.execute_command("BF.EXISTS", "seen", "x")
    finally:
        target.close()


def test_encrypted_engines_load_snapshots_without_writing_them_to_disk(make_cluster, tmp_path) -> None:
    cluster = make_cluster(plain=True, modules=ALL, encrypt=f"file:{tmp_path / 'master.keys'}")
    directory, (host, port) = cluster.launcher.directory, cluster.address(cluster.primary())
    with redis.Redis(host, port) as zero, redis.Redis(host, port, db=3) as three:
        zero.execute_command("FT.CREATE", "i", "ON", "JSON", "SCHEMA", "$.t", "AS", "t", "TAG")
        zero.json().set("doc", "$", {"t": "secret"})
        three.bf().add("seen", "before")
        cluster.wait_caught_up()
        for node in cluster.launcher.node_ids():
            cluster.admin.snapshot(node, lambda reply: None)
        three.bf().add("seen", "after")  # the log has no SELECT in front of this command
    azimuth(directory, "down")
    azimuth(directory, "up")
    cluster.assert_replicas_agree()
    with redis.Redis(host, port) as zero, redis.Redis(host, port, db=3) as three:
        assert three.bf().mexists("seen", "before", "after") == [1, 1] and zero.keys() == [b"doc"]
        assert zero.ft("i").search("@t:{secret}").total == 1
    for log in directory.glob("nodes/*/*/engine.log"):
        received = [
            line for line in log.read_text().splitlines() if "receiving" in line and "to disk" in line
        ]
        assert received and all(int(line.split("receiving ")[1].split()[0]) < 50 for line in received)
