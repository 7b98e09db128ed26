"""Operates clusters through Helm and kubectl, as docs/operate/kubernetes.md describes, on a real control
plane."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import redis
import requests
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.upgrade_steps import upgrade_steps
from azimuth.cluster.live.faults.netns import CLIENTS
from tests.deploy.kubernetes.cluster import RELEASE, SERVICE, KubernetesCluster
from tests.deploy.kubernetes.control_plane import NAMESPACE
from tests.deploy.kubernetes.issuer import DEFINITION, Issuer
from tests.deploy.kubernetes.kubelet import DOMAIN
from tests.deploy.kubernetes.tools import CONTROL_PLANE, ROOT, needs
from tests.live.faults.namespaces import needs_root
from tests.support.checked_load import CheckedLoad

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(3600), needs_root, needs("kubernetes", *CONTROL_PLANE)]

TOOLS = Path(sys.executable).parent
PASSWORD = "a password with $(HOME) in it"
PORT, S3_PORT = 7001, 9000


def login(
    kubernetes: KubernetesCluster, password: str = "", secret: str = f"{RELEASE}-tls"
) -> dict[str, Any]:
    """Return the credentials of the first user, from the Secrets."""
    (ca := kubernetes.directory / "ca.crt").write_bytes(kubernetes.secret(secret, "ca.crt"))
    password = password or kubernetes.secret(f"{RELEASE}-auth", "password").decode()
    return {"ca": ca, "username": "admin", "password": password}


def connect(host: str, ca: Path, **options: Any) -> redis.Redis:
    """Return a client for one node that verifies its certificate and host name, and never retries."""
    tls = {"ssl": True, "ssl_ca_certs": str(ca), "ssl_check_hostname": True}
    return redis.Redis(host, PORT, retry=Retry(NoBackoff(), 0), decode_responses=True, **tls, **options)


def node_hosts(kubernetes: KubernetesCluster) -> list[str]:
    return [f"{pod}.{RELEASE}-nodes.{DOMAIN}" for pod in kubernetes.pods()]


def ping_in_namespace(
    kubernetes: KubernetesCluster, slot: Any, host: str, credentials: dict[str, Any]
) -> bool:
    """Return whether a client in the network namespace `slot` can log in to `host`."""
    script = (
        "import redis, redis.retry, redis.backoff, sys; host, ca, password = sys.argv[1:]; "
        f"redis.Redis(host, {PORT}, username='admin', password=password, ssl=True, ssl_ca_certs=ca, "
        "ssl_check_hostname=host == 'localhost', "
        "retry=redis.retry.Retry(redis.backoff.NoBackoff(), 0)).ping()"
    )
    argv = [sys.executable, "-c", script, host, str(credentials["ca"]), credentials["password"]]
    done = subprocess.run(kubernetes.network.argv(slot, argv), capture_output=True, text=True)
    assert done.returncode == 0 or "ConnectionError" in done.stderr, done.stderr
    return done.returncode == 0


def check_port_forward(kubernetes: KubernetesCluster, pod: str, credentials: dict[str, Any]) -> None:
    """Check that a client can log in on the pod's loopback address, where `kubectl port-forward` connects."""
    assert ping_in_namespace(kubernetes, kubernetes.kubelet.pod(pod).slot, "localhost", credentials)


def plan_nodes(kubernetes: KubernetesCluster, hosts: list[str], out: Path) -> None:
    """Run `azimuth node plan` in a network namespace, so that its DNS queries reach nobody."""
    argv = [str(TOOLS / "azimuth"), "node", "plan", *hosts, "--out", str(out)]
    subprocess.run(kubernetes.network.argv(CLIENTS, argv), check=True, capture_output=True)


def slot_counts(kubernetes: KubernetesCluster) -> dict[str, int]:
    return {shard["id"]: shard["count"] for shard in kubernetes.azimuth("slots", "list")["shards"]}


