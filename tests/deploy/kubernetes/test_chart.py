"""The rendered chart: valid manifests, helpful errors, and agreement with the code that its Jobs run."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner

from azimuth import __version__
from azimuth.cli import pod_guard
from azimuth.cli.commands import cli
from azimuth.cli.policies import MANAGERS, POLICIES
from azimuth.cluster.control.kubernetes.release import Release
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.net.resolver import pod_service
from azimuth.cluster.runtime.node_process import ZONE_VARIABLE
from tests.deploy.kubernetes.pod import expand, label_of
from tests.deploy.kubernetes.rendering import (
    needs_helm,
    of_kind,
    pod_templates,
    printed_sidecar,
    render,
    template,
)
from tests.deploy.kubernetes.tools import CHART, ROOT
from tests.support.selection import needs_tool

pytestmark = pytest.mark.process

PASSWORD_FILE = "/var/run/azimuth/password"
EVERYTHING = {
    "shards": 2,
    "zones": 5,
    "port": 6379,
    "tls": {"issuerRef": {"name": "corp", "kind": "ClusterIssuer"}},
    "bindHost": "::",
    "auth": {"existingSecret": "1234"},
    "parameters": {"maxmemory": 8_000_000_000, "notify-keyspace-events": "K$$", "activedefrag": True},
    "allowedNetworks": ["10.0.0.0/8"],
    "snapshots": {
        "store": "s3://b/$(HOME)",
        "region": "eu",
        "endpointUrl": "http://s3",
        "credentialsSecret": "s",
    },
    "config": {"raft": {"round_trip_ms": 20}, "limits": {"command_bytes_max": 2_000_000}},
    "persistence": {"storageClass": "fast"},
    "imagePullSecrets": [{"name": "registry"}],
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "database", "operator": "Exists"}],
    "extraEnv": [{"name": "A", "value": "1"}],
    "podAnnotations": {"a": "b: c"},
    "priorityClassName": "high",
    "sidecar": {"readFrom": "zone-session"},
    "changes": {
        "orders": {"keys": ["order:*", "-$(HOME) $$"], "replicas": 2, "maxLength": 20_000_000},
        "all": {"user": "feed", "passwordSecret": "5678", "maxMemoryMb": 8},
    },
}


@pytest.fixture(scope="module")
def everything() -> list[dict[str, Any]]:
    return render(**EVERYTHING)


def test_chart_has_the_version_of_the_package() -> None:
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == __version__


@needs_helm
def test_manifests_pass_strict_validation(everything, tmp_path: Path) -> None:
    application = yaml.safe_load(printed_sidecar(**EVERYTHING))
    application["spec"]["containers"] = [{"name": "app", "image": "app"}]
    everything = [
        *everything,
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, **application},
    ]
    (path := tmp_path / "all.yaml").write_text(yaml.safe_dump_all(everything))
    validator = Path(sys.executable).with_name("kubernetes-validate")
    if not validator.exists():
        pytest.skip(needs_tool(validator.name))
    done = subprocess.run([validator, "--strict", path], capture_output=True, text=True)
    assert done.returncode == 0 and done.stdout.count("passed") == len(everything), done.stdout + done.stderr


@needs_helm
def test_jobs_plan_nodes_for_exactly_the_pods_of_the_chart(everything) -> None:
    (variable,) = of_kind(everything, "Job")[0]["spec"]["template"]["spec"]["containers"][0]["env"]
    release = Release.parse("db", "shop", expand(variable["value"], {"HOME": "/root"}))
    config = release.config(release.new_topology("id"))
    statefulsets = of_kind(everything, "StatefulSet")
    for shard, statefulset in zip(config.topology.shards, statefulsets, strict=True):
        name, spec = statefulset["metadata"]["name"], statefulset["spec"]
        hosts = {f"{name}-{n}.{spec['serviceName']}.shop.svc.cluster.local" for n in range(spec["replicas"])}
        ports = tuple(port["containerPort"] for port in spec["template"]["spec"]["containers"][0]["ports"])
        assert {(it.host, it.port, it.peer_port) for it in shard.nodes} == {(host, *ports) for host in hosts}
        labels = {f"{key}={value}" for key, value in spec["template"]["metadata"]["labels"].items()}
        assert set(release.selector("node").split(",")) < labels
    assert (config.raft.round_trip_ms, config.limits.command_bytes_max, config.needs_users) == (
        20,
        2_000_000,
        True,
    )
    assert {
        "parameters.maxmemory": "8000000000",
        "parameters.notify-keyspace-events": "K$$",
        "parameters.activedefrag": "yes",
        "snapshots.store": "s3://b/$(HOME)",
    }.items() < release.settings().items()


@needs_helm
def test_each_pod_has_the_service_that_nodes_and_routers_expect(everything) -> None:
    services = {it["metadata"]["name"]: it["spec"] for it in of_kind(everything, "Service")}
    for pod in (f"db-shard-{position}-{ordinal}" for position in (1, 2) for ordinal in range(5)):
        assert pod_service(f"{pod}.db-nodes.shop.svc.cluster.local") == f"{pod}.shop.svc.cluster.local."
        service = services[pod]
        assert service["selector"] == {"statefulset.kubernetes.io/pod-name": pod}
        assert service["ports"] == services["db-nodes"]["ports"]
        assert service["publishNotReadyAddresses"] and "clusterIP" not in service


@needs_helm
def test_each_shard_has_its_own_budget_and_zones_and_is_never_updated_by_kubernetes(everything) -> None:
    pods = pod_templates(everything)
    pairs = zip(of_kind(everything, "StatefulSet"), of_kind(everything, "PodDisruptionBudget"), strict=True)
    for statefulset, budget in pairs:
        own = statefulset["spec"]["template"]
        (spread,) = own["spec"]["topologySpreadConstraints"]
        for selector in (budget["spec"]["selector"], spread["labelSelector"]):
            assert [
                it for it in pods if selector["matchLabels"].items() <= it["metadata"]["labels"].items()
            ] == [own]
        assert (budget["spec"]["maxUnavailable"], spread["minDomains"]) == (1, 5)
        assert statefulset["spec"]["updateStrategy"] == {"type": "OnDelete"}


@needs_helm
def test_every_command_in_the_chart_is_valid(everything) -> None:
    containers = [pod["spec"]["containers"][0] for pod in pod_templates(everything)]
    for words in (it["args"] for it in containers):
        command, rest = cli, [word.replace(PASSWORD_FILE, __file__) for word in words]
        while hasattr(command, "commands"):
            command = command.commands[rest.pop(0)]
        command.make_context("azimuth", [*rest, "--values", "{}"] if words[0] == "kubernetes" else rest)


@needs_helm
def test_manual_shows_the_sidecar_that_the_chart_prints() -> None:
    image = {"repository": "example.com/azimuth", "tag": "0.8.0"}
    printed = printed_sidecar(image=image, sidecar={"readFrom": "zone"})
    assert f"```yaml\n{printed}```" in (ROOT / "docs" / "reference" / "router.md").read_text()


@needs_helm
def test_sidecar_reaches_the_service_and_gets_the_same_zone_as_a_node(everything, tmp_path: Path) -> None:
    def environment_of(container: dict[str, Any]) -> dict[str, str]:
        pod = {"metadata": {"labels": {"topology.kubernetes.io/zone": "eu-west-1b"}}}
        return {it["name"]: label_of(pod, it["valueFrom"]) for it in container["env"] if "valueFrom" in it}

    (router,) = yaml.safe_load(printed_sidecar(**EVERYTHING))["spec"]["initContainers"]
    (ca := tmp_path / "ca.crt").touch()
    name, *words = (word.replace("/tls/ca.crt", str(ca)) for word in router["args"])
    with CliRunner().isolation(env=environment_of(router)):
        options = cli.get_command(None, name).make_context(name, words).params
    assert options["nodes"] == [("db.shop.svc.cluster.local", 6379)]
    assert (options["read_from"], options["metrics_host"]) == ("zone-session", "::")
    node = of_kind(everything, "StatefulSet")[0]["spec"]["template"]["spec"]["containers"][0]
    assert options["zone"] == environment_of(node)[ZONE_VARIABLE] == "eu-west-1b"


@needs_helm
@pytest.mark.parametrize("values", [{}, {"sidecar": None}], ids=["default", "earlier-release"])
def test_sidecar_needs_no_zone_by_default(values) -> None:
    printed = printed_sidecar(**values)
    assert "AZIMUTH_ZONE" not in printed and "--read-from" not in printed


@needs_helm
def test_each_feed_gets_its_options_its_password_and_the_nodes_access_to_the_store(everything) -> None:
    node = of_kind(everything, "StatefulSet")[0]["spec"]["template"]["spec"]
    found = {}
    for deployment in of_kind(everything, "Deployment"):
        pod = deployment["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        name, *words = (expand(word, {"HOME": "/root"}) for word in container["args"])
        if name == "changes":
            words = [word.replace(PASSWORD_FILE, __file__) for word in words]
            with cli.get_command(None, name).make_context(name, words) as context:
                options = context.params
            secret = next(it["secret"] for it in pod["volumes"] if it["name"] == "password")["secretName"]
            limits = options["max_length"], options["max_memory_mb"]
            login = options["user"], secret
            found[options["stream"]] = options["patterns"], limits, login, deployment["spec"]["replicas"]
            # With --from, a restart would pass over a lost position.
            assert (options["start_text"], options["metrics_host"]) == (None, "::")
            assert pod["serviceAccountName"] == node["serviceAccountName"]
            assert container["envFrom"] == node["containers"][0]["envFrom"]
            assert {"name": "AWS_DEFAULT_REGION", "value": "eu"} in container["env"]
    assert found == {
        "orders": (("order:*", "-$(HOME) $$"), (20_000_000, 256), ("admin", "1234"), 2),
        "all": ((), (1_000_000, 8), ("feed", "5678"), 1),
    }


@needs_helm
@pytest.mark.parametrize("values", [{}, {"changes": None}], ids=["default", "earlier-release"])
def test_no_feed_runs_by_default(values) -> None:
    assert [it["metadata"]["name"] for it in of_kind(render(**values), "Deployment")] == ["db-exporter"]


@needs_helm
def test_feeds_are_scraped_under_a_job_of_their_own() -> None:
    resources = render(exporter={"serviceMonitor": {"enabled": True}}, changes={"orders": {}})
    (monitor,) = [it["spec"] for it in of_kind(resources, "ServiceMonitor") if "jobLabel" not in it["spec"]]
    wanted = monitor["selector"]["matchLabels"].items()
    (service,) = [it for it in of_kind(resources, "Service") if wanted <= it["metadata"]["labels"].items()]
    selector = service["spec"]["selector"].items()
    (pod,) = [it for it in pod_templates(resources) if selector <= it["metadata"]["labels"].items()]
    assert pod["spec"]["containers"][0]["ports"][0]["name"] == service["spec"]["ports"][0]["targetPort"]


@needs_helm
def test_no_two_resources_have_the_same_kind_and_name(everything) -> None:
    """Kustomize, and so Flux, refuses such a pair. Argo CD keeps only the last."""
    names = [(it["kind"], it["metadata"]["name"]) for it in everything]
    assert len(set(names)) == len(names)


@needs_helm
def test_readiness_probe_uses_the_port_of_the_node(everything) -> None:
    def node_of(resources: list[dict[str, Any]]) -> dict[str, Any]:
        return of_kind(resources, "StatefulSet")[0]["spec"]["template"]["spec"]["containers"][0]

    node = node_of(everything)
    assert node["args"][-2:] == ["--ready-port", str(node["readinessProbe"]["httpGet"]["port"])]


@needs_helm
def test_only_values_that_need_a_restart_change_the_pods() -> None:
    def first_pod(**values: Any) -> dict[str, Any]:
        return of_kind(render(**values), "StatefulSet")[0]["spec"]["template"]

    usual = first_pod()
    live = {
        "shards": 3,
        "parameters": {"hz": 20},
        "allowedNetworks": ["::1"],
        "snapshots": {"store": "s3://b"},
    }
    assert first_pod(**live) == usual
    assert first_pod(config={"limits": {"sessions_max": 5}}) != usual


@needs_helm
def test_service_monitor_selects_the_exporter() -> None:
    resources = render(exporter={"serviceMonitor": {"enabled": True}})
    (monitor,) = of_kind(resources, "ServiceMonitor")
    wanted = monitor["spec"]["selector"]["matchLabels"].items()
    (service,) = [it for it in of_kind(resources, "Service") if wanted <= it["metadata"]["labels"].items()]
    assert service["spec"]["ports"][0]["name"] == monitor["spec"]["endpoints"][0]["port"] == "metrics"


@needs_helm
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": {}}, "image.repository is required"),
        ({"image": {"repository": "azimuth:1"}}, "put it into image.tag"),
        ({"shard": 2}, "shard"),
        ({"shards": 0}, "shards"),
        ({"zones": 2}, "zones"),
        ({"sidecar": {"readFrom": "replica"}}, "zone-session"),
        ({"changes": {"Orders": {}}}, "Orders"),
        ({"changes": {"orders": {"user": "feed"}}}, "passwordSecret"),
        ({"shards": 2, "plain": True}, "plain needs shards=1"),
        ({"tls": {"existingSecret": "own"}}, "needs clusterId"),
        ({"tls": {"issuerRef": {"kind": "Issuer"}}}, "needs the name"),
        ({"service": {"type": "LoadBalancer"}}, "redirected to pods"),
        ({"snapshots": {"store": "/backups"}}, "store"),
        ({"config": {"allow_insecure_network": True}}, "allow_insecure_network"),
    ],
    ids=str,
)
def test_bad_values_are_refused_with_a_reason(values, message) -> None:
    done = template(values)
    assert done.returncode == 1 and message in done.stderr


@needs_helm
def test_release_name_must_fit_into_host_names() -> None:
    assert template({"shards": 200}, "a" * 40).returncode == 0
    assert "part of host names" in template({}, "my.db").stderr


@pytest.mark.parametrize("manager", MANAGERS)
def test_commands_that_cannot_work_in_a_pod_name_the_alternative(manager, tmp_path: Path) -> None:
    assert all(manager in policy.pod_alternatives for policy in POLICIES.values() if policy.in_pod)
    alternative = POLICIES["shard remove"].pod_alternatives[manager]
    words = ["shard", "remove", "0002", "--dir", str(tmp_path)]
    refused = CliRunner().invoke(cli, words, env={pod_guard.VARIABLE: manager}).exception
    assert isinstance(refused, ConfigError) and alternative in str(refused)
    assert "no cluster in" in str(CliRunner().invoke(cli, words).exception)
