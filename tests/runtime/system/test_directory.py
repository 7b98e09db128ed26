"""Directories of the journal: what systems say of them, and how large files give their space back."""

import errno
import os
import resource
import time
from pathlib import Path

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.system import directory as files
from azimuth.cluster.runtime.system.directory import SPARE_DESCRIPTORS, RealDirectory, make_directories

LARGE = 20 << 20


@pytest.fixture
def gone(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Sizes of the files that were given back, a few blocks at a time."""
    found: list[int] = []
    original = files.give_back

    def give_back(descriptor: int) -> None:
        found.append(os.fstat(descriptor).st_size)
        original(descriptor)

    monkeypatch.setattr(files, "give_back", give_back)
    return found


def large_file(path: Path) -> Path:
    path.write_bytes(b"x" * LARGE)
    return path


@pytest.mark.skipif(files._SET_LEASE is None, reason="only Linux tells whether a file is open elsewhere")
def test_a_large_file_is_given_back_in_pieces(tmp_path: Path, gone: list[int]) -> None:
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


def test_a_process_that_has_it_open_or_under_another_name_keeps_it_whole(
    tmp_path: Path, gone: list[int]
) -> None:
    directory = RealDirectory(tmp_path / "d")
    with large_file(tmp_path / "d" / "a").open("rb") as reader:
        directory.unlink("a")
        assert len(reader.read()) == LARGE
    os.link(large_file(tmp_path / "d" / "b"), tmp_path / "kept")
    directory.unlink("b")
    assert (tmp_path / "kept").stat().st_size == LARGE
    assert gone == []
    directory.close()


def test_what_is_old_goes_also_when_no_descriptor_is_to_be_had(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = RealDirectory(tmp_path / "d")
    large_file(tmp_path / "d" / "a")

    def none_left(*args: object, **more: object) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", none_left)
        directory.unlink("a")
    assert directory.list() == []
    directory.close()


def test_the_next_file_is_made_when_others_have_taken_all_descriptors(tmp_path: Path) -> None:
    """Connections of clients, say; the log must go on, or the node ends."""
    directory = RealDirectory(tmp_path / "log")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken: list[int] = []
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 400), hard))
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


def test_only_the_holder_of_the_lock_is_another_process(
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


def test_directories_that_are_there_are_not_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of those, systems say different things: of `/`, macOS says that it is a directory."""
    made: list[Path] = []
    mkdir = os.mkdir

    def remember(path: Path, mode: int) -> None:
        made.append(path)
        mkdir(path, mode)

    monkeypatch.setattr(os, "mkdir", remember)
    make_directories(tmp_path / "a" / "b")
    assert made == [tmp_path / "a", tmp_path / "a" / "b"]
