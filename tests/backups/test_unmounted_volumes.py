"""No store and no key file is created on the local disk in place of a volume that is not mounted."""

import pytest

from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.control.local.up import check_provider
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.system import volumes

CREATIONS = {
    "store": lambda directory: DirectoryRepository(directory / "store").adopt(),
    "copy": lambda directory: DirectoryRepository(directory / "store").write("it/key", b""),
    "key file": lambda directory: check_provider(f"file:{directory / 'master.keys'}"),
}


@pytest.fixture(params=CREATIONS)
def create_in(request, tmp_path, monkeypatch):
    monkeypatch.setattr(volumes, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(volumes, "MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr(volumes, "MOUNT_PARENTS", (tmp_path / "mnt",))
    return CREATIONS[request.param]


def test_missing_parent_is_not_created(create_in, tmp_path):
    with pytest.raises(AzimuthError, match="does not exist: mount its volume, or create it"):
        create_in(tmp_path / "volume")
    assert not (tmp_path / "volume").exists()


def test_mount_point_in_fstab_is_used_only_while_it_is_mounted(create_in, tmp_path):
    (point := tmp_path / "my backups").mkdir()
    (tmp_path / "link").symlink_to(point)
    row = f"nas:/backups {tmp_path}/my\\040backups nfs defaults 0 0\n"
    (tmp_path / "fstab").write_text(f"# a comment\n/swap none swap sw 0 0\n{row}")
    for path in (point, tmp_path / "link"):
        with pytest.raises(AzimuthError, match="my backups, which is not mounted"):
            create_in(path)
    with pytest.raises(AzimuthError, match="not mounted"):
        DirectoryRepository(point).adopt()
    assert not list(point.iterdir())
    (tmp_path / "mounts").write_text(row)
    create_in(point)
    assert list(point.iterdir())


def test_empty_directory_in_mnt_counts_as_a_mount_point(create_in, tmp_path):
    (point := tmp_path / "mnt" / "backups").mkdir(parents=True)
    with pytest.raises(AzimuthError, match="no volume is mounted at"):
        create_in(point)
    assert not list(point.iterdir())
    (point / "local").touch()
    create_in(point)