def start_s3(kubernetes: KubernetesCluster) -> str:
    """Start a mock of S3 with the bucket `backups`, put it into the release's values, and return its URL."""
    url = f"http://{kubernetes.api.host}:{S3_PORT}"
    kubernetes.api.spawn(str(TOOLS / "moto_server"), "--host", kubernetes.api.host, "--port", str(S3_PORT))

    def create_bucket() -> bool:
        try:
            return http("PUT", f"{url}/backups") is not None
        except requests.ConnectionError:
            return False

    kubernetes.wait_until(create_bucket, "S3 answers")
    keys = ["--from-literal=AWS_ACCESS_KEY_ID=test", "--from-literal=AWS_SECRET_ACCESS_KEY=test"]
    kubernetes.kubectl("create", "secret", "generic", "s3", *keys)
    kubernetes.values["snapshots"] = {
        "store": "s3://backups/db",
        "dailyAt": "00:00",
        "region": "us-east-1",
        "endpointUrl": url,
        "credentialsSecret": "s3",
    }
    return url


def http(method: str, url: str) -> str:
    with requests.Session() as session:
        session.trust_env = False
        response = session.request(method, url, timeout=60)
    response.raise_for_status()
    return response.text


def scrape_nodes_up(kubernetes: KubernetesCluster) -> int:
    host = f"{RELEASE}-exporter.{DOMAIN}"
    kubernetes.wait_until(lambda: host in kubernetes.kubelet.dns.addresses, "the exporter is ready")
    lines = http("GET", f"http://{host}:9121/metrics").splitlines()
    return sum(line.startswith("azimuth_node_up{") and line.endswith(" 1.0") for line in lines)


def replace_volume(kubernetes: KubernetesCluster, pod: str) -> None:
    """Give a node a new, empty volume, with the commands from the manual."""
    uid, claim = kubernetes.uids()[pod], f"persistentvolumeclaims/data-{pod}"
    volume = kubernetes.api.request("GET", claim)["spec"]["volumeName"]
    kubernetes.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")
    kubernetes.kubectl("delete", "pod", pod)
    kubernetes.wait_until_replaced(pod, uid)
    assert kubernetes.api.request("GET", claim)["spec"]["volumeName"] != volume


