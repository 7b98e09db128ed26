"""Tests that GROUPBY over unusual numbers and strings gives the rows of one engine, or an error."""

import json
from random import Random

import hiredis
import pytest

from tests.search.engines import Shards
from tests.search.random_queries import assert_error, rows_of
from tests.search.sharded_documents import assert_same_rows, placed
from tests.support.modules import needs_modules
from tests.support.seeds import seeds

pytestmark = [pytest.mark.process, needs_modules]
NUMBERS = [0, -0.0, 1, 1 + 2**-50, 1.5, 1.5 + 2**-48, 0.3, 0.1 + 0.2, -2.5, 9, 10, 2**53, 1e19, 1e19 + 4096]
TEXTS = [
    "a",
    "B",
    "é",
    "a b",
    "0",
    "1",
    "1.0",
    "10",
    " 5",
    "5 ",
    "0x10",
    "1_0",
    "1e999",
    "1e-999",
    "inf",
    "-inf",
]
FUNCTIONS = ["abs", "ceil", "floor", "sqrt", "exp", "log", "log2", "lower", "upper", "exists"]
OPERATORS = ["+", "-", "*", "/", "^", "==", "!=", "<", "<=", ">", ">=", "&&", "||"]
AS_TEXT = "LOAD 1 @f FILTER exists(@f) APPLY format('%s',@f) AS f"
ANY_JSON = "ON JSON SCHEMA $.v AS v NUMERIC"


def random_expression(rng, names, depth=0):
    kind = rng.random()
    if depth > 2 or kind < 0.3:
        return rng.choice([*names * 3, "0", "1", "-1", "0.5", "1e308", "'a'", "''", "'1'"])
    first, second = (random_expression(rng, names, depth + 1) for _ in range(2))
    if kind < 0.6:
        return f"{rng.choice([*FUNCTIONS, '!'])}({first})"
    return rng.choice(["({} {} {})", "{} {} {}"]).format(first, rng.choice(OPERATORS), second)


def random_steps(rng):
    keys = rng.choice([[], ["@group"], ["@number"], ["@text"], ["@any"]])
    steps, names = ["GROUPBY", len(keys), *keys], [*keys]
    for number in range(rng.randrange(3)):
        reducer, field = (
            rng.choice(["MIN", "MAX", "TOLIST", "COUNT_DISTINCT"]),
            rng.choice(["@number", "@text", "@any"]),
        )
        steps += ["REDUCE", reducer, 1, field, "AS", f"r{number}"]
        names.append(f"@r{number}")
    expression = random_expression(rng, names)
    return steps + rng.choice([[], ["APPLY", expression, "AS", "x"], ["FILTER", expression]])


def fill(rng, targets, *, as_json):
    sortable, path = rng.choice(["", "SORTABLE"]), "$.{0} AS {0}" if as_json else "{0}"
    kinds = {"group": "TAG", "number": f"NUMERIC {sortable}", "text": f"TAG {sortable}"}
    schema = " ".join(f"{path.format(name)} {kind}" for name, kind in kinds.items())
    commands = [[f"FT.CREATE idx ON {'JSON' if as_json else 'HASH'} SCHEMA {schema}"]]
    numbers, texts = rng.sample(NUMBERS, 4), rng.sample(TEXTS, 4)
    for key in range(rng.choice([3, 6, 12])):
        choices = {"number": numbers, "text": texts, "any": numbers + texts}
        document = {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.9}
        document["group"] = rng.choice("xy")
        fields = [word for pair in document.items() for word in pair]
        commands.append(["JSON.SET", key, "$", json.dumps(document)] if as_json else ["HSET", key, *fields])
    for command in commands:
        for target in targets:
            target(*command)


def unordered(reply):
    return sorted(sorted(map(repr, row.items())) for row in rows_of(reply))


