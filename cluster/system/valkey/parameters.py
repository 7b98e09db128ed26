"""The engine parameters that users may change, with their defaults and valid values.

The names are Valkey's, which MemoryDB's parameter groups also use. Other settings are either controlled by
the node or would let the engines of one shard hold different data.

They are cluster-wide settings (runtime/settings/), and a change needs no restart. Names and values are
accepted in the forms that CONFIG SET accepts, and stored in one canonical form.

Some of MemoryDB's parameters cannot be applied here. They are accepted so that existing parameter groups
work, never reach the engine, and are marked wherever they are set or shown.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.front.commands.config import canonical_name, engine_value, parse_number
from azimuth.cluster.node.setting_names import AUTO

_POLICIES: Final = tuple(
    f"{keys}-{which}" for keys in ("allkeys", "volatile") for which in ("lru", "lfu", "random")
)
_YES_NO: Final = ("yes", "no")
_INT_MAX: Final = 2**31 - 1
_HZ_MAX: Final = 500
_OUTPUT_LIMITS: Final = "the node has fixed limits for clients that do not read their replies"
NO_DEFRAG: Final = "the engine is not built with its own jemalloc, so it cannot defragment"


class Parameter(NamedTuple):
    default: str
    meaning: str
    choices: tuple[str, ...] = ()  # empty: the value is an integer
    least: int = 0
    most: int = 2**63 - 1
    is_size: bool = False  # the value may have a unit, such as "mb"
    no_effect: str = ""  # why the parameter has no effect; empty if it is applied


_PARAMETERS: Final[dict[str, Parameter]] = {
    "activedefrag": Parameter(
        "no",
        "defragment while serving; needs an engine with its own jemalloc, unlike the bundled one",
        _YES_NO,
    ),
    "active-expire-effort": Parameter("1", "how eagerly expired keys are looked for", least=1, most=10),
    "busy-reply-threshold": Parameter("5000", "ms after which a script can be killed, and others hear BUSY"),
    "commandlog-large-reply-max-len": Parameter("128", "replies that COMMANDLOG keeps"),
    "commandlog-large-request-max-len": Parameter("128", "requests that COMMANDLOG keeps"),
    "commandlog-reply-larger-than": Parameter("1048576", "bytes of these replies; -1: none", least=-1),
    "commandlog-request-larger-than": Parameter("1048576", "bytes of these requests; -1: none", least=-1),
    "hash-max-listpack-entries": Parameter("512", "fields of a hash that is kept compactly"),
    "hash-max-listpack-value": Parameter("64", "bytes of the longest field there", is_size=True),
    "hz": Parameter("10", "times a second that the engine looks for expired keys", most=_INT_MAX),
    "latency-tracking": Parameter("yes", "keep what LATENCY HISTOGRAM shows", _YES_NO),
    "latency-monitor-threshold": Parameter("100", "ms from which LATENCY notes an event; 0: none"),
    "lazyfree-lazy-server-del": Parameter("yes", "free overwritten values in the background", _YES_NO),
    "lfu-decay-time": Parameter("1", "minutes after which a key counts as less used", most=_INT_MAX),
    "lfu-log-factor": Parameter("10", "how many reads a key needs to count as much used", most=_INT_MAX),
    "list-compress-depth": Parameter(
        "0", "list nodes at both ends that are not compressed; 0: none is", most=_INT_MAX
    ),
    "list-max-listpack-size": Parameter(
        "-2", "elements of a list node; -1 to -5: 4 to 64 kB", least=-_INT_MAX - 1, most=_INT_MAX
    ),
    "maxmemory": Parameter(
        AUTO,
        "bytes from which writes are refused or keys evicted; auto: what fits the nodes; 0: no limit",
        most=2**64 - 1,
        is_size=True,
    ),
    "maxmemory-policy": Parameter(
        "noeviction", "which keys go when memory is full", ("noeviction", "volatile-ttl", *_POLICIES)
    ),
    "maxmemory-samples": Parameter("5", "keys among which the one to go is chosen", least=1, most=64),
    "notify-keyspace-events": Parameter("", "which events are published, in letters: Ex for expired keys"),
    "set-max-intset-entries": Parameter("512", "numbers of a set that is kept compactly"),
    "set-max-listpack-entries": Parameter("128", "members of another set that is kept compactly"),
    "set-max-listpack-value": Parameter("64", "bytes of the longest member there"),
    "slowlog-log-slower-than": Parameter("10000", "µs from which SLOWLOG has a command; -1: none", least=-1),
    "slowlog-max-len": Parameter("128", "commands that SLOWLOG keeps"),
    "stream-node-max-bytes": Parameter(
        "4096", "bytes in a node of a stream; 0: any; at least 4096 on an engine with jemalloc", is_size=True
    ),
    "stream-node-max-entries": Parameter("100", "entries in a node of a stream"),
    "timeout": Parameter("0", "seconds after which an idle client is disconnected; 0: never", most=1 << 31),
    "tracking-table-max-keys": Parameter("1000000", "keys whose readers the engine remembers"),
    "zset-max-listpack-entries": Parameter("128", "members of a sorted set that is kept compactly"),
    "zset-max-listpack-value": Parameter("64", "bytes of the longest member there", is_size=True),
    "acllog-max-len": Parameter("128", "refused commands that ACL LOG keeps, besides 128 refused logins"),
    "active-defrag-cycle-max": Parameter("25", "activedefrag: its highest CPU use in %", least=1, most=99),
    "active-defrag-cycle-min": Parameter("1", "activedefrag: its lowest CPU use in %", least=1, most=99),
    "active-defrag-ignore-bytes": Parameter(
        "104857600", "activedefrag: wasted bytes from which it starts", least=1, is_size=True
    ),
    "active-defrag-max-scan-fields": Parameter(
        "1000", "activedefrag: fields of a key that it handles at once", least=1
    ),
    "active-defrag-threshold-lower": Parameter(
        "10", "activedefrag: fragmentation in % from which it starts", most=1000
    ),
    "active-defrag-threshold-upper": Parameter(
        "100", "activedefrag: fragmentation in % for full effort", most=1000
    ),
    "activerehashing": Parameter("yes", "resize the key tables in the background", _YES_NO),
    **{
        f"client-output-buffer-limit-{clients}-{limit}": Parameter(
            default, meaning, is_size=limit != "soft-seconds", no_effect=_OUTPUT_LIMITS
        )
        for clients, limit, default, meaning in (
            ("normal", "hard-limit", "0", "unsent bytes at which a client is disconnected"),
            ("normal", "soft-limit", "0", "unsent bytes that a client may exceed for a while"),
            ("normal", "soft-seconds", "0", "seconds for which a client may exceed the soft limit"),
            ("pubsub", "hard-limit", "33554432", "unsent bytes at which a subscriber is disconnected"),
            ("pubsub", "soft-limit", "8388608", "unsent bytes that a subscriber may exceed for a while"),
            ("pubsub", "soft-seconds", "60", "seconds for which a subscriber may exceed the soft limit"),
        )
    },
    "hll-sparse-max-bytes": Parameter(
        "3000",
        "bytes of a HyperLogLog that is kept compactly",
        is_size=True,
        no_effect="it stays 3000, because engines with different values would store different bytes",
    ),
    "lazyfree-lazy-eviction": Parameter("yes", "free evicted values in the background", _YES_NO),
    "lazyfree-lazy-expire": Parameter("yes", "free expired values in the background", _YES_NO),
    "lazyfree-lazy-user-del": Parameter("yes", "DEL frees values in the background, like UNLINK", _YES_NO),
    "search-enabled": Parameter(
        "no", "MemoryDB's own vector search", ("no",), no_effect="search comes from a module (`--module`)"
    ),
    "search-query-timeout-ms": Parameter(
        "10000",
        "ms after which a search is aborted",
        least=1,
        most=60_000,
        no_effect="search comes from a module (`--module`)",
    ),
    "tcp-keepalive": Parameter(
        "300",
        "idle seconds after which a connection is probed",
        most=_INT_MAX,
        no_effect="the node always probes after 300 seconds",
    ),
}
PARAMETERS: Final = dict(sorted(_PARAMETERS.items()))
_EVENTS: Final = frozenset("KEg$lshzxetdmnA")


def checked(values: Mapping[str, object], where: str) -> dict[str, str]:
    """Validate engine parameters from TOML, a command line or the API, and return them with canonical names
    and values. Raises ConfigError for an invalid one; the message starts with `where` and the parameter's
    name."""
    found: dict[str, str] = {}
    for given in sorted(values):
        name = canonical_name(given)
        value = _checked(name, values[given], f"{where}{given}")
        if found.setdefault(name, value) != value:
            raise ConfigError(f"{where}{given}: {name} is set twice under different names; remove one")
    return found


def _checked(name: str, value: object, where: str) -> str:
    parameter = PARAMETERS.get(name)
    if parameter is None:
        raise ConfigError(f"{where}: unknown parameter; `azimuth parameters list` shows all")
    if isinstance(value, bool):
        value = "yes" if value else "no"
    text = str(value)
    if name == "maxmemory" and text.lower() == AUTO:
        return AUTO
    if name == "notify-keyspace-events":
        if not set(text) <= _EVENTS:
            raise ConfigError(f"{where}: {shown(text)} must be letters out of {''.join(sorted(_EVENTS))}")
        return text
    if parameter.choices:
        if text.lower() not in parameter.choices:
            raise ConfigError(f"{where}: {shown(text)} must be one of {', '.join(parameter.choices)}")
        return text.lower()
    number = parse_number(text, with_unit=parameter.is_size)
    if number is None or not parameter.least <= number <= parameter.most:
        most = f" to {parameter.most}" if number is not None and number > parameter.most else ""
        units = ", optionally with k, kb, m, mb, g or gb" if parameter.is_size else ""
        raise ConfigError(
            f"{where}: {shown(text)} must be a whole number from {parameter.least}{most}{units}"
        )
    return str(min(max(number, 1), _HZ_MAX) if name == "hz" else number)  # the engine clamps `hz` too


def size_in_bytes(value: str) -> int:
    """Return the bytes of a size that the engine accepts, such as "100mb". Like the engine, this reads a unit
    without digits as 0."""
    return parse_number(value, with_unit=True) or 0


def without_effect(values: Mapping[str, str]) -> dict[str, str]:
    """Return the reason for each parameter in `values` that has no effect. `values` must hold all parameters
    that are set."""
    is_defragmenting = values.get("activedefrag", "no").lower() == "yes"
    found = {}
    for name in values.keys() & PARAMETERS.keys():
        if name.startswith("active-defrag-") and not is_defragmenting:
            found[name] = "activedefrag is off"
        elif reason := PARAMETERS[name].no_effect:
            found[name] = reason
    return dict(sorted(found.items()))


def complete(values: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters that a node applies, with their value in `values` or else their default."""
    return {
        name: values.get(name, parameter.default)
        for name, parameter in PARAMETERS.items()
        if not parameter.no_effect
    }


def for_engine(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters to send to the engine. `timeout` is omitted: the node disconnects idle clients
    itself, because clients do not connect to the engine directly."""
    return {name: engine_value(name, value) for name, value in parameters.items() if name != "timeout"}
