"""Merges the shards' replies to INFO into that of a single server, each field by its meaning.

A field without a rule, such as a name or a setting, is shown only if all shards agree. The session then
corrects the numbers of clients (front/commands/client_counts.py).
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Final

from azimuth.cluster.front.commands.info import FORWARDER_PREFIX, with_facts
from azimuth.cluster.front.lanes.reply_rewriting import change_text
from azimuth.cluster.router.merged_replies import text_of

HOLDS_SHARED_STATE = False

Values = Sequence[bytes]  # of one field, from the shards that have it
_NUMBER: Final = re.compile(rb"(-?\d+(?:\.(\d+))?)(%?)")
_HAS_PARTS: Final = re.compile(rb"db\d+$|engine_\d+$|cmdstat_|errorstat_|latency_percentiles_")
_REPLACED: Final = {b"cluster_enabled": b"0", b"redis_mode": b"standalone", b"server_mode": b"standalone"}
# The denominator of each ratio, as fields to add, or with a minus sign to subtract.
_DENOMINATORS: Final = {
    b"used_memory_peak_perc": b"used_memory_peak",
    b"used_memory_dataset_perc": b"used_memory -used_memory_startup",
    b"allocator_frag_ratio": b"allocator_allocated",
    b"allocator_rss_ratio": b"allocator_active",
    b"rss_overhead_ratio": b"allocator_resident",
    b"mem_fragmentation_ratio": b"used_memory",
    b"current_fork_perc": b"current_save_keys_total",
    b"instantaneous_eventloop_duration_usec": b"instantaneous_eventloop_cycles_per_sec",
    b"native_fallback_percent": b"native_commands native_fallbacks",
    b"usec_per_call": b"calls",
    b"avg_ttl": b"expires",
}


def info(replies: Sequence[bytes]) -> bytes:
    return change_text(replies[0], lambda text: _merged_info([text_of(reply) for reply in replies]))


def as_standalone(reply: bytes) -> bytes:
    """Make the INFO of a cluster's only shard describe a server without cluster mode."""
    return with_facts({name.decode(): value.decode() for name, value in _REPLACED.items()}, reply)


def weighted_mean(values: Sequence[float], weights: Sequence[float]) -> float:
    """Return the ratio for all shards, from each shard's ratio and its denominator."""
    weights = weights if sum(weights) > 0 else [1] * len(values)
    return sum(value * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)


def _combined(combine: Callable[[list[float]], float], values: Values) -> bytes | None:
    """Combine numbers, and keep their format. Returns None if one of `values` is no number."""
    if all(map(bytes.isdigit, values)) and max(numbers := list(map(int, values))) < 1 << 63:
        return b"%d" % round(combine([*numbers]))  # most fields are such counts
    found = [match for value in values if (match := _NUMBER.fullmatch(value))]
    if len(found) < len(values):
        return None
    # A size close to 2^64 is a negative one that the engine has printed without its sign.
    result = combine([float(it[1]) if it[2] else int(it[1]) * (int(it[1]) < 1 << 63) for it in found])
    decimals = max(len(it[2] or b"") for it in found)
    return (b"%.*f" % (decimals, result) if decimals else b"%d" % round(result)) + found[0][3]


def _worst(values: Values) -> bytes:
    """Return the state that differs from the normal one, if a shard has one."""
    return min(values, key=lambda value: (value in (b"ok", b"none", b"no-failover"), value))


def _oldest_version(values: Values) -> bytes:
    return min(values, key=lambda value: [int(part) for part in re.findall(rb"\d+", value)])


