"""Tests that the merged replies of three real engines equal the reply of one that holds all documents."""

from functools import partial
from random import Random

import hiredis
import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries import plan
from azimuth.cluster.search.queries.definitions import prefixes_to_create
from azimuth.cluster.search.queries.hits import plan_search
from azimuth.cluster.search.queries.replies import as_map
from tests.search.engines import Shards, as_words
from tests.search.random_queries import (
    assert_error,
    check_aggregate,
    check_search,
    commands_to_fill,
    pack,
    rows_of,
    unordered_fields,
)
from tests.search.sharded_documents import assert_same_rows, placed
from tests.support.modules import needs_modules
from tests.support.seeds import seeds

pytestmark = [pytest.mark.process, needs_modules]
DOCUMENTS = 60
KNN = ("*=>[KNN 5 @vector $blob AS far]", "PARAMS", 2, "blob", pack([0.5] * 3), "DIALECT", 2)


def filled(engines, seed=0, *, as_json=False):
    """Return three shards and one engine with the same documents."""
    shards, single = Shards(engines[:3]), engines[3]
    for command in commands_to_fill(Random(seed), DOCUMENTS, as_json=as_json):
        shards.write(*command)
        single.must(*command)
    return shards, single


@pytest.mark.parametrize("seed", seeds(2, 10))
def test_search_equals_that_of_one_engine_up_to_ties(engines, seed):
    (shards, single), rng = filled(engines, seed, as_json=seed % 2), Random(seed)
    for _ in range(150):
        check_search(rng, shards.call, single.call, DOCUMENTS)


@pytest.mark.parametrize("seed", seeds(2, 10))
def test_aggregate_equals_that_of_one_engine(engines, seed):
    (shards, single), rng = filled(engines, seed, as_json=seed % 2), Random(seed)
    for _ in range(100):
        check_aggregate(rng, shards.call, single.call)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    "options",
    [
        "SORTBY rank LIMIT 3 4 DIALECT 4",
        "SORTBY rank DESC LIMIT 0 1000 WITHOUTCOUNT",
        "SORTBY rank DIALECT 4 WITHCOUNT",
        "SORTBY rank HIGHLIGHT FIELDS 1 body TAGS [ ] SUMMARIZE FIELDS 1 body LEN 2 FRAGS 1 RETURN 1 body",
        "SORTBY rank WITHSCORES EXPLAINSCORE SCORER DISMAX",
        "SORTBY rank INFIELDS 1 body SLOP 1 INORDER VERBATIM LANGUAGE english TIMEOUT 9000",
        "SORTBY rank RETURN 2 LIMIT SORTBY",
        "SORTBY rank LIMIT 5 1000000",
    ],
)
def test_less_common_options_give_the_reply_of_one_engine(engines, options, protocol):
    shards, single = filled(engines)
    command = f"FT.SEARCH idx apple {options}"
    got, wanted = (unordered_fields(one.call(command, protocol=protocol)) for one in (shards, single))
    assert got == wanted


def test_expanded_json_values_keep_their_types(engines):
    shards, single = filled(engines, as_json=True)
    for command in (
        "FT.SEARCH idx * FORMAT EXPAND DIALECT 3 SORTBY rank",
        "FT.SEARCH idx * SORTBY fine DIALECT 3",
    ):
        assert shards.call(command, protocol=3) == single.call(command, protocol=3)


