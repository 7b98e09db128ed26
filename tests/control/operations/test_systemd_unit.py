"""The planned systemd units give a node access to the paths in its configuration."""

import shutil
import subprocess
from dataclasses import replace

import pytest

from azimuth.cli.cluster.host_steps import store_steps
from azimuth.cluster.control.operations.systemd_unit import render_unit
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.settings.stores import store_checksum
from azimuth.cluster.system.config import ClusterConfig, SnapshotSettings
from tests.cli.planned_cluster import plan
from tests.support.statuses import node_status
from tests.support.topologies import make_topology

CONFIG = ClusterConfig(make_topology())
ODD_STORE = '/mnt/100% "a"\\b'
TEMPORARY = {"PrivateTmp=no", 'ReadWritePaths="-/tmp"', 'ReadWritePaths="-/var/tmp"'}


def unit(store="", **fields):
    return render_unit(replace(CONFIG, snapshots=SnapshotSettings(store=store), **fields), "0001-001")


@pytest.mark.parametrize(
    ("fields", "added"),
    [
        ({"store": "s3://bucket/home"}, set()),
        ({"store": "/homes/x/../a/"}, {'ReadWritePaths="-/homes/a"'}),
        ({"store": ODD_STORE}, {r'ReadWritePaths="-/mnt/100%% \"a\"\\b"'}),
        ({"store": "/home/a"}, {'ReadWritePaths="-/home/a"', "ProtectHome=read-only"}),
        ({"store": "/var/tmp/a"}, {'ReadWritePaths="-/var/tmp/a"', *TEMPORARY}),
        ({"encryption": "file:/home/a/demo.keys"}, {"ProtectHome=read-only"}),
        ({"encryption": "command:python3 '/root/my wrap.py'"}, {"ProtectHome=read-only"}),
        ({"modules": ("/tmp/search.so",)}, TEMPORARY),
    ],
)
def test_unit_is_relaxed_only_as_far_as_the_paths_require(fields, added):
    lines = set(unit(**fields).splitlines()) - set(unit().splitlines())
    assert {line for line in lines if not line.startswith("After=")} == added


def test_store_with_a_line_break_is_refused():
    with pytest.raises(ConfigError, match="control characters"):
        unit("/mnt/a\nUser=root")


@pytest.mark.process
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
def test_systemd_reads_the_escaped_store(tmp_path):
    path = tmp_path / "azimuth.service"
    path.write_text(unit(ODD_STORE).replace("/opt/azimuth/bin/azimuth", "/bin/true"))
    environment = {"SYSTEMD_LOG_LEVEL": "debug"}  # prints the parsed unit
    command = [shutil.which("systemd-analyze"), "verify", path]
    done = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert f"ReadWritePaths: -{ODD_STORE}\n" in done.stdout


def test_new_store_reaches_the_units_of_all_hosts(tmp_path):
    launcher = plan(tmp_path / "demo", 1)
    steps = store_steps(launcher, "/mnt/backups", [])
    units = list(launcher.directory.glob("hosts/*/*.service"))
    assert len(units) == 3 and all('ReadWritePaths="-/mnt/backups"' in path.read_text() for path in units)
    assert sum("systemctl restart" in step for step in steps) == 3
    old, new = (node_status(counters={"store_at_start": store_checksum(it)}) for it in ("", "/mnt/backups/"))
    assert store_steps(launcher, "/mnt/backups", [new, old]) == steps, "one node still has the old unit"
    assert store_steps(launcher, "/mnt/backups", [new, new]) == []
