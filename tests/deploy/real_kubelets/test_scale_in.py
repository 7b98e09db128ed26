"""A removed shard with many keys, behind a sidecar that reads in its own zone."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.deploy.real_kubelets import client
from tests.deploy.real_kubelets.application import POD, Application
from tests.deploy.real_kubelets.images import CURRENT
from tests.deploy.real_kubelets.release import NAME, Release

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(3600)]

ZONE_LABEL = "topology.kubernetes.io/zone"
KEYS, READS = 200_000, 200


def copy_zone_labels(release: Release) -> None:
    """Give each node's pod the zone of its machine, which Kubernetes itself does only since 1.35."""
    machines, containers = release.cluster.get("nodes"), release.containers()
    for name, pod in release.pods().items():
        if ZONE_LABEL not in pod["metadata"]["labels"]:
            zone = machines[pod["spec"]["nodeName"]]["metadata"]["labels"][ZONE_LABEL]
            release.kubectl("label", "pod", name, f"{ZONE_LABEL}={zone}")
            release.kubectl("exec", name, "--", "sh", "-c", "(sleep 1; kill 1) > /dev/null 2>&1 &")
            release.wait_until_ready(containers[name])  # only a new container reads the label


def zone_of(release: Release, pod: str) -> str:
    return release.get("pods")[pod]["metadata"]["labels"][ZONE_LABEL]


@pytest.fixture(scope="module")
def application(release: Release, logs: Path, report: Callable[[str], None]) -> Iterator[Application]:
    release.values["sidecar"] = {"readFrom": "zone"}
    release.helm("install", CURRENT)
    release.wait_until_ready()
    copy_zone_labels(release)
    made = Application(release, logs, report)
    labels = {ZONE_LABEL: zone_of(release, f"{NAME}-shard-1-2")}
    with made.running(release.run("helm", "get", "notes", NAME), labels):
        yield made


def test_sidecar_reads_new_values_at_the_replica_in_its_zone(
    application: Application, release: Release
) -> None:
    zone = zone_of(release, POD)
    with application.fault("reads in the zone"):
        key = next(
            it for it in client.counter_keys() if application.primary(it).startswith(f"{NAME}-shard-1-")
        )
        if zone_of(release, application.primary(key)) == zone:
            release.azimuth("failover", "0001")
        release.cluster.wait_until(
            lambda: application.call(client.count_zone_reads, f"app:{{{key}}}", READS, zone) > READS / 2,
            "most reads stay in the zone",
        )
        assert zone_of(release, application.primary(key)) != zone


def test_removed_shard_loses_no_key_and_causes_no_error(application: Application, release: Release) -> None:
    with application.fault("removed shard"):
        application.call(client.write_keys, KEYS)
        assert all(shard["keys"] > KEYS / 3 for shard in release.azimuth("slots", "list")["shards"])
        release.values["shards"] = 1
        release.helm("upgrade", CURRENT)
        assert [shard["count"] for shard in release.azimuth("slots", "list")["shards"]] == [16384]
        release.cluster.wait_until(
            lambda: not any("shard-2" in name for name in (*release.pods(), *release.get("pvc"))),
            "the shard's pods and volumes are gone",
        )
        assert application.call(client.count_right_keys, KEYS) == KEYS
