"""Faults and operations under which a client behind the sidecar must not lose or double a write.

`Application.fault` makes those checks. Unless a test names errors, the client must see none.
"""

import base64
import json
import secrets
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path

import pytest

from tests.deploy.real_kubelets import client
from tests.deploy.real_kubelets.application import ANY_ERROR, Application
from tests.deploy.real_kubelets.images import CURRENT
from tests.deploy.real_kubelets.local_cluster import Machine
from tests.deploy.real_kubelets.release import NAME, NODE_SELECTOR, Release

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def application(release: Release, logs: Path, report: Callable[[str], None]) -> Iterator[Application]:
    release.helm("install", CURRENT)
    made = Application(release, logs, report)
    with made.running(release.run("helm", "get", "notes", NAME)):
        yield made


def test_installed_cluster_is_healthy_and_reaps_orphans(application: Application, release: Release) -> None:
    with application.fault("no fault"):
        assert release.azimuth("status", "--wait")["verdict"] == "ok"
        pods = release.pods()
        assert len({(name[:-2], pod["spec"]["nodeName"]) for name, pod in pods.items()}) == 6
        password = base64.b64decode(release.get("secrets")[f"{NAME}-auth"]["data"]["password"]).decode()
        assert application.call(client.accepts_password, password, "admin")

        def shell(script: str) -> str:
            return release.kubectl("exec", f"{NAME}-shard-1-0", "--", "sh", "-c", script).strip()

        orphan = shell("sleep 1 > /dev/null 2>&1 & echo $!")
        release.cluster.wait_until(lambda: orphan not in shell("ls /proc").split(), "the orphan is reaped")


def test_deleted_primary_causes_no_error(application: Application, release: Release) -> None:
    with application.fault("deleted pod"):
        release.delete_pod(application.primary())


def test_cluster_serves_again_after_all_pods_were_deleted(application: Application, release: Release) -> None:
    with application.fault("all pods deleted", ANY_ERROR):
        release.kubectl("delete", "pods", NODE_SELECTOR)
    states = (pod["status"]["containerStatuses"][0]["state"] for pod in release.pods().values())
    last_start_s = max(datetime.fromisoformat(it["running"]["startedAt"]).timestamp() for it in states)
    delay_s = application.last_pause.ended_s - last_start_s
    application.report(f"    That pause ended {delay_s:.1f} s after the start of the last container.")
    lines = (line for pod in release.pods() for line in release.kubectl("logs", pod).splitlines())
    listening = max(json.loads(line)["timestamp"] for line in lines if '"node_started"' in line)
    delay_s = application.last_pause.ended_s - datetime.fromisoformat(listening).timestamp()
    application.report(f"    It ended {delay_s:.1f} s after the last node had opened its ports.")


@pytest.mark.usefixtures("machines")
def test_drain_of_a_primary_causes_no_error(application: Application, release: Release) -> None:
    with application.fault("drain"):
        machine = release.pods()[application.primary()]["spec"]["nodeName"]
        try:
            release.kubectl("drain", machine, "--delete-emptydir-data", "--timeout=10m")
            assert len(release.containers()) == 4
            application.wait_for_progress()
        finally:
            release.kubectl("uncordon", machine)


def test_replaced_volume_causes_no_error(application: Application, release: Release) -> None:
    with application.fault("replaced volume"):
        pod = application.primary()
        claim = f"data-{pod}"
        volume = release.get("pvc")[claim]["spec"]["volumeName"]
        release.kubectl("delete", "pvc", claim, "--wait=false")
        release.delete_pod(pod)
        assert release.get("pvc")[claim]["spec"]["volumeName"] != volume
        assert release.azimuth("status", "--wait", "120")["verdict"] == "ok"


def test_replaced_certificates_cause_no_error(application: Application, release: Release) -> None:
    def have_new_certificates() -> bool:
        addresses = (pod["status"]["podIP"] for pod in release.pods().values())
        return application.call(client.have_certificates_for, "db.example.com", *addresses)

    with application.fault("replaced certificates"):
        containers = release.containers()
        assert not have_new_certificates()
        release.values["tls"] = {"extraHosts": ["db.example.com"]}
        release.helm("upgrade", CURRENT)
        release.cluster.wait_until(have_new_certificates, "all nodes have loaded their new certificates")
        release.kubectl("create", "job", "renew", f"--from=cronjob/{NAME}-renewal")
        release.kubectl("wait", "--for=condition=Complete", "--timeout=5m", "job/renew")
        assert release.containers() == containers
        release.delete_pod(application.primary())  # so that the router and the nodes connect again


def test_changed_password_does_not_affect_an_open_connection(
    application: Application, release: Release
) -> None:
    def set_passwords(*passwords: str) -> None:
        release.azimuth("user", "update", "app", "--password-file=-", stdin="\n".join(passwords))

    old, new = application.password, secrets.token_hex(16)
    with application.fault("changed password"):
        primary = application.primary()
        try:
            set_passwords(old, new)
            assert application.call(client.accepts_password, old)
            set_passwords(new)
            release.delete_pod(primary)  # so that the router must log its client in again
            application.wait_for_progress()
            assert application.call(client.accepts_password, new)
            assert not application.call(client.accepts_password, old)
        finally:
            release.azimuth("status", "--wait", "120")  # until DNS has the new pod's address
            set_passwords(old)


def test_full_memory_refuses_writes_and_kills_no_process(application: Application, release: Release) -> None:
    with application.fault("full memory", ("OutOfMemoryError",)):
        containers = release.containers()
        values = application.call(client.fill_memory)
        assert application.call(client.free_memory, values) == values
        assert values * client.FILL_VALUE_BYTES > 100_000_000
        assert (release.containers(), release.oom_kills()) == (containers, 0)


def test_slow_readers_kill_no_process(application: Application, release: Release) -> None:
    with application.fault("slow readers"):
        containers, primary = release.containers(), application.primary()
        for host in (release.host(primary), client.SIDECAR_HOST):
            assert application.call(client.read_slowly, host, 40, 20) > 1_000_000
        assert (release.containers(), release.oom_kills()) == (containers, 0)


def test_data_outlive_an_uninstall(application: Application, release: Release) -> None:
    with application.fault("uninstall and install", ANY_ERROR):
        release.run("helm", "uninstall", NAME)
        release.cluster.wait_until(lambda: not release.pods(), "the pods are gone")
        release.helm("install", CURRENT)
        assert release.azimuth("status", "--wait", "120")["verdict"] == "ok"


def test_power_cut_of_a_primary_causes_no_error(
    machines: dict[str, Machine], application: Application, release: Release, power_cut: int
) -> None:
    with application.fault(f"power cut {power_cut}"):
        keys, pods, containers = client.counter_keys(), release.pods(), release.containers()
        name = pods[application.primary(keys[power_cut % len(keys)])]["spec"]["nodeName"]
        machines[name].cut_power()
        try:
            if power_cut == 1:  # the other cuts end before Kubernetes notices them
                release.kubectl("wait", "--for=condition=Ready=Unknown", "--timeout=5m", f"node/{name}")
            application.wait_for_progress()
        finally:
            machines[name].power_on()
        release.wait_until_ready(*(containers[it] for it in pods if pods[it]["spec"]["nodeName"] == name))