def test_pages_of_tied_documents_neither_repeat_nor_skip_any(engines):
    shards, _ = filled(engines)
    for sort in ("", "SORTBY size"):
        pages = [shards.call(f"FT.SEARCH idx * NOCONTENT {sort} LIMIT {at} 7")[1:] for at in range(0, 63, 7)]
        assert sorted(key for page in pages for key in page) == sorted(
            b"doc:%d" % n for n in range(DOCUMENTS)
        )


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (
            ("FT.AGGREGATE idx * GROUPBY 0 REDUCE QUANTILE 2 @rank 0.5",),
            "The reducer 'QUANTILE' cannot be merged",
        ),
        (("FT.AGGREGATE idx * GROUPBY 1 @size GROUPBY 0",), "A second GROUPBY"),
        (("FT.AGGREGATE idx * LIMIT 0 5 GROUPBY 1 @size",), "GROUPBY after KNN, SORTBY or LIMIT"),
        (("FT.AGGREGATE", "idx", *KNN, "GROUPBY", 1, "@size"), "or use a cluster of one shard"),
        (("FT.AGGREGATE idx * GROUPBY 1 @size APPLY timefmt(@size) AS t",), "apply it before GROUPBY"),
        (("FT.AGGREGATE idx * SORTBY 1 @rank APPLY 0-@rank AS rank",), "replaces a sort field"),
        (("FT.AGGREGATE idx * GROUPBY 1 @size FILTER @rank>1",), "not loaded nor in pipeline"),
        (("FT.AGGREGATE idx * GROUPBY 1 @size FILTER " + "(" * 500,), "nested more than"),
        (("FT.AGGREGATE idx * GROUPBY 1 @size FILTER @size>",), "Syntax error"),
        (("FT.AGGREGATE idx * REDUCE",), "Bad arguments for REDUCE"),
        (("FT.SEARCH idx * WITHRAWIDS",), "Unknown argument 'WITHRAWIDS'"),
        (("FT.SEARCH idx * LIMIT 0",), "Bad arguments for LIMIT"),
        (("FT.SEARCH idx * LIMIT -1 5",), "not a non-negative integer"),
        (("FT.SEARCH idx * SORTBY nothing",), "not loaded nor in schema"),
        (("FT.SEARCH", "idx", "(*=>[KNN 3 @vector $blob])", *KNN[1:]), "This KNN clause"),
    ],
)
def test_query_that_cannot_be_merged_exactly_is_an_error(engines, command, error):
    shards, _ = filled(engines)
    assert_error(shards.call(*command), error)


@pytest.mark.parametrize(
    ("clause", "is_merged"),
    [
        (r"[KNN 5 @vector $blob AS my\-far]", True),
        (r"[KNN 5 @vector $blob]=>{$yield_distance_as: my\-far;}", True),
        ("[KNN 5 @vector $blob]=>{$YIELD_DISTANCE_AS: Far}", True),
        ("[KNN$k@vector$blob AS$name]", True),
        ("[KNN 5 @vector $blob AS 12]", True),
        ('[KNN 5 @vector $blob]=>{$YIELD_DISTANCE_AS: "far"}', False),
        ("[.KNN 5 @vector $blob]", False),
    ],
)
def test_any_spelling_of_knn_gives_the_nearest_documents_or_an_error(engines, clause, is_merged):
    shards, single = filled(engines)
    query = (f"*=>{clause}", "PARAMS", 6, "blob", pack([0.5] * 3), "k", 5, "name", "Far", "DIALECT", 2)
    for command, steps in (("FT.SEARCH", "NOCONTENT SORTBY rank"), ("FT.AGGREGATE", "SORTBY 1 @rank")):
        got, wanted = (one.call(command, "idx", *query, *steps.split()) for one in (shards, single))
        if isinstance(wanted, hiredis.ReplyError):
            assert isinstance(got, hiredis.ReplyError)
        elif is_merged:
            assert got == wanted
        else:
            assert_error(got, "This KNN clause")


@pytest.mark.parametrize("count", [1, 3])
def test_modulo_that_would_crash_the_engine_is_refused(engines, count):
    filled(engines)
    aggregate = partial(Shards(engines[:count]).call, "FT.AGGREGATE", "idx", "*", "LOAD", 1, "@rank")
    for divisor in ("0.5", "-0.5", "5e-1", "@rank", "(1 / 2)", "-1.5", "'0.5'"):
        assert_error(aggregate("APPLY", f"@rank % {divisor}", "AS", "x"), "can crash the search module")
        assert_error(aggregate("FILTER", f"'%' != '' && @rank %{divisor}"), "can crash the search module")
    assert rows_of(aggregate("APPLY", 'format("%s%%", @rank % 2)', "AS", "x"))
    with pytest.raises(Err, match="can crash the search module"):
        prefixes_to_create(as_words(["FT.CREATE i FILTER @n%0.5 SCHEMA n NUMERIC"]))


def test_reply_of_an_unexpected_shape_is_an_error():
    planned = plan_search([b"FT.SEARCH", b"idx", b"*"], 2, has_one_shard=False)
    with pytest.raises(Err, match="not one that Azimuth can read"):
        planned.reply_from([b"*2\r\n:1\r\n$1\r\na\r\n"])


