"""Operations on a cluster whose nodes a supervisor runs, each from its own copy of cluster.toml."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import redis

from azimuth.cli.policies import POLICIES, Support
from tests.e2e.loopback_hosts import LoopbackHosts
from tests.support.checked_load import CheckedLoad
from tests.support.running_cluster import NO_RETRY
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def hosts(short_path: Path) -> Iterator[LoopbackHosts]:
    with closing(LoopbackHosts(short_path)) as made:
        yield made


def shards_known(hosts: LoopbackHosts) -> set[int]:
    with hosts.launcher.admin() as admin:
        answers = admin.statuses(hosts.launcher.node_ids())
    return {
        answers[node].counters["shards_known"] if node in answers else 0 for node in hosts.launcher.node_ids()
    }


def test_added_shard_survives_an_interruption_old_files_and_a_restart_of_everything(hosts) -> None:
    hosts.install()
    old_copy = hosts.files("0001-001")
    assert "cannot be in both az-a and az-b" in hosts.refusal("shard add --host az-b=127.2")
    assert "no availability zone 'az-x'" in hosts.refusal("shard add --host az-x=127.0.0.9")
    with CheckedLoad.to(hosts.addresses()) as load:
        load.wait_for_progress()
        waiting = hosts.run("shard add --timeout 0 --host az-a=127.0.0.5")
        assert waiting.returncode == 1 and "waiting for 0002-001 on 127.0.0.3" in waiting.stderr
        assert "0002-003 is already planned at 127.0.0.5" in hosts.refusal("shard add --host az-a=127.0.0.6")
        assert hosts.ask("status", old_copy)["unfinished"][0]["finish"] == "azimuth shard add --id 0002"
        assert "still being added" in hosts.run("shard add --host az-a=127.0.0.6", old_copy).stderr
        hosts.kill(["0001-003"])
        added = hosts.ask("shard add")
        assert (added["shard"], added["behind"]) == ("0002", ["0001-003"])
        assert hosts.ask("shard add --id 2")["nodes"] == added["nodes"]
        hosts.ask("slots move 0-2999 --to 0002")
        hosts.ask("node replace 0002-001 --host 127.0.0.6")
        hosts.kill(["0002-001"])
        load.wait_for_progress()

        hosts.restart_all()
        hosts.start("0001-003")  # it has never heard of the shard
        hosts.ask("status --wait")
        wait_until(lambda: shards_known(hosts) == {2}, "every node knows both shards")
        load.wait_for_progress()
        load.verify()

    assert "0002" not in (old_copy / "cluster.toml").read_text()
    status = hosts.ask("status --wait", old_copy)
    assert [node["id"] for node in status["shards"][1]["nodes"]] == ["0002-002", "0002-003", "0002-004"]
    assert hosts.ask("snapshot create all", old_copy)["shards"] == 2
    daily = [
        "-m",
        "azimuth.cluster.backups.commands.daily",
        old_copy / "cluster.toml",
        hosts.root / "scratch",
    ]
    made = subprocess.check_output(
        [sys.executable, *daily, "0001-001", "00:00", "1", hosts.root / "daily", ""]
    )
    assert (
        hosts.ask(f"snapshot describe {json.loads(made)['name']} --store {hosts.root / 'daily'}")["shards"]
        == 2
    )
    assert "0002" not in (old_copy / "cluster.toml").read_text()
    assert hosts.ask("node sync", old_copy)["changed"]
    assert (old_copy / "cluster.toml").read_text() == hosts.launcher.config_path.read_text()


def test_removed_shard_stays_removed_although_every_host_still_lists_it(hosts) -> None:
    hosts.install("--shards", "2")
    leaving = hosts.launcher.topology.shard("0002").nodes
    with CheckedLoad.to(hosts.addresses()) as load:
        load.wait_for_progress()
        assert "owns 8,192 slots" in hosts.refusal("shard remove 0002")
        hosts.ask("slots rebalance --without 0002")
        removed = hosts.ask("shard remove 0002")
        assert (
            f"ssh root@{leaving[0].host} systemctl disable --now azimuth-0002-001.service" in removed["then"]
        )
        assert shards_known(hosts) == {1}
        assert hosts.ask("shard remove 0002")["nodes"] == []
        load.wait_for_progress()

        hosts.restart_all()  # including the removed nodes, which the operator has forgotten to stop
        hosts.ask("status --wait")
        assert shards_known(hosts) == {1}
        load.wait_for_progress()
        load.verify()

    def refuses_clients() -> bool:
        with pytest.raises(redis.RedisError) as error:
            redis.Redis(*leaving[0].client_address, retry=NO_RETRY).get("key")
        return "was removed" in str(error.value)

    wait_until(refuses_clients, "the removed node has started")
    assert [shard["id"] for shard in hosts.ask("status --wait", hosts.files("0001-001"))["shards"]] == [
        "0001"
    ]
    assert "never used again" in hosts.refusal("shard add --id 0002")
    assert hosts.ask("shard add --dry-run")["shard"] == "0003"


def test_addition_on_a_wrong_host_can_be_cancelled(hosts) -> None:
    hosts.install()
    assert hosts.run("shard add --timeout 0 --host az-a=127.0.0.9").returncode == 1
    hosts.start("0002-001")
    assert hosts.ask("shard remove 0002")["nodes"] == ["0002-001", "0002-002", "0002-003"]
    hosts.kill(["0002-001"])
    assert hosts.ask("shard add")["shard"] == "0003"
    hosts.ask("status --wait")


def test_replacement_is_approved_only_if_a_majority_can_commit_it(hosts) -> None:
    hosts.install()
    dry_run = "node replace 0001-003 --host 127.0.0.4 --dry-run"
    assert hosts.ask(dry_run)["node"] == "0001-004"
    assert "cannot be in both" in hosts.refusal("node replace 0001-003 --host 127.0.0.2 --dry-run")
    assert "cannot be in both" in hosts.refusal("replica add 0001 --az az-a --host az-a=127.0.0.3 --dry-run")

    for zone in ("az-a", "az-b"):
        hosts.ask(f"az isolate {zone}")
    wait_until(lambda: hosts.ask("status")["verdict"] == "down", "the primary has stepped down")
    assert "has no majority that is connected" in hosts.refusal(dry_run)

    hosts.kill(["0001-001", "0001-002", "0001-003"])
    for node in ("0001-002", "0001-003"):
        shutil.rmtree(hosts.data(node))
    hosts.start("0001-001", "0001-002", "0001-003")
    wait_until(lambda: shards_known(hosts) == {1}, "all nodes answer")
    assert "0001-002, 0001-003 cannot vote" in hosts.refusal(dry_run)


def test_two_of_five_nodes_recover_from_lost_disks_by_themselves(hosts) -> None:
    hosts.install()
    hosts.ask("replica add 0001")
    with CheckedLoad.to(hosts.addresses()) as load:
        load.wait_for_progress()
        lost = ["0001-004", "0001-005"]
        hosts.kill(lost)
        for node in lost:
            shutil.rmtree(hosts.data(node))
        hosts.start(*lost)
        load.wait_for_progress()
        hosts.ask("status --wait")
        load.verify()


def test_every_command_works_or_refuses_as_listed(hosts, tmp_path) -> None:
    hosts.install("--region=east=az-a", "--region=west=az-b", "--region=third=az-c", "--round-trip-ms=1")
    tried = set()

    def run(name: str, arguments: str = "", error: str = "", code: int = 0) -> str:
        """Run a command. It must exit with `code`, or fail with `error` for a general reason."""
        done = hosts.run(f"{name} {arguments}")
        assert done.returncode == (code or bool(error)) and error in done.stderr, (
            name,
            done.stdout,
            done.stderr,
        )
        tried.add(name)
        return done.stdout

    def change(name: str, arguments: str = "") -> None:
        hosts.ask(f"{name} {arguments}")
        tried.add(name)

    arguments = {"az": "az-a", "node": "0001-001", "region": "east"}
    for name in (name for name, policy in POLICIES.items() if policy.support is Support.REFUSES):
        run(name, arguments.get(name.split()[0], ""), error="start and stop nodes there")
    run("region prefer", "west")
    run("region prefer", "--none")

    with CheckedLoad.to(hosts.addresses()) as load:
        run("snapshot create", "empty-or-not")
        load.wait_for_progress()
        for name in ("status", "check", "slots list", "keys status", "node sync", "snapshot schedule"):
            run(name)
        assert "0001-00" in run("events") and "azimuth_" in run("metrics")
        assert "snapshot create" in run("logs", "--audit")
        run("logs", "0001-001", error="ssh root@127.0.0.2 journalctl -u azimuth-0001-001.service")
        run("cost", "--seconds 1")
        run("top", "--once --seconds 1")
        assert '"token"' in run("changes", "--until now")
        run("undo", "--from 2026-01-01T00:00Z --keys k", error="--archive-days")
        run("failover", "0001")
        for name in ("az isolate", "az heal", "az drain"):
            run(name, "az-c")
        run("az drain", "az-b", error="az-c is drained")
        run("az undrain", "az-c")
        run("parameters set", "maxmemory-policy volatile-lru")
        assert "volatile-lru" in run("parameters list")
        run("commands allow", "VADD")
        assert "VADD" in run("commands list")
        run("commands deny", "VADD")
        run("network allow", "10.0.0.0/8")
        run("network deny", "10.1.0.0/16")
        assert "10.0.0.0/16" in run("network list")
        run("network reset")
        change("shard add")
        run("slots cancel")
        run("slots move", "0-9 --to 0002")
        run("slots rebalance", "--without 0002")
        change("shard remove", "0002")
        hosts.kill([node for node in hosts.processes if node.startswith("0002")])
        change("replica remove", "0001")
        change("replica add", "0001")
        old = hosts.launcher.topology.nodes[0]
        change("node replace", f"{old.id} --host {old.host}")
        run("upgrade", error="say how it restarts a node")
        assert "nothing to do" in run("upgrade", "--restart false")
        run("snapshot salvage", "rescued", error="nothing is lost")
        run("shard accept-loss", "0001", error="has not lost all its disks")
        assert "nothing changed" in run("init")
        load.verify()

    files = json.loads(hosts.run(f"snapshot export empty-or-not --to {tmp_path / 'rdb'} --json").stdout)[
        "files"
    ]
    for name, source in (("snapshot restore", "empty-or-not"), ("snapshot import", files[0])):
        with redis.RedisCluster(*hosts.addresses()[0]) as client:
            client.flushall()
        run(name, f"{source} --store {hosts.directory / 'snapshots'}" if "restore" in name else source)

    with redis.RedisCluster(*hosts.addresses()[0]) as client, source_server(valkey_binary()) as server:
        client.flushall()
        server.client.set("migrated", 1)
        run("replication start", server.url)
        assert "caught up" in run("replication status", "--wait")
        run("replication promote")
        assert client.incr("migrated") == 2
        assert "no migration is running" in run("replication cancel")

    run("user create", "app --iam")
    run("user update", "app --access +@read")
    run("acl create", "team --users app")
    run("acl update", "team --users app")
    run("acl apply", "open-access")
    assert "team" in run("acl list") and "app" in run("user list")
    run("iam key create", "--user app")
    run("iam key delete", json.loads(run("iam key list", "--json"))["keys"][0]["access_key_id"])
    run("acl delete", "team")
    run("user delete", "app")
    run("certs", error="has no TLS")  # tests/deploy/test_hosts_manual.py renews certificates
    run("keys rotate", error="is not encrypted")
    assert "then restart one node after the other" in run(
        "keys enable", f"--key file:{tmp_path / 'keys'}", code=3
    )
    assert tried == {name for name, policy in POLICIES.items() if policy.support is not Support.OFFLINE}

    hosts.kill(hosts.processes)
    for name in ("events", "az isolate az-a", "az heal az-a", "node sync", "slots list", "user list"):
        assert "no node of the cluster" in hosts.refusal(name)
