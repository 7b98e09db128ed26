"""Search on real nodes with TLS and users: three shards, and a plain cluster through a follower."""

import hashlib
from contextlib import ExitStack
from random import Random

import pytest
import redis
from redis.commands.search import reducers
from redis.commands.search.aggregation import AggregateRequest
from redis.commands.search.field import NumericField, TagField, TextField
from redis.commands.search.index_definition import IndexDefinition, IndexType
from redis.commands.search.query import Query
from redis.exceptions import NoPermissionError, ResponseError

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.search.queries.replies import as_map
from tests.search.engines import as_words, search_engine
from tests.search.random_queries import check_aggregate, check_search, commands_to_fill
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.programs import run_azimuth
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.e2e, pytest.mark.nightly, needs_modules]
PASSWORD = "a-password-of-some-length"
USERS = {
    "admin": "~* &* +@all",
    "tenant": "~doc:* ~secrets +@all -flushall",  # the key `secrets` has the name of another index
    "reader": "%R~doc:* +@all",
    "mixed": "~doc:* +@connection +hset (~other:* +ft.search)",
}


class Secured:
    """A cluster, and the clients that a test has opened."""

    def __init__(self, cluster: RunningCluster, clients: ExitStack) -> None:
        self.cluster, self._clients = cluster, clients
        self.is_plain = cluster.launcher.config.plain
        self.nodes = cluster.launcher.node_ids()
        primary = cluster.primary()
        self.follower = next(node for node in self.nodes if node != primary)

    def _options(self, node, user):
        launcher = self.cluster.launcher
        host, port = self.cluster.address(node)
        authority = str(launcher.config.tls_in(launcher.directory) / "ca.crt")
        login = {"username": user, "password": PASSWORD, "socket_timeout": DEADLINE_S, "retry": NO_RETRY}
        return {"host": host, "port": port, "ssl": True, "ssl_ca_certs": authority, **login}

    def client(self, user="admin", **options):
        """Return the client that an application would use."""
        kind = redis.Redis if self.is_plain else redis.RedisCluster
        return self._clients.enter_context(kind(**self._options(self.follower, user), **options))

    def at(self, node=None, user="admin", protocol=2):
        """Return a function that sends a command to one node, and returns its reply unchanged."""
        options = self._options(node or self.follower, user)
        connection = redis.SSLConnection(
            **{name: options[name] for name in options if name != "ssl"}, protocol=protocol
        )
        self._clients.callback(connection.disconnect)

        def call(*args):
            connection.send_command(*as_words(args))
            return connection.read_response()

        return call

    def at_owner_of(self, key, user="admin"):
        if self.is_plain:
            return self.at(user=user)
        port = self.client().get_node_from_key(key).port
        return self.at(next(node for node in self.nodes if self.cluster.address(node)[1] == port), user)


@pytest.fixture(scope="module", params=["three shards", "plain"])
def running(request):
    with TemporaryClusters() as temporary:
        cluster, is_plain = RunningCluster(temporary.launcher()), request.param == "plain"
        try:
            cluster.up(shards=1 if is_plain else 3, plain=is_plain, tls=True, modules=(JSON, SEARCH))
            for user, access in USERS.items():
                words = ("user", "create", user, "--access", access, "--password-file", "-")
                assert run_azimuth(cluster.launcher.directory, *words, stdin=PASSWORD).returncode == 0
            yield cluster
        finally:
            cluster.close()


@pytest.fixture
def secured(running):
    with ExitStack() as clients:
        secured = Secured(running, clients)
        # A node answers READONLY if it has stopped being a primary since the client read the slot map.
        running.try_until_acked(secured.client(), "FLUSHALL")
        yield secured


def fill(secured, count=30):
    client = secured.client()
    for number in range(count):
        client.hset(f"doc:{number}", mapping={"n": number, "tag": "abc"[number % 3]})
    secured.at()("FT.CREATE idx PREFIX 1 doc: SCHEMA n NUMERIC SORTABLE tag TAG")
    return client


