"""Hosts that are network namespaces, and the operator's shell that reaches them."""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.control.local.processes import identify, kill_families
from azimuth.cluster.live.faults.netns import NetnsNetwork
from azimuth.cluster.live.fixture_cluster import connect
from azimuth.cluster.types import Az
from tests.deploy.remote import install_tools, make_host
from tests.deploy.tools import DEPLOY, TOOLS
from tests.live.faults.namespaces import AZS

AZIMUTH = TOOLS / "azimuth"
PASSWORD = "a password of sixteen"


class Hosts:
    """Three simulated hosts and the operator's shell, whose `ssh` and `scp` come from remote.py."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.network = NetnsNetwork(AZS)
        self.environment = {**os.environ, "PATH": f"{directory / 'bin'}:{os.environ['PATH']}"}

    def install(self, *options: str) -> None:
        """Install a cluster as the operations manual describes. Restored data is deliberately not copied to
        the first host."""
        self.network.create()
        places = [f"{az}={self.network.address(az)}" for az in AZS]
        words = [AZIMUTH, "node", "plan", *places, "--out", self.directory, *options, "--json"]
        plan = json.loads(subprocess.check_output(words))
        install_tools(self.directory)
        for az in AZS:
            host = self.network.address(az)
            make_host(self.directory / host, self.network.argv(az, []))
            self.type(f"scp -r {self.directory}/hosts/{host} root@{host}:/etc/azimuth")
            if plan["data"] and az != AZS[0]:
                self.type(f"scp -r {plan['data'][host]} root@{host}:/var/lib/azimuth")
            self.type(f"ssh root@{host} '{plan['then']}'")
        self.azimuth("init")
        self.azimuth("status", "--wait")
        (self.directory / "password").write_text(PASSWORD)
        self.azimuth("user", "create", "admin", "--password-file", str(self.directory / "password"))

    def type(self, line: str) -> None:
        subprocess.run(line, shell=True, env=self.environment, check=True)

    def azimuth(self, *words: str) -> Any:
        """Run an `azimuth` command, execute each shell command that it prints for the operator, and return
        its JSON output."""
        argv, stderr_text = [str(AZIMUTH), *words, "--dir", str(self.directory), "--json"], ""
        pipe = subprocess.PIPE
        with subprocess.Popen(argv, env=self.environment, stdout=pipe, stderr=pipe, text=True) as command:
            assert command.stdout is not None and command.stderr is not None
            try:
                for line in command.stderr:
                    stderr_text += line
                    if line.startswith(("    ssh ", "    scp ")):
                        self.type(line)
                assert command.wait() == 0, stderr_text
            finally:
                command.kill()
            done = json.load(command.stdout)
        for line in done.get("then", ()):
            self.type(line)
        return done

    def is_ready(self, az: Az) -> bool:
        probe = ["azimuth", "node", "ready", "--config", "/etc/azimuth/cluster.toml"]
        assert f"[CMD, {', '.join(probe)}]" in (DEPLOY / "compose" / "compose.yaml").read_text()
        argv = ["ssh", f"root@{self.network.address(az)}", str(AZIMUTH), *probe[1:]]
        return subprocess.run(argv, env=self.environment, capture_output=True).returncode == 0

    def pids(self) -> dict[str, int]:
        """Return the pid of each running systemd unit, keyed by node id."""
        return {
            it.stem.removeprefix("azimuth-"): int(it.read_text()) for it in self.directory.glob("*/*.pid")
        }

    def login(self) -> dict[str, Any]:
        authority = str(self.directory / "tls" / "ca.crt")
        return {"username": "admin", "password": PASSWORD, "ssl": True, "ssl_ca_certs": authority}

    def client(self) -> Any:
        return connect([(self.network.address(az), 7001) for az in AZS], **self.login())

    def close(self) -> None:
        kill_families([ref for ref in map(identify, self.pids().values()) if ref is not None])
        self.network.close()


@pytest.fixture
def bare_hosts() -> Iterator[Hosts]:
    with tempfile.TemporaryDirectory(prefix="azhosts-") as name, closing(Hosts(Path(name, "c"))) as made:
        yield made