def test_life_of_a_cluster_loses_no_acknowledged_write(kubernetes: KubernetesCluster) -> None:
    values = kubernetes.values
    s3 = start_s3(kubernetes)

    # Install. The nodes run before the user exists, and must refuse clients meanwhile.
    kubernetes.kubectl("create", "secret", "generic", "first-user", f"--from-literal=password={PASSWORD}\r\n")
    values["auth"] = {"existingSecret": "first-user"}
    with kubernetes.api.begin("helm", *kubernetes.helm_words("install")) as helm:
        refusals = count_refusals_until_exit(kubernetes, helm)
        assert helm.returncode == 0, helm.stdout.read()
    assert refusals > 0
    kubernetes.check_healthy()
    credentials = login(kubernetes, PASSWORD)
    first_certificate = kubernetes.secret(f"{RELEASE}-tls", "0001-001.crt")
    check_port_forward(kubernetes, f"{RELEASE}-shard-1-0", credentials)
    assert scrape_nodes_up(kubernetes) == 3
    kubernetes.azimuth("user", "create", "app", "--password-file", "-", stdin="the password of the app\n")

    with CheckedLoad.to(
        [(SERVICE, PORT)], ca=credentials["ca"], username="app", password="the password of the app"
    ) as load:
        load.wait_for_progress()

        # Change a parameter and add a network rule. Neither restarts a pod.
        before, outsider = kubernetes.uids(), kubernetes.kubelet.pod(f"{RELEASE}-shard-1-0").address
        assert ping_in_namespace(kubernetes, CLIENTS, outsider, credentials)
        kubernetes.azimuth("parameters", "set", "slowlog-max-len", "77")
        with connect(SERVICE, **credentials) as client:
            values["allowedNetworks"] = [client.client_info()["addr"].rpartition(":")[0]]
        values["parameters"] = {"maxmemory": 3_000_000_000}
        kubernetes.helm("upgrade")
        assert kubernetes.uids() == before
        check_settings(kubernetes, credentials)
        load.wait_for_progress()

        # Add a shard, which includes the rebalancing.
        values["shards"] = 2
        kubernetes.helm("upgrade")
        assert slot_counts(kubernetes) == {"0001": 8192, "0002": 8192}
        assert before.items() < kubernetes.uids().items()
        check_settings(kubernetes, credentials)
        assert scrape_nodes_up(kubernetes) == 6
        load.wait_for_progress()

        # Administer with `kubectl exec`.
        primary = kubernetes.azimuth("status")["shards"][1]["primary"]
        kubernetes.azimuth("failover", "0002")
        assert kubernetes.azimuth("status")["shards"][1]["primary"] != primary
        kubernetes.azimuth("snapshot", "create", "by-hand")
        kubernetes.azimuth("snapshot", "verify", "by-hand", pod=f"{RELEASE}-shard-2-1")
        assert "db/by-hand/" in http("GET", f"{s3}/backups")
        kubernetes.wait_until(
            lambda: "db/automatic" in http("GET", f"{s3}/backups"), "the daily snapshot exists"
        )
        refused = kubernetes.execute("shard", "remove", "0002")
        assert refused.returncode == 1 and "helm upgrade" in refused.stderr

        # Replace a node.
        replace_volume(kubernetes, f"{RELEASE}-shard-2-0")
        kubernetes.check_one_pod_at_a_time()
        load.wait_for_progress()

        # Lose a host. Neither an eviction nor an upgrade may take a second pod.
        lost = f"{RELEASE}-shard-1-0"
        machine, before = kubernetes.pods()[lost]["spec"]["nodeName"], kubernetes.uids()
        kubernetes.kubelet.lose_machine(machine)
        load.wait_for_progress()
        assert "disruption budget" in kubernetes.evict(f"{RELEASE}-shard-1-2", succeeds=False)
        values["image"]["tag"] = "2"
        output = kubernetes.helm("upgrade", "--set", "hooks.stepTimeoutSeconds=10", succeeds=False)
        assert f"waiting for {lost}" in output
        assert kubernetes.uids() == before and not kubernetes.kubelet.deletions
        kubernetes.kubelet.remove_machine(machine)
        kubernetes.wait_until_replaced(lost, before[lost])
        load.wait_for_progress()

        # Upgrade.
        kubernetes.helm("upgrade")
        assert kubernetes.images() == ["azimuth:2"] * 6
        kubernetes.check_one_pod_at_a_time()
        check_settings(kubernetes, credentials)
        load.wait_for_progress()

        # A rollback to the older version is refused, and changes nothing.
        before = kubernetes.uids()
        assert "downgrade" in kubernetes.roll_back(3, succeeds=False)
        assert kubernetes.uids() == before
        load.wait_for_progress()
    load.verify()
    assert kubernetes.azimuth("status", "--wait")["verdict"] == "ok"
    assert kubernetes.secret(f"{RELEASE}-tls", "0001-001.crt") == first_certificate


def count_refusals_until_exit(kubernetes: KubernetesCluster, helm: subprocess.Popen) -> int:
    """Send a write without a login to every node until `helm` exits. Returns how often a node refused it."""
    refusals = 0

    def has_exited() -> bool:
        nonlocal refusals
        for host in node_hosts(kubernetes):
            with connect(host, login(kubernetes, PASSWORD)["ca"], socket_timeout=5) as client:
                with pytest.raises((redis.ConnectionError, redis.TimeoutError)) as raised:
                    client.set("intruder", 1)
                refusals += isinstance(raised.value, redis.AuthenticationError)
        return helm.poll() is not None

    kubernetes.wait_until(has_exited, "helm has installed the release")
    return refusals


def check_settings(kubernetes: KubernetesCluster, credentials: dict[str, Any]) -> None:
    """Check that every node has both parameters and the network rule."""
    for host in node_hosts(kubernetes):
        with connect(host, **credentials) as client:
            found = client.config_get("maxmemory") | client.config_get("slowlog-max-len")
        assert found == {"maxmemory": "3000000000", "slowlog-max-len": "77"}, host
    assert not ping_in_namespace(kubernetes, CLIENTS, kubernetes.kubelet.dns.addresses[host], credentials)