_SUM, _MIN, _MAX = (partial(_combined, combine) for combine in (sum, min, max))
# The first pattern that matches a field's whole name applies.
_RULES: Final[Sequence[tuple[bytes, Callable[[Values], bytes | None]]]] = (
    (rb"redis_version|valkey_version", _oldest_version),
    (rb"tcp_port", lambda values: values[0]),  # the session replaces it with the router's
    (rb"maxmemory", lambda values: b"0" if b"0" in values else _SUM(values)),  # 0 is no limit
    (rb"slave\d+|master_replid2?|repl_backlog_first_byte_offset|cluster_my_epoch", lambda values: None),
    (rb"paused_(reason|actions)|.*_status|master_failover_state|cluster_state", _worst),
    # Every shard has at least this much.
    (
        rb"uptime_in_.*|connected_slaves|maxclients|total_system_memory|rdb_last_save_time|aof_enabled"
        rb"|tls_.*_expires_in_seconds|(configured_|clients_)?hz",
        _MIN,
    ),
    # Flags, clocks, durations and extremes, and counts of things that are copied to every shard. A percentile
    # of all calls is at most the greatest of the shards' percentiles.
    (
        rb"(async_)?loading|.*_(in_progress|scheduled|running|time_sec|age|stale_perc|consecutive_failures)"
        rb"|(io_threads|repl_backlog)_active|server_time_usec|lru_clock|latest_fork_usec|current_.*_time"
        rb"|client_recent_max_.*|paused_timeout_milliseconds|number_of_.*|tracking_total_prefixes"
        rb"|engines_count|p[\d.]+",
        _MAX,
    ),
    (
        rb"(total|used|allocator|instantaneous|expired|evicted|keyspace|sync|eventloop|native|current)_.*"
        rb"|(lazyfreed?|active_defrag|io_threaded|reply_buffer|acl_access_denied|pubsub|pubsubshard)_.*"
        rb"|(tracking_total|engines_total|rdb_last_load|cluster_stats)_.*|mem_(?!allocator).*"
        rb"|.*_(clients|connections|disconnections|cow_size)|clients_in_timeout_table|rss_overhead_bytes"
        rb"|rdb_changes_since_last_save|rdb_saves|aof_rewrites|expire_cycle_cpu_milliseconds"
        rb"|migrate_cached_sockets|slave_expires_tracked_keys|unexpected_error_replies"
        rb"|dump_payload_sanitizations|replicas_waiting_psync|master_repl_offset|repl_backlog_(size|histlen)"
        # The parts of fields such as `db0` and `cmdstat_get`, and the modules' counters:
        rb"|keys|keys_with_volatile_items|expires|subexpiry|count|usec|(rejected_|failed_)?calls"
        rb"|memory_overhead|(search|json|bf)_(.*_)?(total|used|num)_(?!indexes|attributes).*",
        _SUM,
    ),
)


@lru_cache(1024)
def rule_for(name: bytes) -> Callable[[Values], bytes | None] | None:
    """Return the function that merges a field which is no ratio, or None if it has none."""
    return next((rule for pattern, rule in _RULES if re.fullmatch(pattern, name)), None)


def _merged_info(texts: Sequence[bytes]) -> bytes:
    sections: dict[bytes, list[dict[bytes, bytes]]] = {}  # the fields of each shard
    for text in texts:
        fields: dict[bytes, bytes] = {}
        for line in filter(None, text.split(b"\r\n")):
            name, _, value = line.partition(b":")
            if line[:1] == b"#":
                sections.setdefault(line, []).append(fields := {})
            elif name == b"module":  # this name is repeated for each module
                module, _, value = line.partition(b",")
                fields[module] = value
            else:
                fields[name] = value
    parts = []
    for title, shards in sections.items():
        lines = [title]
        for name in {name: None for fields in shards for name in fields}:
            if name.startswith(FORWARDER_PREFIX.encode()):  # the session needs each shard's line
                lines += [name + b":" + fields[name] for fields in shards if name in fields]
            elif (merged := _merged_field(name, shards)) is not None:
                lines.append(name + (b"," if name.startswith(b"module:") else b":") + merged)
        parts.append(b"".join(line + b"\r\n" for line in lines))
    return b"\r\n".join(parts)


def _merged_field(name: bytes, shards: Sequence[Mapping[bytes, bytes]]) -> bytes | None:
    """Return the value of a field for the whole cluster, or None if it has none."""
    values = [fields[name] for fields in shards if name in fields]
    if not values or name in _REPLACED:
        return _REPLACED.get(name)
    if name.endswith(b"_human") and (size := _merged_field(name.removesuffix(b"_human"), shards)):
        return _human_size(int(size)) if size.isdigit() else None
    if name in _DENOMINATORS:
        having = [fields for fields in shards if name in fields]
        weights = [sum(_signed(fields, term) for term in _DENOMINATORS[name].split()) for fields in having]
        return _combined(partial(weighted_mean, weights=weights), values)
    if _HAS_PARTS.match(name):
        parts = [dict(part.partition(b"=")[::2] for part in value.split(b",")) for value in values]
        merged = {part: _merged_field(part, parts) for one in parts for part in one}
        return b",".join(part + b"=" + value for part, value in merged.items() if value is not None)
    if (rule := rule_for(name)) is not None:
        return rule(values)
    return values[0] if values.count(values[0]) == len(shards) else None


def _signed(fields: Mapping[bytes, bytes], term: bytes) -> float:
    return float(fields.get(term.lstrip(b"-"), 0)) * (-1 if term[:1] == b"-" else 1)


def _human_size(size: int) -> bytes:
    """Format a number of bytes as INFO does."""
    power = min(max(size.bit_length() - 1, 0) // 10, 5)
    return b"%.2f%c" % (size / 1024**power, b"BKMGTP"[power]) if power else b"%dB" % size
