"""Tests of finding the line number of each key in a TOML file."""

import tomllib
from typing import Any

import tomli_w
from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.strict_toml import line_numbers
from tests.scenario.toml_documents import keys, values


def test_line_numbers_are_correct_despite_comments_strings_and_nesting() -> None:
    text = '''\
# [not.a.table]
a = 1 # b = 2
"b.c" . 'd e' = """
[no]
key = "value"
"""""

[t]
x = [ # ] a comment, no bracket
  1, "]",
  { y = 2, z.w = "}" },
  [3,
   4]]
s = 'C:\\'
l = \'\'\'
k = 1\'\'\'\'
[[steps]]
k = "\\u0041\\""
"\\u0041" = 1979-05-27 07:32:00
[[steps.q]]
[[steps]]
when = true
[[steps.q]]
z = 1
[steps.q.v]
t = 1
'''.replace("\n", "\r\n")
    lines = line_numbers(text)
    assert set(lines) == set(paths_of(tomllib.loads(text)))
    expected: dict[tuple[str | int, ...], int] = {
        (): 1,
        ("a",): 2,
        ("b.c",): 3,
        ("b.c", "d e"): 3,
        ("t",): 8,
        ("t", "x"): 9,
        ("t", "x", 1): 10,
        ("t", "x", 2, "z", "w"): 11,
        ("t", "x", 3): 12,
        ("t", "x", 3, 1): 13,
        ("t", "s"): 14,
        ("t", "l"): 15,
        ("steps",): 17,
        ("steps", 0): 17,
        ("steps", 0, "A"): 19,
        ("steps", 0, "q", 0): 20,
        ("steps", 1): 21,
        ("steps", 1, "when"): 22,
        ("steps", 1, "q", 0): 23,
        ("steps", 1, "q", 0, "v"): 25,
        ("steps", 1, "q", 0, "v", "t"): 26,
    }
    assert {path: lines[path] for path in expected} == expected


def paths_of(value: Any, path: tuple[str | int, ...] = ()) -> list[tuple[str | int, ...]]:
    found = [path]
    if isinstance(value, dict):
        for key, each in value.items():
            found += paths_of(each, (*path, key))
    elif isinstance(value, list):
        for index, each in enumerate(value):
            found += paths_of(each, (*path, index))
    return found


@given(st.dictionaries(keys, values, max_size=5), st.booleans())
@settings(max_examples=60)
def test_every_path_of_any_document_has_its_line(document: dict[str, Any], multiline: bool) -> None:
    text = tomli_w.dumps(document, multiline_strings=multiline)
    lines = line_numbers(text)
    assert set(lines) == set(paths_of(tomllib.loads(text)))
    assert all(1 <= line <= text.count("\n") + 1 for line in lines.values())


@given(st.lists(st.tuples(st.sampled_from(["a", "b", "c"]), st.integers(0, 3)), max_size=8))
@settings(max_examples=60)
def test_keys_in_arrays_of_tables_get_the_right_line(pairs: list[tuple[str, int]]) -> None:
    """Generate arrays of tables separated by blank lines and comments, so that each key's line is known."""
    text, expected = "", {}
    counts: dict[str, int] = {}
    for name, blanks in pairs:
        text += "\n# [[x]]\n" * blanks + f"[[{name}]]\nk = 1\n"
        index = counts.get(name, 0)
        counts[name] = index + 1
        expected[name, index, "k"] = text.count("\n")
    lines = line_numbers(text)
    assert {path: lines[path] for path in expected} == expected
