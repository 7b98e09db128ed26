"""Tests that index definitions are recorded in a real engine, read back, and copied to another one."""

import re
import time
from random import Random

import hiredis
import msgpack
import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.definition_store import (
    command_to_change,
    command_to_read,
    read_definitions,
)
from azimuth.cluster.search.queries.definitions import (
    Change,
    Definitions,
    check_name,
    decode_definitions,
    deletes_documents,
    prefixes_to_create,
)
from azimuth.cluster.search.queries.index_state import command_to_check, read_state, without_version
from azimuth.cluster.search.queries.replies import as_map
from tests.search.engines import Shards, as_words, primary_and_replica
from tests.search.random_queries import assert_error
from tests.support.modules import needs_modules
from tests.support.seeds import seeds
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, needs_modules]
SCHEMAS = [
    "SCHEMA a TEXT",
    "SCHEMA a TEXT SORTABLE",
    "ON HASH PREFIX 2 p: q: FILTER @n>1 LANGUAGE german LANGUAGE_FIELD l SCORE 0.5 SCORE_FIELD s "
    "PAYLOAD_FIELD y MAXTEXTFIELDS NOHL NOFREQS STOPWORDS 2 x y "
    "SCHEMA a AS b TEXT WEIGHT 2.5 NOSTEM WITHSUFFIXTRIE INDEXEMPTY SORTABLE UNF "
    "n NUMERIC INDEXMISSING SORTABLE t TAG SEPARATOR ; CASESENSITIVE g GEO NOINDEX h GEOSHAPE FLAT",
    "ON JSON NOOFFSETS NOFIELDS STOPWORDS 0 SCHEMA $.t[*] AS t TAG SORTABLE "
    "$.v AS v VECTOR HNSW 10 TYPE FLOAT64 DIM 4 DISTANCE_METRIC IP M 7 EF_CONSTRUCTION 33 "
    "$.w VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC COSINE INDEXMISSING",
]


def change(engine, *args, stamp=b"1"):
    return engine.call(*command_to_change(Change(tuple(as_words(args)), stamp)))


def read(engine, *other_names) -> Definitions:
    return read_definitions(engine.must(*command_to_read(other_names)))


def copy(source, target) -> None:
    wanted = decode_definitions(read(source).encode())
    for one in read(target).changes_to(wanted):
        target.must(*command_to_change(one))


def observed(engine):
    """Return what a client can see of the definitions that the tests create, without the records."""
    shown = (b"index_name", b"index_options", b"index_definition", b"attributes")
    found = {}
    for name in ("i", "j", "k", "alias", "other"):
        if not isinstance(info := engine.call("FT.INFO", name), hiredis.ReplyError):
            info = as_map(info)
            synonyms = {
                term: sorted(groups) for term, groups in as_map(engine.must("FT.SYNDUMP", name)).items()
            }
            found[name] = (
                [info[part] for part in shown],
                sorted(info.get(b"stopwords_list", [b"-"])),
                synonyms,
            )
    terms = engine.call("FT.DICTDUMP words")
    return found, terms if isinstance(terms, list) else []


def random_command(rng):
    index, alias, word = rng.choice("ijk"), rng.choice(["alias", "other"]), rng.choice(["Ab", "cd", "éf"])
    return rng.choice(
        [
            f"FT.CREATE {index} {rng.choice(SCHEMAS)}",
            f"FT.CREATE {index} SCHEMA a TEXT PHONETIC dm:en",
            f"FT.CREATE {index} SCHEMA a NONSENSE",
            f"FT.ALTER {rng.choice([index, alias])} SCHEMA ADD {rng.choice(['f', 'weight', 'sortable'])} TAG",
            f"FT.DROPINDEX {rng.choice([index, alias])}",
            f"FT.DROP {index} KEEPDOCS",
            f"FT.ALIASADD {alias} {index}",
            f"ft.aliasupdate {alias} {index}",
            f"FT.ALIASDEL {alias}",
            f"FT.SYNUPDATE {rng.choice([index, alias])} g{rng.randrange(2)} {word} same",
            f"FT.DICTADD words {word} more",
            f"FT.DICTDEL words {word} more",
        ]
    )