def test_any_node_answers_like_one_engine(secured):
    rng, client = Random(1), secured.client()
    calls = {protocol: [secured.at(node, protocol=protocol) for node in secured.nodes] for protocol in (2, 3)}

    def merged(*args, protocol):
        return rng.choice(calls[protocol])(*args)

    with search_engine() as single:
        create, *writes = commands_to_fill(rng, 60, as_json=True)
        for command in (*writes, create):  # the first search has to wait until the index is filled
            client.execute_command(*command)
        for command in (create, *writes):
            single.must(*command)
        for _ in range(60):
            check_search(rng, merged, single.call, 60)
            check_aggregate(rng, merged, single.call)
        # Every shard has the same few numbers, so the node asks the shards twice.
        distinct = "FT.AGGREGATE idx * GROUPBY 0 REDUCE COUNT_DISTINCT 1 @size AS sizes DIALECT 2"
        assert merged(distinct, protocol=2) == [1, [b"sizes", b"4"]]


def test_large_reply_to_a_replica_breaks_no_connection_between_nodes(secured):
    client, launcher = secured.client(), secured.cluster.launcher
    secured.at()("FT.CREATE idx PREFIX 1 doc: SCHEMA n NUMERIC")
    for number in range(12):
        client.hset(f"doc:{number}", mapping={"n": number, "text": "x" * 1_200_000})
    for node in secured.nodes:
        assert len(secured.at(node)("FT.SEARCH idx * LIMIT 0 12")) == 25
    for node in secured.nodes:
        assert "a frame of" not in (launcher.node_directory(node) / "node.log").read_text()


@pytest.mark.parametrize("options", [{}, {"protocol": 2}])
def test_redis_py_works_unchanged(secured, options):
    client = secured.client(**options)
    index = client.ft("people")
    fields = [TextField("$.name", as_name="name"), NumericField("$.age", as_name="age", sortable=True)]
    index.create_index(fields, definition=IndexDefinition(prefix=["doc:"], index_type=IndexType.JSON))
    with pytest.raises(ResponseError, match="Index already exists"):
        index.create_index(fields)
    for age in range(25):
        client.json().set(f"doc:{age}", "$", {"name": f"hello n{age}", "age": age, "team": f"t{age % 2}"})
    found = index.search(Query("hello").sort_by("age", asc=False).paging(1, 2))
    assert (found.total, [document.id for document in found.docs]) == (25, ["doc:23", "doc:22"])
    index.alter_schema_add([TagField("$.team", as_name="team")])
    index.synupdate("greetings", False, "hello", "hi")
    index.aliasadd("staff")
    assert client.ft("staff").search(Query("hi @team:{t1}").no_content()).total == 12
    assert sorted(index.tagvals("team")) in ([b"t0", b"t1"], ["t0", "t1"])
    assert int(index.info()["num_docs"]) == 25
    grouped = index.aggregate(AggregateRequest().group_by("@team", reducers.max("@age").alias("oldest")))
    assert sorted(row[3] for row in grouped.rows) in ([b"23", b"24"], ["23", "24"])
    page, rows = index.aggregate(AggregateRequest().load("@age").cursor(count=10)), []
    while rows.extend(page.rows) or page.cursor.cid:
        page = index.aggregate(page.cursor)
    assert sorted(int(row[1]) for row in rows) == list(range(25))
    assert index.dict_add("words", "helot") == 1
    assert len(next(iter(index.spellcheck("helo", include="words").values()))) == 2
    assert "hello" in str(index.explain("hello")) and "hi" in str(index.syndump())
    assert secured.at()("FT.CONFIG GET ON_TIMEOUT")[0][0] == b"ON_TIMEOUT"
    client.execute_command("FT.SUGADD", "suggestions", "hello", 1)  # RedisCluster cannot run `sugadd`
    assert [one.string for one in index.sugget("suggestions", "he")] == ["hello"]
    index.dropindex(delete_documents=True)
    assert client.keys("doc:*", **({} if secured.is_plain else {"target_nodes": "primaries"})) == []
    with pytest.raises(ResponseError, match="no such index"):
        index.search("*")


def embed(text, **_):
    return [byte / 255 - 0.5 for byte in hashlib.sha256(text.split()[0].encode()).digest()[:8]]


