"""Runs the `console` blocks of a page of the manual in a shell, and compares their output with the page."""

import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from tests.support.programs import run_azimuth
from tests.support.waiting import DEADLINE_S, wait_until, written_text

# The parts of the output that differ between runs.
VARYING = re.compile(
    r"""
      \b[0-9a-f]{16}\b                                         # a cluster's id
    | \d{4}-\d\d-\d\dT[\d:]+Z                                  # a time
    | \d[\d,.]*(?=\ (?:s|bytes|operations|checked)\b)   # a duration, a size or a count
    | (?:primary|replica)(?:\ \d+){4}                          # a node's role, term and offsets
    | (?<=replica\ node\ )\d{4}-\d{3}                          # the winner of an election
    | (?<=^Held)(?:\.|:\ only\ with\ the\ scaled\ \w+\.)         # a limit that a slow machine has relaxed
    """,
    re.VERBOSE,
)
# A person types slowly enough for an election to end before these commands, which change nothing.
READS = re.compile(r"azimuth (status|events)|redis-cli .* get ")


@dataclass
class Example:
    """A command of the manual, and the output that the manual shows for it."""

    command: str
    output: str


def examples(page: str) -> list[Example]:
    """Return the commands of the `console` blocks in `page`, in order."""
    blocks = "".join(re.findall(r"^```console\n(.*?)^```$", page, re.M | re.S))
    parts = (part.partition("\n") for part in re.split(r"^\$ ", blocks, flags=re.M)[1:])
    return [Example(command, output) for command, _, output in parts]


def saved_files(page: str) -> dict[str, str]:
    """Return the contents of each file that `page` tells the reader to save, by name."""
    return dict(re.findall(r"Save\s[\w\s]*as `([\w.]+)`.*?^```\w+\n(.*?)^```$", page, re.M | re.S))


def matches(shown: str, printed: str) -> bool:
    """Return whether `printed` is the output that the manual shows. `…` stands for any text, and white space
    and the parts in VARYING are ignored."""
    shown, printed = (VARYING.sub("#", " ".join(text.split())) for text in (shown, printed))
    return re.fullmatch(".*".join(re.escape(part.strip()) for part in shown.split("…")), printed) is not None


class Shell(ExitStack):
    """A reader's shell in `directory`, which replaces the manual's ports as `ports` says. On exit it stops
    the background commands, and removes the cluster."""

    def __init__(self, directory: Path, ports: dict[int, int]) -> None:
        super().__init__()
        self._directory, self._ports = directory, ports
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._environment = {**os.environ, "PATH": path}
        self._environment.pop("AZIMUTH_DIR", None)
        self.callback(run_azimuth, directory / ".azimuth", "down", "--wipe")

    def check(self, example: Example) -> None:
        """Run the example's command, and assert that it succeeds with the output that the manual shows."""
        command, shown = self._with_ports(example.command), self._with_ports(example.output)
        if command.endswith(" &"):
            printed = self._start(command.removesuffix(" &"))
            assert matches(shown, printed), f"$ {command}\n{printed}"
            return
        deadline = time.monotonic() + (DEADLINE_S if READS.match(command) else 0)
        while True:
            done = subprocess.run(
                ["bash", "-c", command],
                cwd=self._directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
            )
            if done.returncode == 0 and matches(shown, done.stdout):
                return
            assert time.monotonic() < deadline, f"$ {command}\n{done.stdout}{done.stderr}"
            time.sleep(0.2)

    def _start(self, command: str) -> str:
        """Start `command` in the background, and return its output once that has a whole line."""
        path = self._directory / "background.out"
        with path.open("w") as output:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"], cwd=self._directory, env=self._environment, stdout=output
            )
        self.enter_context(process)
        self.callback(process.terminate)
        wait_until(lambda: "\n" in written_text(path) or process.poll() is not None, f"{command} prints")
        return written_text(path)

    def _with_ports(self, text: str) -> str:
        return re.sub(r"\b\d{4,5}\b", lambda it: str(self._ports.get(int(it[0]), it[0])), text)
