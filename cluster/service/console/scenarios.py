"""Runs scenarios from the console, each in its own `azimuth scenario run` process.

Each run has a directory under `reports`. `run.json` records what was started and identifies the process,
which writes its result and report next to it. So runs and reports survive a restart of the service.
"""

import json
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.control.local.processes import ProcessRef, identify, is_alive, keep_child, reap_children
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.live.report.text import reason_of

COMMAND: Final = (sys.executable, "-P", "-m", "azimuth", "scenario")
OWN: Final = Path("scenarios")  # where the command finds the user's own scenarios
RUNS_SHOWN: Final = 50
LIST_S: Final = 60.0
BEGUN: Final = "run.json"
STDERR_NAME: Final = "said.txt"
Row = dict[str, Any]


class Scenarios:
    def __init__(self, reports: Path) -> None:
        self.reports = reports
        self._lock = threading.RLock()
        self._known: tuple[object, list[Row]] = (None, [])

    def known(self) -> list[Row]:
        """Return the scenarios that `azimuth scenario list --json` lists. The command is slow, so the result
        is cached until the user's scenario files change."""
        own = sorted((path.name, path.stat().st_mtime_ns) for path in OWN.glob("*.toml"))
        if self._known[0] != own:
            self._known = own, self._listed()
        return self._known[1]

    def _listed(self) -> list[Row]:
        listed = subprocess.run(
            [*COMMAND, "list", "--json"], capture_output=True, timeout=LIST_S, check=False
        )
        try:
            rows: list[Row] = json.loads(listed.stdout)["scenarios"]
        except ValueError, KeyError:
            raise AzimuthError(listed.stderr.decode(errors="replace").strip() or "no scenarios") from None
        return [row for row in rows if row["runs_live"]]

    def begin(self, name: str) -> str:
        """Start the fault scenario `name` in a new process, and return the name of the run. Raises
        ConfigError if another scenario is running, because each needs most of a processor."""
        if name not in [row["name"] for row in self.known()]:
            raise ConfigError(f"there is no scenario {name[:80]!r}")
        with self._lock:
            if busy := next((row["run"] for row in self.runs() if row["state"] == "running"), None):
                raise ConfigError(f"{busy} is running: wait until it is over")
            run = f"{time.strftime('%Y%m%d-%H%M%S')}-{name}"
            directory = self.reports / run
            directory.mkdir(parents=True)
            begun = {"scenario": name, "begun_ms": time.time_ns() // 1_000_000}
            with open(directory / STDERR_NAME, "wb") as stderr_file:
                child = subprocess.Popen(
                    [*COMMAND, "run", name, "--json", "--report", str(directory)],
                    stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=stderr_file,
                    start_new_session=True,
                )  # fmt: skip
            keep_child(child)
            if process := identify(child.pid):
                begun |= {"pid": process.pid, "born": process.born}
            (directory / BEGUN).write_text(json.dumps(begun), encoding="utf-8")
            return run

    def runs(self) -> list[Row]:
        """Return the state of the most recent runs, newest first."""
        reap_children()
        with self._lock:
            found = sorted(self.reports.glob(f"*/{BEGUN}"), reverse=True)[:RUNS_SHOWN]
            return [self._run_state(path.parent) for path in found]

    def _run_state(self, directory: Path) -> Row:
        begun = read_json(directory / BEGUN)
        name = str(begun.get("scenario", ""))
        row: Row = {"run": directory.name, "scenario": name, "begun_ms": begun.get("begun_ms", 0)}
        # The process counts even if a result exists, because the report is written after it.
        if "pid" in begun and is_alive(ProcessRef(begun["pid"], begun["born"])):
            return {**row, "state": "running"}
        result = read_json(directory / f"{name}.json")
        if result:
            row |= {
                key: result.get(key)
                for key in ("ok", "result", "acked", "checked_writes", "lost", "in_doubt")
            }
            row["reason"] = reason_of(result)
            row["gap_ms"] = (result.get("write_gap_ms") or {}).get("max")
            report = directory / f"{name}.html"
            return {**row, "state": "done", "report": report.name if report.exists() else None}
        lines = read_text(directory / STDERR_NAME).strip().splitlines()
        return {**row, "state": "failed", "said": lines[-1] if lines else "it ended without a result"}

    def report(self, run: str, file: str) -> Path:
        """Return the path of a run's HTML report. Raises ConfigError unless it exists inside the reports
        directory."""
        path = (self.reports / run / file).resolve()
        if path.suffix != ".html" or path.parents[1] != self.reports.resolve() or not path.is_file():
            raise ConfigError("there is no such report")
        return path


def read_json(path: Path) -> Row:
    """Return the JSON object in `path`, or {} if the file is missing or incomplete."""
    try:
        found = json.loads(read_text(path) or "{}")
    except ValueError:
        return {}
    return found if isinstance(found, dict) else {}


def read_text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
