"""Merges the shards' replies to SLOWLOG, COMMANDLOG, LATENCY, MEMORY and ACL LOG, in RESP2 or RESP3."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate, chain
from typing import Final

from azimuth.cluster.front.lanes.reply_rewriting import change_text
from azimuth.cluster.front.protocol.resp import encode_array, encode_bulk, encode_integer, encode_map
from azimuth.cluster.router import merged_replies
from azimuth.cluster.router.merged_info import weighted_mean
from azimuth.cluster.router.merged_replies import elements, text_of
from azimuth.cluster.types import ShardId

HOLDS_SHARED_STATE = False

DEFAULT_COUNT: Final = b"10"  # of SLOWLOG GET and ACL LOG
_REPORTS: Final = ("latency|doctor", "latency|graph", "memory|doctor", "memory|malloc-stats")  # texts
# The denominator of each ratio in MEMORY STATS, as a figure and the figure to subtract from it.
_DENOMINATORS: Final = {
    b"keys.bytes-per-key": (b"keys.count", b""),
    b"dataset.percentage": (b"total.allocated", b"startup.allocated"),
    b"peak.percentage": (b"peak.allocated", b""),
    b"allocator-fragmentation.ratio": (b"allocator.allocated", b""),
    b"allocator-rss.ratio": (b"allocator.active", b""),
    b"rss-overhead.ratio": (b"allocator.resident", b""),
    b"fragmentation": (b"total.allocated", b""),
}


def merge(name: str, args: Sequence[bytes], shards: Sequence[ShardId], replies: Sequence[bytes]) -> bytes:
    """Return the client's reply to the command `args`, from the `replies` of `shards`. Its full name `name`
    must be among `DIAGNOSTICS`."""
    if name in _REPORTS:
        replies = [
            change_text(it, partial(_titled, shard)) for shard, it in zip(shards, replies, strict=True)
        ]
    count = args[2] if len(args) > 2 else DEFAULT_COUNT
    merge_successes = partial(_LOGS[name], count) if name in _LOGS else _OTHERS[name]
    return merged_replies.merge(replies, merge_successes, "")


def _titled(shard: ShardId, text: bytes) -> bytes:
    return b"# Shard %b\n%b\n\n" % (shard.encode(), text.rstrip())


def _number(encoded: bytes) -> float:
    text = text_of(encoded) if encoded[:1] == b"$" else encoded[1:-2]
    return int(text) if encoded[:1] == b":" else float(text)


def _fields(reply: bytes) -> dict[bytes, bytes]:
    """Return the encoded values of a map, or of an array of names and values, by their names."""
    found = elements(reply)
    return {text_of(name): value for name, value in zip(found[::2], found[1::2], strict=True)}


def _as_map(like: bytes, fields: Mapping[bytes, bytes]) -> bytes:
    """Reverse `_fields`, in the protocol of the reply `like`."""
    return encode_map([(encode_bulk(name), it) for name, it in fields.items()], 3 if like[:1] == b"%" else 2)


def _by_name(replies: Iterable[bytes]) -> dict[bytes, list[bytes]]:
    found: dict[bytes, list[bytes]] = {}
    for name, value in chain.from_iterable(_fields(reply).items() for reply in replies):
        found.setdefault(name, []).append(value)
    return found


def _unique_id(encoded: bytes, place: int, shard_count: int) -> bytes:
    """Return an entry's ID, changed so that no other shard's entry has it."""
    return encode_integer(int(_number(encoded)) * shard_count + place)


def _command_log(count: bytes, replies: Sequence[bytes]) -> bytes:
    entries = [
        [_unique_id(number, place, len(replies)), *rest]
        for place, reply in enumerate(replies)
        for number, *rest in map(elements, elements(reply))
    ]
    entries.sort(key=lambda entry: (_number(entry[1]), _number(entry[0])), reverse=True)
    return encode_array([encode_array(it) for it in entries[: None if int(count) < 0 else int(count)]])


def _acl_log(count: bytes, replies: Sequence[bytes]) -> bytes:
    if replies[0][:1] != b"*":
        return replies[0]  # of ACL LOG RESET
    entries = []
    for place, reply in enumerate(replies):
        for entry in elements(reply):
            fields = _fields(entry)
            fields[b"entry-id"] = _unique_id(fields[b"entry-id"], place, len(replies))
            entries.append((-_number(fields[b"timestamp-last-updated"]), _as_map(entry, fields)))
    return encode_array([entry for _, entry in sorted(entries)[: max(int(count), 0)]])


def _latest_latencies(replies: Sequence[bytes]) -> bytes:
    """Merge rows of an event's name, the time and size of its last spike, its greatest spike, and totals."""
    events: dict[bytes, list[list[int]]] = {}
    for name, *figures in (elements(row) for reply in replies for row in elements(reply)):
        events.setdefault(name, []).append([int(_number(it)) for it in figures])
    rows = []
    for name, shards in events.items():
        _, _, greatest, *totals = zip(*shards, strict=False)
        merged = [*max(shards)[:2], max(greatest), *map(sum, totals)]
        rows.append(encode_array([name, *map(encode_integer, merged)]))
    return encode_array(rows)


