"""Supervised hosts at loopback addresses. Each has its own files, and the test is their supervisor."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import identify, kill_families
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from tests.support.programs import AZIMUTH, run_azimuth

HOSTS = dict(zip(DEFAULT_AZS, ("127.0.0.2", "127.0.0.3", "127.0.0.4"), strict=True))


class LoopbackHosts:
    """A cluster from `azimuth node plan`. Each node keeps the cluster.toml of its first start for ever."""

    def __init__(self, root: Path) -> None:
        self.root, self.directory = root, root / "demo"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def install(self, *options: str) -> None:
        places = [f"{az}={host}" for az, host in HOSTS.items()]
        words = ["--no-tls", "--port", str(free_base_port(2, 2, DEFAULT_AZS)), "--out", str(self.directory)]
        subprocess.run([*AZIMUTH, "node", "plan", *places, *words, *options], check=True, capture_output=True)
        self.start(*self.launcher.node_ids())
        self.ask("init")
        self.ask("status --wait")

    @property
    def launcher(self) -> Launcher:
        return Launcher(self.directory)

    def addresses(self) -> list[tuple[str, int]]:
        return [node.client_address for node in self.launcher.topology.nodes if not node.journal_only]

    def files(self, node: str) -> Path:
        """Return the directory with the node's own copy of cluster.toml."""
        return self.root / f"etc-{node}"

    def data(self, node: str) -> Path:
        return self.root / f"var-{node}"

    def start(self, *nodes: str) -> None:
        for node in nodes:
            if not self.files(node).exists():
                shutil.copytree(self.directory / "hosts" / self.launcher.node(node).host, self.files(node))
            config = self.files(node) / "cluster.toml"
            argv = [*AZIMUTH, "node", "run", "--config", config, "--node", node, "--data", self.data(node)]
            with open(self.root / f"{node}.log", "ab") as log:
                self.processes[node] = subprocess.Popen(argv, stderr=log, start_new_session=True)

    def kill(self, nodes: Iterable[str]) -> None:
        ended = [self.processes.pop(node) for node in list(nodes)]
        kill_families([ref for process in ended if (ref := identify(process.pid)) is not None])
        for process in ended:
            process.wait()

    def restart_all(self) -> None:
        nodes = list(self.processes)
        self.kill(nodes)
        self.start(*nodes)

    def close(self) -> None:
        self.kill(self.processes)

    def run(self, words: str, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
        return run_azimuth(directory or self.directory, *words.split())

    def ask(self, words: str, directory: Path | None = None) -> Any:
        """Run a command that must succeed, start each node that it asks for, and return its JSON output."""
        argv = [*AZIMUTH, *words.split(), "--dir", str(directory or self.directory), "--json"]
        with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as command:
            try:
                printed = ""
                for line in command.stderr:
                    printed += line
                    if new := re.match(r"(\S+) is to run on ", line):
                        self.start(new[1])
                output = command.stdout.read()
                assert command.wait() == 0, f"{words}: {printed}{output}"
            finally:
                command.kill()
        return json.loads(output.splitlines()[-1])

    def refusal(self, words: str) -> str:
        """Run a command that must fail without changing cluster.toml, and return its message."""
        before = self.launcher.config_path.read_text()
        done = self.run(words)
        assert done.returncode == 1, f"{words}: {done.stdout}{done.stderr}"
        assert self.launcher.config_path.read_text() == before, words
        return done.stderr