@pytest.mark.parametrize("seed", seeds(2, 12))
def test_shard_that_missed_any_changes_gets_the_same_definitions(engines, seed):
    rng, (first, lagging, stock, _) = Random(seed), engines
    lagging.must("HSET p:1 a kept")
    for number in range(120):
        command = random_command(rng)
        assert str(change(first, command, stamp=b"%d" % number)) == str(stock.call(command)), command
        if rng.random() < 0.2:
            copy(first, lagging)
            assert observed(lagging) == observed(first) == observed(stock), command
            assert read(lagging) == read(first)
            assert not list(read(lagging).changes_to(read(first)))
    before = read(first)
    first.must("DEBUG RELOAD")
    assert read(first) == before
    assert lagging.must("DBSIZE") == 1


@pytest.fixture(scope="module")
def standing_pair():
    with primary_and_replica() as pair:
        yield pair


@pytest.fixture
def replicated(standing_pair):
    """Return an empty engine, and a function that returns its replica once that has caught up."""
    primary, replica = standing_pair
    primary.must("FLUSHALL")

    def caught_up():
        assert primary.must("WAIT 1 60000") == 1
        return replica

    return primary, caught_up


def random_field(rng):
    alias = rng.choice(["", "AS a", "AS b", "AS c", "AS d"])
    return f"{rng.choice('abcd')} {alias} {rng.choice(['TEXT', 'TAG'])}"


@pytest.mark.parametrize("seed", seeds(2, 12))
def test_replica_has_every_change_that_was_acknowledged(replicated, seed):
    rng, (primary, caught_up) = Random(seed), replicated
    for _ in range(150):
        fields = " ".join(random_field(rng) for _ in range(rng.randint(1, 2)))
        command = rng.choice([random_command(rng), f"FT.ALTER {rng.choice('ijk')} SCHEMA ADD {fields}"])
        change(primary, command)
        assert observed(caught_up()) == observed(primary), command


def test_alter_that_replicas_would_ignore_is_refused_with_a_remedy(replicated):
    primary, caught_up = replicated
    change(primary, "FT.CREATE i SCHEMA title TEXT")
    assert_error(change(primary, "FT.ALTER i SCHEMA ADD title as exact TAG"), "add another new field before")
    assert change(primary, "FT.ALTER i SCHEMA ADD n NUMERIC title AS exact TAG") == b"OK"
    primary.must("HSET doc title hello")
    assert caught_up().must("FT.SEARCH i @exact:{hello} NOCONTENT") == [1, b"doc"]


@pytest.mark.parametrize("seed", seeds(2, 12))
def test_index_created_elsewhere_with_repeated_paths_reaches_the_replicas(engines, replicated, seed):
    rng, source, (primary, caught_up) = Random(seed), engines[0], replicated
    for _ in range(30):
        source.call("FT.DROPINDEX i")
        source.must("FT.CREATE i SCHEMA a TEXT")
        for _ in range(6):
            source.call(f"FT.ALTER i SCHEMA ADD {random_field(rng)}")
        copy(source, primary)
        assert observed(caught_up()) == observed(source)


def test_options_that_ft_info_omits_reach_another_shard(engines):
    first, new, *_ = engines
    change(first, "FT.CREATE i SCHEMA a TEXT PHONETIC dm:en")
    change(first, "FT.ALTER i SCHEMA ADD b TEXT PHONETIC dm:en")
    copy(first, new)
    new.must("HSET doc a Jon b Smith")
    assert new.must("FT.SEARCH", "i", "@a:John @b:Smyth", "NOCONTENT") == [1, b"doc"]


@pytest.mark.parametrize("schema", SCHEMAS)
def test_index_created_elsewhere_is_reconstructed(engines, schema):
    first, new, *_ = engines
    change(first, "FT.CREATE i SCHEMA outdated TAG")  # its records outlive it
    for command in ("FT.DROPINDEX i", f"FT.CREATE i {schema}", "FT.SYNUPDATE i g a b"):
        first.must(command)
    for _ in range(2):
        copy(first, new)
        assert observed(new) == observed(first)
        assert read(new) == read(first)
        change(first, "FT.ALTER i SCHEMA ADD added TAG", stamp=b"2")


