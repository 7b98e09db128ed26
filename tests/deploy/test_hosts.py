"""Deploys a cluster on three hosts, each a network namespace, using only the files in deploy/."""

import base64
import json
import os
import subprocess
from contextlib import closing
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.system.config import load
from azimuth.cluster.types import Az
from tests.deploy.remote import command_of_unit
from tests.deploy.simulated_hosts import AZIMUTH, Hosts
from tests.deploy.tools import DEPLOY, check
from tests.live.faults.namespaces import AZS, needs_root
from tests.support.checked_load import CheckedLoad
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, needs_root]


@pytest.fixture
def hosts(bare_hosts: Hosts) -> Hosts:
    bare_hosts.install()
    return bare_hosts


@pytest.mark.parametrize("shards", [1, 2], ids=["other shards, encrypted", "the same shards"])
def test_hosts_can_be_installed_from_a_snapshot(bare_hosts, tmp_path, shards) -> None:
    store, values = str(tmp_path / "store"), {f"key{n}": str(n) for n in range(200)}
    library = "#!lua name=l\nredis.register_function('f', function(k) return redis.call('GET', k[1]) end)"
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as old:
        old.up(shards=2)
        with old.client() as client:
            client.mset_nonatomic(values)
            client.function_load(library)
        check(AZIMUTH, "snapshot", "create", "s", "--dir", old.launcher.directory, "--store", store)
    options = ["--store", store, "--shards", str(shards)]
    if shards == 1:
        (key := tmp_path / "key").touch(0o600)
        key.write_bytes(base64.b64encode(os.urandom(32)))
        options += ["--encrypt", f"file:{key}"]
    plan = [AZIMUTH, "node", "plan", *(f"{az}=127.0.0.1" for az in AZS), "--out", bare_hosts.directory]
    refused = subprocess.run([*plan, *options, "--restore", "typo"], capture_output=True, text=True)
    assert "typo" in refused.stderr and not bare_hosts.directory.exists()
    bare_hosts.install(*options, "--restore", "s")
    for node in load(bare_hosts.directory / "cluster.toml").topology.nodes:
        if node.az == AZS[0]:
            bare_hosts.azimuth("failover", node.shard, "--to", node.id)
    with bare_hosts.client() as client:
        assert {key: client.fcall("f", 1, key) for key in values} == values


def test_container_and_systemd_unit_run_the_same_command() -> None:
    text = (DEPLOY / "container" / "Containerfile").read_text()
    command = next(line for line in text.splitlines() if line.startswith("CMD "))
    unit = (DEPLOY / "systemd" / "azimuth.service").read_text()
    assert json.loads(command.removeprefix("CMD ")) == command_of_unit(unit)[1:]


@pytest.mark.feature("operate/hosts")
def test_three_hosts_serve_and_restart_one_by_one_without_an_error(hosts: Hosts) -> None:
    with hosts.client() as client:
        with CheckedLoad.through(client) as writes:
            for node in load(hosts.directory / "cluster.toml").topology.nodes:
                writes.wait_for_progress()
                hosts.type(f"ssh root@{node.host} systemctl stop azimuth-{node.id}")
                assert not hosts.is_ready(node.az)
                writes.wait_for_progress()
                hosts.type(f"ssh root@{node.host} systemctl start azimuth-{node.id}")
                # Called within this iteration
                wait_until(lambda: hosts.is_ready(node.az), "it is ready again")  # noqa: B023
        writes.verify(client)
    check_networks(hosts, AZS[0], **hosts.login())


def test_hosts_get_replicas_an_upgrade_and_a_replacement_without_an_error(hosts: Hosts) -> None:
    def change(*words: str) -> int:
        """Run an `azimuth` command, check that all hosts have the new configuration, and return the number of
        nodes."""
        hosts.azimuth(*words)
        writes.wait_for_progress()
        described = load(hosts.directory / "cluster.toml")
        assert hosts.pids().keys() == {node.id for node in described.topology.nodes}
        for node in described.topology.nodes:
            assert node.host == hosts.network.address(node.az)
            assert load(hosts.directory / node.host / "etc" / "cluster.toml") == described
        return len(described.topology.nodes)

    restart = "ssh root@{host} systemctl restart azimuth-{node}"
    with hosts.client() as client:
        with CheckedLoad.through(client) as writes:
            assert change("replica", "add", "0001") == 5
            before, primary = hosts.pids(), hosts.azimuth("status")["shards"][0]["primary"]
            with pytest.raises(AssertionError, match="failed: exit code 1"):
                hosts.azimuth("upgrade", "--all", "--restart", f"test {{node}} != {primary} && {restart}")
            assert hosts.azimuth("upgrade", "--all", "--restart", restart)["restarted"] == [primary]
            assert not before.items() & hosts.pids().items()
            assert [change("replica", what, "0001") for what in ("remove", "remove", "add")] == [3, 3, 3]
            old = load(hosts.directory / "cluster.toml").topology.nodes[0]
            assert change("node", "replace", old.id, "--host", old.host) == 3
        writes.verify(client)


def check_networks(hosts: Hosts, az: Az, **login: Any) -> None:
    """Check that a change to the allowed networks applies at once, also to open connections."""

    def ask(client: redis.Redis) -> bool:
        try:
            return client.ping()
        except redis.ConnectionError:
            return False

    def change(word: str, network: str) -> None:
        check(AZIMUTH, "network", word, network, "--dir", hosts.directory / hosts.network.address(az) / "etc")

    def connect() -> redis.Redis:
        return redis.Redis(hosts.network.address(az), 7001, retry=Retry(NoBackoff(), 0), **login)

    with connect() as standing, connect() as later:
        here = standing.client_info()["addr"].rpartition(":")[0]
        change("allow", "203.0.113.0/24")
        wait_until(lambda: not ask(standing), "an open connection is closed")
        assert not ask(later)
        change("allow", here)
        wait_until(lambda: ask(later), "an allowed client comes in")
