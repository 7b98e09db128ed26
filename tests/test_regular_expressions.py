"""Our regular expressions mean the same on every supported Python.

Before 3.11.5, a possessive repeat keeps the input that its last, failed iteration has consumed. Debian 12 has
3.11.2. An atomic group gives that input back, so write `(?>a|bc)*+` instead of `(?:a|bc)*+`.
"""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
TOKEN = re.compile(r"\\.|\[\^?(?:\\.|[^\]])+\]|\(\?>|\(|\)[*+?]\+|\)")


def repeats_plain_group_possessively(line: str) -> bool:
    openings = []
    for token in TOKEN.findall(line):
        if token.startswith("("):
            openings.append(token)
        elif token.startswith(")") and (openings.pop() if openings else "(") == "(" and token != ")":
            return True
    return False


@pytest.mark.parametrize(
    ("pattern", "is_found"),
    [
        (r"(?:a|b(?!c))*+", True),
        (r"(?>(?:[(]|\()++)*+", True),
        (r"(?>a|[)]b(?!c))*+", False),
        ("(a*+)", False),
    ],
)
def test_possessive_repeat_of_a_plain_group_is_found(pattern, is_found):
    assert repeats_plain_group_possessively(pattern) == is_found


def test_source_repeats_only_atomic_groups_possessively():
    found = [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for folder in ("cluster", "cli")
        for path in sorted((ROOT / folder).rglob("*.py"))
        for line in path.read_text(encoding="utf-8").splitlines()
        if any(end in line for end in (")*+", ")++", ")?+")) and repeats_plain_group_possessively(line)
    ]
    assert found == []
