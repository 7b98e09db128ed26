"""Find all marks in the source, so that no list of them needs to be maintained.

A mark is an event that a simulated run counts (cluster/sim/kernel/trace.py): a log event of a pure package at
the level `info` or above, or a counter that one of the simulator's checks increments.
"""

import ast
from collections.abc import Iterator
from typing import Final

from azimuth.cli.sim.coverage.lines import CLUSTER_DIRECTORY, source_name
from azimuth.cli.sim.coverage.python_lines import pure_files
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.sim.invariants import settlement

_LEVELS: Final = ("info", "warning", "error")


def find_marks() -> dict[str, str]:
    """Return the name of every mark, in sorted order, with a file that records the mark."""
    found = dict.fromkeys(settlement.COMPOSED_MARKS, "cluster/sim/invariants/settlement.py")
    found |= {excuse.mark: "cluster/scenario/excuses.py" for excuse in Excuse}
    for file in pure_files():
        text = file.read_text(encoding="utf-8")
        if any(f".{level}" in text for level in _LEVELS):
            found |= dict.fromkeys(logged_events(ast.parse(text)), source_name(file))
    for file in sorted((CLUSTER_DIRECTORY / "sim").rglob("*.py")):
        if "marks[" in (text := file.read_text(encoding="utf-8")):
            found |= dict.fromkeys(_incremented_marks(ast.parse(text)), source_name(file))
    return dict(sorted(found.items()))


def logged_events(module: ast.Module) -> Iterator[str]:
    """Yield the names of the events that `module` logs at the level `info` or above."""
    assigned = {
        target.id: node.value
        for node in ast.walk(module)
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None
        for target in (node.targets if isinstance(node, ast.Assign) else [node.target])
        if isinstance(target, ast.Name)
    }

    def alternatives(node: ast.expr) -> list[ast.expr]:
        """Return the expressions for which a variable or a conditional expression can stand."""
        node = assigned.get(node.id, node) if isinstance(node, ast.Name) else node
        return [node.body, node.orelse] if isinstance(node, ast.IfExp) else [node]

    for call in ast.walk(module):
        if not isinstance(call, ast.Call) or not call.args:
            continue
        if any(isinstance(each, ast.Attribute) and each.attr in _LEVELS for each in alternatives(call.func)):
            for name in alternatives(call.args[0]):
                if isinstance(name, ast.Constant) and isinstance(name.value, str):
                    yield name.value


def _incremented_marks(module: ast.Module) -> Iterator[str]:
    for node in ast.walk(module):
        match node:
            case ast.AugAssign(
                ast.Subscript(ast.Attribute(attr="marks" | "_marks"), ast.Constant(str(name)))
            ):
                yield name
