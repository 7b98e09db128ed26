"""An index with a FILTER holds the same documents after its first scan, after writes and after a load."""

import json
import random

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.definition_guards import check_filter, exact_filter
from azimuth.cluster.search.queries.definition_store import command_to_change
from azimuth.cluster.search.queries.definitions import Change
from azimuth.cluster.search.queries.replies import as_map
from tests.search.engines import as_words
from tests.support.modules import needs_modules
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, needs_modules]

DOCUMENTS = {"none": {}, "a0": {"a": 0}, "a1": {"a": 1}, "b1": {"b": 1}, "both": {"a": 1, "b": 1}}


def change(engine, *words, is_from_client=True):
    command = command_to_change(Change(tuple(as_words(words)), b"1"), is_from_client=is_from_client)
    return engine.call(*command)


def indexed(engine, index="i"):
    wait_until(lambda: not int(as_map(engine.must("FT.INFO", index))[b"indexing"]), "the scan has ended")
    return " ".join(
        sorted(key.decode() for key in engine.must("FT.SEARCH", index, "*", "NOCONTENT", "LIMIT", 0, 999)[1:])
    )


def write(engine, kind):
    for key, fields in DOCUMENTS.items():
        if kind == "JSON":
            engine.must("JSON.SET", key, "$", json.dumps({"z": "1", **fields}))
        else:
            engine.must("HSET", key, "z", 1, *(word for pair in fields.items() for word in pair))


def create(engine, index, kind, expression, **paths):
    root = "$." if kind == "JSON" else ""
    fields = [word for name, path in paths.items() for word in (root + path, "AS", name, "NUMERIC")]
    words = [
        "FT.CREATE",
        index,
        "ON",
        kind,
        "FILTER",
        expression,
        "SCHEMA",
        root + "z",
        "AS",
        "z",
        "TAG",
        *fields,
    ]
    return change(engine, *words)


@pytest.mark.parametrize("kind", ["HASH", "JSON"])
@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("@a==1", "a1 both"),
        ("@a != 1", "a0"),
        ("@a + @b == 2", "both"),
        ("@a==1 && @b==1", "both"),
        ("@a==1 || @b==1", "a1 b1 both"),
        ("!(@a==1)", "a0 b1 none"),
        ("(@a) == (@b)", "both"),
        ("((@a==0 || abs(@b) > 0) && @__key != 'both')", "a0 b1"),
        ("!exists(@a) || @a==1", "a1 b1 both none"),
        ("!(exists(@a) && @a==1)", "a0 b1 none"),
    ],
)
def test_missing_field_has_one_meaning(engines, kind, expression, expected):
    scanned, written = engines[:2]
    write(scanned, kind)
    for engine in (scanned, written):
        assert create(engine, "i", kind, expression, a="a", b="b") == b"OK"
    write(written, kind)
    assert indexed(scanned) == indexed(written) == expected
    scanned.must("DEBUG RELOAD")
    assert indexed(scanned) == expected


VALUES = ["text", "5", "", "nan", "1e999", 5, 0, -1.5, None, True, [5], ["a"], [], {"x": 1}]
FUNCTIONS = ["abs", "day", "exists", "log", "lower", "strlen", "timefmt", "to_number", "upper", "year"]


def random_expression(rng, depth):
    def part():
        return random_expression(rng, depth - 1)

    if depth == 0 or rng.random() < 0.15:
        return rng.choice(["@a", "@a", "@a", "@b", "@b", "@__key", "1", "-2", "'t'", '"5"'])
    return rng.choice(
        [
            lambda: f"{part()} {rng.choice(['<', '>=', '<=', '>', '==', '!='])} {part()}",
            lambda: f"{part()} {rng.choice(['+', '-', '*', '/', '^', '&&', '||'])} {part()}",
            lambda: f"{rng.choice(['', '!'])}({part()})",
            lambda: f"!{part()}",
            lambda: f"{rng.choice(FUNCTIONS)}({part()})",
            lambda: f"{rng.choice(['startswith', 'parsetime', 'abs'])}({part()}, {part()})",
            lambda: f"{rng.choice(['contains', 'timefmt'])}({part()}, 'a')",
            lambda: f"substr({part()}, {rng.choice(['0', '@b'])}, 2)",
        ]
    )()


