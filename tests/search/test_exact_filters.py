"""An index with a FILTER holds the same documents after its first scan, after writes and after a load."""

import json

import pytest

from azimuth.cluster.search.queries.definition_guards import exact_filter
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
    return " ".join(sorted(key.decode() for key in engine.must("FT.SEARCH", index, "*", "NOCONTENT")[1:]))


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
        b"exists(@a) && @a>1",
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
    once = exact_filter(b"@n > 1 || !(@b == 2)")
    assert exact_filter(once) == once
