"""Generates parts of the manual from the code: the state diagrams, the table of commands and the options
of cluster.toml. It also puts those options into the Helm chart's schema.

    python docs/generated.py            print all parts
    python docs/generated.py --write    put them into the documents

A part is between `<!-- generated: NAME -->` and `<!-- end of NAME -->`. tests/test_docs.py fails when a
part is out of date. States appear in the order of their enum, so the output never
depends on the order of a set.
"""

import json
import sys
from collections.abc import Callable, Iterator
from enum import Enum
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
if __name__ == "__main__":
    sys.path.insert(0, str(ROOT / "src"))

import click  # noqa: E402  # after the path, for a plain checkout

from azimuth.cli.commands import cli  # noqa: E402
from azimuth.cluster.raft.roles import TRANSITIONS as ROLE_TRANSITIONS  # noqa: E402
from azimuth.cluster.raft.roles import Role  # noqa: E402
from azimuth.cluster.shard.replica_host import TRANSITIONS as SERVING_TRANSITIONS  # noqa: E402
from azimuth.cluster.shard.replica_host import Serving  # noqa: E402
from azimuth.cluster.system.config import KEYS  # noqa: E402

CHART_SCHEMA = "deploy/helm/azimuth/values.schema.json"
JSON_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string"}


def _state_diagram(starts: list[Enum], arrows: list[tuple[Enum, Enum, str]]) -> str:
    lines = ["```mermaid", "stateDiagram-v2"]
    lines += [f"    [*] --> {start.value}" for start in starts]
    for old, new, why in arrows:
        lines.append(f"    {old.value} --> {new.value}" + (f": {why}" if why else ""))
    return "\n".join([*lines, "```"])


def roles() -> str:
    """Return the diagram of Raft roles. Events between the same two roles share an arrow."""
    arrows: list[tuple[Enum, Enum, str]] = []
    for old in Role:
        by_target: dict[Role, list[str]] = {}
        for event, new in ROLE_TRANSITIONS[old].items():
            by_target.setdefault(new, []).append(event.value)
        arrows += [(old, new, ", ".join(by_target[new])) for new in Role if new in by_target]
    return _state_diagram([Role.FOLLOWER], arrows)


def serving() -> str:
    """Return the diagram of serving states, without transitions from a state to itself."""
    arrows: list[tuple[Enum, Enum, str]] = [
        (old, new, "")
        for old in Serving
        for new in Serving
        if new in SERVING_TRANSITIONS[old] and new is not old
    ]
    return _state_diagram([Serving.BOOTING, Serving.JOURNAL], arrows)


def commands() -> str:
    """Return the table of top-level commands and their subcommands. `--help` has their descriptions."""

    def visible(group: click.Command) -> list[tuple[str, click.Command]]:
        members = group.commands if isinstance(group, click.Group) else {}
        return [(name, members[name]) for name in sorted(members) if not members[name].hidden]

    def paths(group: click.Command) -> Iterator[str]:
        for name, command in visible(group):
            yield from [f"{name} {rest}" for rest in paths(command)] or [name]

    lines = ["| command | subcommands |", "|---|---|"]
    single = []
    for name, command in visible(cli):
        if subcommands := ", ".join(f"`{path}`" for path in paths(command)):
            lines.append(f"| `{name}` | {subcommands} |")
        else:
            single.append(f"`{name}`")
    return "\n".join([*lines, f"| {', '.join(single)} | none |"])


def options() -> str:
    """Return the declared keys of cluster.toml as TOML, each with its default and its description."""
    lines, table = ["```toml"], ""
    for key in KEYS:
        if key.table != table:
            table = key.table
            lines += ["", f"[{table}]"]
        lines.append(f"{f'{key.name} = {json.dumps(key.default)}':<35} # {key.option.description}")
    return "\n".join([*lines, "```"])


def with_chart_options(text: str) -> str:
    """Return the chart's schema with the top-level keys that the value `config` accepts regenerated."""
    schema = json.loads(text)
    config = schema["properties"]["config"]
    tables = {name: each for name, each in config["properties"].items() if each["type"] == "object"}
    keys = {key.name: {"type": JSON_TYPES[key.kind]} for key in KEYS if key.option.in_chart}
    config["properties"] = tables | dict(sorted(keys.items()))
    return json.dumps(schema, indent=2) + "\n"


PARTS: dict[str, tuple[str, Callable[[], str]]] = {
    "roles": ("docs/reference/protocol.md", roles),
    "serving": ("docs/reference/protocol.md", serving),
    "commands": ("docs/reference/cli.md", commands),
    "options": ("docs/reference/configuration.md", options),
}


def part(name: str) -> str:
    """Return the text of one part, including its markers."""
    return f"<!-- generated: {name} -->\n{PARTS[name][1]()}\n<!-- end of {name} -->"


def with_parts(document: str, text: str) -> str:
    """Return `text` with every part regenerated. Raises ValueError if a marker is missing."""
    for name, (where, _) in PARTS.items():
        if where == document:
            start, end = text.index(f"<!-- generated: {name} -->"), f"<!-- end of {name} -->"
            text = text[:start] + part(name) + text[text.index(end, start) + len(end) :]
    return text


def main() -> None:
    if sys.argv[1:] == ["--write"]:
        for document in sorted({where for where, _ in PARTS.values()}):
            path = ROOT / document
            path.write_text(with_parts(document, path.read_text(encoding="utf-8")), encoding="utf-8")
        schema = ROOT / CHART_SCHEMA
        schema.write_text(with_chart_options(schema.read_text(encoding="utf-8")), encoding="utf-8")
    elif sys.argv[1:]:
        sys.exit(__doc__)
    else:
        print("\n\n".join(part(name) for name in PARTS))


if __name__ == "__main__":
    main()
