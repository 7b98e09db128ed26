"""Commands refuse a cluster with a node that is too old, and print how to stop, install and start it."""

import copy
import json
import sys
from contextlib import contextmanager
from dataclasses import replace

import pytest

from azimuth import __version__
from azimuth.cli import kubernetes as kubernetes_commands
from azimuth.cli.main import Ending, run_command
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.certificates import ensure_certificates
from azimuth.cluster.control.kubernetes import hooks, preflight
from azimuth.cluster.control.kubernetes.state import STATE_KEY
from azimuth.cluster.control.local import rejoin
from azimuth.cluster.control.local.ending import stop_cluster
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions, up
from azimuth.cluster.errors import ConfigError, UnsupportedRelease
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.unfinished import UPGRADE
from azimuth.cluster.runtime.pb.admin_pb2 import LayoutReply, StatusReply
from azimuth.cluster.system.config import ClusterConfig, save
from azimuth.cluster.system.security.tls import caller
from tests.control.kubernetes.fakes import FakeKubernetes, make_release
from tests.support.topologies import make_topology

TOPOLOGY = make_topology(shards=1, replicas=2)
REFUSAL = "azimuth: a release older than 0.7.0 runs on 0001-002, so"


@pytest.fixture
def versions(monkeypatch) -> dict[str, str]:
    """The versions of the nodes that answer. They answer only status requests, and one is too old."""
    running = {"0001-001": __version__, "0001-002": "0.6.0.dev0", "0001-003": "0.7.0.dev0"}

    def call_each(admin, requests, method, timeout_s):
        assert method in ("Status", "Layout", "Keys", "Settings"), "the command has acted"
        return {
            node: StatusReply(cluster_id=admin.cluster_id, node=node, shard=node[:4], version=running[node])
            for node in requests
            if node in running and method == "Status"
        }

    monkeypatch.setattr(AdminClient, "call_each", call_each)
    return running


@pytest.fixture
def refusal_of(monkeypatch, capsys):
    """A function that runs a command, which must fail, and returns its error output."""

    def run(*arguments) -> str:
        monkeypatch.setattr(sys, "argv", ["azimuth", *map(str, arguments)])
        assert run_command(Ending()) == 1
        return capsys.readouterr().err

    return run


def make_directory(path, hosts=None) -> Launcher:
    """Write the directory of a local cluster, or with `hosts`, of a supervised one."""
    nodes = [replace(it, host=hosts[index]) if hosts else it for index, it in enumerate(TOPOLOGY.nodes)]
    save(ClusterConfig(TOPOLOGY.with_nodes("0001", nodes), supervised=bool(hosts)), path / "cluster.toml")
    for node in () if hosts else nodes:
        (path / "nodes" / node.id).mkdir(parents=True)
    return Launcher(path)


def contents(path) -> dict:
    files = (it for it in path.rglob("*") if it.is_file() and it.name not in ("lock", "audit.jsonl"))
    return {file: file.read_bytes() for file in files}


@pytest.mark.parametrize(
    "command",
    [
        "upgrade",
        "upgrade --all",
        "upgrade --engine /missing --module /missing.so",
        "upgrade --restart false",
        "status",
        "failover 0001",
        "parameters set hz 20",
        "replica add 0001",
        "node replace 0001-001",
        "shard add",
        "slots rebalance",
        "snapshot create before",
        "user list",
        "check",
    ],
)
def test_command_changes_nothing_and_prints_the_steps(tmp_path, versions, refusal_of, command) -> None:
    make_directory(tmp_path)
    before = contents(tmp_path)
    lines = refusal_of(*command.split(), "--dir", tmp_path).splitlines()
    assert lines[0].startswith(REFUSAL)
    assert lines[1].endswith(f"azimuth down --dir {tmp_path}")
    assert lines[3].endswith(f"azimuth up --dir {tmp_path}")
    assert contents(tmp_path) == before


@pytest.mark.parametrize("version", ["", "0.2.0.dev0", "0.6.9"])
def test_interrupted_upgrade_of_an_old_release_is_not_resumed(tmp_path, versions, refusal_of, version):
    make_directory(tmp_path).note_begun(UPGRADE, dict.fromkeys(versions, 1))
    versions["0001-002"] = version
    del versions["0001-003"]
    before = contents(tmp_path)
    assert refusal_of("upgrade", "--dir", tmp_path).startswith(REFUSAL)
    assert contents(tmp_path) == before


def test_previous_release_is_accepted(tmp_path, versions) -> None:
    versions["0001-002"] = "0.7.0"
    with make_directory(tmp_path).admin() as admin:
        assert ask(TOPOLOGY, admin, list(versions)).keys() == versions.keys()


def test_steps_for_several_hosts_name_each_unit(tmp_path, versions, refusal_of) -> None:
    make_directory(tmp_path, ["10.0.1.5", "10.0.2.5", "10.0.3.5"])
    text = refusal_of("upgrade", "--dir", tmp_path)
    stop = text.index("ssh root@10.0.3.5 systemctl stop azimuth-0001-003.service\n")
    install = text.index("ssh root@10.0.1.5 '/opt/azimuth/bin/pip install --upgrade")
    assert stop < install < text.index("ssh root@10.0.1.5 systemctl start azimuth-0001-001.service\n")
    assert "azimuth down" not in text


def test_steps_remove_the_wheel_of_the_last_upgrade(tmp_path, versions, refusal_of) -> None:
    make_directory(tmp_path, ["10.0.1.5", "10.0.2.5", "10.0.3.5"])
    text = refusal_of("upgrade", "--dir", tmp_path)
    removal = text.index("ssh root@10.0.2.5 'rm -f /opt/azimuth/wheels/azimuth*.whl'\n")
    assert removal < text.index("scp -r wheels root@10.0.2.5:")


