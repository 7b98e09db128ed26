"""Splits the arguments of FT.SEARCH and FT.AGGREGATE into options, and finds the KNN clause of a query.

Only the number of each option's arguments is checked here. The engine checks their values. An unknown option
is an error, because it could change the shape of the reply.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.plan import Words, not_mergeable, quoted
from azimuth.cluster.search.queries.query_guards import check_expression, check_returned_fields

COUNTED: Final = -1  # the option's first argument is the number of its further arguments


class Syntax(NamedTuple):
    """The arguments of an option: their number, and the optional clauses that may follow them."""

    arguments: int = 0
    clauses: Mapping[bytes, int] = {}


_COMMON: Final = {
    **dict.fromkeys(b"VERBATIM NOSTOPWORDS INORDER WITHCOUNT WITHOUTCOUNT".split(), Syntax()),
    **dict.fromkeys(b"SLOP LANGUAGE EXPANDER SCORER PAYLOAD TIMEOUT DIALECT FORMAT".split(), Syntax(1)),
    **dict.fromkeys(b"INKEYS INFIELDS PARAMS".split(), Syntax(COUNTED)),
    b"LIMIT": Syntax(2),
}
SEARCH_OPTIONS: Final = {
    **_COMMON,
    **dict.fromkeys(b"NOCONTENT WITHSCORES WITHPAYLOADS WITHSORTKEYS EXPLAINSCORE".split(), Syntax()),
    # Of valkey-search. They change nothing, because the engine is not in cluster mode.
    **dict.fromkeys(b"LOCALONLY ALLSHARDS CONSISTENT INCONSISTENT".split(), Syntax()),
    b"RETURN": Syntax(COUNTED),
    b"SORTBY": Syntax(1, {b"ASC": 0, b"DESC": 0}),
    b"FILTER": Syntax(3),
    b"GEOFILTER": Syntax(5),
    b"SUMMARIZE": Syntax(0, {b"FIELDS": COUNTED, b"FRAGS": 1, b"LEN": 1, b"SEPARATOR": 1}),
    b"HIGHLIGHT": Syntax(0, {b"FIELDS": COUNTED, b"TAGS": 2}),
}
AGGREGATE_OPTIONS: Final = {
    **_COMMON,
    b"ADDSCORES": Syntax(),
    b"WITHCURSOR": Syntax(0, {b"COUNT": 1, b"MAXIDLE": 1}),
    b"LOAD": Syntax(COUNTED),
    b"APPLY": Syntax(1, {b"AS": 1}),
    b"FILTER": Syntax(1),
    b"GROUPBY": Syntax(COUNTED),
    b"REDUCE": Syntax(COUNTED, {b"AS": 1}),  # the reducer's name precedes the count
    b"SORTBY": Syntax(COUNTED, {b"MAX": 1}),
}


class Option(NamedTuple):
    name: bytes  # in upper case
    arguments: Words  # without the count of a counted option
    clauses: Mapping[bytes, Words]
    words: Words  # the whole option, as the client sent it


def split_options(args: Sequence[bytes], syntaxes: Mapping[bytes, Syntax]) -> list[Option]:
    """Split the arguments after the query into options. Raises Err if one is unknown or incomplete."""
    options, at = [], 0
    while at < len(args):
        begin, name = at, args[at].upper()
        if name == b"SOMESHARDS":
            raise Err("SOMESHARDS is refused, because a search is either complete or an error: omit it")
        if (syntax := syntaxes.get(name)) is None:
            raise Err(f"Unknown argument {quoted(args[at])} at position {at + 1}")
        if name == b"REDUCE":
            arguments, at = take(args, at + 2, syntax.arguments, name)
            arguments = (args[begin + 1], *arguments)
        else:
            loads_all = name == b"LOAD" and at + 1 < len(args) and args[at + 1] == b"*"
            arguments, at = take(args, at + 1, 1 if loads_all else syntax.arguments, name)
        clauses = {}
        while at < len(args) and (clause := args[at].upper()) in syntax.clauses:
            clauses[clause], at = take(args, at + 1, syntax.clauses[clause], name)
        if name in (b"APPLY", b"FILTER") and len(arguments) == 1:
            check_expression(arguments[0])
        elif name in (b"RETURN", b"LOAD"):
            check_returned_fields(arguments)
        options.append(Option(name, arguments, clauses, tuple(args[begin:at])))
    _check_explanation(options)
    return options


def _check_explanation(options: Sequence[Option]) -> None:
    """Raise Err if the options ask for an explanation of BM25STD scores. RediSearch 2.10 writes the matching
    tags into simple strings. After a line break in a tag, the node would read the rest of the reply as the
    replies to other clients' queries."""
    scorers = [option.arguments[0] for option in options if option.name == b"SCORER"]
    is_explained = any(option.name == b"EXPLAINSCORE" for option in options)
    if is_explained and any(scorer.startswith(b"BM25STD") for scorer in scorers):
        raise Err(
            "EXPLAINSCORE with SCORER BM25STD is refused, because a line break in a tag would corrupt the "
            "search module's reply: omit EXPLAINSCORE, or use another scorer"
        )