@pytest.mark.parametrize("seed", seeds(2, 10))
def test_random_grouping_is_that_of_one_engine_or_an_error(engines, seed):
    shards, single, rng, merged = Shards(engines[:3]), engines[3], Random(seed), 0
    for _ in range(10):
        as_json = rng.random() < 0.5
        for engine in engines:
            engine.must("FLUSHALL")
        fill(rng, (shards.write, single.must), as_json=as_json)
        load = ["LOAD", 3, "$.any", "AS", "any"] if as_json else ["LOAD", 1, "any"]
        for _ in range(20):
            command = ["FT.AGGREGATE", "idx", "*", *load, *random_steps(rng), "DIALECT", 2]
            got, wanted = shards.call(*command), single.call(*command)
            if not isinstance(got, hiredis.ReplyError):
                merged += 1
                assert unordered(got) == unordered(wanted), command
    assert merged > 120


@pytest.mark.parametrize(
    ("documents", "is_merged"),
    [
        (([1, 2.5, -7], [1, 2.5, 2**62], [...]), True),
        (([1 / 3, 1e19], [2 / 3], [5e-324]), True),
        (([1, ...], [1 + 2**-50]), False),
        (([1.5, 1.5 + 2**-48], [2]), False),
        (([0.1 + 0.2], [0.3]), False),
        (([1e19], [1e19 + 4096]), False),
        (([0], [-0.0]), False),
    ],
)
@pytest.mark.parametrize("definition", ["SCHEMA v NUMERIC", "SCHEMA v NUMERIC SORTABLE", ANY_JSON])
def test_numbers_with_the_same_text_are_joined_only_if_they_are_equal(
    engines, definition, documents, is_merged
):
    shards, single = placed(engines, definition, *documents)
    for reducer in ("TOLIST", "COUNT_DISTINCT"):
        command = f"FT.AGGREGATE idx * GROUPBY 0 REDUCE {reducer} 1 @v REDUCE SUM 1 @v DIALECT 2"
        if is_merged:
            assert_same_rows(shards, single, command)
        else:
            assert_error(shards.call(command), AS_TEXT)
            steps = AS_TEXT.replace("@f", "@v").replace("AS f", "AS v")
            assert_same_rows(shards, single, command.replace("GROUPBY", f"{steps} GROUPBY"))


@pytest.mark.parametrize(
    "steps", ["", "LOAD 1 @v", "APPLY upper(@v) AS v", "LOAD 3 @v AS w", "APPLY @v AS w"]
)
def test_numeric_strings_of_a_sortable_field_keep_their_letter_case(engines, steps):
    shards, single = placed(engines, "SCHEMA v TAG SORTABLE", ["1", "Ab"], ["1", "aB"])
    assert_same_rows(shards, single, f"FT.AGGREGATE idx * {steps} GROUPBY 0 REDUCE TOLIST 1 @v")


@pytest.mark.parametrize(
    ("definition", "documents", "steps", "field"),
    [
        ("ON JSON SCHEMA $.v[*] AS v NUMERIC SORTABLE", ([[1], [2, 3]], [[1], [4, 5]]), "", "v"),
        ("SCHEMA v AS unit-price NUMERIC", ([1, 2], [1]), "", "unit-price"),
        (ANY_JSON, ([1, 2], [1]), "LOAD 1 $.v", "$.v"),
        (ANY_JSON, ([1, 2], [1]), "LOAD 3 $.v as a.b", "a.b"),
    ],
)
def test_check_of_repeated_numbers_neither_changes_nor_refuses_a_field(
    engines, definition, documents, steps, field
):
    command = f"FT.AGGREGATE idx * {steps} GROUPBY 0 REDUCE TOLIST 1 @{field} AS list DIALECT 2"
    assert_same_rows(*placed(engines, definition, *documents), command)


def test_documents_may_be_grouped_by_each_of_their_tags(engines):
    shards, single = placed(engines, "SCHEMA v TAG other NUMERIC", ["a,b", "b"], ["b,c"])
    steps = "APPLY split(@v) AS tag GROUPBY 1 @tag REDUCE COUNT_DISTINCT 1 @other REDUCE TOLIST 1 @v"
    assert_same_rows(shards, single, f"FT.AGGREGATE idx * LOAD 1 @v {steps} SORTBY 1 @tag")