def test_shards_change_safely_through_failures_and_rollbacks(kubernetes: KubernetesCluster) -> None:
    values = kubernetes.values
    values |= {"shards": 2, "exporter": {"enabled": False}}
    kubernetes.helm("install")
    with CheckedLoad.to([(SERVICE, PORT)], **login(kubernetes)) as load:
        load.wait_for_progress()

        # Helm and its Job are killed while slots move off a shard. A rollback moves them back.
        with kubernetes.api.begin("helm", *kubernetes.helm_words("upgrade", "--set", "shards=1")) as helm:
            kubernetes.wait_until(lambda: "moving" in kubernetes.hook_log(), "slots move")
            helm.kill()
        kubernetes.kubectl("delete", "job", f"{RELEASE}-prepare")
        kubernetes.roll_back(1)
        assert list(slot_counts(kubernetes).values()) == [8192, 8192]
        load.wait_for_progress()

        # Removing a shard deletes its volumes. A rollback then adds a shard with a new id.
        last_id = max(slot_counts(kubernetes))
        values["shards"] = 1
        kubernetes.helm("upgrade")
        assert slot_counts(kubernetes) == {"0001": 16384}
        assert len(kubernetes.api.find("persistentvolumeclaims")) == len(kubernetes.pods()) == 3
        with_one_shard = kubernetes.revision()
        load.wait_for_progress()
        kubernetes.roll_back(1)
        assert slot_counts(kubernetes) == {"0001": 8192, f"{int(last_id) + 1:04}": 8192}
        load.wait_for_progress()

        # Two new shards cannot be scheduled, because a zone has no room. A rollback removes them.
        full = [machine for machine, zone in kubernetes.kubelet.zones.items() if zone == "east-3"]
        kubernetes.kubectl("cordon", *full)
        options = ["--set", "shards=4", "--set", "hooks.stepTimeoutSeconds=10"]
        assert "not scheduled" in kubernetes.helm("upgrade", *options, succeeds=False)
        kubernetes.roll_back(with_one_shard)
        kubernetes.kubectl("uncordon", *full)
        assert slot_counts(kubernetes) == {"0001": 16384}
        assert len(kubernetes.api.find("persistentvolumeclaims")) == len(kubernetes.pods()) == 3
        load.wait_for_progress()

    # The data outlive the release.
    kubernetes.api.run("helm", "uninstall", RELEASE)
    kubernetes.wait_until(lambda: not kubernetes.pods(), "the pods are gone")
    kubernetes.helm("install")
    load.verify()


def test_old_release_is_refused_and_upgraded_with_the_printed_steps(kubernetes: KubernetesCluster) -> None:
    image = kubernetes.values["image"]
    image["tag"] = "too-old"
    kubernetes.values |= {"shards": 1, "exporter": {"enabled": False}}
    kubernetes.helm("install")
    with CheckedLoad.to([(SERVICE, PORT)], **login(kubernetes)) as load:
        load.wait_for_progress()
        uids, image["tag"] = kubernetes.uids(), "1"
        output = kubernetes.helm("upgrade", succeeds=False)
        assert "a release older than 0.7.0 runs on 0001-001, 0001-002, 0001-003" in output
        assert kubernetes.uids() == uids and kubernetes.images() == ["azimuth:too-old"] * 3
        load.wait_for_progress()

    (stop,) = re.findall(r"kubectl (--namespace .*=foreground)", output)
    kubernetes.kubectl(*stop.split())
    assert not kubernetes.pods()
    kubernetes.helm("upgrade")
    assert kubernetes.images() == ["azimuth:1"] * 3
    load.verify()


