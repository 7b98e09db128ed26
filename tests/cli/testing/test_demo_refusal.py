"""The demo leaves a cluster alone if its faults would lose other clients' writes."""

import pytest

from azimuth.cluster.live.demo import Demo, DemoFailed
from azimuth.cluster.system.config import SnapshotSettings
from tests.backups.fake_nodes import make_launcher

pytestmark = pytest.mark.nightly


def test_demo_refuses_an_asynchronous_cluster(tmp_path):
    launcher = make_launcher(tmp_path / "cluster", durability="async", snapshots=SnapshotSettings())
    with pytest.raises(DemoFailed, match="is asynchronous"):
        Demo(launcher.directory).run()
    assert not launcher.running()
