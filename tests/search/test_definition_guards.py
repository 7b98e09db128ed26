"""Tests that index definitions which can crash the search module are refused, and that the others are
safe."""

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.definition_guards import FILTER_TOKENS_MAX
from azimuth.cluster.search.queries.definitions import (
    Definitions,
    Index,
    check_definition,
    find_refused_index,
)
from azimuth.cluster.search.queries.replies import as_map
from tests.search.engines import as_words, search_engine
from tests.support.modules import needs_modules
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

HNSW = "v VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
SAFE_FILTERS = [
    "@a % 2 == 0 && @a / @b > -1.5e-3",
    "!exists(@a) || startswith(@__key, 'split(\"%\")')",
    'contains(lower(@a), "") + strlen(upper(@b))',
    "substr(@a, @b, @b) == timefmt(@a, @b) || year(parsetime(@a, @b)) > to_number(@b)",
    r"@first\-name != NULL",
    "+".join("1" * (FILTER_TOKENS_MAX // 2)),
]


def test_ft_drop_with_an_unknown_option_is_refused():
    for options in ([], [b""], [b"dd"], [b"KEEPDOCS"]):
        check_definition([b"FT.DROP", b"i", *options])
    with pytest.raises(Err, match="Unknown argument"):
        check_definition([b"FT.DROP", b"i", b"KEEPDOC"])


def with_filter(expression: str) -> list[bytes]:
    return as_words(["FT.CREATE", "i", "FILTER", expression, "SCHEMA", "a", "TAG", "b", "TAG"])


@pytest.mark.parametrize(
    ("expression", "reason"),
    [
        ("@n % 0.5 == 0", "divisor"),
        ("@a % @b == 0", "divisor"),
        ("split(@a)", "function 'split'"),
        ("1 && FORMAT (@a)", "function 'FORMAT'"),
        ("geodistance(@a, @b) < 5", "function 'geodistance'"),
        ("to_str(lower(@a)) == 'x'", "function 'to_str'"),
        ("contains(@a, @b)", "second argument"),
        ("contains(substr(@a, 0, 'x'), lower(@b))", "second argument"),
        ("split#(@a)", "Syntax error"),
        (r"'\' == ' || split(@a) || '\' == '", "Syntax error"),
        pytest.param("+".join("1" * FILTER_TOKENS_MAX), "operands and operators", id="long"),
    ],
)
def test_filter_that_a_document_could_crash_is_refused(expression, reason):
    with pytest.raises(Err, match=reason):
        check_definition(with_filter(expression))


@pytest.mark.parametrize("command", [b"FT.CREATE i ON JSON SCHEMA", b"ft.alter i SCHEMA ADD"])
@pytest.mark.parametrize(
    ("field", "reason"),
    [
        (f"{HNSW} M 1", "M must be between 2 and"),
        (f"a TAG {HNSW.lower()} m 65535", "M must be between 2 and"),
        (f"{HNSW} M 1.0", "not a non-negative integer"),
        (f"{HNSW} M\0 1", "null byte"),
        (f"v VECTOR FLAT 6 TYPE FLOAT32 DIM {2**62 + 1} DISTANCE_METRIC COSINE", "DIM must be between"),
        ("$.\xff NUMERIC", "UTF-8"),
        (f"$.a[0:{2**64}] NUMERIC", "array index"),
        (f"${'[?(@' * 5}{')]' * 5} NUMERIC", "filters"),
        pytest.param(f"${'.a' * 3000} NUMERIC", "longer than", id="long"),
    ],
)
def test_field_that_can_crash_the_module_is_refused(command, field, reason):
    with pytest.raises(Err, match=reason):
        check_definition([*command.split(), *field.encode("latin-1").split()])


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (b"nofields NOHL MAXTEXTFIELDS", "omit MAXTEXTFIELDS"),
        (b"ON JSON SCORE_FIELD $.\xff", "UTF-8"),
        (b"FILTER\0 @n%0.5", "null byte"),
    ],
)
def test_options_that_can_crash_the_module_are_refused(options, reason):
    with pytest.raises(Err, match=reason):
        check_definition(b"FT.CREATE i %b SCHEMA a TEXT".replace(b"%b", options).split())


def test_refused_index_is_found_among_the_definitions_of_a_file():
    safe = (b"SCHEMA", b"a", b"TAG")
    assert find_refused_index(Definitions({b"i": Index((safe,))})) == ""
    unsafe = Definitions({b"i": Index((safe,)), b"j": Index((safe, tuple(as_words([f"{HNSW} M 1"]))))})
    assert find_refused_index(unsafe).startswith("the index 'j' is refused (M must be")


@needs_modules
def test_engine_survives_accepted_definitions_with_odd_documents():
    values = [b"", b"0.5", b"-9223372036854775808", b"nan", b"\0\xff", b"%s%n", b"abcd"]
    commands = [with_filter(expression) for expression in SAFE_FILTERS]
    commands += [as_words([f"FT.CREATE i SCHEMA {HNSW} M {links}"]) for links in (2, 4096)]
    with search_engine() as engine:
        for number, (name, _, *definition) in enumerate(commands):
            check_definition([name, b"i", *definition])
            engine.must(name, number, *definition)
            wait_until(
                lambda number=number: not int(as_map(engine.must("FT.INFO", number))[b"indexing"]), "the scan"
            )
        for a in values:
            engine.must("HSET", b"only:" + a, "a", a)
            for b in values:
                engine.must("HSET", a + b":" + b, "a", a, "b", b, "v", b)
        engine.must("DEBUG RELOAD")
        assert len(engine.must("FT._LIST")) == len(commands)
        engine.must("FLUSHALL")