@pytest.mark.parametrize("seed", seeds(2, 12))
def test_filter_of_an_index_created_elsewhere_selects_the_same_documents(engines, seed):
    rng, (first, new, *_) = Random(seed), engines
    paths = ["a", "weight", "separator", "nostem", "sortable", "unf", "noindex", "flat", "indexempty"]
    kinds = ["TEXT", "TEXT SORTABLE", "TAG", "TAG NOINDEX", "NUMERIC", "NUMERIC SORTABLE", "GEOSHAPE FLAT"]
    for number in range(40):
        fields = [f"{path} AS f{path} {rng.choice(kinds)}" for path in rng.sample(paths, 3)]
        fields.insert(rng.randint(0, 3), "count AS n NUMERIC")
        first.call(f"FT.CREATE i{number} PREFIX 1 {number}: FILTER @n>0 SCHEMA {' '.join(fields)}")
    names = first.must("FT._LIST")
    first.must("FT.CREATE ijson ON JSON PREFIX 1 json: FILTER @n>0 SCHEMA $.t AS t TAG $.n AS n NUMERIC")
    copy(first, new)
    assert len(names) > 10 and read(new) == read(first)
    for name in names:
        new.must("HSET", name[1:] + b":in", "count", 1)
        new.must("HSET", name[1:] + b":out", "count", 0)
    new.must("JSON.SET", "json:in", "$", '{"n":1}')
    new.must("JSON.SET", "json:out", "$", '{"n":0}')
    for name in (*names, b"ijson"):
        assert new.must("FT.SEARCH", name, "*", "NOCONTENT") == [1, name[1:] + b":in"]


def test_field_that_is_named_like_an_option_is_copied_in_an_index_with_a_filter(engines):
    first, new, *_ = engines
    first.must("FT.CREATE i FILTER @weight>0 SCHEMA a TEXT")
    first.must("FT.ALTER i SCHEMA ADD weight NUMERIC")
    copy(first, new)
    assert observed(new) == observed(first)


def test_aliases_and_dictionaries_created_elsewhere_are_found_by_name(engines):
    for command in ("FT.CREATE i SCHEMA a TAG", "FT.ALIASADD alias i", "FT.DICTADD words a"):
        engines[0].must(command)
    found = read(engines[0], b"i", b"alias", b"words", b"a")
    assert (found.aliases, found.dictionaries) == ({b"alias": b"i"}, {b"words": {b"a"}})


def test_dictionary_may_have_more_terms_than_lua_can_pass(engines):
    assert change(engines[0], "FT.DICTADD", "words", *range(9000)) == 9000
    assert len(read(engines[0]).dictionaries[b"words"]) == 9000


def test_definitions_of_an_unknown_format_are_an_error():
    with pytest.raises(ValueError, match="format 2, and this version reads 1"):
        decode_definitions(b"\x94\x02\x80\x80\x80")


def test_commands_are_classified():
    assert prefixes_to_create(
        as_words(["FT.CREATE i FILTER PREFIX PREFIX 2 a TEMPORARY SCHEMA PREFIX TAG"])
    ) == [
        b"a",
        b"TEMPORARY",
    ]
    assert prefixes_to_create(as_words(["FT.CREATE i SCHEMA a TAG"])) == [b""]
    with pytest.raises(Err, match="TEMPORARY is refused"):
        prefixes_to_create(as_words(["FT.CREATE i temporary 5 SCHEMA a TAG"]))
    with pytest.raises(Err, match="hold the index definitions"):
        check_name(b"azimuth:1:aliases", "dictionary")


@pytest.mark.parametrize("command", ["FT.DROPINDEX", "ft.drop"])
@pytest.mark.parametrize("options", ["", "dd", "DD x", "KEEPDOCS", "_FORCEKEEPDOCS", "other", "DD\0"])
def test_every_drop_that_would_delete_documents_is_recognized(engines, command, options):
    engine, words = engines[0], as_words([f"{command} i {options}"])
    engine.must("FT.CREATE i SCHEMA a TAG")
    engine.must("HSET doc a b")
    engine.call(*words)
    assert deletes_documents(words) == (engine.must("DBSIZE") == 0)


