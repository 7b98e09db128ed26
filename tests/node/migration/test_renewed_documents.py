"""Documents whose expiry time has passed when they are indexed, and is renewed by a later command of the
stream. The engine is real."""

import json
from functools import partial

import hiredis
import pytest

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.migration import stream_parser
from azimuth.cluster.search.queries.replies import as_map
from tests.node.migration.sources import encoded
from tests.node.migration.stream_parser import ALL_SLOTS, make_parser, wait_for
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = [pytest.mark.nightly, needs_modules]
FAR_MS = 2**45
NUMBERS = [0.1 + 0.2, 1.7976931348623157e308, 2.2250738585072011e-308]
DOCUMENTS = {
    "hash": ("SCHEMA t TEXT", "HSET doc t hello", "HGETALL doc"),
    "object": (
        "ON JSON SCHEMA $.t AS t TEXT",
        ["JSON.SET", "doc", "$", json.dumps({"t": "hello", "n": NUMBERS})],
        "JSON.GET doc",
    ),
    "array": (
        "ON JSON SCHEMA $[0] AS t TEXT",
        ["JSON.SET", "doc", "$", json.dumps(["hello", None, *NUMBERS])],
        "JSON.GET doc",
    ),
}


@pytest.fixture
def path_of_commands():
    """Replace the package's fixture, because no node runs here."""


@pytest.fixture(scope="module")
def engine():
    with stock_engine(
        valkey_binary(), "--import-mode", "yes", "--loadmodule", JSON, "--loadmodule", SEARCH
    ) as running:
        yield running


def call(connection, text):
    return connection.call(*text.encode().split())


def parser_for(connection):
    return make_parser(CommandTable.from_engine(call(connection, "COMMAND")), ALL_SLOTS)


def apply_stream(lane, *commands):
    reader = hiredis.Reader()
    for segment in parser_for(lane).parse(encoded(*commands)):
        reader.feed(b"".join(raw for _, raw in segment.commands))
    for words in iter(reader.gets, False):
        assert not isinstance(reply := lane.call(*words), Exception), reply


@pytest.mark.parametrize("renewal", [f"HPEXPIREAT doc {FAR_MS} FIELDS 1 t", "HPERSIST doc FIELDS 1 t"])
def test_renewed_hash_field_is_found(engine, renewal):
    with engine.connect() as lane, engine.connect() as client:
        call(lane, "FLUSHALL")
        call(lane, "CLIENT IMPORT-SOURCE ON")
        apply_stream(lane, "HSET doc t hello other 1", "HPEXPIREAT doc 1000 FIELDS 1 t")
        call(lane, "FT.CREATE idx SCHEMA t TEXT")
        wait_for(lambda: int(as_map(call(client, "FT.INFO idx"))[b"indexing"]) == 0)
        assert call(client, "FT.SEARCH idx hello NOCONTENT") == [0]
        apply_stream(lane, renewal)
        assert call(client, "FT.SEARCH idx hello NOCONTENT") == [1, b"doc"]
        assert sorted(call(client, "HKEYS doc")) == [b"other", b"t"]


def test_text_of_the_script_does_not_count_against_the_size_of_a_transaction(engine, monkeypatch):
    monkeypatch.setattr(stream_parser, "TRANSACTION_BYTES_MAX", 25_000)
    with engine.connect() as lane:
        (segment,) = parser_for(lane).parse(encoded("MULTI", *[f"PEXPIREAT doc {FAR_MS}"] * 100, "EXEC"))
    assert sum(len(raw) for _, raw in segment.commands) > 50_000


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("TEXT", '"hello"'),
        ("TAG", "true"),
        ("TAG", "null"),
        *(("NUMERIC", json.dumps(number)) for number in (*NUMBERS, -0.0, 1.0, -(2**63), 2**64 - 1)),
    ],
)
def test_renewed_json_scalar_is_found_and_unchanged(engine, field, value):
    with engine.connect() as lane, engine.connect() as client:
        call(lane, "FLUSHALL")
        call(lane, "CLIENT IMPORT-SOURCE ON")
        apply_stream(lane, ["JSON.SET", "doc", "$", value], "PEXPIREAT doc 1000")
        stored = call(lane, "JSON.GET doc")
        call(lane, f"FT.CREATE idx ON JSON SCHEMA $ AS v {field}")
        wait_for(lambda: int(as_map(call(client, "FT.INFO idx"))[b"indexing"]) == 0)
        assert call(client, "FT.SEARCH idx * NOCONTENT") == [0]
        apply_stream(lane, "PERSIST doc")
        assert call(client, "FT.SEARCH idx * NOCONTENT") == [1, b"doc"]
        assert call(client, "JSON.GET doc") == stored


@pytest.mark.parametrize("kind", DOCUMENTS)
@pytest.mark.parametrize("renewal", [f"PEXPIREAT doc {FAR_MS}", "PERSIST doc"])
@pytest.mark.parametrize(
    "index_exists", [False, True], ids=["indexed while expired", "searched while expired"]
)
def test_renewed_document_is_found_and_unchanged(engine, kind, renewal, index_exists):
    schema, write, read = DOCUMENTS[kind]
    with engine.connect() as lane, engine.connect() as client:
        call(lane, "FLUSHALL")
        call(lane, "CLIENT IMPORT-SOURCE ON")
        apply = partial(apply_stream, lane)
        if not index_exists:
            apply(write, "PEXPIREAT doc 1000")
        call(lane, f"FT.CREATE idx {schema}")
        wait_for(lambda: int(as_map(call(client, "FT.INFO idx"))[b"indexing"]) == 0)
        if index_exists:
            apply(write, "PEXPIREAT doc 1000")
        value = call(lane, read)
        call(client, "FT.SEARCH idx hello")
        apply("PEXPIREAT doc 2000", renewal, "PERSIST missing")
        assert call(client, "FT.SEARCH idx hello RETURN 1 t") == [1, b"doc", [b"t", b"hello"]]
        assert call(client, read) == value
        assert call(client, "PEXPIRETIME doc") == (-1 if renewal == "PERSIST doc" else FAR_MS)
