"""The certificates that a pod needs: the names that clients use, and an identity for `kubectl exec`."""

from pathlib import Path

import pytest

from azimuth.cluster.control.local import host_probe
from azimuth.cluster.control.operations.plan_hosts import plan_hosts, write_out
from azimuth.cluster.system.security.tls import caller
from azimuth.cluster.types import Az
from tests.support.certificates import names_in


@pytest.fixture(autouse=True)
def no_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_probe, "resolve", lambda name: [])


def planned(directory: Path, domain: str):
    config = plan_hosts({Az(f"az-{zone}"): [f"db-{n}.{domain}"] for n, zone in enumerate("abc")})
    write_out(config, directory)
    return config


def test_certificate_of_a_pod_names_its_service_and_loopback(tmp_path: Path) -> None:
    planned(tmp_path, "db.shop.svc.cluster.local")
    wanted = {"db", "db.shop", "db.shop.svc", "db.shop.svc.cluster.local", "localhost", "127.0.0.1"}
    assert wanted < names_in(tmp_path / "tls" / "0001-001.crt")


def test_certificate_of_another_host_does_not_name_its_domain(tmp_path: Path) -> None:
    config = planned(tmp_path, "db.shop.example.com")
    own = f"0001-001.{config.topology.cluster_id}.azimuth"
    assert names_in(tmp_path / "tls" / "0001-001.crt") == {own, "db-0.db.shop.example.com"}


def test_commands_use_a_node_certificate_only_where_there_is_no_admin_certificate(tmp_path: Path) -> None:
    config = planned(tmp_path, "example.com")
    assert caller(config, tmp_path).name == "admin"
    assert caller(config, tmp_path / "hosts" / "db-1.example.com").name == "0001-002"
    assert caller(config, tmp_path / "nowhere").name == "admin", "the error names the usual file"