# -- the check before a query --------------------------------------------------------------------------------


def state_of(engine, index, expiry_check=()):
    return read_state(engine.must(*command_to_check(index, expiry_check)))


def test_check_reports_the_index_behind_an_alias(engines):
    change(engines[0], "FT.CREATE i PREFIX 2 a b SCHEMA a TAG", stamp=b"7")
    change(engines[0], "FT.ALIASADD alias i")
    assert state_of(engines[0], b"alias") == (b"i", b"7", (b"a", b"b"), False, 100)
    assert state_of(engines[0], b"missing") is None


def test_check_reports_an_index_that_is_being_filled(engines):
    engine = engines[0]
    engine.must("HSET doc a b")
    for command in (["MULTI"], ["FT.CREATE i SCHEMA a TAG"], command_to_check(b"i", ())):
        engine.must(*command)
    assert read_state(engine.must("EXEC")[1]).is_filling
    wait_until(lambda: not state_of(engine, b"i").is_filling, "the index is filled")


def known_state(engine, index=b"i"):
    """Return the reply of a check once the index is filled."""
    wait_until(lambda: not state_of(engine, index).is_filling, "the index is filled")
    return engine.must(*command_to_check(index, ()))


def test_check_reuses_the_state_of_an_unchanged_index(engines):
    engine = engines[0]
    change(engine, "FT.CREATE i PREFIX 1 a SCHEMA a TAG", stamp=b"7")
    known = known_state(engine)
    for command in ("HSET a1 a b", "FT.SEARCH i *", "FT.AGGREGATE i *", "FT.TAGVALS i a"):
        engine.must(command)
    calls = re.search(rb"(?i)ft\.info:calls=\d+,", engine.must("INFO commandstats"))[0]
    assert engine.must(*command_to_check(b"i", (), known=known)) == known
    assert calls in engine.must("INFO commandstats")
    assert msgpack.unpackb(without_version(known), raw=True) == [b"i", b"7", [b"a"], False, 100]


@pytest.mark.parametrize(
    "commands",
    [
        ["FT.ALTER i SCHEMA ADD b TAG"],
        ["FT.SYNUPDATE i group x y"],
        ["FT.DROPINDEX i", "FT.CREATE i PREFIX 1 a SCHEMA b TAG"],
    ],
)
def test_check_notices_a_new_scan_although_the_stamp_is_unchanged(engines, commands):
    engine = engines[0]
    engine.must("HSET a1 a b")
    change(engine, "FT.CREATE i PREFIX 1 a SCHEMA a TAG", stamp=b"7")
    check = command_to_check(b"i", (), known=known_state(engine))
    for command in ("MULTI", *commands):
        engine.must(command)
    engine.must(*check)
    state = read_state(engine.must("EXEC")[-1])
    assert state.is_filling and state.stamp == b"7"


def test_check_notices_a_new_definition_after_the_statistics_are_reset(engines):
    engine = engines[0]
    change(engine, "FT.CREATE i PREFIX 1 a SCHEMA a TAG", stamp=b"7")
    engine.must("CONFIG RESETSTAT")
    check = command_to_check(b"i", (), known=known_state(engine))
    change(engine, "FT.DROPINDEX i")
    change(engine, "FT.CREATE i PREFIX 1 secret SCHEMA a TAG", stamp=b"8")
    engine.must("CONFIG RESETSTAT")
    assert read_state(engine.must(*check)).prefixes == (b"secret",)
    engine.must("FLUSHALL")
    assert read_state(engine.must(*check)) is None


def test_state_of_an_alias_an_unstamped_or_an_unfilled_index_has_no_version(engines):
    engine = engines[0]
    engine.must("HSET a1 a b")
    change(engine, "FT.CREATE i SCHEMA a TAG", stamp=b"7")
    change(engine, "FT.ALIASADD alias i")
    engine.must("FT.CREATE unstamped SCHEMA a TAG")
    contents = [known_state(engine, b"alias"), known_state(engine, b"unstamped")]
    for command in (["MULTI"], ["FT.ALTER i SCHEMA ADD b TAG"], command_to_check(b"i", ())):
        engine.must(*command)
    contents.append(engine.must("EXEC")[1])
    assert list(map(without_version, contents)) == contents


