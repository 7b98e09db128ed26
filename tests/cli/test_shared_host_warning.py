"""`azimuth status` warns about a shard that has several zones on one host of a multi-host cluster."""

import json

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.admin_client import AdminClient
from tests.cli.planned_cluster import plan


@pytest.mark.parametrize(
    ("moved", "warns"), [([], False), (["127.0.0.3"], True), (["127.0.0.3", "127.0.0.4"], False)]
)
def test_status_warns_only_if_a_multi_host_cluster_has_zones_on_one_host(
    tmp_path, monkeypatch, moved, warns
) -> None:
    monkeypatch.setattr(AdminClient, "call_each", lambda *_: {})
    launcher = plan(tmp_path / "demo", 1)
    text = launcher.config_path.read_text()
    for number, host in enumerate(moved):
        node = next(node for node in launcher.topology.nodes if node.host == host)
        before, after = text.split(f'host = "{host}"')
        after = after.replace(f"port = {node.peer_port}", f"port = {node.peer_port + 50 + number}", 1)
        after = after.replace(f"port = {node.port}", f"port = {node.port + 50 + number}", 1)
        text = f'{before}host = "127.0.0.2"{after}'
    launcher.config_path.write_text(text)
    done = CliRunner().invoke(cli, ["status", "--json", "--dir", str(launcher.directory)])
    assert json.loads(done.stdout)["verdict"] == "down"
    assert ("shard 0001 has the zones az-a, az-b on one host, 127.0.0.2" in done.stderr) == warns
    assert bool(done.stderr) == warns
