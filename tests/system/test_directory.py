"""Test real directories: locking, spare descriptors, syncing, and the gradual removal of large files."""

import errno
import os
import resource
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system import directory as files
from azimuth.cluster.system.directory import SPARE_DESCRIPTORS, RealDirectory, make_directories

LARGE = 20 << 20


@pytest.fixture
def gone(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """Record the sizes of the files that are freed gradually.

    Wait afterwards until these files are closed, because a later test counts the free descriptors.
    """
    found: list[int] = []
    threads: list[threading.Thread] = []
    original = files.give_back

    def give_back(descriptor: int) -> None:
        threads.append(threading.current_thread())
        found.append(os.fstat(descriptor).st_size)
        original(descriptor)

    monkeypatch.setattr(files, "give_back", give_back)
    yield found
    for thread in threads:
        thread.join()


def large_file(path: Path) -> Path:
    path.write_bytes(b"x" * LARGE)
    return path


@pytest.mark.skipif(files._SET_LEASE is None, reason="only Linux tells whether a file is open elsewhere")
def test_large_file_is_freed_gradually(tmp_path: Path, gone: list[int]) -> None:
    directory = RealDirectory(tmp_path / "d")
    large_file(tmp_path / "d" / "a")
    directory.unlink("a")
    assert directory.list() == []
    deadline = time.monotonic() + 30
    while gone != [LARGE]:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    (tmp_path / "d" / "small").write_bytes(b"x")
    directory.unlink("small")
    assert gone == [LARGE]
    directory.close()


def test_open_or_hard_linked_file_is_not_truncated(tmp_path: Path, gone: list[int]) -> None:
    directory = RealDirectory(tmp_path / "d")
    with large_file(tmp_path / "d" / "a").open("rb") as reader:
        directory.unlink("a")
        assert len(reader.read()) == LARGE
    os.link(large_file(tmp_path / "d" / "b"), tmp_path / "kept")
    directory.unlink("b")
    assert (tmp_path / "kept").stat().st_size == LARGE
    assert gone == []
    directory.close()


def test_unlink_works_without_a_free_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = RealDirectory(tmp_path / "d")
    large_file(tmp_path / "d" / "a")

    def none_left(*args: object, **more: object) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", none_left)
        directory.unlink("a")
    assert directory.list() == []
    directory.close()


def test_spare_descriptors_allow_creating_files_at_the_limit(tmp_path: Path) -> None:
    """Client connections may use up all descriptors, and the node exits if its WAL cannot continue."""
    directory = RealDirectory(tmp_path / "log")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken: list[int] = []
    try:
        highest = max(map(int, os.listdir("/dev/fd")))  # the spare descriptors must lie below the limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, highest + 50), hard))
        with pytest.raises(OSError, match="Too many open files"):
            while True:
                taken.append(os.dup(0))
        kept = [directory.create(str(number), 10) for number in range(SPARE_DESCRIPTORS)]
        with pytest.raises(OSError, match="Too many open files"):
            directory.create("one more", 10)
        os.close(taken.pop())
        directory.create("one more", 10).close()
        for file in kept:
            file.close()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for descriptor in taken:
            os.close(descriptor)
        directory.close()


def test_lock_held_by_another_process_is_distinguished_from_unsupported_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = RealDirectory(tmp_path)
    with pytest.raises(ConfigError, match="in use by another process"):
        RealDirectory(tmp_path)
    first.close()

    def refuse(descriptor: int, how: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))  # NFS

    monkeypatch.setattr("fcntl.flock", refuse)
    with pytest.raises(ConfigError, match=r"No locks available; put it on a local disk"):
        RealDirectory(tmp_path)