def test_timeout_is_an_error_after_the_check(engines):
    engine = engines[0]
    engine.must("FT.CONFIG SET ON_TIMEOUT RETURN")
    engine.must("FT.CREATE i SCHEMA n NUMERIC")
    engine.must("EVAL", "for n = 1, 5000 do redis.call('HSET', n, 'n', n) end", 0)
    state_of(engine, b"i")
    slow = ["APPLY", "timefmt(@n)", "AS", "t"] * 20
    assert_error(engine.call("FT.AGGREGATE", "i", "*", "TIMEOUT", 1, "LOAD", 1, "@n", *slow), "Timeout")


@pytest.mark.parametrize(
    ("query", "reply"),
    [
        ("FT.SEARCH i * NOCONTENT SORTBY n LIMIT 0 1", [1, b"live"]),
        ("FT.SEARCH i * LIMIT 0 0", [1]),
        ("FT.AGGREGATE i * GROUPBY 0 REDUCE COUNT 0 AS n", [1, [b"n", b"1"]]),
    ],
)
def test_expired_documents_are_neither_returned_nor_counted(engines, query, reply):
    engine = engines[0]
    engine.must("DEBUG SET-ACTIVE-EXPIRE 0")
    engine.must("FT.CREATE i SCHEMA n NUMERIC SORTABLE")
    engine.must("EVAL", "for n = 1, 1500 do redis.call('HSET', n, 'n', n) redis.call('PEXPIRE', n, 1) end", 0)
    engine.must("HSET live n 9999")
    expired_s = time.time() + 0.002
    wait_until(lambda: time.time() > expired_s, "the documents have expired")
    assert engine.must("FT.SEARCH i * LIMIT 0 0") == [1501]
    state_of(engine, b"i", Shards([engine])._plan(as_words([query]), 2).expiry_check)
    assert engine.must(query) == reply


@pytest.mark.parametrize(
    "commands",
    [
        ["FT.CREATE i SCHEMA t TAG INDEXEMPTY WITHSUFFIXTRIE"],
        ["FT.CREATE i STOPWORDS 1 schema SCHEMA tag AS t tag withsuffixtrie SEPARATOR ; indexempty SORTABLE"],
        [
            "FT.CREATE i SCHEMA n NUMERIC",
            "FT.ALTER i SCHEMA ADD t TAG WITHSUFFIXTRIE INDEXMISSING INDEXEMPTY",
        ],
    ],
)
def test_removing_the_empty_tag_does_not_crash_an_index_with_a_suffix_trie(engines, commands):
    source, target = engines[:2]
    for command in commands:
        assert change(source, command) == b"OK"
    copy(source, target)
    assert read(target) == read(source)
    for engine in (source, target):
        engine.must("FT.CONFIG SET FORK_GC_CLEAN_THRESHOLD 0")
        for value in ("", "testing"):
            engine.must("HSET", "k", "t", value, "tag", value)
        assert engine.must("FT.DEBUG GC_FORCEINVOKE i") == b"DONE"
        engine.must("FT.CONFIG SET FORK_GC_CLEAN_THRESHOLD 100")
        assert engine.must("FT.SEARCH i @t:{*ing} NOCONTENT DIALECT 2") == [1, b"k"]


@pytest.mark.parametrize(
    "command",
    [
        "FT.CREATE i SCHEMA a TAG WITHSUFFIXTRIE b TAG INDEXEMPTY",
        "FT.CREATE i SCHEMA tag TEXT INDEXEMPTY WITHSUFFIXTRIE",
        "FT.CREATE i STOPWORDS 3 tag indexempty withsuffixtrie SCHEMA a TEXT",
        "FT.DICTADD d tag indexempty withsuffixtrie",
    ],
)
def test_harmless_suffix_trie_is_kept(command):
    words = tuple(as_words([command]))
    assert Change(words).executed_words == words
