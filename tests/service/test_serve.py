"""`azimuth serve` refuses invalid options with a one-line error that names the fix."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.serve import host_of_clusters, serve
from azimuth.cluster.errors import ConfigError
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--host", "0.0.0.0"], "give --certificate, --key and --password-file"),
        (["--password-file", "/dev/null"], "the file has no password"),
        (["--adopt", "nothing"], "no cluster in"),
        (["--certificate", __file__, "--key", __file__], "not a certificate and its key"),
    ],
)
def test_invalid_options_are_refused_before_serving(words: list[str], said: str, tmp_path: Path) -> None:
    done = CliRunner().invoke(serve, ["--port", "0", "--root", str(tmp_path / "root"), *words])
    assert said in str(done.exception)


def test_port_in_use_is_reported(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = CliRunner().invoke(serve, ["--port", str(port), "--root", str(tmp_path / "root")])
        assert f"cannot listen on 127.0.0.1:{port}" in str(done.exception)
        assert not (tmp_path / "root").exists()


def test_clusters_listen_on_a_concrete_address() -> None:
    assert host_of_clusters("127.0.0.2", ("db.example",)) == "127.0.0.2"
    assert host_of_clusters("0.0.0.0", ("127.0.0.3",)) == "127.0.0.3"
    with pytest.raises(ConfigError, match="add --name"):
        host_of_clusters("0.0.0.0", ())


def test_sigterm_right_after_the_ready_line_exits_cleanly(tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-m", "azimuth", "serve", "--port", "0", "--root", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None and server.stderr is not None
        assert server.stdout.readline().startswith("http://127.0.0.1:")
        server.terminate()
        assert server.wait(DEADLINE_S) == 143
        assert server.stderr.read() == ""