@pytest.mark.parametrize("command", ["upgrade --restart false", "status"])
def test_old_nodes_on_other_hosts_are_not_taken_for_another_cluster(
    tmp_path, versions, refusal_of, monkeypatch, command
) -> None:
    make_directory(tmp_path, ["10.0.1.5", "10.0.2.5", "10.0.3.5"])
    versions.update(dict.fromkeys(versions, "0.6.0.dev0"))
    answer_others = AdminClient.call_each

    def call_each(admin, requests, method, timeout_s):
        if method == "Layout":  # this release does not name the node
            return {node: LayoutReply(cluster_id=admin.cluster_id) for node in requests}
        return answer_others(admin, requests, method, timeout_s)

    monkeypatch.setattr(AdminClient, "call_each", call_each)
    text = refusal_of(*command.split(), "--dir", tmp_path)
    assert text.startswith("azimuth: a release older than 0.7.0 runs on 0001-001, 0001-002, 0001-003, so")
    assert "ssh root@10.0.3.5 systemctl stop" in text


def test_up_reissues_a_missing_certificate_before_it_asks_for_the_versions(tmp_path, monkeypatch) -> None:
    save(ClusterConfig(TOPOLOGY, tls="tls"), tmp_path / "cluster.toml")
    for node in TOPOLOGY.nodes:
        (tmp_path / "nodes" / node.id).mkdir(parents=True)
    ensure_certificates(tmp_path / "tls", TOPOLOGY)
    (tmp_path / "tls" / "admin.crt").unlink()

    def call_each(admin, requests, method, timeout_s):
        caller(Launcher(tmp_path).config, tmp_path).caller()  # as for each new channel
        return {node: StatusReply(cluster_id=admin.cluster_id, version="0.6.0") for node in requests}

    monkeypatch.setattr(AdminClient, "call_each", call_each)
    monkeypatch.setattr(Launcher, "running", lambda launcher: dict.fromkeys(launcher.node_ids()))
    monkeypatch.setattr(Launcher, "paused", lambda launcher: set())
    with pytest.raises(UnsupportedRelease):
        up(Launcher(tmp_path), UpOptions())


def test_rollout_without_helm_prints_the_steps_for_its_statefulset(
    tmp_path, versions, refusal_of, monkeypatch
) -> None:
    make_directory(tmp_path, [f"azimuth-{number}.azimuth.shop.svc.cluster.local" for number in range(3)])
    monkeypatch.setattr(kubernetes_commands.KubernetesApi, "in_cluster", lambda: None)
    text = refusal_of("kubernetes", "rollout", "--selector", "a=b", "--dir", tmp_path)
    assert text.index("kubectl --namespace shop delete statefulset azimuth ") < text.index("kubectl apply")


@pytest.mark.nightly
def test_first_job_of_helm_changes_nothing_and_its_steps_keep_the_shards(
    tmp_path, versions, refusal_of, monkeypatch
) -> None:
    kubernetes = FakeKubernetes(monkeypatch)
    kubernetes.helm(shards=2)
    # The old release's Job was killed when it was about to remove a shard.
    state = kubernetes.state() | {"version": "0.6.0.dev0", "removing": ["0002"]}
    kubernetes.objects["configmaps", "db-cluster"]["data"][STATE_KEY] = json.dumps(state)
    kubernetes.objects["jobs", "db-finish"] = {}
    before, volumes = copy.deepcopy(kubernetes.objects), dict(kubernetes.volumes)

    @contextmanager
    def opened(name, values):
        yield kubernetes, make_release(shards=1), tmp_path

    with monkeypatch.context() as patches:
        patches.setattr(kubernetes_commands, "opened", opened)
        patches.setattr(hooks, "ask", ask)
        patches.setattr(preflight, "ask", ask)
        text = refusal_of("kubernetes", "prepare", "--release", "db", "--values", "{}")
    assert text.startswith(REFUSAL) and kubernetes.objects == before
    selector = ",".join(f"{key}={value}" for key, value in make_release().labels.items())
    assert f"kubectl --namespace shop delete statefulset,job --selector {selector} " in text
    assert "helm upgrade db deploy/helm/azimuth --namespace shop" in text

    kubernetes.uninstall()  # deletes only the StatefulSets
    with pytest.raises(ConfigError, match="run Helm with shards=2 first"):
        kubernetes.helm(shards=1)
    kubernetes.helm(shards=2)
    assert kubernetes.volumes == volumes and kubernetes.state()["version"] == __version__


@pytest.mark.nightly
def test_no_node_starts_beside_old_ones_but_down_stops_them(tmp_path, make_launcher, options) -> None:
    launcher = make_launcher()
    up(launcher, options)
    launcher.kill(launcher.node_ids())
    (tmp_path / "old-release").touch()
    old = launcher.start(["0001-001", "0001-002"])
    with pytest.raises(UnsupportedRelease):
        launcher.wait_serving(old)
    for start in (lambda: up(launcher, UpOptions()), lambda: rejoin.start(launcher, ["0001-003"])):
        log = launcher.log_path("0001-003").read_bytes()
        with pytest.raises(UnsupportedRelease, match="azimuth down"):
            start()
        assert launcher.log_path("0001-003").read_bytes() == log
    assert stop_cluster(launcher, print).stopped == old
    (tmp_path / "old-release").unlink()
    assert up(launcher, UpOptions()).started == launcher.node_ids()
