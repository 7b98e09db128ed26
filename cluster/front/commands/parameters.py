"""The engine parameters that users may change, with their defaults and valid values.

The names are Valkey's, which MemoryDB's parameter groups also use. Other settings are either controlled by
the node or would let the engines of one shard hold different data.

They are cluster-wide settings (runtime/settings/), and a change needs no restart. This table validates every
change, whether it comes from a command, the API or CONFIG SET (config.py). Names and values are accepted in
the forms that the engine accepts, and stored in one canonical form.

Some of MemoryDB's parameters cannot be applied here. They are accepted so that existing parameter groups
work, never reach the engine, and are marked wherever they are set or shown.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.front.protocol.resp import strict_integer

TIMEOUT: Final = "timeout"  # for idle clients; the node applies it, since the engine sees only lanes
READS_WHEN_DOWN: Final = "cluster-allow-reads-when-down"  # the node applies it (access/staleness.py)
MIN_REPLICAS: Final = "min-replicas-to-write"  # the node applies it (node/write_stop.py)
TOO_MANY_REPLICAS: Final = "1000000"  # for `MIN_REPLICAS`, so that a server refuses all writes
MAXMEMORY: Final = "maxmemory"
POLICY: Final = "maxmemory-policy"
AUTO: Final = "auto"  # for `maxmemory`: computed by each node (runtime/memory/node.py)
NO_EVICTION: Final = "noeviction"
VALUE_CHARS_MAX: Final = 200  # every node stores the value
_ALIASES: Final = {
    "commandlog-execution-slower-than": "slowlog-log-slower-than",
    "commandlog-slow-execution-max-len": "slowlog-max-len",
    "list-max-ziplist-size": "list-max-listpack-size",
    "lua-time-limit": "busy-reply-threshold",
}  # the engine's aliases, mapped to the parameter names
LOG_LENGTHS: Final = {
    b"slow": "slowlog-max-len",
    b"large-request": "commandlog-large-request-max-len",
    b"large-reply": "commandlog-large-reply-max-len",
}
STREAM_NODE_BYTES: Final = "stream-node-max-bytes"
STREAM_NODE_BYTES_MIN: Final = 4096  # the most that the engine allocates for a stream node in advance
_UNITS: Final = {"": 1, "b": 1, "k": 10**3, "kb": 2**10, "m": 10**6, "mb": 2**20, "g": 10**9, "gb": 2**30}
_NUMBER: Final = re.compile(r"(-?[0-9]{1,30})([a-z]*)")
_POLICIES: Final = (
    *(f"volatile-{which}" for which in ("lru", "lfu", "random", "ttl")),
    *(f"allkeys-{which}" for which in ("lru", "lfu", "random")),
    NO_EVICTION,
)
_YES_NO: Final = ("yes", "no")
_INT_MAX: Final = 2**31 - 1
_OUTPUT_LIMITS: Final = "the node has fixed limits for clients that do not read their replies"
NO_DEFRAG: Final = "the engine is not built with its own jemalloc, so it cannot defragment"


class InvalidValue(ConfigError):
    """A value that a parameter cannot have. `engine_text` is the engine's wording, for CONFIG SET."""

    def __init__(self, message: str, engine_text: str) -> None:
        super().__init__(message)
        self.engine_text = engine_text


class Parameter(NamedTuple):
    default: str
    meaning: str
    choices: tuple[str, ...] = ()  # empty: the value is an integer
    least: int = 0
    most: int = 2**63 - 1
    is_size: bool = False  # the value may have a unit, such as "mb"
    is_clamped: bool = False  # the engine replaces a value outside the range instead of refusing it
    no_effect: str = ""  # why the parameter has no effect; empty if it is applied


