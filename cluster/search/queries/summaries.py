"""Plans the commands that summarize an index: FT.INFO, FT.TAGVALS, FT.SPELLCHECK and FT.PROFILE."""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import encode_array, encode_bulk, encode_set
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.options import AGGREGATE_OPTIONS, SEARCH_OPTIONS, split_options
from azimuth.cluster.search.queries.plan import (
    Plan,
    check_row_count,
    merge_bytes,
    not_mergeable,
    nothing_to_merge,
    only_reply,
    quoted,
)
from azimuth.cluster.search.queries.rows import as_number

# How the numbers in FT.INFO are merged. All others are added up, except in `_DEFINITION`.
_AVERAGED: Final = (b"_avg", b"percent_indexed", b"average_cycle_time_ms")  # by the end of the name
_HIGHEST: Final = (b"indexing", b"cleaning", b"max_doc_id", b"last_run_time_ms", b"index_capacity")
_DEFINITION: Final = (b"index_name", b"index_options", b"index_definition", b"attributes", b"stopwords_list")
_TEXTS: Final = (b"identifier", b"attribute", b"last indexing error", b"last indexing error key")
# The options with which valkey-search selects the shards to ask. The node always asks all of them.
_INFO_SCOPES: Final = b"LOCAL PRIMARY CLUSTER ALLSHARDS SOMESHARDS CONSISTENT INCONSISTENT".split()
_NO_ERROR: Final = b"N/A\r\n"


def plan_info(args: Sequence[bytes], protocol: int) -> Plan:
    """Plan FT.INFO. Raises Err for an unknown option, which could change the shape of the reply."""
    for word in args[2:]:
        if word.upper() not in _INFO_SCOPES:
            raise Err(f"Unknown argument {quoted(word)} of FT.INFO")
    return Plan(tuple(args[:2]), partial(_merge_statistics, protocol=protocol))


def _merge_statistics(maps: Sequence[bytes], protocol: int) -> bytes:
    """Merge the shards' encoded maps of statistics. The first shard's reply gives the names and types."""
    if len(maps) == 1:
        return maps[0]
    header, first = replies.split(maps[0])
    shards = [replies.as_map(replies.split(one)[1]) for one in maps]
    merged = [header]
    for encoded_name in first[::2]:
        values = [shard[encoded_name] for shard in shards if encoded_name in shard]
        merged += encoded_name, _merge_statistic(replies.decode(encoded_name), values, protocol)
    return b"".join(merged)


def _merge_statistic(name: bytes, values: Sequence[bytes], protocol: int) -> bytes:
    first = values[0]
    if name in _DEFINITION:
        return first
    if name in _TEXTS:
        return next((value for value in values if not value.endswith(_NO_ERROR)), first)
    if name == b"field statistics":
        fields = zip(*(replies.split(value)[1] for value in values), strict=False)
        return encode_array([_merge_statistics(field, protocol) for field in fields])
    if first[:1] in b"*%":
        return _merge_statistics(values, protocol)
    decoded = [
        float(value[1:-2]) if value[:1] in b":," else as_number(replies.decode(value) or None)
        for value in values
    ]
    numbers = [number for number in decoded if number is not None and abs(number) < float("inf")]
    if not numbers:
        return first
    if name.endswith(_AVERAGED):
        merged = sum(numbers) / len(numbers)
    else:
        merged = max(numbers) if name in _HIGHEST or name.startswith(b"dialect_") else sum(numbers)
    return replies.encode(int(merged) if first[:1] == b":" else merged, protocol)


def plan_tag_values(args: Sequence[bytes], protocol: int) -> Plan:
    def memory_of(shard_replies: Sequence[bytes]) -> int:
        return 0 if len(shard_replies) == 1 else merge_bytes(shard_replies)

    def merge(shard_replies: Sequence[bytes]) -> bytes:
        if len(shard_replies) == 1:
            return shard_replies[0]
        tags = {tag for reply in shard_replies for tag in replies.decode(reply)}
        check_row_count(len(tags))
        return encode_set(list(map(encode_bulk, sorted(tags))), protocol)

    return Plan(tuple(args), merge, memory_of=memory_of)


def plan_profile(args: Sequence[bytes], *, has_one_shard: bool) -> Plan:
    """Plan `FT.PROFILE index SEARCH|AGGREGATE [LIMITED] QUERY query …`. Raises Err with several shards,
    and if the module cannot profile the query safely."""
    if not has_one_shard:
        raise not_mergeable("FT.PROFILE", "use FT.EXPLAIN to see how a query is read")
    words = [word.upper() for word in args[:5]]
    first_option = 6 if b"LIMITED" in words[3:4] else 5
    syntaxes = AGGREGATE_OPTIONS if b"AGGREGATE" in words[2:3] else SEARCH_OPTIONS
    if any(b"\0" in word for word in args[2 : first_option - 1]):  # the module ignores the rest of the word
        raise Err("The keywords of FT.PROFILE must not contain a null byte")
    if any(b"ismissing" in query.lower() for query in args[first_option - 1 : first_option]):
        raise Err("FT.PROFILE of a query with ismissing() can crash the search module: use FT.EXPLAIN")
    for option in split_options(args[first_option:], syntaxes):
        if option.name == b"WITHCURSOR":
            raise Err("FT.PROFILE does not support cursors")
        # The profile shows an expression in a simple string, which a line break would end early.
        if option.name in (b"APPLY", b"FILTER") and b"\n" in option.arguments[0]:
            raise Err("An expression in FT.PROFILE must not contain a line break")

    def merge(shard_replies: Sequence[bytes]) -> bytes:
        # The engine returns a profile's partial results even if timeouts are errors.
        if b"\r\n+Timeout limit was reached\r\n" in shard_replies[0]:
            raise Err("Timeout limit was reached")
        return only_reply(shard_replies)

    return Plan(tuple(args), merge, memory_of=nothing_to_merge)


def plan_spellcheck(args: Sequence[bytes], protocol: int, *, has_one_shard: bool) -> Plan:
    """Plan FT.SPELLCHECK. With FULLSCOREINFO a shard returns its number of documents, the terms that it has,
    and the number of documents for each suggestion."""
    if has_one_shard:
        return Plan(tuple(args), only_reply, memory_of=nothing_to_merge)
    return Plan((*args, b"FULLSCOREINFO"), partial(_merge_suggestions, protocol=protocol))


def _merge_suggestions(shard_replies: Sequence[bytes], protocol: int) -> bytes:
    documents, known, found = 0, set[bytes](), dict[bytes, Counter[bytes]]()
    for reply in map(replies.decode, shard_replies):
        documents += reply[b"total_docs"] if protocol == 3 else reply[0]
        terms = reply[b"results"] if protocol == 3 else {term: listed for _, term, listed in reply[1:]}
        for term, suggestions in terms.items():
            counts = found.setdefault(term, Counter())
            if not isinstance(suggestions, list):
                known.add(term)
                continue
            for one in suggestions:
                word, count = next(iter(one.items())) if protocol == 3 else one[::-1]
                counts[word] += int(float(count))
    misspelled: dict[bytes, Any] = {
        term: [(word, count / max(documents, 1)) for word, count in counts.most_common()]
        for term, counts in found.items()
        if term not in known
    }
    if protocol == 3:
        results = {term: [{word: score} for word, score in scored] for term, scored in misspelled.items()}
        return replies.encode({b"results": results}, 3)
    listed = [
        [b"TERM", term, [[score, word] for word, score in scored]] for term, scored in misspelled.items()
    ]
    return replies.encode(listed, 2)