def test_plain_cluster_with_own_certificates_survives_bad_upgrades(kubernetes: KubernetesCluster) -> None:
    own = kubernetes.directory / "own"
    hosts = [f"az-{zone}={RELEASE}-shard-1-{n}.{RELEASE}-nodes.{DOMAIN}" for n, zone in enumerate("abc")]
    plan_nodes(kubernetes, hosts, own)
    cluster_id = (own / "cluster.toml").read_text().partition('cluster_id = "')[2].partition('"')[0]
    (own / "tls" / "ca.key").unlink()
    kubernetes.kubectl("create", "secret", "generic", "own-tls", f"--from-file={own}/tls")
    kubernetes.values |= {"plain": True, "clusterId": cluster_id, "tls": {"existingSecret": "own-tls"}}
    kubernetes.helm("install", "--wait")
    credentials = login(kubernetes, secret="own-tls")
    with connect(node_hosts(kubernetes)[0], **credentials) as client:
        client.mset({"a": 1, "b": 2})
    kubernetes.azimuth("snapshot", "create", "local", pod=f"{RELEASE}-shard-1-0")
    with connect(node_hosts(kubernetes)[0], **credentials) as client:
        client.flushall()
        restore = "snapshot restore local --dir /etc/azimuth --user admin --password-file -"
        kubernetes.azimuth(*restore.split(), pod=f"{RELEASE}-shard-1-0", stdin=credentials["password"])
        assert client.mget("a", "b") == ["1", "2"]

    with CheckedLoad.to([(host, PORT) for host in node_hosts(kubernetes)], **credentials) as load:
        load.wait_for_progress()
        before = kubernetes.uids()
        output = kubernetes.helm("upgrade", "--set", "port=7002", succeeds=False)
        assert "cannot be changed after the installation: port (from 7001 to 7002)" in output
        kubernetes.helm("upgrade", "--set-string", "image.tag=typo", "--timeout", "10s", succeeds=False)
        assert kubernetes.uids() == before

        options = ["--set-string", "image.tag=crashes", "--set", "hooks.stepTimeoutSeconds=20"]
        assert "CrashLoopBackOff" in kubernetes.helm("upgrade", *options, succeeds=False)
        assert sorted(kubernetes.images()) == ["azimuth:1", "azimuth:1", "azimuth:crashes"]
        load.wait_for_progress()
        kubernetes.roll_back(1)
        assert kubernetes.images() == ["azimuth:1"] * 3
        assert len(before.items() & kubernetes.uids().items()) == 2
        kubernetes.check_one_pod_at_a_time()
        load.wait_for_progress()
    load.verify()


def test_manifests_give_a_cluster_that_can_be_administered_and_updated(kubernetes: KubernetesCluster) -> None:
    here = Path(shutil.copytree(ROOT / "deploy" / "kubernetes", kubernetes.directory / "manifests"))
    kustomization = (
        (here / "kustomization.yaml").read_text().replace("namespace: azimuth", f"namespace: {NAMESPACE}")
    )

    def apply(tag: str) -> None:
        (here / "kustomization.yaml").write_text(kustomization.replace("newTag: latest", f'newTag: "{tag}"'))
        kubernetes.kubectl("apply", "--kustomize", here)

    hosts = [f"az-{zone}=azimuth-{n}.azimuth.{DOMAIN}" for n, zone in enumerate("abc")]
    plan_nodes(kubernetes, hosts, here)
    files = [f"--from-file={path}" for path in (here / "tls" / "ca.crt", *here.glob("tls/0001-*"))]
    kubernetes.kubectl("create", "secret", "generic", "azimuth-tls", *files)
    apply("1")
    kubernetes.wait_until(
        lambda: [it["status"]["phase"] for it in kubernetes.pods().values()] == ["Running"] * 3,
        "the pods run",
    )
    kubernetes.wait_until(  # no pod is ready before the shard has formed
        lambda: "first start" in kubernetes.execute("status", "--json", pod="azimuth-0").stdout,
        "the nodes wait",
    )
    refusal = kubernetes.execute("init", pod="azimuth-0")
    assert refusal.returncode == 1 and "--confirm" in refusal.stderr, refusal.stderr
    kubernetes.azimuth("init", "--confirm", refusal.stderr.split()[-1], pod="azimuth-0")
    kubernetes.wait_until(lambda: sum(map(kubernetes.is_ready, kubernetes.pods())) == 3, "the pods are ready")
    kubernetes.azimuth("status", "--wait")
    kubernetes.azimuth("user", "create", "admin", "--password-file", "-", stdin=PASSWORD)
    credentials = login(kubernetes, PASSWORD, "azimuth-tls")
    check_port_forward(kubernetes, "azimuth-1", credentials)
    for command in ("check", "events", "iam key create", "network allow 10.0.0.0/8", "snapshot create s"):
        done = kubernetes.execute(*command.split())
        assert done.returncode == 0, done.stderr
    assert "has not lost all its disks" in kubernetes.execute("shard", "accept-loss", "0001").stderr
    with connect(f"azimuth.{DOMAIN}", **credentials) as client:
        assert client.ping()

    with CheckedLoad.to([(f"azimuth.{DOMAIN}", PORT)], **credentials) as load:
        load.wait_for_progress()
        apply("1-rebuilt")
        kubernetes.kubectl("create", "job", "rollout", "--from=cronjob/azimuth-rollout")
        kubernetes.kubectl("wait", "job/rollout", "--for=jsonpath={.status.conditions}", "--timeout=30m")
        assert "all pods are up to date" in kubernetes.kubectl("logs", "job/rollout")
        assert kubernetes.images() == ["azimuth:1-rebuilt"] * 3
        kubernetes.check_healthy()
        kubernetes.check_one_pod_at_a_time()
        load.wait_for_progress()

    # The steps for a release that is too old for a rollout keep the data.
    stop = upgrade_steps(Launcher(here).topology, here, ())[0].partition("kubectl ")[2]
    kubernetes.kubectl(*stop.split())
    assert not kubernetes.pods()
    apply("2")
    kubernetes.wait_until(lambda: sum(map(kubernetes.is_ready, kubernetes.pods())) == 3, "the pods are ready")
    load.verify()