@pytest.mark.parametrize("storage", ["hash", "json"])
def test_redisvl_works_unchanged(secured, storage):
    pytest.importorskip("redisvl")
    import numpy as np
    from redisvl.index import SearchIndex
    from redisvl.query import (
        AggregateHybridQuery,
        CountQuery,
        FilterQuery,
        TextQuery,
        VectorQuery,
        VectorRangeQuery,
    )
    from redisvl.query.aggregate import MultiVectorQuery, Vector
    from redisvl.query.filter import Num, Tag

    client = secured.client("tenant", protocol=2)  # as redisvl connects
    attributes = {"dims": 8, "algorithm": "flat", "distance_metric": "cosine"}
    fields = [
        {"name": "text", "type": "text"},
        {"name": "kind", "type": "tag"},
        {"name": "n", "type": "numeric"},
    ]
    schema = {
        "index": {"name": "notes", "prefix": "doc:notes", "storage_type": storage},
        "fields": [*fields, {"name": "v", "type": "vector", "attrs": attributes}],
    }
    index = SearchIndex.from_dict(schema, redis_client=client)
    index.create(overwrite=True, drop=True)
    pack = list if storage == "json" else lambda vector: np.array(vector, dtype="float32").tobytes()
    index.load(
        [{"text": f"w{n} note", "kind": "ab"[n % 2], "n": n, "v": pack(embed(f"w{n}"))} for n in range(40)],
        "n",
    )
    near, returned = embed("w7"), {"return_fields": ["n"], "num_results": 3}
    for query in (
        VectorQuery(near, "v", filter_expression=Tag("kind") == "b", **returned),
        VectorRangeQuery(near, "v", distance_threshold=1.0, **returned),
        AggregateHybridQuery("w7", "text", near, "v", stopwords=None, **returned),
        MultiVectorQuery(Vector(vector=near, field_name="v"), **returned),
        TextQuery("w7 note", "text", stopwords=None, **returned),
    ):
        found = index.query(query)
        assert (found[0]["n"], len(found)) == ("7", 3), query
    assert index.query(CountQuery(Num("n") >= 10)) == 30
    pages = index.paginate(FilterQuery(Tag("kind") == "a", return_fields=["n"], sort_by="n"), page_size=6)
    assert [int(one["n"]) for page in pages for one in page] == list(range(0, 40, 2))
    assert (
        SearchIndex.from_existing("notes", redis_client=client).schema.field_names == index.schema.field_names
    )
    assert not secured.is_plain or index.listall() == ["notes"]  # RedisCluster cannot route FT._LIST
    index.delete(drop=True)
    assert not index.exists() and not client.exists("doc:notes:7")


def test_redisvl_extensions_work_unchanged(secured):
    pytest.importorskip("redisvl")
    from redisvl.extensions.cache.llm import SemanticCache
    from redisvl.extensions.message_history import SemanticMessageHistory
    from redisvl.extensions.router import Route, SemanticRouter
    from redisvl.utils.vectorize import CustomVectorizer

    vectorizer = CustomVectorizer(embed, embed_many=lambda texts, **_: list(map(embed, texts)))
    common = {"redis_client": secured.client(protocol=2), "vectorizer": vectorizer}
    cache = SemanticCache("cache", ttl=600, **common)
    cache.store("capital of France", "Paris")
    assert [hit["response"] for hit in cache.check("capital city")] == ["Paris"]
    history = SemanticMessageHistory("history", **common)
    history.add_messages([{"role": "user", "content": f"w{n} said"} for n in range(9)])
    assert history.get_relevant("w4", top_k=1, as_text=True) == ["w4 said"]
    routes = [
        Route(name=name, references=[f"{name} one", f"{name} two"]) for name in ("sport", "food", "art")
    ]
    assert SemanticRouter("router", routes, **common)("food please").name == "food"


def test_langgraph_checkpointer_and_store_work_unchanged(secured):
    pytest.importorskip("langgraph.checkpoint.redis")
    if not secured.is_plain:
        pytest.skip("required for a plain cluster")
    from langgraph.checkpoint.redis import RedisSaver
    from langgraph.graph import START, StateGraph
    from langgraph.store.redis import RedisStore

    saver, thread = RedisSaver(redis_client=secured.client()), {"configurable": {"thread_id": "t"}}
    saver.setup()
    graph = StateGraph(dict)
    graph.add_node("count", lambda state: {"n": state["n"] + 1})
    graph.add_edge(START, "count")
    compiled = graph.compile(checkpointer=saver)
    assert [compiled.invoke({"n": n}, thread)["n"] for n in (1, 5)] == [2, 6]
    assert compiled.get_state(thread).values == {"n": 6}
    assert len(list(saver.list(thread))) == 6
    saver.delete_thread("t")
    assert list(saver.list(thread)) == []
    store = RedisStore(secured.client())
    store.setup()
    store.put(("users", "ann"), "likes", {"food": "soup"})
    assert [item.value for item in store.search(("users",))] == [{"food": "soup"}]