def take(args: Sequence[bytes], at: int, count: int, option: bytes) -> tuple[Words, int]:
    """Return the `count` arguments of `option` that begin at `at`, and the position after them. Raises Err if
    some are missing."""
    if count == COUNTED and at < len(args):
        count, at = whole_number(args[at], option), at + 1
    if count == COUNTED or at + count > len(args):
        raise Err(f"Bad arguments for {option.decode()}: Expected an argument, but none provided")
    return tuple(args[at : at + count]), at + count


def whole_number(word: bytes, option: bytes) -> int:
    """Return an argument of `option` as a number. Raises Err if it is negative or not a whole number."""
    if not (word.isdigit() and len(word) <= 19):
        raise Err(f"Bad arguments for {option.decode()}: {quoted(word)} is not a non-negative integer")
    return int(word)


def words_of(options: Iterable[Option]) -> Iterator[bytes]:
    return (word for option in options for word in option.words)


def timeout_of(options: Mapping[bytes, Option]) -> int | None:
    """Return the query's TIMEOUT in milliseconds, or None if it has none."""
    return whole_number(options[b"TIMEOUT"].arguments[0], b"TIMEOUT") if b"TIMEOUT" in options else None


# -- KNN -----------------------------------------------------------------------------------------------------

_NAME: Final = rb"(?>[^\s\\\]{};$]|\\.)++"
_KNN: Final = re.compile(
    rb"=>\s*\[\s*KNN\s*(?P<count>\$?\w+)\s*@(?P<field>%b)(?P<options>(?:[^\\\[\]]|\\.)*)\]"
    rb"\s*(?:=>\s*\{(?P<attributes>[^{}]*)\}\s*)?" % _NAME,
    re.IGNORECASE,
)
_ALIAS: Final = re.compile(rb"(?:\sAS\b\s*|\$YIELD_DISTANCE_AS\s*:\s*)(\$?%b)" % _NAME, re.IGNORECASE)
# Wider than `_KNN`, because the engine skips most punctuation.
_VECTOR_CLAUSE: Final = re.compile(rb"=>(?>[^\w=]|=(?!>))*+KNN", re.IGNORECASE)
_ESCAPE: Final = re.compile(rb"\\(.)")


class Knn(NamedTuple):
    """A query's clause `=>[KNN count @field $vector]`, which keeps only the nearest documents."""

    nearest: int  # the number of documents
    distance: bytes  # the name of the field that holds each document's distance
    count_span: tuple[int, int]  # where the query has the count


def find_knn(query: bytes, options: Mapping[bytes, Option]) -> Knn | None:
    """Return the KNN clause that ends `query`, or None if there is none. Raises Err if the query seems to
    have one that cannot be read, because the shards' results would then be merged wrongly."""
    starts = [found.start() for found in _VECTOR_CLAUSE.finditer(query) if b"[" in found[0]]
    if not starts:
        return None
    clause = _KNN.fullmatch(query, starts[-1])
    if clause is None:
        raise _unreadable_knn()
    given = options[b"PARAMS"].arguments if b"PARAMS" in options else ()
    parameters = {b"$" + name: value for name, value in zip(given[::2], given[1::2], strict=False)}
    alias = _ALIAS.search(b"%b %b" % (clause["options"], clause["attributes"] or b""))
    distance = alias[1] if alias else b"__%b_score" % _ESCAPE.sub(rb"\1", clause["field"])
    count = parameters.get(clause["count"], clause["count"])
    return Knn(whole_number(count, b"KNN"), parameters.get(distance, distance), clause.span("count"))


def checked_distance(value: object) -> float:
    """Return a document's distance for sorting. Raises Err if the shard has not returned one, because the KNN
    clause was misread."""
    if not isinstance(value, float):
        raise _unreadable_knn()
    return math.inf if math.isnan(value) else value  # the cosine distance of a zero vector is NaN


def _unreadable_knn() -> Err:
    return not_mergeable("This KNN clause", "end the query with =>[KNN count @field $vector AS name]")