@pytest.mark.parametrize("reducer", ["TOLIST", "COUNT_DISTINCT"])
def test_number_and_string_with_the_same_text_are_an_error_until_converted(engines, reducer):
    shards, single = placed(engines, "ON JSON SCHEMA $.other AS other TAG", ["a", 0], ["a", "0"])
    loaded = ("FT.AGGREGATE", "idx", "*", "LOAD", 3, "$.v", "AS", "v")
    grouped = ("GROUPBY", 0, "REDUCE", reducer, 1, "@v", "DIALECT", 2)
    assert_error(shards.call(*loaded, *grouped), AS_TEXT)
    assert_same_rows(shards, single, *loaded, "APPLY", "format('%s', @v)", "AS", "v", *grouped)


@pytest.mark.nightly
def test_group_may_have_more_distinct_numbers_than_the_engine_has_references(engines):
    shards = Shards(engines[:2])
    shards.write("FT.CREATE idx SCHEMA v NUMERIC SORTABLE")
    for engine in shards.engines:
        engine.must("EVAL", "for n = 1, 70000 do redis.call('HSET', n, 'v', n) end", 0)
    reply = shards.call("FT.AGGREGATE idx * GROUPBY 0 REDUCE COUNT_DISTINCT 1 @v AS n")
    assert rows_of(reply) == [{b"n": b"70000"}]


def test_nan_has_the_sign_that_one_engine_shows(engines):
    shards, single = placed(engines, "SCHEMA v NUMERIC", ["inf"], ["-inf"])
    for expression in ("@sum", "abs(@sum)", "sqrt(-1)", "log(-1)", "log2(-1)", "-1^0.5", "1/0", "log(0)*0"):
        command = f"FT.AGGREGATE idx * GROUPBY 0 REDUCE SUM 1 @v AS sum APPLY {expression} AS x"
        assert_same_rows(shards, single, command)


@pytest.mark.parametrize(
    ("documents", "steps", "error"),
    [
        (([1], [2]), "FILTER @v!=NULL", "use exists(@field)"),
        (([1], [2]), "GROUPBY 1 @v FILTER @v!=NULL", "use exists(@field)"),
        (([1], ["a"]), "GROUPBY 1 @v SORTBY 1 @v", "both numbers and strings"),
        (([1], [0]), "GROUPBY 1 @v APPLY 1/@v AS x SORTBY 1 @x", "which holds nan"),
        ((["nan"], [1]), "GROUPBY 0 REDUCE MIN 1 @v", "holds nan"),
        ((["a"], ["b"]), "GROUPBY 1 @v FILTER @v=='a' DIALECT 3", "use DIALECT 2"),
        (([1], [2]), "GROUPBY 1 @v FILTER @v DIALECT 3", "use DIALECT 2"),
        (([1], [1]), "APPLY @v*2 AS my-v GROUPBY 0 REDUCE TOLIST 1 @my-v DIALECT 2", "name of letters"),
        (
            (["a"], ["b"]),
            "APPLY split(@v) AS a APPLY (@a) AS b GROUPBY 2 @a @b REDUCE MAX 1 @v",
            "one such field",
        ),
    ],
)
def test_step_without_one_defined_result_is_an_error(engines, documents, steps, error):
    shards, _ = placed(engines, "ON JSON SCHEMA $.other AS other TAG", *documents)
    assert_error(shards.call(f"FT.AGGREGATE idx * LOAD 3 $.v AS v {steps}"), error)


@pytest.mark.parametrize(
    "steps",
    [
        "FILTER 'NULL'!='' GROUPBY 1 @v APPLY exists(@v) AS x SORTBY 1 @v",
        "FILTER exists(@v) GROUPBY 1 @v APPLY 1/(2-@v) AS x SORTBY 2 @v @x",
        "GROUPBY 1 @v APPLY @v AS x APPLY abs(@v) AS y SORTBY 1 @v DIALECT 3",
        "FILTER exists(@v) GROUPBY 1 @v FILTER @v*2>2 FILTER @v<3 SORTBY 1 @v DIALECT 3",
    ],
)
def test_null_groups_and_json_arrays_are_computed_as_in_one_engine(engines, steps):
    shards, single = placed(engines, ANY_JSON, [1, 2], [3, ...])
    assert_same_rows(shards, single, f"FT.AGGREGATE idx * LOAD 1 @v {steps}")