def test_extreme_input_is_merged(engines):
    shards = Shards(engines[:3])
    shards.write("FT.CREATE idx SCHEMA n NUMERIC")
    for key in "abc":
        shards.write("HSET", key, "n", "1e308")
    assert shards.call("FT.AGGREGATE idx * GROUPBY 0 REDUCE SUM 1 @n AS s") == [1, [b"s", b"inf"]]
    assert as_map(shards.call("FT.INFO idx local"))[b"num_docs"] == 3
    assert_error(shards.call("FT.INFO idx _WITH_INDEX_ERROR_TIME"), "Unknown argument")
    assert_error(shards.call("FT.SEARCH", "idx", "*=>[KNN 3 @" + "v" * 1_000_000), "This KNN clause")


def test_one_shard_runs_every_aggregate(engines):
    _, single = filled(engines)
    steps = "GROUPBY 1 @size REDUCE QUANTILE 2 @rank 0.5 AS q GROUPBY 0 REDUCE STDDEV 1 @q"
    command = ("FT.AGGREGATE", "idx", *KNN, *steps.split())
    assert rows_of(Shards([single]).call(*command)) == rows_of(single.call(*command)) != []


def test_too_many_results_are_an_error_and_not_cut_off(engines, monkeypatch):
    shards, _ = filled(engines)
    monkeypatch.setattr(plan.check_row_count, "__defaults__", (DOCUMENTS - 1,))
    assert_error(shards.call("FT.SEARCH idx * LIMIT 0 1000"), "use a smaller LIMIT")


@pytest.mark.parametrize("protocol", [2, 3])
def test_summaries_describe_all_shards(engines, protocol):
    shards, single = filled(engines)
    for target in (shards.write, single.must):
        target("HSET doc:bad rank not-a-number")
    got, wanted = (as_map(one.call("FT.INFO idx", protocol=protocol)) for one in (shards, single))
    assert list(got) == list(wanted)
    for (
        name
    ) in b"index_definition attributes num_docs hash_indexing_failures indexing percent_indexed".split():
        assert got[name] == wanted[name], name
    assert (got[b"Index Errors"], got[b"field statistics"]) == (
        wanted[b"Index Errors"],
        wanted[b"field statistics"],
    )
    got, wanted = (one.call("FT.TAGVALS idx colour", protocol=protocol) for one in (shards, single))
    assert sorted(got) == sorted(wanted)


@pytest.mark.parametrize("protocol", [2, 3])
def test_word_is_misspelled_only_if_no_shard_has_it(engines, protocol):
    shards, single = Shards(engines[:3]), engines[3]
    for target in (shards.write, single.must):
        target("FT.CREATE idx SCHEMA body TEXT NOSTEM")
        for number, word in enumerate(["hello"] * 6 + ["help", "rare"]):
            target("HSET", number, "body", word)
    command = ("FT.SPELLCHECK", "idx", "helo rare unheard")
    assert shards.call(*command, protocol=protocol) == single.call(*command, protocol=protocol)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    ("options", "is_merged"),
    [
        ("SORTBY plain HIGHLIGHT", False),
        ("SORTBY plain HIGHLIGHT FIELDS 1 plain TAGS [ ]", False),
        ("SORTBY plain SUMMARIZE LEN 1", False),
        ("SORTBY plain SUMMARIZE FIELDS 1 stored SEPARATOR pear", True),
        ("SORTBY plain HIGHLIGHT RETURN 1 stored", True),
        ("SORTBY plain HIGHLIGHT NOCONTENT", True),
        ("SORTBY stored HIGHLIGHT", True),
        ("SORTBY stored SUMMARIZE LEN 1", True),
    ],
)
def test_highlighting_does_not_change_the_order_of_hits(engines, options, is_merged, protocol):
    shards, single = Shards(engines[:3]), engines[3]
    for target in (shards.write, single.must):
        target("FT.CREATE idx SCHEMA plain TEXT stored TEXT SORTABLE")
        for number, text in enumerate(["aa pear", "bb pear", "pear cc", "mm pear", "pear aa", "qq pear"]):
            target("HSET", number, "plain", text, "stored", text)
    command = f"FT.SEARCH idx pear {options}"
    got, wanted = (unordered_fields(one.call(command, protocol=protocol)) for one in (shards, single))
    if is_merged:
        assert got == wanted
    else:
        assert_error(got, "SORTBY a field that HIGHLIGHT or SUMMARIZE changes")


