"""Random documents and queries, and the comparison of a merged reply with that of one engine.

The fields `rank`, `name`, `fine` and the vectors have no ties, so results that are sorted by them must be
identical. For other orders the sort keys must be identical, and each document must be one of the matches.
"""

import json
import struct
from random import Random

import hiredis
import pytest

from azimuth.cluster.search.queries.replies import as_map

WORDS = ["red", "green", "blue", "apple", "pear", "stone", "river"]
COLOURS = ["Red", "green", "Blue", "éclair"]
FIELDS = {
    "rank": "NUMERIC SORTABLE",
    "fine": "NUMERIC",  # differs only beyond the 12 digits that a reply shows
    "price": "NUMERIC SORTABLE",  # has ties, and is missing in some documents
    "size": "NUMERIC",
    "name": "TEXT SORTABLE",
    "colour": "TAG",
    "body": "TEXT",
    "vector": "VECTOR FLAT 6 TYPE FLOAT32 DIM 3 DISTANCE_METRIC L2",
}
FILTERS = [
    "*",
    "*",
    "@colour:{red|blue}",
    "@price:[2 6]",
    "@size:[(1 +inf] -@colour:{green}",
    "apple",
    "riv*",
    "@body:(red|pear)",
    "@rank:[3 4]",
    "@colour:{nothing}",
]


def pack(vector) -> bytes:
    return struct.pack("3f", *vector)


def commands_to_fill(rng: Random, count: int, *, as_json: bool) -> list[list]:
    """Return the commands that create the index `idx` and `count` documents."""
    schema = " ".join(f"{f'$.{name} AS ' * as_json}{name} {kind}" for name, kind in FIELDS.items())
    commands = [f"FT.CREATE idx ON {'JSON' if as_json else 'HASH'} PREFIX 1 doc: SCHEMA {schema}".split()]
    orders = [rng.sample(range(count), count) for _ in range(3)]
    for number, (rank, fine, name) in enumerate(zip(*orders, strict=True)):
        document = {
            "rank": rank - 5,
            "fine": 1.5 + fine * 2.0**-48,
            "price": rng.randrange(-4, 20) / 2,
            "size": rng.randrange(1, 5),
            "name": f"{rng.choice('nNmM')}{name}",
            "colour": rng.choice(COLOURS),
            "body": " ".join(rng.choices(WORDS, k=4)),
            "vector": [rng.random() for _ in range(3)],
        }
        for optional in ("price", "colour"):
            if rng.random() < 0.25:
                del document[optional]
        if as_json:
            commands.append(["JSON.SET", f"doc:{number}", "$", json.dumps(document)])
        else:
            document["vector"] = pack(document["vector"])
            commands.append(["HSET", f"doc:{number}", *(word for pair in document.items() for word in pair)])
    return commands


def random_query(rng: Random) -> tuple[list, str]:
    """Return a query with its PARAMS and DIALECT, and the name of its distance field or ""."""
    text, count = rng.choice(FILTERS), rng.choice([1, 3, 8, 25])
    base = text if text == "*" else f"({text})"
    query, distance = rng.choice(
        [
            (text, ""),
            (text, ""),
            (f"{base}=>[KNN {count} @vector $blob]", "__vector_score"),
            (f"{base}=>[ knn $k @vector $blob AS far ]", "far"),
            (f"{base}=>[KNN {count} @vector $blob]=>{{$YIELD_DISTANCE_AS: far}}", "far"),
            ("@vector:[VECTOR_RANGE 0.3 $blob]=>{$YIELD_DISTANCE_AS: far}", "far"),
        ]
    )
    if not distance:
        return [query, *rng.choice([[], ["DIALECT", 2], ["DIALECT", 3]])], ""
    blob = pack([rng.random() for _ in range(3)])
    return [query, "PARAMS", 4, "blob", blob, "k", count, "DIALECT", rng.choice([2, 3])], distance


def check_search(rng: Random, merged, single, documents: int) -> None:
    """Run a random FT.SEARCH through the functions `merged` and `single`, and compare the replies."""
    query, distance = random_query(rng)
    protocol, field = (
        rng.choice([2, 3]),
        rng.choice(["rank", "fine", "name", "price", "colour", "", distance]),
    )
    sort = ["SORTBY", field, *rng.choice([[], ["ASC"], ["desc"]])] if field else []
    output = rng.choice(
        [[], ["NOCONTENT"], ["RETURN", 0], ["RETURN", 4, "size", "AS", "s", distance or "rank"]]
    )
    has_sort_keys = field in ("price", "colour") or rng.random() < 0.3
    output += ["WITHSORTKEYS"] * has_sort_keys + ["WITHPAYLOADS"] * (rng.random() < 0.2)
    if not field or rng.random() < 0.2:
        output += [
            "SCORER",
            "DISMAX",
            *rng.choice([[], ["WITHSCORES"]]),
        ]  # it does not depend on other documents
    if rng.random() < 0.15 and "VECTOR_RANGE" not in query[0]:  # one engine alone misses hits of these two
        output += ["INKEYS", 12, *(f"doc:{number}" for number in rng.sample(range(documents + 5), 12))]
    if rng.random() < 0.1 and "KNN" not in query[0].upper():
        output += ["FILTER", "size", 2, 3]
    limit = rng.choice(
        [[], ["LIMIT", 0, 0], ["LIMIT", 0, 1000], ["LIMIT", rng.randrange(30), rng.randrange(1, 9)]]
    )
    command = ["FT.SEARCH", "idx", *query, *output, *sort]
    got, wanted = (unordered_fields(call(*command, *limit, protocol=protocol)) for call in (merged, single))
    assert not isinstance(wanted, hiredis.ReplyError), (command, wanted)
    if field not in ("price", "colour", ""):
        assert got == wanted, (command, limit)
        return
    assert not isinstance(got, hiredis.ReplyError), (command, got)
    (got_total, got_hits), (total, hits) = _hits(got, output), _hits(wanted, output)
    assert got_total == total, (command, limit)
    _, matches = _hits(unordered_fields(single(*command, "LIMIT", 0, 1000, protocol=protocol)), output)
    assert all(hit in matches for hit in got_hits), (command, limit)
    assert len({hit[b"id"] for hit in got_hits}) == len(hits), (command, limit)
    order = b"sortkey" if field else b"score"
    assert [hit.get(order) for hit in got_hits] == [hit.get(order) for hit in hits], (command, limit)