def write_values(engine, kind):
    for number, value in enumerate(VALUES):
        for name, other in ("t", "text"), ("n", 1):
            key, fields = f"{name}{number}", {"z": "1", "a": value, "b": other}
            if kind == "JSON":
                engine.must("JSON.SET", key, "$", json.dumps(fields))
            else:
                engine.must("HSET", key, *(word for pair in fields.items() for word in pair))
    write(engine, kind)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("HASH", "z TAG"),
        ("HASH", "a NUMERIC NOINDEX b TAG"),
        ("JSON", "$.a AS a TAG $.b AS b TEXT"),
        ("JSON", "$.a AS a NUMERIC $.b AS b NUMERIC"),
    ],
)
def test_scan_and_write_select_the_same_documents_for_values_of_any_type(engines, kind, fields):
    engine, rng, selected = engines[0], random.Random(fields), set()
    write_values(engine, kind)
    for _ in range(30):
        expression = random_expression(rng, 3)
        reply = change(engine, "FT.CREATE", "i", "ON", kind, "FILTER", expression, "SCHEMA", *fields.split())
        assert reply == b"OK", expression
        scanned = indexed(engine)
        write_values(engine, kind)
        assert indexed(engine) == scanned, expression
        selected.add(scanned)
        engine.must("FT.DROPINDEX i")
    assert len(selected) > 3


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("@a > -2", "n1 n2"),
        ("@a * -1.5e0 < -1", "n1"),
        ("@a > 1", "n1"),
        ("!(@a > 1)", "n0 n2"),
        ("@a + 1 < 9", "n1 n2"),
        ("@a > 'a' || @a > 1", "n0 n1"),
    ],
)
def test_condition_is_false_for_a_value_of_the_wrong_type(engines, expression, expected):
    assert change(engines[0], "FT.CREATE", "i", "FILTER", expression, "SCHEMA", "z", "TAG") == b"OK"
    for number, value in enumerate(["text", 5, 0]):
        engines[0].must("HSET", f"n{number}", "z", 1, "a", value)
    assert indexed(engines[0]) == expected


@pytest.mark.parametrize(
    ("expression", "error"),
    [(b"year(" * 200 + b"@a" + b")" * 200, "nested too deeply"), (b"timefmt(@a, @b)", "quoted string")],
)
def test_filter_that_guards_cannot_make_exact_is_refused(expression, error):
    with pytest.raises(Err, match=error):
        exact_filter(expression)
    check_filter(expression)  # a stored index with this filter can be restored


def test_long_filter_can_be_restored_with_its_guards(engines):
    expression = " || ".join(f"@a > {number}" for number in range(499))
    check_filter(exact_filter(expression.encode()))
    assert create(engines[0], "i", "HASH", expression, a="a") == b"OK"
    write(engines[0], "HASH")
    assert indexed(engines[0]) == "a1 both"


@pytest.mark.parametrize("kind", ["HASH", "JSON"])
def test_two_filters_of_the_same_keys_cannot_use_one_name_for_different_paths(engines, kind):
    engine = engines[0]
    assert create(engine, "i", kind, "@n == 1", n="a") == b"OK"
    assert "uses @n for another path" in str(create(engine, "j", kind, "@n == 1", n="b"))
    assert engine.must("FT._LIST") == [b"i"]
    assert create(engine, "j", kind, "@m == 1", m="b", n="c") == b"OK"
    assert create(engine, "same path", kind, "@n == 0", n="a") == b"OK"
    write(engine, kind)
    assert (indexed(engine, "i"), indexed(engine, "j")) == ("a1 both", "b1 both")


def test_indexes_of_other_keys_can_use_one_name_for_different_paths(engines):
    for name, path in ("a", "x"), ("b", "y"):
        words = f"FT.CREATE {name} PREFIX 1 {name}: FILTER @n==1 SCHEMA {path} AS n TAG".split()
        assert change(engines[0], *words) == b"OK"


def test_client_cannot_add_a_name_that_the_filter_uses(engines):
    engine, alter = engines[0], ["FT.ALTER", "i", "SCHEMA", "ADD"]
    create(engine, "i", "HASH", "@late == 1")
    assert "create the index with this field" in str(change(engine, *alter, "a", "as", "late", "TAG"))
    assert change(engine, *alter, "b", "AS", "lat", "TAG") == b"OK"
    assert change(engine, *alter, "a", "AS", "late", "TAG", is_from_client=False) == b"OK"


@pytest.mark.parametrize(
    "expression",
    [
        b"exists(@a) && @a==1",
        b"startswith(@__key, '@a')",
        b"(@a",
        b"@a # 1",
        b"",
        b"(" * 900 + b"1" + b")" * 900,
    ],
)
def test_filter_that_is_exact_or_invalid_stays_as_it_is(expression):
    assert exact_filter(expression) == expression


def test_rewritten_filter_is_not_rewritten_again():
    once = exact_filter(b"@n > 1 || !(@b == 2) || strlen(@c) + @d < @e")
    assert exact_filter(once) == once