@pytest.mark.parametrize("protocol", [2, 3])
def test_groups_whose_keys_differ_after_a_null_byte_stay_separate(engines, protocol):
    shards, single = Shards(engines[:3]), engines[3]
    for target in (shards.write, single.must):
        target("FT.CREATE idx SCHEMA n NUMERIC")
        for number in range(12):
            target("HSET", number, "n", number, "owner", [b"x", b"x\0a", b"x\0b"][number % 3])
    command = "FT.AGGREGATE idx * LOAD 1 owner GROUPBY 1 @owner REDUCE SUM 1 @n AS sum SORTBY 1 @sum"
    assert rows_of(shards.call(command, protocol=protocol)) == rows_of(
        single.call(command, protocol=protocol)
    )


@pytest.mark.parametrize("operator", ["==", "!=", "<", "<=", ">", ">="])
def test_result_of_a_division_by_zero_compares_as_in_one_engine(engines, operator):
    shards, single = filled(engines)
    command = ("FT.AGGREGATE", "idx", "*", "GROUPBY", 0, "REDUCE", "COUNT", 0, "AS", "n")
    command += ("APPLY", f"(@n / (@n - @n)) {operator} 1", "AS", "x")
    assert rows_of(shards.call(*command)) == rows_of(single.call(*command))


@pytest.mark.parametrize(
    "definition",
    [
        "SCHEMA v NUMERIC",
        "SCHEMA v NUMERIC SORTABLE",
        "SCHEMA v TAG",
        "ON JSON SCHEMA $.v AS v NUMERIC",
        "ON JSON SCHEMA $.v AS v NUMERIC SORTABLE",
    ],
)
def test_sorting_after_loading_all_fields_gives_the_order_of_one_engine(engines, definition):
    shards, single = placed(engines, definition, [9, 10, 100, ...], [2, 30, -1], [1000, 4.5])
    for steps in (
        "LOAD * SORTBY 1 @v",
        "LOAD * SORTBY 2 @v DESC LIMIT 1 2",
        "LOAD * SORTBY 1 @v MAX 3 DIALECT 3",
        "LOAD * SORTBY 1 @v LIMIT 0 0",
        "LOAD * SORTBY 1 @v LOAD 1 @__key",
        "LOAD * LOAD 1 @v SORTBY 1 @v MAX 3",
        "LOAD 1 @v LOAD * SORTBY 1 @v MAX 3",
        "SORTBY 1 @v MAX 3 LOAD *",
    ):
        assert_same_rows(shards, single, f"FT.AGGREGATE idx * {steps}")


def test_sorting_after_loading_all_fields_is_an_error_if_the_sorted_text_is_unknown(engines):
    shards, _ = placed(engines, "SCHEMA v NUMERIC", [9, 10], [2])
    assert_error(shards.call("FT.AGGREGATE idx * LOAD * SORTBY 1 @v LOAD 1 @v"), "instead of LOAD *")
    shards.write("FT.ALTER idx SCHEMA ADD my-n NUMERIC")
    shards.write("HSET doc:new my-n 1")
    assert_error(shards.call("FT.AGGREGATE idx * LOAD * SORTBY 1 @my-n"), "instead of LOAD *")


@pytest.mark.parametrize(
    ("definition", "documents"),
    [
        ("SCHEMA v TAG", (["none", "none"], [5, 7])),
        ("SCHEMA v TAG", (["none"], [-5, -7], [...])),
        ("SCHEMA v TAG", (["none", 0, 3], [5])),
        ("SCHEMA v TAG", (["none", "unknown"], [-5, 5])),
        ("SCHEMA v TAG", (["none", "unknown"], ["none"])),
        ("SCHEMA v TAG", ([0], [5])),
        ("SCHEMA v NUMERIC", ([..., 0, ...], [5])),
        ("SCHEMA v NUMERIC SORTABLE", ([0], [-5])),
        ("SCHEMA v NUMERIC", (["-inf"], [-5], ["inf"])),
        ("ON JSON SCHEMA $.v AS v NUMERIC", ([None, 0, 7, None], [5], [None])),
    ],
)
def test_min_and_max_ignore_shards_without_numbers(engines, definition, documents):
    command = "FT.AGGREGATE idx * GROUPBY 0 REDUCE MIN 1 @v REDUCE MAX 1 @v"
    assert_same_rows(*placed(engines, definition, *documents), command)