def unordered_fields(reply):
    """Turn each document's fields in a RESP2 reply into a dict. Their order depends on the other hits."""
    if not isinstance(reply, list):
        return reply
    return [as_map(part) if isinstance(part, list) else part for part in reply]


def _hits(reply, output) -> tuple[int, list[dict]]:
    if isinstance(reply, dict):
        return reply[b"total_results"], reply[b"results"]
    optional = {"WITHSCORES": b"score", "WITHPAYLOADS": b"payload", "WITHSORTKEYS": b"sortkey"}
    parts = [b"id", *(part for option, part in optional.items() if option in output)]
    parts += [] if "NOCONTENT" in output or output[:2] == ["RETURN", 0] else [b"content"]
    starts = range(1, len(reply), len(parts))
    return reply[0], [dict(zip(parts, reply[at : at + len(parts)], strict=True)) for at in starts]


def check_aggregate(rng: Random, merged, single) -> None:
    """Run a random FT.AGGREGATE through the functions `merged` and `single`, and compare the rows."""
    query, distance = random_query(rng)
    steps = ["LOAD", 6, "@rank", "@size", "@name", "@fine", "@price", "@colour"]
    row_steps = [[], ["FILTER", "@size > 1"], ["APPLY", "@rank * 2 + @size", "AS", "twice"]]
    steps += rng.choice(row_steps)
    direction = rng.choice(["ASC", "DESC"])
    page = rng.choice([[], ["MAX", 4], ["LIMIT", rng.randrange(6), 7], ["LIMIT", 0, 1000]])
    is_sorted = rng.random() < 0.8
    if "KNN" in query[0].upper() or rng.random() < 0.4:
        keys = rng.choice([["@rank"], ["@fine"], ["@name"], [f"@{distance or 'rank'}"]])
        keys = [*rng.choice([[], ["@size", "DESC"], ["@price", "ASC"], ["@price", "DESC"]]), *keys, direction]
        steps += ["SORTBY", len(keys), *keys, *page] * is_sorted + rng.choice(row_steps)
    else:
        keys = rng.choice([[], ["@size"], ["@colour"], ["@size", "@price"]])
        steps += ["GROUPBY", len(keys), *keys, "REDUCE", "COUNT", 0, "AS", "n"]
        for reducer in rng.sample(["SUM", "avg", "MIN", "MAX", "COUNT_DISTINCT", "TOLIST"], 3):
            steps += [
                "REDUCE",
                reducer,
                1,
                rng.choice(["@price", "@rank"]),
                *["AS", reducer] * rng.randrange(2),
            ]
        steps += rng.choice(
            [
                [],
                ["FILTER", "(@n > 2 && @n != 5) || !(@n >= 2)"],
                ["APPLY", "floor(sqrt(@n) * 3) - 2 ^ 3 % 5 / 4", "AS", "x", "FILTER", "@x < 4.5"],
                ["APPLY", "abs(-1.5 * @n) + log2(@n)"],
            ]
        )
        order = ["@n", direction, *(word for key in keys for word in (key, direction))]
        steps += ["SORTBY", len(order), *order, *page] * is_sorted
    command, protocol = ["FT.AGGREGATE", "idx", *query, *steps], rng.choice([2, 3])
    got, wanted = (call(*command, protocol=protocol) for call in (merged, single))
    assert not isinstance(wanted, hiredis.ReplyError), (command, wanted)
    assert not isinstance(got, hiredis.ReplyError), (command, got)
    arrange = list if is_sorted else lambda rows: sorted(rows, key=lambda row: repr(sorted(row.items())))
    assert arrange(rows_of(got)) == arrange(rows_of(wanted)), command


def rows_of(reply) -> list[dict]:
    """Return the rows of an FT.AGGREGATE reply, with each list in them sorted."""
    rows = (
        [result[b"extra_attributes"] for result in reply[b"results"]]
        if isinstance(reply, dict)
        else reply[1:]
    )
    return [
        {name: sorted(value) if isinstance(value, list) else value for name, value in as_map(row).items()}
        for row in rows
    ]


def assert_error(reply, text: str) -> None:
    if not isinstance(reply, hiredis.ReplyError) or text not in str(reply):
        pytest.fail(f"expected an error with {text!r}, not {reply!r}")
