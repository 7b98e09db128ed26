"""Checks docs/reference/scenario-files.md and scenarios/README.md against the scenario schema.

`pytest tests/scenario/test_scenario_docs.py --rewrite` regenerates their tables.
"""

import re
from collections.abc import Callable
from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.az.regions import NO_REGIONS
from azimuth.cluster.scenario.parser import parse_scenario
from azimuth.cluster.scenario.schema import (
    ACTIONS,
    CONDITIONS,
    NODES,
    SETUP_KEYS,
    TARGETS,
    WORKLOADS,
    ActionSpec,
    ClusterPart,
    Expect,
    OptionSpec,
    RouterPart,
    Scenario,
)
from azimuth.cluster.scenario.workloads.base import Setup

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs" / "reference" / "scenario-files.md"
FOLDER = ROOT / "scenarios"


def block(text: str, name: str) -> str:
    return text.split(f"<!-- {name} -->\n")[1].split(f"<!-- end of {name} -->")[0]


def with_block(text: str, name: str, content: str) -> str:
    return text.replace(
        f"<!-- {name} -->\n{block(text, name)}<!-- end of {name} -->",
        f"<!-- {name} -->\n{content}<!-- end of {name} -->",
    )


def table(head: list[str], rows: list[list[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "".join(
        f"|{'|'.join(f' {cell} ' if cell != '---' else cell for cell in line)}|\n" for line in lines
    )


# -- what is printed ---------------------------------------------------------------------------------------


def targets_text(spec: ActionSpec) -> str:
    if not spec.targets:
        return "–"
    if "shard" in spec.targets or len(spec.targets) < len(NODES) / 2:
        text = ", ".join(f"`{TARGETS[kind].form}`" for kind in TARGETS if kind in spec.targets)
    else:
        missing = [f"`{TARGETS[kind].form}`" for kind in TARGETS if kind in NODES - spec.targets]
        text = f"nodes, not {', '.join(missing)}" if missing else "nodes"
        text += ", `router`" if "router" in spec.targets else ""
    return text if spec.target_required else f"{text}, or none"


def option_text(key: str, spec: OptionSpec) -> str:
    if spec.kind is not int and spec.default is None:
        return f"`{key}`: {spec.text}"
    if spec.kind is int:
        default = f", default {spec.default}" if spec.default is not None else ""
        value = f"({spec.least} to {spec.most}{default})"
    else:
        default_text = str(spec.default).lower() if spec.kind is bool else f'"{spec.default}"'
        value = f"(default `{default_text}`)"
    where = "; on processes with `--netns`" if spec.needs_netns else ""
    return f"`{key}` {value}: {spec.text}{where}"


def actions_table() -> str:
    rows, described = [], set()
    for name, spec in ACTIONS.items():
        texts = {key: option_text(key, option) for key, option in spec.options.items()}
        options = "; ".join(
            f"`{key}`, as above" if text in described else text for key, text in texts.items()
        )
        described.update(texts.values())
        undo = "–" if spec.undo is None else f"`{spec.undo}`" if spec.undo in ACTIONS else spec.undo
        rows.append([f"`{name}`", spec.text, targets_text(spec), options or "–", undo])
    return table(["action", "what it does", "target", "options", "end of `for_ms`"], rows)


def files_table() -> str:
    rows = []
    for path in sorted(FOLDER.glob("*.toml")):
        scenario = parse_scenario(path.read_text(encoding="utf-8"), path.name)
        rows.append([f"[{scenario.name}]({path.name})", scenario.title])
    return table(["scenario", "what happens"], rows)


def workloads_table() -> str:
    return table(["kind", "operations"], [[f"`{kind}`", text] for kind, text in WORKLOADS.items()])


def conditions_table() -> str:
    return table(["condition", "holds when"], [[f"`{name}`", text] for name, text in CONDITIONS.items()])


def targets_table() -> str:
    rows = [[f"`{spec.form}`", spec.text, "yes" if spec.found else "–"] for spec in TARGETS.values()]
    return table(["target", "is", "chosen at run time"], rows)


PRINTED: dict[str, tuple[Path, Callable[[], str]]] = {
    "workloads": (REFERENCE, workloads_table),
    "conditions": (REFERENCE, conditions_table),
    "targets": (REFERENCE, targets_table),
    "actions": (REFERENCE, actions_table),
    "files": (FOLDER / "README.md", files_table),
}


@pytest.mark.parametrize("name", sorted(PRINTED))
def test_generated_blocks_are_up_to_date(name: str, request: pytest.FixtureRequest) -> None:
    path, content = PRINTED[name]
    text = path.read_text(encoding="utf-8")
    if request.config.getoption("--rewrite"):
        path.write_text(with_block(text, name, content()), encoding="utf-8")
        return
    assert block(text, name) == content(), "run: pytest tests/scenario/test_scenario_docs.py --rewrite"


# -- what is written by hand -------------------------------------------------------------------------------


def example() -> str:
    match = re.fullmatch(
        r"```toml\n(.*)```\n", block(REFERENCE.read_text(encoding="utf-8"), "example"), re.DOTALL
    )
    assert match is not None
    return match[1]


def test_the_example_is_a_scenario() -> None:
    scenario = parse_scenario(example(), "my.toml")
    assert {step.action for step in scenario.steps} == {"isolate", "kill", "heal", "start", "pause"}


def documented(heading: str) -> dict[str, str]:
    """Return the first two columns of the first table after `heading`."""
    part = (
        REFERENCE.read_text(encoding="utf-8").split(heading)[1].split("\n|---|---|---|\n")[1].split("\n\n")[0]
    )
    cells = [[cell.strip().strip("`") for cell in row.split("|")] for row in part.splitlines()]
    return {row[1]: row[2] for row in cells}


def as_toml(value: Any) -> str:
    if value in (None, NO_REGIONS):
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return f"[{', '.join(as_toml(each) for each in value)}]"
    return f'"{value}"' if isinstance(value, str) else str(value)


@pytest.mark.parametrize(
    ("kind", "heading", "beside"),
    [
        (
            Scenario,
            "## The file",
            {
                "name",
                "cluster",
                "raft",
                "router",
                "workloads",
                "steps",
                "expect",
                "setup",
                "states_timeouts",
                "size_override",
            },
        ),
        (ClusterPart, "`[cluster]` is laid out", set()),
        (RouterPart, "With a `[router]` table", set()),
        (Expect, "## Expectations", {"subjects"}),
    ],
)
def test_every_key_is_documented_with_its_default(kind: type, heading: str, beside: set[str]) -> None:
    defaults = {
        each.name: "required" if each.default is MISSING else as_toml(each.default)
        for each in fields(kind)
        if each.name not in beside
    }
    if kind is ClusterPart:
        defaults["preferred_region"] = "none"  # stored in `regions`
        defaults |= {key: as_toml(getattr(Setup(), key)) for key in SETUP_KEYS}
    assert documented(heading) == defaults
