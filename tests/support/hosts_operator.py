"""An operator who types the commands of docs/operate/hosts.md, on hosts that are network namespaces."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from azimuth.cluster.control.local.processes import identify, kill_families
from azimuth.cluster.live.faults.netns import NetnsNetwork
from azimuth.cluster.types import Az
from tests.deploy.remote import install_tools, make_host

PAGES = [Path(__file__).parents[2] / "docs" / part / "hosts.md" for part in ("operate", "reference")]
EXAMPLE_ADDRESS = re.compile(r"\b\d+\.\d+\.\d+\.\d+\b(/\d+)?")


def sections() -> dict[str, list[str]]:
    """Return the shell commands of each section of the manual that has any, in order. A loop, and lines that
    use a variable, stay together as one command."""
    found = {}
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    for section in text.split("\n## ")[1:]:
        blocks = re.findall(r"^```\n(.*?)^```$", section, re.M | re.S)
        if commands := [command for block in blocks for command in _commands(block)]:
            found[section.partition("\n")[0]] = commands
    return found


def _commands(block: str) -> Iterator[str]:
    command = ""
    for line in block.splitlines(keepends=True):
        command += line
        is_open_loop = command.startswith("for ") and line != "done\n"
        if not (is_open_loop or line.endswith("\\\n") or re.match(r"\w+=", line)):
            yield command
            command = ""
    assert not command, command


class Operator:
    """A shell in the directory `home`. Each example address in the manual stands for one network
    namespace."""

    def __init__(self, home: Path, hosts: list[str]) -> None:
        self.home = home
        self.network = NetnsNetwork([Az(host) for host in hosts])
        self.addresses: dict[str, str] = {"0.0.0.0": "0.0.0.0"}  # by the manual's address
        self.lost: set[str] = set()
        self._remote = home / "remote"
        path = f"{self._remote / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = {**os.environ, "PATH": path}

    def create(self) -> None:
        self.network.create()
        install_tools(self._remote)
        for host in self.network.azs:
            self.addresses[host] = self.network.address(host)
            make_host(self.files(host), self.network.argv(host, []))

    def close(self) -> None:
        self._kill(self._remote.glob("*/*.pid"))
        self.network.close()

    def files(self, host: str) -> Path:
        """Return the directory with the files of the manual's `host`."""
        return self._remote / self.addresses[host]

    def units(self) -> dict[str, int]:
        """Return the process id of each running unit, by node id."""
        paths = self._remote.glob("*/*.pid")
        return {path.stem.removeprefix("azimuth-"): int(path.read_text()) for path in paths}

    def follow(self, title: str, skip: int = 0) -> list[str]:
        """Type the commands of the manual's section `title` after the first `skip`, and return the output of
        each. An example address that stands for no namespace is an error, so no packet goes elsewhere."""
        commands = sections()[title][skip:]
        return [self.type(EXAMPLE_ADDRESS.sub(lambda it: self.addresses[it[0]], line)) for line in commands]

    def type(self, command: str) -> str:
        """Run a shell command, which must succeed unless certificates remain to be copied, and return its
        output. Also type the `ssh` and `scp` lines that it prints,
        as soon as they appear, except those for a lost host."""
        output = ""
        with subprocess.Popen(
            ["bash", "-e", "-c", command],
            cwd=self.home,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as shell:
            try:
                for line in shell.stdout:
                    output += line
                    step = re.match(r"    (?:ssh|scp) .*?root@([\d.]+)", line)
                    if step and step[1] not in self.lost:
                        self.type(line)
                code = 3 if "still has another certificate" in output else 0
                assert shell.wait() == code, f"{command}\n{output}"
            finally:
                if shell.poll() is None:
                    kill_families([ref for ref in [identify(shell.pid)] if ref is not None])
        return output

    def ask(self, words: str) -> Any:
        """Return the JSON output of an `azimuth` command for the manual's cluster."""
        return json.loads(self.type(f"azimuth {words} --json --dir demo").splitlines()[-1])

    def lose(self, host: str) -> None:
        """Destroy `host` without warning: its packets vanish, and its processes end."""
        subprocess.run(self.network.argv(Az(host), ["ip", "link", "set", "eth0", "down"]), check=True)
        self._kill(self.files(host).glob("*.pid"))
        (self.files(host) / "enter").unlink()
        self.lost.add(self.addresses[host])

    def _kill(self, pid_files: Iterator[Path]) -> None:
        paths = list(pid_files)
        kill_families([ref for path in paths if (ref := identify(int(path.read_text()))) is not None])
        for path in paths:
            with suppress(OSError):
                path.unlink()