def _latency_history(replies: Sequence[bytes]) -> bytes:
    """Keep the greatest spike of each second, as one server does."""
    spikes = sorted((tuple(map(_number, elements(it))), it) for reply in replies for it in elements(reply))
    return encode_array(list({at_s: spike for (at_s, _), spike in spikes}.values()))


def _latency_histograms(replies: Sequence[bytes]) -> bytes:
    """Merge the commands' histograms, in which each bucket counts all calls up to its limit."""
    merged = {}
    for command, histograms in _by_name(replies).items():
        fields, in_bucket = _by_name(histograms), Counter[int]()
        for buckets in fields[b"histogram_usec"]:
            numbers = [int(_number(it)) for it in elements(buckets)]
            for limit, calls, below in zip(numbers[::2], numbers[1::2], [0, *numbers[1::2]], strict=False):
                in_bucket[limit] += calls - below
        limits = sorted(in_bucket)
        totals = map(encode_integer, accumulate(in_bucket[limit] for limit in limits))
        steps = list(zip(map(encode_integer, limits), totals, strict=True))
        buckets = encode_map(steps, 3 if replies[0][:1] == b"%" else 2)
        total = merged_replies.total(fields[b"calls"])
        merged[command] = _as_map(replies[0], {b"calls": total, b"histogram_usec": buckets})
    return _as_map(replies[0], merged)


def _memory_stats(replies: Sequence[bytes]) -> bytes:
    """Add up the sizes, and compute the ratios for all shards."""
    shards, merged = [_fields(reply) for reply in replies], {}
    for name, values in _by_name(replies).items():
        if name in _DENOMINATORS:
            having = [fields for fields in shards if name in fields]
            whole, part = (
                [_number(it.get(term, b":0\r\n")) for it in having] for term in _DENOMINATORS[name]
            )
            mean = weighted_mean(
                list(map(_number, values)), [a - b for a, b in zip(whole, part, strict=True)]
            )
            forms = {b":": b":%.0f\r\n" % mean, b",": b",%r\r\n" % mean}
            merged[name] = forms.get(values[0][:1], encode_bulk(b"%r" % mean))
        else:
            merged[name] = _memory_stats(values) if values[0][:1] in b"*%" else merged_replies.total(values)
    return _as_map(replies[0], merged)


def _function_stats(replies: Sequence[bytes]) -> bytes:
    """Choose a shard that runs a function, if one does. All shards have the same libraries."""
    return max(replies, key=lambda reply: len(_fields(reply)[b"running_script"]))


_LOGS: Final = {"acl|log": _acl_log, "commandlog|get": _command_log, "slowlog|get": _command_log}
_OTHERS: Final[dict[str, Callable[[Sequence[bytes]], bytes]]] = {
    **dict.fromkeys(_REPORTS, merged_replies.joined_texts),
    "function|stats": _function_stats,
    "latency|histogram": _latency_histograms,
    "latency|history": _latency_history,
    "latency|latest": _latest_latencies,
    "memory|stats": _memory_stats,
}
DIAGNOSTICS: Final = frozenset({*_LOGS, *_OTHERS})