def test_min_of_distances_and_computed_values_may_be_zero(engines):
    """The first query is that of redisvl's router."""
    shards, single = Shards(engines[:3]), engines[3]
    for target in (shards.write, single.must):
        target("FT.CREATE idx SCHEMA route TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 3 DISTANCE_METRIC L2")
        for number in range(6):
            target("HSET", number, "route", "AB"[number % 2], "v", pack([number, 0, 0]))
    query = ("@v:[VECTOR_RANGE 99 $blob]=>{$YIELD_DISTANCE_AS: far}", "PARAMS", 2, "blob", pack([0] * 3))
    for steps in (
        "GROUPBY 1 @route REDUCE MIN 1 far AS distance FILTER @distance<5 SORTBY 1 @distance MAX 2",
        "LOAD 1 @route APPLY 0-@far AS x APPLY @far AS y APPLY lower(@route) AS z "
        "GROUPBY 0 REDUCE MAX 1 @x REDUCE MIN 1 @y REDUCE TOLIST 1 @z REDUCE MIN 1 @z",
    ):
        assert_same_rows(shards, single, "FT.AGGREGATE", "idx", *query, "DIALECT", 2, *steps.split())


def test_min_is_an_error_if_it_depends_on_whether_a_shard_has_a_zero(engines):
    shards, single = placed(engines, "SCHEMA v TAG", ["none", "unknown"], [5])
    assert_error(shards.call("FT.AGGREGATE idx * GROUPBY 0 REDUCE MIN 1 @v"), "have a number")
    assert_same_rows(shards, single, "FT.AGGREGATE idx * GROUPBY 0 REDUCE MAX 1 @v")


@pytest.mark.parametrize(
    ("definition", "documents", "dialect", "is_merged"),
    [
        ("ON JSON SCHEMA $.v[*] AS v TAG", ([["a", "b"]], [["a", "c"]]), 3, False),
        ("ON JSON SCHEMA $.v AS v TAG", ([["a", "b"]], [["a", "c"]]), 3, False),
        ("ON JSON SCHEMA $.v[*] AS v NUMERIC", ([[1, 2]], [[1.0]]), 3, False),
        ("ON JSON SCHEMA $.v[*] AS v TAG SORTABLE", ([["a", "b"]], [["a"]]), 2, False),
        ("ON JSON SCHEMA $.v[*] AS v TAG", ([["a", "b"], ["c"]], [["a", "b"], ["b", "a"]]), 3, True),
        ("ON JSON SCHEMA $.v AS v TAG", (["a", "b"], ["a", "c"]), 3, True),
        ("ON JSON SCHEMA $.v[*] AS v TAG", ([["a", "b"]], [["a", "c"]]), 2, True),
        ("ON JSON SCHEMA $.v AS v TAG", ([["a", "b"]], [["a", "c"]]), 2, True),
        ("SCHEMA v TAG", (['["a","b"]'], ['["a","c"]', "[x", "[]", "[" * 5000]), 3, True),
    ],
)
def test_distinct_json_values_are_those_of_one_engine_or_an_error(
    engines, definition, documents, dialect, is_merged
):
    shards, single = placed(engines, definition, *documents)
    for reducer in ("TOLIST", "COUNT_DISTINCT"):
        command = f"FT.AGGREGATE idx * GROUPBY 0 REDUCE {reducer} 1 @v DIALECT {dialect}"
        if is_merged:
            assert_same_rows(shards, single, command)
        else:
            assert_error(shards.call(command), "LOAD the field and use DIALECT 2")
            remedy = f"FT.AGGREGATE idx * LOAD 1 @v GROUPBY 0 REDUCE {reducer} 1 @v DIALECT 2"
            assert_same_rows(shards, single, remedy)


def test_extreme_numbers_after_grouping_are_those_of_one_engine_or_an_error(engines):
    shards, single = placed(engines, "SCHEMA v NUMERIC", [1e19], [1e19 + 4096])
    grouped = "FT.AGGREGATE idx * GROUPBY 0 REDUCE COUNT 0 AS n"
    for expression in (
        "0^-1", "0^-2", "0^-0.5", "-0^-1", "-0^-2", "-10^309", "-10^310", "ceil(log(0))", "floor(log(0))",
        "ceil(-0.5)^-1", "floor(1/0)", "-9223372036854775808", "9e18%7", "-8%7", "(-7%7)^-1",
    ):  # fmt: skip
        assert_same_rows(shards, single, f"{grouped} APPLY {expression} AS x")
    for expression in ("1e19%7", "-1e19%7", "(1/0)%7"):
        assert_error(shards.call(f"{grouped} APPLY {expression} AS x"), "64-bit integer")
