"""Cluster-wide settings on real nodes, changed by commands, CONFIG SET and edits of cluster.toml."""

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest
import redis

from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import down
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.operations.settings import read_settings
from azimuth.cluster.runtime.settings.schema import NETWORK_ALLOW, keys_in
from azimuth.cluster.system.config import load, save
from tests.e2e.secrets_on_disk import SECRET, files_below
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.security.iam_tokens import token

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]


def run(cluster: RunningCluster, line: str, code: int = 0) -> Any:
    """Run an `azimuth` command, check its exit code and return its JSON output."""
    ended = run_azimuth(cluster, *line.split(), "--json")
    assert ended.returncode == code, ended.stderr
    return json.loads(ended.stdout)


def connect(cluster: RunningCluster, node: str, user: str = "admin", password: str = SECRET) -> redis.Redis:
    launcher = cluster.launcher
    secure = {
        "ssl": True,
        "ssl_ca_certs": str(launcher.directory / "tls" / "ca.crt"),
        "username": user,
        "password": password,
    }
    return redis.Redis(
        *cluster.address(node), socket_timeout=DEADLINE_S, decode_responses=True, retry=NO_RETRY,
        **(secure if launcher.config.tls else {}),
    )  # fmt: skip


def in_engines(cluster: RunningCluster, name: str) -> set[str]:
    """Return the distinct values of a parameter in the engines of all running nodes."""
    found = set()
    for node in cluster.launcher.running():
        with connect(cluster, node) as client:
            try:
                found.add(client.config_get(name)[name])
            except redis.RedisError as error:
                found.add(str(error))
    return found


def wait_in_engines(cluster: RunningCluster, name: str, value: str) -> None:
    wait_until(lambda: in_engines(cluster, name) == {value}, f"all engines have {name} = {value}")


def edit_parameters(cluster: RunningCluster, **parameters: str) -> None:
    path = cluster.launcher.config_path
    save(replace(load(path), engine_parameters=parameters), path)


def test_settings_survive_the_life_of_a_cluster_with_tls_users_and_encryption(
    make_cluster: MakeCluster, tmp_path
) -> None:
    (tmp_path / "master.keys").write_text("A" * 43 + "=\n")
    (tmp_path / "master.keys").chmod(0o600)
    cluster = make_cluster(shards=1, tls=True, encrypt=f"file:{tmp_path / 'master.keys'}")
    launcher = cluster.launcher
    azimuth(cluster, "user", "create", "admin", "--password-file", "-", stdin=SECRET)
    run(cluster, "user create app --iam")
    cluster.wait_caught_up()
    assert run(cluster, "parameters set hz 20")["applied"] == launcher.node_ids()
    assert in_engines(cluster, "hz") == {"20"}, "without waiting"

    away = next(node for node in launcher.node_ids() if node != cluster.primary())
    launcher.kill([away])
    key = run(cluster, "iam key create --region eu-west-1", code=3)
    assert key["pending"] == {away: "does not answer"}
    ended = run_azimuth(cluster, "network", "allow", "10.0.0.0/8")
    assert ended.returncode == 3 and away in ended.stderr
    launcher.start([away])
    run(cluster, "status --wait")

    run(cluster, "shard add")
    cluster.launcher = Launcher(launcher.directory)
    wait_in_engines(cluster, "hz", "20")
    with connect(cluster, "0002-001") as client:
        client.config_set("maxmemory", "100mb")
    run(cluster, "shard remove 0002")
    run(cluster, f"node replace {away}")
    cluster.launcher = launcher = Launcher(launcher.directory)
    down(launcher)
    assert run(cluster, "network allow 192.168.0.0/16")["stopped"]
    cluster.again()

    wait_in_engines(cluster, "hz", "20")
    wait_in_engines(cluster, "maxmemory", str(100 << 20))
    rules = run(cluster, "network list")
    assert (rules["allow"], rules["pending"]) == (["10.0.0.0/8", "192.168.0.0/16"], {})
    secret, name = key["secret_access_key"], launcher.topology.name
    signed = token(key=key["access_key_id"], secret=secret, cluster=name, region="eu-west-1")
    for node in launcher.node_ids():
        with connect(cluster, node, "app", signed) as client:
            assert client.acl_whoami() == "app"
    assert [path for path in files_below(launcher.directory) if secret.encode() in path.read_bytes()] == []
    assert secret not in str(read_settings(launcher).values)

    run(cluster, f"iam key delete {key['access_key_id']}")
    for node in launcher.node_ids():
        with connect(cluster, node, "app", signed) as client, pytest.raises(redis.AuthenticationError):
            client.ping()