def test_user_sees_nothing_of_documents_that_it_may_not_read(secured):
    admin, client = secured.at(), fill(secured)
    client.hset("secret:1", mapping={"n": 1, "tag": "hidden"})
    admin("FT.CREATE secrets PREFIX 2 doc: secret: SCHEMA n NUMERIC tag TAG")
    admin("FT.ALIASADD doc:alias secrets")
    _, cursor = admin("FT.AGGREGATE secrets * LOAD 1 @tag WITHCURSOR COUNT 1")
    tenant = secured.at(user="tenant")
    assert (
        tenant("FT.SEARCH idx * LIMIT 0 0") == secured.at(user="reader")("FT.SEARCH idx * LIMIT 0 0") == [30]
    )
    for command in (
        "FT.SEARCH {} * LIMIT 0 0",
        "FT.AGGREGATE {} * GROUPBY 1 @tag",
        "FT.TAGVALS {} tag",
        "FT.SPELLCHECK {} hiden",
        "FT.INFO {}",
        "FT.ALTER {} SCHEMA ADD x TAG",
        "FT.ALIASADD mine {}",
        "FT.DROPINDEX {}",
        "FT.DROPINDEX {} DD",
    ):
        for name in ("secrets", "doc:alias"):
            with pytest.raises(NoPermissionError, match="~secret:"):
                tenant(command.format(name))
    for command in (
        "FT.CREATE all SCHEMA n NUMERIC",
        "FT.CREATE doc:alias PREFIX 1 doc: SCHEMA n NUMERIC",
        "FT.ALIASUPDATE doc:alias idx",
        "FT.ALIASDEL doc:alias",
    ):
        with pytest.raises(NoPermissionError):
            tenant(command)
    with pytest.raises(ResponseError, match="Cursor not found"):
        tenant(f"FT.CURSOR READ secrets {cursor}")
    for command, text in (("FT.SEARCH idx *", "~doc:"), ("FT.INFO idx", "to run the 'ft.info'")):
        with pytest.raises(NoPermissionError, match=text):
            secured.at(user="mixed")(command)
    assert [tenant("MULTI"), tenant("FT.SEARCH secrets *")] == [b"OK", b"QUEUED"]
    assert isinstance(tenant("EXEC")[0], NoPermissionError)
    assert admin("FT.SEARCH doc:alias * LIMIT 0 0") == [31]


def test_documents_are_deleted_only_with_the_right_to_write_them(secured):
    fill(secured)
    for command in ("FT.DROPINDEX idx DD", "FT.DROP idx"):
        with pytest.raises(NoPermissionError, match="to delete all documents"):
            secured.at(user="reader")(command)
    with pytest.raises(NoPermissionError):
        secured.at_owner_of("doc:0", "tenant")("FLUSHALL")
    assert secured.at()("FT.SEARCH idx * LIMIT 0 0") == [30]


def test_scripts_cannot_search_or_change_indexes(secured):
    fill(secured)
    for user in ("admin", "tenant"):
        for call in ("'FT.SEARCH', 'idx', '*'", "'ft.' .. 'dropindex', 'idx', 'DD'"):
            with pytest.raises(ResponseError):
                secured.at_owner_of("doc:0", user)("EVAL", f"return redis.call({call})", 1, "doc:0")
    assert secured.at()("FT.SEARCH idx * LIMIT 0 0") == [30]


