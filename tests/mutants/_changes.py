"""Chooses the mutants of a release check: those that have changed, and a rotating part of the others.

A mutant has changed if the previous release had none with the same quoted lines and the same test code.
Paths, imports, comments and formatting do not count, so moving a file changes no mutant.
"""

import ast
import json
import re
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from tests.mutants import Mutant
from tests.mutants._scratch import ROOT
from tests.release.commands import EXIT_CANNOT_RUN

PARTS = 7
LIST_MUTANTS = """
import json
from tests.mutants import mutants_by_area
print(json.dumps([(it.old, it.new, it.test) for area in mutants_by_area().values() for it in area]))
"""
Fingerprint = tuple[str, str, str]


def changed_or_in_part(mutants: Mapping[str, Mutant], part: int) -> dict[str, Mutant]:
    """Return the changed `mutants`, and the others of `part`. Seven consecutive parts cover all mutants."""
    previous = _fingerprints_at(previous_release_commit())
    changed = {
        label for label, it in mutants.items() if fingerprint(ROOT, it.old, it.new, it.test) not in previous
    }
    print(f"{len(changed)} of {len(mutants)} mutants have changed since the previous release", flush=True)
    return {label: it for label, it in mutants.items() if label in changed or is_in_part(it, part)}


def is_in_part(mutant: Mutant, part: int) -> bool:
    """Return whether `mutant` is in `part`. Adding or moving other mutants does not change the answer."""
    return zlib.crc32(mutant.why.encode()) % PARTS == part % PARTS


def previous_release_commit() -> str:
    """Return the newest commit that the changelog names as a release."""
    return re.findall(r"This release is commit (\w+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))[0]


def _fingerprints_at(commit: str) -> set[Fingerprint]:
    archive = subprocess.run(["git", "archive", commit, "tests"], cwd=ROOT, capture_output=True)
    if archive.returncode != 0:
        print(f"This clone lacks the previous release, commit {commit}: run `git fetch --unshallow`.")
        sys.exit(EXIT_CANNOT_RUN)
    with tempfile.TemporaryDirectory(prefix="azimuth-release-") as tree:
        subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)
        listed = subprocess.check_output([sys.executable, "-c", LIST_MUTANTS], cwd=tree)
        return {fingerprint(Path(tree), *fields) for fields in json.loads(listed)}


def fingerprint(root: Path, old: str, new: str, test: str) -> Fingerprint:
    """Return a mutant's quoted lines and the code of its test, which is a node id in the tree at `root`."""
    path, *names = test.partition("[")[0].split("::")
    module = _parse(root / path)
    if names == ["test_regression"]:
        code = _regression(root, int(test.partition("[")[2].rstrip("]")))
    else:
        code = _functions(module, set(names[-1:])) if names else [module]
    return old, new, "\n".join(map(ast.dump, code))


def _regression(root: Path, number: int) -> list[ast.AST]:
    """Return the entry of a regression scenario, and the functions of its file that the entry names."""
    for module in map(_parse, sorted(root.glob("tests/sim/regressions/*.py"))):
        for call in (node for node in ast.walk(module) if isinstance(node, ast.Call)):
            if getattr(call.func, "id", "") == "Regression" and ast.unparse(call.args[0]) == str(number):
                names = {node.id for node in ast.walk(call) if isinstance(node, ast.Name)}
                return [call, *_functions(module, names)]
    raise ValueError(f"tests/sim/regressions has no Regression({number}, ...)")


def _functions(module: ast.Module, names: set[str]) -> list[ast.AST]:
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    return [node for node in ast.walk(module) if isinstance(node, kinds) and node.name in names]


class _ImportRemover(ast.NodeTransformer):
    def visit(self, node: ast.AST) -> ast.AST | None:
        return None if isinstance(node, ast.Import | ast.ImportFrom) else self.generic_visit(node)


@cache
def _parse(path: Path) -> ast.Module:
    return _ImportRemover().visit(ast.parse(path.read_bytes()))
