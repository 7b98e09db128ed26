"""`azimuth node plan --restore` gives the planned nodes the profile of the snapshot. No node is started."""

import subprocess

import pytest

from azimuth.cluster.access import acl
from azimuth.cluster.backups.commands.catalog import StoredProfile
from azimuth.cluster.backups.commands.data_files import seal
from azimuth.cluster.backups.profile import ClusterProfile
from azimuth.cluster.shard.snapshot.manifest import decode
from azimuth.cluster.system.config import load
from tests.backups.sample_snapshots import make_set, rewritten
from tests.support.programs import AZIMUTH

pytestmark = [pytest.mark.process, pytest.mark.ci]
USERS = acl.Access(1, {"app": acl.User("app", "~* +@all", ("ab" * 32,))})


def test_planned_nodes_start_with_the_users_and_settings(store, valkey, tmp_path):
    settings = {"network.allow": "10.0.0.0/8", "parameters.timeout": "500"}
    profile = ClusterProfile(USERS, settings, tls=True, plain=True, sentinel_master_name="shop")
    made = make_set(store, "it", valkey(), tmp_path, shards=1)
    rewritten(store, made, profile=StoredProfile(seal(profile.encode(), None)))
    hosts, out = (f"az-{name}=127.0.0.1" for name in "abc"), tmp_path / "out"
    plan = ["node", "plan", *hosts, "--out", out, "--restore", "it", "--store", store.location]
    subprocess.run([*AZIMUTH, *plan], check=True)
    config = load(out / "cluster.toml")
    assert (config.plain, config.sentinel_master_name) == (True, "shop")
    assert (config.network_allow, config.engine_parameters) == (("10.0.0.0/8",), {"timeout": "500"})
    manifests = [decode(path.read_bytes()) for path in out.glob("data/*/*/*/snapshot-*.json")]
    assert [acl.decode(bytes.fromhex(it.access)) for it in manifests] == [USERS] * 3