def test_existing_directories_are_not_created_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Systems differ in mkdir's error for an existing directory: macOS reports EISDIR for `/`."""
    made: list[Path] = []
    mkdir = os.mkdir

    def remember(path: Path, mode: int) -> None:
        made.append(path)
        mkdir(path, mode)

    monkeypatch.setattr(os, "mkdir", remember)
    make_directories(tmp_path / "a" / "b")
    assert made == [tmp_path / "a", tmp_path / "a" / "b"]


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the calls of fsync and fdatasync instead of making them."""
    calls: list[str] = []
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _, name=name: calls.append(name), raising=False)
    return calls


def fail_with(code: int, calls: list[str], name: str):
    """Return a function that adds `name` to `calls` and raises the OSError for `code`."""

    def fail(*_: object) -> None:
        calls.append(name)
        raise OSError(code, os.strerror(code))

    return fail


def refuse_dsync(monkeypatch: pytest.MonkeyPatch, code: int, calls: list[str]) -> None:
    monkeypatch.setattr(files, "_FULL_SYNC", None)
    monkeypatch.setattr(files, "_dsync_flag", 2)
    monkeypatch.setattr(os, "pwritev", fail_with(code, calls, "pwritev"))


@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EPERM])
def test_every_durable_write_is_synced_where_rwf_dsync_is_refused(tmp_path, monkeypatch, syncs, code):
    refuse_dsync(monkeypatch, code, syncs)
    with closing(RealDirectory(tmp_path)) as directory, closing(directory.create("log", 6)) as file:
        file.write_durable(0, b"one")
        file.write_durable(3, b"two")
    assert syncs == ["pwritev", "fdatasync", "fdatasync"]
    assert (tmp_path / "log").read_bytes() == b"onetwo"


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_a_disk_error_of_a_durable_write_is_not_retried(tmp_path, monkeypatch, syncs, code):
    refuse_dsync(monkeypatch, code, syncs)
    with (
        closing(RealDirectory(tmp_path)) as directory,
        closing(directory.create("log", 6)) as file,
        pytest.raises(OSError, match=os.strerror(code)),
    ):
        file.write_durable(0, b"one")
    assert syncs == ["pwritev"]


def test_files_and_directories_are_synced_with_f_fullfsync_where_it_exists(tmp_path, monkeypatch, syncs):
    monkeypatch.setattr(files, "_FULL_SYNC", "F_FULLFSYNC")
    monkeypatch.setattr(files, "_dsync_flag", 0)
    monkeypatch.setattr("fcntl.fcntl", lambda _, command: syncs.append(command))
    files.save_atomically(tmp_path / "settings", b"new")  # syncs the file and its directory
    with closing(RealDirectory(tmp_path)) as directory, closing(directory.create("log", 3)) as file:
        file.write_durable(0, b"one")
        directory.sync_dir()
    assert syncs == ["fsync", "F_FULLFSYNC"] * 4


def test_fsync_suffices_if_f_fullfsync_is_unsupported_but_not_if_it_fails(tmp_path, monkeypatch, syncs):
    monkeypatch.setattr(files, "_FULL_SYNC", "F_FULLFSYNC")
    monkeypatch.setattr("fcntl.fcntl", fail_with(errno.ENOTSUP, syncs, "unsupported"))
    files.sync_directory(tmp_path)
    monkeypatch.setattr("fcntl.fcntl", fail_with(errno.EIO, syncs, "failed"))
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        files.sync_directory(tmp_path)
    assert syncs == ["fsync", "unsupported", "fsync", "failed"]


@pytest.mark.skipif(not hasattr(os, "posix_fallocate"), reason="space is not allocated in advance")
def test_file_that_does_not_fit_takes_no_free_block(tmp_path, monkeypatch):
    calls, disk = [], os.statvfs(tmp_path)
    monkeypatch.setattr(os, "posix_fallocate", lambda *arguments: calls.append(arguments))
    with closing(RealDirectory(tmp_path)) as directory, pytest.raises(OSError, match="No space left"):
        directory.create("log", disk.f_blocks * disk.f_frsize)
    assert calls == []