def test_edits_of_the_files_apply_and_a_stale_file_reverts_nothing(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1)
    launcher = cluster.launcher
    stale = launcher.config_path.read_bytes()
    edit_parameters(cluster, hz="15")
    wait_in_engines(cluster, "hz", "15")
    run(cluster, "parameters set hz 20")
    iam_keys.save(launcher.directory, dict([iam_keys.make("eu-west-1", ())]))
    wait_until(lambda: keys_in(read_settings(launcher).values), "the key file is read")
    (key,) = run(cluster, "iam key list")["keys"]
    run(cluster, f"iam key delete {key['access_key_id']}")

    down(launcher)
    launcher.config_path.write_bytes(stale)
    cluster.again()
    wait_in_engines(cluster, "hz", "20")
    assert run(cluster, "iam key list")["keys"] == []

    down(launcher)
    edit_parameters(cluster, hz="25")
    assert run(cluster, "parameters list")["parameters"]["hz"] == "25"
    cluster.again()
    wait_in_engines(cluster, "hz", "25")
    edit_parameters(cluster)
    wait_in_engines(cluster, "hz", "10")


def test_concurrent_commands_lose_no_update_across_a_failover(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1)
    networks = [f"10.{2 * number}.0.0/16" for number in range(24)]

    def allow(network: str) -> None:
        if network == networks[8]:
            cluster.launcher.kill([cluster.primary()])
        change_settings(
            Launcher(cluster.launcher.directory),
            lambda values: {NETWORK_ALLOW: f"{values.get(NETWORK_ALLOW, '')} {network}"},
        )

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(allow, networks))
    assert set(run(cluster, "network list")["allow"]) == set(networks)

    cluster.launcher.kill([cluster.primary()])
    ended = run_azimuth(cluster, "network", "reset")
    assert ended.returncode == 1 and "Nothing was changed" in ended.stderr


def test_value_that_the_engine_refuses_is_undone_or_reported(make_cluster: MakeCluster, monkeypatch) -> None:
    """The bundled engine is built without the allocator that defragmentation needs."""
    monkeypatch.delenv("AZIMUTH_ENGINE", raising=False)
    cluster = make_cluster(shards=1)
    run(cluster, "parameters set activedefrag no")
    ended = run_azimuth(cluster, "parameters", "set", "activedefrag", "yes")
    assert ended.returncode == 1 and "refuses activedefrag" in ended.stderr
    listed = run(cluster, "parameters list")
    assert (listed["parameters"]["activedefrag"], listed["pending"]) == ("no", {})
    assert in_engines(cluster, "activedefrag") == {"no"}

    def problems() -> list[str]:
        return [it for node in cluster.overview()["shards"][0]["nodes"] for it in node["problems"]]

    edit_parameters(cluster, activedefrag="yes")
    wait_until(lambda: len(problems()) == 3, "all nodes report the value")
    assert all("refuses activedefrag" in why for why in run(cluster, "parameters list")["pending"].values())
    run(cluster, "parameters set activedefrag no")
    assert problems() == []


def test_daily_snapshot_follows_the_schedule_and_holds_no_settings(
    make_cluster: MakeCluster, tmp_path
) -> None:
    cluster = make_cluster(shards=1)
    secret = run(cluster, "iam key create")["secret_access_key"]
    run(cluster, "network allow 10.0.0.0/8")
    with cluster.client() as client:
        cluster.try_until_acked(client, "SET", "k", "v")
    run(cluster, f"snapshot schedule --at 00:00 --retention-days 2 --store {tmp_path}")
    assert run(cluster, "snapshot schedule")["retention_days"] == 2
    wait_until(lambda: any(tmp_path.iterdir()) and run(cluster, "snapshot list")["snapshots"], "a snapshot")
    stored = b"".join(path.read_bytes() for path in files_below(tmp_path))
    for text in (secret.encode(), b"10.0.0.0/8"):
        assert text not in stored and text.hex().encode() not in stored
    logs = [path for path in files_below(cluster.launcher.directory) if path.suffix in (".log", ".jsonl")]
    assert logs and not any(secret in path.read_text() for path in logs)
    audited = "".join(path.read_text() for path in cluster.launcher.directory.glob("nodes/*/audit.jsonl"))
    assert '"network.allow": "10.0.0.0/8"' in audited
