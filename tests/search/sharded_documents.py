"""The same documents on several shards and on one engine, and a comparison of search results."""

import json

import hiredis

from tests.search.engines import Shards
from tests.search.random_queries import (
    rows_of,
)


def placed(engines, definition, *documents):
    """Return shards and one engine with an index and documents. Each of `documents` lists the values of the
    field `v` on one shard."""
    shards, single = Shards(engines[: len(documents)]), engines[3]
    for engine in (*shards.engines, single):
        engine.must(f"FT.CREATE idx {definition}")
    for shard, values in enumerate(documents):
        for number, value in enumerate(values):
            key = f"doc:{shard}:{number}"
            for engine in (engines[shard], single):
                if "ON JSON" in definition:
                    engine.must("JSON.SET", key, "$", json.dumps({} if value is ... else {"v": value}))
                else:
                    engine.must("HSET", key, "other", 1, *(() if value is ... else ("v", value)))
    return shards, single


def assert_same_rows(shards, single, *command):
    for protocol in (2, 3):
        got, wanted = (one.call(*command, protocol=protocol) for one in (shards, single))
        assert not isinstance(got, hiredis.ReplyError), (command, got)
        assert rows_of(got) == rows_of(wanted), command
