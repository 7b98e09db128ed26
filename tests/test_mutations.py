"""The mechanical mutations of tests/mutations are valid code, and a seed draws the same ones again."""

import ast

import pytest

from azimuth.cluster.sim.sweep import parse_seeds
from tests.mutations.areas import AREAS, ROOT, draw
from tests.mutations.harmless import HARMLESS
from tests.mutations.operators import mutations_of
from tests.mutations.seeds import executed_lines

PYTHON = """
LIMIT = 4 - 1
def f(log, ä, b):
    assert ä < b
    log.info("a < b", sent=b > 0)
    if (ä) <= b and b not in f"{b + 1}":
        log.append(b + 1)
"""
C = """#if A < 2
/* a < b; */
#endif
static void f(Log *log, int b) {
    INVARIANT(b > 0, "b > 0");
    if (log->last == b << 1)
        put(log, "ä < b", b - 1);
    return g(b);
}
"""


def test_python_comparisons_calls_and_steps_are_mutated_but_no_assertion_or_log_call():
    assert [each.new for each in mutations_of("a.py", PYTHON)] == [
        'if (ä) > b and b not in f"{b + 1}":',
        'if (ä) < b and b not in f"{b + 1}":',
        'if (ä) <= b and b in f"{b + 1}":',
        "pass",
        "log.append(b + 0)",
    ]


def test_c_comparisons_calls_and_steps_are_mutated_but_no_assertion_comment_or_string():
    found = mutations_of("a.c", C)
    assert [each.new for each in found] == ["if (log->last != b << 1)", "(void)0;", 'put(log, "ä < b", b);']
    assert (found[2].line, found[2].function) == (7, "f") and found[2].apply(C) == C.replace("b - 1", "b")


@pytest.mark.nightly
def test_a_seed_draws_the_same_valid_mutations_from_every_area():
    drawn = draw(1, 60, list(AREAS))
    assert drawn == draw(1, 60, list(AREAS)) != draw(2, 60, list(AREAS))
    assert len(set(drawn)) == 60 and {area for area, _ in drawn} == set(AREAS)
    for _, mutation in drawn:
        source = (ROOT / mutation.file).read_text(encoding="utf-8")
        assert mutation.apply(source) != source
        assert mutation.changes_c or ast.parse(mutation.apply(source))


def test_each_run_reports_the_lines_that_it_executes_and_no_others():
    places = []
    for text in ("1", "1,2", "1"):
        with executed_lines() as executed:
            parse_seeds(text)
        places.append({it for it in executed if it.startswith("cluster/sim/sweep.py:")})
    assert places[0] == places[2] and places[0] - places[1] and places[1] - places[0]


def test_the_named_tests_files_and_harmless_mutations_exist():
    assert all((ROOT / test.partition("::")[0]).exists() for area in AREAS.values() for test in area.tests)
    patterns = [pattern for area in AREAS.values() for pattern in area.patterns]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []
    for key in HARMLESS:
        possible = mutations_of(key[0], (ROOT / key[0]).read_text(encoding="utf-8"))
        assert [each.key for each in possible].count(key) == 1, key
