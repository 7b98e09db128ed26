"""Objects get their dependencies from their constructors, so that a forgotten connection is an error."""

import ast
import re
from pathlib import Path

import pytest

from azimuth.cluster.node.part import Part
from tests.support.node_world import World

ROOT = Path(__file__).resolve().parent.parent
# Fields of data records whose default function is a correct value, and is not replaced later.
REAL_DEFAULTS = {"summary", "applies", "entry_at", "on_modules_loaded"}
# Only files with a match are parsed, which keeps the test fast.
MAY_MATCH = re.compile(r" = [(\s]*(lambda\b|(dict|list|tuple|set)\s)")


def find_placeholders(source: str) -> list[int]:
    """Return the lines on which an attribute or a class's field is assigned a lambda, or an attribute is
    assigned a container type such as `dict` as a callback."""
    tree, lines = ast.parse(source), []
    fields = {line for node in ast.walk(tree) if isinstance(node, ast.ClassDef) for line in node.body}
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            is_attribute = any(isinstance(target, ast.Attribute) for target in targets)
            is_field = node in fields and ast.unparse(targets[0]) not in REAL_DEFAULTS
            is_lambda = isinstance(node.value, ast.Lambda)
            is_empty = isinstance(node.value, ast.Name) and node.value.id in ("dict", "list", "tuple", "set")
            if (is_attribute and (is_lambda or is_empty)) or (is_field and is_lambda):
                lines.append(node.lineno)
    return lines


def test_no_attribute_is_a_placeholder_callback() -> None:
    files = [path for folder in ("cluster", "cli") for path in sorted((ROOT / folder).rglob("*.py"))]
    sources = {path.relative_to(ROOT): path.read_text(encoding="utf-8") for path in files}
    suspects = {path: text for path, text in sources.items() if MAY_MATCH.search(text)}
    found = [f"{path}:{line}" for path, text in suspects.items() for line in find_placeholders(text)]
    assert suspects
    assert not found, "pass the callback to the constructor, or use Subscribers for an event"


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("self.send = lambda peer: None", [1]),
        ("self.now: Callable[[], int] = lambda: 0", [1]),
        ("self.facts: Callable[[], dict] = dict", [1]),
        ("other.part.send = lambda peer: self.send(peer)", [1]),
        ("class State:\n    is_leader: Callable[[], bool] = lambda: False", [2]),
        ("self.part = Part(send=lambda peer: self.send(peer))", []),
    ],
)
def test_placeholder_callbacks_are_recognized(source: str, lines: list[int]) -> None:
    assert find_placeholders(source) == lines
    assert bool(MAY_MATCH.search(source + "\n")) == bool(lines)


def test_node_drives_every_kind_of_part_once() -> None:
    kinds = [kind for kind in Part.__subclasses__() if kind.__module__.startswith("azimuth.")]
    driven = [type(part) for part in World().primary().node.parts]
    assert sorted(driven, key=repr) == sorted(kinds, key=repr)
