"""`azimuth down --wipe` deletes the certificates that only its cluster needs, and names everything that it
keeps."""

import json
from pathlib import Path

import pytest
from cryptography import x509

from azimuth.cluster.backups.commands.data_files import make_key
from azimuth.cluster.control import certificates
from azimuth.cluster.control.local import up as up_module
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port, make, provider_for
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.security.master_keys import default_path, key_file
from tests.cli.in_process import azimuth
from tests.support.topologies import make_topology


@pytest.fixture(autouse=True)
def no_nodes(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(up_module, "_start_all", lambda *_, **__: ([], {}))


def create(directory: Path, encrypt: str = "file") -> Launcher:
    topology = make_topology(cluster_id=directory.name, base_port=free_base_port(1, 2, DEFAULT_AZS))
    config = ClusterConfig(topology, tls="tls", encryption=provider_for(encrypt, directory.name))
    make(Launcher(directory), config)
    return Launcher(directory)


def wipe(directory: Path) -> dict[Path, str]:
    """Delete the cluster in `directory`, and return the reason for each path that was kept."""
    done = azimuth("down", "--wipe", "--json", "--dir", str(directory))
    assert done.returncode == 0, done.stderr
    return {Path(each["path"]): each["reason"] for each in json.loads(done.stdout)["kept"]}


def files(directory: Path) -> set[Path]:
    return {path for path in directory.rglob("*") if path.is_file()}


def test_only_the_master_key_remains_of_a_cluster_without_backups(tmp_path):
    launcher = create(tmp_path / "a")
    removed_shard = make_topology(shards=2, cluster_id="a")
    certificates.ensure_certificates(launcher.directory / "tls", removed_shard)
    key = key_file(launcher.config.encryption)
    assert wipe(launcher.directory).keys() == {key} == files(tmp_path)
    assert not launcher.directory.exists()


def test_files_of_the_user_are_kept_and_named(tmp_path, monkeypatch):
    tls, key = tmp_path / "a" / "tls", tmp_path / "own.keys"
    certificates.ensure_authority(tls, "company")
    launcher = create(tmp_path / "a", f"file:{key}")
    with monkeypatch.context() as patch:  # the user's authority issues one certificate by itself
        patch.setattr(certificates, "LEAF_DAYS", 90)
        (tls / "admin.crt").unlink()
        certificates.ensure_certificates(tls, launcher.topology)
    (notes := launcher.directory / "notes.txt").touch()
    own = {key, notes, *(tls / f"{name}.{kind}" for name in ("ca", "admin") for kind in ("crt", "key"))}
    assert wipe(launcher.directory).keys() == own == files(tmp_path)


def test_certificate_that_the_user_has_issued_with_the_authority_of_the_cluster_is_kept(tmp_path):
    tls = create(tmp_path / "a").directory / "tls"
    certificates._make_leaf(tls, "app", [x509.DNSName("app.example")], *certificates._authority(tls, "a"))
    assert (
        wipe(tmp_path / "a").keys()
        == {tls / "app.crt", tls / "app.key", default_path("a")}
        == files(tmp_path)
    )


def test_use_of_a_master_key_removes_the_record_by_which_an_earlier_release_would_delete_it(tmp_path):
    provider = create(tmp_path / "a").config.encryption
    (record := Path(f"{key_file(provider)}.uses")).touch()
    make_key(provider)
    assert not record.exists()
