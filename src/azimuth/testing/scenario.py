"""The scenario type of the public API."""

import os
import tomllib
from pathlib import Path
from typing import Any, Final

from azimuth.cli.testing.scenario import find, read_scenario_text
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.document import document_text
from azimuth.cluster.scenario.parser import parse_scenario

DEFAULTS: Final[dict[str, Any]] = {
    "title": "A generated scenario",
    "story": "No acknowledged write may be lost.",
    "duration_ms": 3000,
    "workloads": [{"kind": "set", "clients": 4, "ops_per_second": 100, "keys": 3}],
}


class Scenario:
    """A valid, immutable scenario. Its tables and keys are those of a scenario file.

    Every way to create one raises ConfigError if the scenario is invalid.
    """

    def __init__(self, toml: str, file: str = "scenario.toml") -> None:
        """Parse the text of a scenario file. `file` appears in errors, and names the scenario."""
        self._toml = toml
        self._file = file
        self._parsed = parse_scenario(toml, file)

    @classmethod
    def load(cls, name_or_path: str | os.PathLike[str]) -> Scenario:
        """Read a scenario file. A name is looked up in `./scenarios`, and then among the bundled files."""
        path = find(os.fspath(name_or_path))
        return cls(read_scenario_text(path), str(path))

    @classmethod
    def build(cls, **keys: Any) -> Scenario:
        """Create a scenario from the top-level keys of a file, with dicts for tables and lists of dicts for
        `workloads` and `steps`. `title`, `story`, `duration_ms` and `workloads` have defaults."""
        return cls._of(DEFAULTS | keys, "scenario.toml")

    def replace(self, **keys: Any) -> Scenario:
        """Return a copy in which the given top-level keys have other values. Comments are not kept."""
        return self._of(self.as_dict() | keys, self._file)

    @classmethod
    def _of(cls, document: dict[str, Any], file: str) -> Scenario:
        toml = document_text(document)
        try:
            return cls(toml, file)
        except ConfigError as error:
            lines = (f"{number:4}  {line}" for number, line in enumerate(toml.splitlines(), 1))
            error.add_note("\n".join(lines))  # the caller has no file in which to find the error's line
            raise

    @property
    def toml(self) -> str:
        """The text of the scenario's file."""
        return self._toml

    def as_dict(self) -> dict[str, Any]:
        """Return a copy of the scenario's keys and tables."""
        return tomllib.loads(self._toml)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the scenario's file. With the same seed, it repeats a simulated run exactly."""
        Path(path).write_text(self._toml, encoding="utf-8")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Scenario) and self.as_dict() == other.as_dict()

    def __hash__(self) -> int:
        return hash((self._parsed.title, self._parsed.duration_ms))

    def __repr__(self) -> str:
        """Return code that builds the scenario, which is what Hypothesis prints for a failing example."""
        keys = [f"{key}={value!r}" for key, value in self.as_dict().items() if DEFAULTS.get(key) != value]
        return f"Scenario.build({', '.join(keys)})"

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        printer.text(repr(self))
