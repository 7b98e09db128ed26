"""Tests share helpers through support modules. Nothing imports a test module or a conftest.py."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
# A text search also finds imports in the programs that tests keep in strings.
FORBIDDEN_IMPORT = re.compile(
    r"^ *(?:from (?:tests|\.)[\w.]* import (?:\([^)]*?|.*?)|(?:from|import) (?:tests|\.)[\w.]*?)"
    r"\b(?:test_\w+|conftest)\b",
    re.MULTILINE,
)


def test_nothing_imports_a_test_module():
    found = [
        f"{path.relative_to(TESTS)}: {match[0].strip()}"
        for path in sorted(TESTS.rglob("*.py"))
        for match in FORBIDDEN_IMPORT.finditer(path.read_text(encoding="utf-8"))
    ]
    assert found == [], "move the helper into a module whose name does not start with test_"


@pytest.mark.parametrize(
    ("line", "is_forbidden"),
    [
        ("from tests.engine.test_feed import helper", True),
        ("    from tests.e2e.conftest import helper", True),
        ("from tests.engine import feeds, test_feed", True),
        ("from tests.engine import (\n    feeds,\n    test_feed,\n)", True),
        ("from .test_feed import helper", True),
        ("from . import test_feed", True),
        ("import tests.test_docs", True),
        ("from tests.testing.helpers import latest_entry", False),
        ("from tests.engine import (feeds)\ndef test_feed(): ...", False),
    ],
)
def test_each_form_of_import_is_recognized(line, is_forbidden):
    assert bool(FORBIDDEN_IMPORT.search(line)) == is_forbidden