@pytest.mark.feature("operate/kubernetes")
def test_chart_installs_through_kustomize_with_certificates_from_an_issuer(
    kubernetes: KubernetesCluster,
) -> None:
    here, issuer = kubernetes.directory / "kustomize", Issuer()
    here.mkdir()
    (here / "definition.json").write_text(json.dumps(DEFINITION))
    kubernetes.kubectl("apply", "--filename", here / "definition.json")
    kubernetes.kubectl("wait", "--for=condition=established", "--filename", here / "definition.json")
    kubernetes.values |= {"exporter": {"enabled": False}, "tls": {"issuerRef": {"name": "corp"}}}
    (here / "chart.yaml").write_text(kubernetes.api.run("helm", *kubernetes.helm_words("template")))
    (here / "kustomization.yaml").write_text("resources: [chart.yaml]")
    (here / "all.yaml").write_text(kubernetes.kubectl("kustomize", here))

    def apply(selector: str) -> None:
        kubernetes.kubectl("apply", "--filename", here / "all.yaml", "--selector", selector)

    def sign_until_complete(job: str) -> bool:
        for request in json.loads(kubernetes.kubectl("get", "certificaterequests", "-o", "json"))["items"]:
            if "status" not in request:
                patch = json.dumps({"status": issuer.status_for(request)})
                name = request["metadata"]["name"]
                kubernetes.kubectl("patch", "certificaterequest", name, "--type=merge", "--patch", patch)
        status = json.loads(kubernetes.kubectl("get", "job", f"{RELEASE}-{job}", "-o", "json"))["status"]
        assert not status.get("failed"), kubernetes.hook_log()
        return bool(status.get("succeeded"))

    apply("azimuth/step=prepare")
    kubernetes.wait_until(lambda: sign_until_complete("prepare"), "the first Job is complete")
    apply("azimuth/step!=prepare")
    kubernetes.wait_until(lambda: sign_until_complete("finish"), "the second Job is complete")
    kubernetes.check_healthy()
    annotations = kubernetes.api.request("GET", f"secrets/{RELEASE}-tls")["metadata"]["annotations"]
    assert "Prune=false" in annotations["argocd.argoproj.io/sync-options"]
    with CheckedLoad.to([(SERVICE, PORT)], **login(kubernetes)) as load:
        load.wait_for_progress()
        kubernetes.kubectl("delete", "pod", f"{RELEASE}-shard-1-0")
        load.wait_for_progress()
    load.verify()
