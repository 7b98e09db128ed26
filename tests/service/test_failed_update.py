"""The API and the console show a failed update as failed."""

import pytest

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.service.console.routes import listed
from azimuth.cluster.service.operations import WORK
from azimuth.cluster.service.status_cache import CachedStatus

pytestmark = pytest.mark.process


def test_failure_is_shown_until_the_same_kind_of_update_succeeds(
    idle_service, client, lay, root, monkeypatch
) -> None:
    def fail(task) -> None:
        raise AzimuthError("no room")

    def update(failing: str = "", **changes) -> str:
        client.update_cluster(ClusterName="shop", **changes)
        for job in idle_service.records.jobs("shop", unfinished=True):
            work = WORK[job.work]._replace(do=fail if job.work == failing else lambda task: None)
            monkeypatch.setitem(WORK, job.work, work)
            idle_service.jobs._run(job)
        return client.describe_clusters(ClusterName="shop")["Clusters"][0]["Status"]

    monkeypatch.setattr(AdminClient, "call_each", lambda *_: {})
    monkeypatch.setattr(CachedStatus, "runs", lambda _: True)
    idle_service.adopt(lay(root / "shop"))
    idle_service.records.set_details("shop", ACLName="open-access")
    replicas = {"ReplicaConfiguration": {"ReplicaCount": 2}}
    assert update("replicas", **replicas, ShardConfiguration={"ShardCount": 2}) == "update-failed"
    row = listed(idle_service.cluster("shop"))
    assert (row["status"], row["trouble"]) == ("update-failed", "Change of replicas failed: no room")
    assert update(**replicas) == "available"