_PARAMETERS: Final[dict[str, Parameter]] = {
    "activedefrag": Parameter(
        "no",
        "defragment while serving; needs an engine with its own jemalloc, unlike the bundled one",
        _YES_NO,
    ),
    "active-expire-effort": Parameter("1", "how eagerly expired keys are looked for", least=1, most=10),
    "busy-reply-threshold": Parameter("5000", "ms after which a script can be killed, and others hear BUSY"),
    "cluster-allow-reads-when-down": Parameter(
        "no", "a node that is cut off accepts logins and reads without a time limit", _YES_NO
    ),
    "commandlog-large-reply-max-len": Parameter("128", "replies that COMMANDLOG keeps"),
    "commandlog-large-request-max-len": Parameter("128", "requests that COMMANDLOG keeps"),
    "commandlog-reply-larger-than": Parameter("1048576", "bytes of these replies; -1: none", least=-1),
    "commandlog-request-larger-than": Parameter("1048576", "bytes of these requests; -1: none", least=-1),
    "hash-max-listpack-entries": Parameter("512", "fields of a hash that is kept compactly"),
    "hash-max-listpack-value": Parameter("64", "bytes of the longest field there", is_size=True),
    "hz": Parameter(
        "10", "times a second that the engine looks for expired keys", least=1, most=500, is_clamped=True
    ),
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
    "maxmemory-policy": Parameter(NO_EVICTION, "which keys go when memory is full", _POLICIES),
    "maxmemory-samples": Parameter("5", "keys among which the one to go is chosen", least=1, most=64),
    MIN_REPLICAS: Parameter(
        "0",
        f"{TOO_MANY_REPLICAS} refuses all writes, as after a standby's promotion",
        ("0", TOO_MANY_REPLICAS),
    ),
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
_EVENTS: Final = "Ag$lshzxeKEtmdn"


def checked(values: Mapping[str, object], where: str, *, clamp: bool = False) -> dict[str, str]:
    """Validate engine parameters from TOML, a command line or the API, and return them with canonical names
    and values. Raises ConfigError for an invalid one; the message starts with `where` and the parameter's
    name.

    With `clamp`, a value that the engine would clamp is replaced instead of refused, as in the engine's own
    configuration file. Otherwise it would keep a node from starting.
    """
    found: dict[str, str] = {}
    for given in sorted(values):
        name, value = canonical_name(given), values[given]
        if name not in PARAMETERS:
            raise ConfigError(f"{where}{given}: unknown parameter; `azimuth parameters list` shows all")
        text = ("yes" if value else "no") if isinstance(value, bool) else str(value)
        try:
            text = canonical_value(name, text, clamp=clamp)
        except InvalidValue as error:
            raise ConfigError(f"{where}{given}: {shown(text)} {error}") from None
        if found.setdefault(name, text) != text:
            raise ConfigError(f"{where}{given}: {name} is set twice under different names; remove one")
    return found


def canonical_value(name: str, text: str, *, clamp: bool = False) -> str:
    """Return the form in which a value of the parameter `name` is stored. Raises InvalidValue."""
    parameter = PARAMETERS[name]
    if len(text) > VALUE_CHARS_MAX:
        raise InvalidValue(f"must have at most {VALUE_CHARS_MAX} characters", "the value is too long")
    if name == MAXMEMORY and text.lower() == AUTO:
        return AUTO
    if name == "notify-keyspace-events":
        if not set(text) <= set(_EVENTS):
            engine_text = f"Invalid event class character. Use '{_EVENTS}'."
            raise InvalidValue(f"must be letters out of {_EVENTS}", engine_text)
        return text
    if not parameter.choices:
        return str(_checked_number(parameter, text, clamp=clamp))
    if text.lower() not in parameter.choices:
        choices = ", ".join(parameter.choices)
        engine_text = f"argument(s) must be one of the following: {choices}"
        is_switch = parameter.choices == _YES_NO
        raise InvalidValue(
            f"must be one of {choices}", "argument must be 'yes' or 'no'" if is_switch else engine_text
        )
    return text.lower()


def _checked_number(parameter: Parameter, text: str, *, clamp: bool) -> int:
    number, least, most = parse_number(text, with_unit=parameter.is_size), parameter.least, parameter.most
    if number is None:
        fault = "must be a memory value" if parameter.is_size else "couldn't be parsed into an integer"
    elif least <= number <= most or (clamp and parameter.is_clamped and 0 <= number <= _INT_MAX):
        return min(max(number, least), most)
    else:
        fault = f"must be between {least} and {most} inclusive"
    limit = f" to {most}" if most < _INT_MAX or (number or 0) > most else ""
    units = ", optionally with k, kb, m, mb, g or gb" if parameter.is_size else ""
    raise InvalidValue(f"must be a whole number from {least}{limit}{units}", f"argument {fault}")


def canonical_name(name: str) -> str:
    """Return the canonical name of a CONFIG parameter: in lower case, with aliases resolved."""
    name = name.lower()
    return _ALIASES.get(name) or re.sub("^(hash|zset)-max-ziplist-", r"\1-max-listpack-", name)


def parse_number(text: str, *, with_unit: bool) -> int | None:
    """Return the value of a whole number such as "-1" or "100MB", or None if `text` is not one."""
    match = _NUMBER.fullmatch(text.lower())
    if match is None or match[2] not in (_UNITS if with_unit else ("",)):
        return None
    return int(match[1]) * _UNITS[match[2]]


def safe_value(name: str, value: str) -> str:
    """Return `value` for the parameter `name`, or the nearest value with which no engine corrupts data.

    After `stream-node-max-bytes` is lowered below STREAM_NODE_BYTES_MIN, XADD can leave a pointer to freed
    memory in a stream, unless the allocator shrinks blocks in place (valkey#4705).
    """
    digits = value.lstrip("0")  # the engine accepts any number of leading zeros
    size = parse_number(digits, with_unit=True) if name == STREAM_NODE_BYTES else None
    return str(STREAM_NODE_BYTES_MIN) if size is not None and 0 < size < STREAM_NODE_BYTES_MIN else value


def engine_value(name: str, value: str) -> str:
    """Return the value to set in the engine for a configuration parameter.

    The maximum lengths of SLOWLOG and COMMANDLOG are quadrupled. The engine also logs the node's own commands
    there, and without the extra room these would evict the entries of clients.
    """
    length = strict_integer(value.encode()) if name in LOG_LENGTHS.values() else None
    return str(4 * length) if length is not None and 0 < length < 1 << 32 else value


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
    """Return every parameter, with its value in `values` or else its default."""
    return {name: values.get(name, parameter.default) for name, parameter in PARAMETERS.items()}


def for_engine(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters to send to the engine, which are those that have an effect there. The node
    applies `timeout` itself, because clients do not connect to the engine directly."""
    return {
        name: engine_value(name, value)
        for name, value in parameters.items()
        if name not in (TIMEOUT, MIN_REPLICAS) and not PARAMETERS[name].no_effect
    }