def test_search_finds_pipelined_writes_and_a_replica_finds_all(secured):
    client = fill(secured, 0)
    port = None if secured.is_plain else client.get_node_from_key("doc:{a}")
    pipeline, replica = (
        (client if port is None else port.redis_connection).pipeline(transaction=False),
        secured.at(),
    )
    for number in range(50):
        pipeline.hset(f"doc:{{a}}{number}", "n", number).execute_command(
            *as_words(["FT.SEARCH idx * LIMIT 0 0"])
        )
    totals = [
        reply[b"total_results"] if isinstance(reply, dict) else reply[0] for reply in pipeline.execute()[1::2]
    ]
    assert totals == list(range(1, 51))
    replica("READONLY")
    for number in range(50, 100):
        client.hset(f"doc:{number}", "n", number)
        assert replica("FT.SEARCH idx * LIMIT 0 0") == [number + 1]


def test_searches_in_a_transaction_are_complete_or_refused(secured):
    fill(secured)
    call = secured.at_owner_of("doc:new")
    for command in ("MULTI", "FT.ALIASADD alias idx", "HSET doc:new n 1", "FT.SEARCH alias * LIMIT 0 0"):
        call(command)
    assert call("EXEC") == [b"OK", 1, [31]]
    for first, second in (("FT.SEARCH idx *", "DEL doc:new"), ("FT.DROPINDEX idx DD", "EXISTS doc:new")):
        assert [call("MULTI"), call(first)] == [b"OK", b"QUEUED"]
        with pytest.raises(ResponseError, match="put them last"):
            call(second)
        with pytest.raises(redis.exceptions.ExecAbortError):
            call("EXEC")
    assert call("FT.SEARCH idx * LIMIT 0 0") == [31]


def test_large_reply_arrives_whole_or_is_refused(secured):
    client, call, megabyte = fill(secured, 0), secured.at(), b"x" * (1 << 20)
    for number in range(12):
        client.hset(f"doc:{number}", mapping={"n": number, "text": megabyte})
    found = call("FT.SEARCH idx * SORTBY n RETURN 1 text TIMEOUT 0 LIMIT 0 12")
    assert found[2::2] == [[b"text", megabyte]] * 12
    copies = [word for name in "abcdef" for word in ("text", "AS", name)]
    with pytest.raises(ResponseError, match="larger than 64 MB"):
        call("FT.SEARCH", "idx", "*", "RETURN", len(copies), *copies, "TIMEOUT", 0, "LIMIT", 0, 12)


@pytest.mark.parametrize("key", ["a", "b", "c"])  # one for each of three shards
def test_flushall_on_any_shard_drops_the_indexes_of_all(secured, key):
    client, call = fill(secured), secured.at_owner_of(key)
    call("FT.DICTADD words a")
    with pytest.raises(ResponseError, match="syntax"):
        call("FLUSHALL NONSENSE")
    assert call("FT._LIST") == [b"idx"]
    call("FLUSHALL")
    assert call("FT._LIST") == []
    with pytest.raises(ResponseError, match="no such index"):
        call("FT.SEARCH idx *")
    call("FT.CREATE idx SCHEMA n NUMERIC")
    left = sum(client.exists(f"doc:{number}") for number in range(30))
    assert call("FT.SEARCH idx * LIMIT 0 0") == [left] and (left == 0) == secured.is_plain
    assert as_map(call("FT.INFO idx"))[b"num_docs"] == left


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("FT.CREATE t FILTER @a%@b SCHEMA a TAG", "can crash the search module"),
        ("FT.ALTER t SCHEMA ADD v VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 M 1", "M must be"),
        ("FT.CREATE t TEMPORARY 9 SCHEMA a TAG", "TEMPORARY is refused"),
        ("FT.CONFIG SET ON_TIMEOUT RETURN", "argument of the module"),
        ("FT.DICTDUMP azimuth:1:aliases", "hold the index definitions"),
        ("FT.CURSOR READ idx 1", "Cursor not found"),
        ("FT.SEARCH idx", "wrong number of arguments"),
        ("FT.SEARCH idx @n:[", "Syntax error"),
        ("FT.DROPINDEX missing DD", "Unknown Index name"),
        ("FT.ALTER idx", "wrong number of arguments"),
        ("FT.DICTADD words", "wrong number of arguments"),
    ],
)
def test_invalid_and_refused_commands_say_why(secured, command, error):
    fill(secured, 1)
    with pytest.raises(ResponseError, match=error):
        secured.at()(command)
