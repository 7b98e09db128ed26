"""Restores through the API and the console's requests, with real nodes."""

import json
from contextlib import closing

import pytest
import redis

from azimuth.cluster.access.operations import read_access
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import effective_config, set_parameters
from azimuth.cluster.service.console import details
from azimuth.cluster.service.service import Service
from tests.service.in_process import client_of
from tests.service.running import db_of, served, until_available, until_gone
from tests.support.programs import azimuth
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]
PASSWORD = "sixteen letters!"


def test_restores_keep_the_settings_and_admit_only_the_acls_users(root):
    new = {"NodeType": "db.r7g.large", "ACLName": "team", "NumReplicasPerShard": 0}
    tls = {"ssl": True, "ssl_ca_certs": str(root / "tls" / "ca.crt")}

    def check(name):
        launcher = Launcher(root / "clusters" / name)
        address = launcher.topology.nodes[0].client_address
        with redis.Redis(*address, username="app", password=PASSWORD, **tls) as db:
            assert db.get("greeting") == b"hello"
        assert list(read_access(launcher).admitted()) == ["app"]
        assert effective_config(launcher).engine_parameters == {"timeout": "500"}

    with served(root) as url:
        client = client_of(url)
        mode = {"Type": "password", "Passwords": [PASSWORD]}
        client.create_user(UserName="app", AccessString="on ~* &* +@all", AuthenticationMode=mode)
        client.create_acl(ACLName="team", UserNames=["app"])
        client.create_cluster(ClusterName="shop", **new)
        with db_of(until_available(client, "shop"), username="app", password=PASSWORD, **tls) as db:
            db.set("greeting", "hello")
        set_parameters(Launcher(root / "clusters" / "shop"), {"timeout": 500})
        client.delete_cluster(ClusterName="shop", FinalSnapshotName="last")
        until_gone(client, "shop")
        client.create_cluster(ClusterName="by-api", SnapshotName="last", **new)
        until_available(client, "by-api")
        check("by-api")
        azimuth(root / "clusters" / "by-api", "down")

    with closing(Service(root)) as service:
        service.records.remove_resource("source-settings", cluster_id_of(root))  # only the snapshot is left
        assert not details.snapshot_source(service, "last")["may_lose_login"]
        details.restore(service, {"snapshot": "last", "to": "by-console"})
        wait_until(lambda: service.cluster("by-console").record.status != "creating", "the restore has ended")
        check("by-console")


def cluster_id_of(root):
    return json.loads((root / "snapshots" / "last" / "manifest.json").read_text())["cluster_id"]
