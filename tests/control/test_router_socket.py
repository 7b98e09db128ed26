"""The file of a router's Unix socket."""

import socket
import stat
from pathlib import Path

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.router.process.main import bind_unix

PATH = Path("router.sock")  # relative, because the length of a socket's path is limited


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_socket_of_a_killed_router_is_replaced_and_removed_at_the_end():
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(str(PATH))
    with bind_unix(PATH, 0o640):
        assert stat.S_IMODE(PATH.stat().st_mode) == 0o640
    assert not PATH.exists()


def test_socket_of_a_running_router_is_left_alone():
    with bind_unix(PATH, 0o600) as running:
        running.listen()
        with pytest.raises(ConfigError, match="already in use"), bind_unix(PATH, 0o600):
            pass
        assert PATH.is_socket()


def test_other_file_is_left_alone():
    PATH.write_text("data", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"cannot listen on router\.sock"), bind_unix(PATH, 0o600):
        pass
    assert PATH.read_text(encoding="utf-8") == "data"
