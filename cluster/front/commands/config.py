"""CONFIG GET and SET, for the parameters of `azimuth parameters` and a few more that clients commonly read.

The engine answers, because it knows which values are valid. The node distributes accepted values to all other
nodes (node/parameters.py). No other engine setting is shown or can be set. For settings that the node manages
itself, the node's value replaces the engine's.
"""

import re
from collections.abc import Mapping
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.errors import Err
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite, change_pairs
from azimuth.cluster.front.protocol.command_table import as_error_text
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command, strict_integer

TIMEOUT: Final = "timeout"  # for idle clients; the node applies it, since the engine sees only lanes
MAXMEMORY: Final = "maxmemory"
POLICY: Final = "maxmemory-policy"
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
_OK: Final = b"+OK\r\n"
_NO_OP: Final = (TIMEOUT.encode(), b"0")  # a no-op for CONFIG SET: the engine's timeout is always 0


class Parameters(Protocol):
    @property
    def values(self) -> Mapping[str, str]:
        """The configuration parameters that clients can change with CONFIG SET, with their current values."""
        ...

    @property
    def facts(self) -> Mapping[str, str]:
        """The settings that the node manages itself. CONFIG GET reports these values instead of the
        engine's."""
        ...

    @property
    def overridden(self) -> Mapping[str, str]:
        """The parameters for which the engine has a temporary value, with the value that CONFIG GET
        reports."""
        ...

    def say(self, values: Mapping[str, str]) -> None:
        """Apply the parameter values of a client's CONFIG SET, and distribute them to the other nodes."""
        ...


def _name(word: bytes) -> str:
    return canonical_name(word.decode("utf-8", "replace"))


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


def shown(reply: bytes, parameters: Parameters) -> bytes:
    """Rewrite the engine's reply to CONFIG GET for a client. Internal settings are hidden. Settings that the
    node manages get the node's value instead of the engine's."""

    def change(word: bytes, head: bytes, value: bytes) -> bytes:
        name = _name(word)
        if name in parameters.facts:
            return head + encode_bulk(parameters.facts[name].encode())
        if name in parameters.overridden:
            return head + encode_bulk(parameters.overridden[name].encode())
        if name in LOG_LENGTHS.values() and name in parameters.values:
            return head + encode_bulk(parameters.values[name].encode())
        return head + value if name in parameters.values else b""

    return change_pairs(reply, change)


def for_engine(words: list[bytes], parameters: Parameters) -> tuple[bytes, Rewrite]:
    """Translate a client's CONFIG SET for the engine. `words` holds the command's arguments. Returns the
    encoded command, and a function that rewrites the engine's reply."""
    if len(words) % 2:
        return encode_command(words), lambda reply: reply  # the engine reports the error
    pairs = list(zip(words[2::2], words[3::2], strict=True))
    foreign = [word for word, _ in pairs if _name(word) not in {**parameters.values, **parameters.facts}]
    if foreign:
        return encode_command([b"CONFIG", b"GET", foreign[0]]), partial(_refusal, name=foreign[0])
    # A parameter may be named twice. Each of its values is validated, and the last one applies.
    given = [(word, _name(word), value.decode("utf-8", "replace")) for word, value in pairs]
    requested = {name: value for _, name, value in given}
    faults = (_validation_error(name, value, parameters.facts.get(name)) for _, name, value in given)
    errors = list(filter(None, faults))
    engine_pairs = [
        (word, safe_value(name, engine_value(name, value)).encode())
        for word, name, value in given
        if not errors and name not in parameters.facts
    ]
    if (
        engine_pairs
        and requested.get(POLICY, NO_EVICTION).lower() != NO_EVICTION
        and MAXMEMORY not in requested
    ):
        # The engine may have a tiny limit to refuse writes, at which the new policy would evict all keys. The
        # node sends the effective limit again afterwards (runtime/memory/engine.py).
        engine_pairs.append((MAXMEMORY.encode(), b"0"))

    def on_reply(reply: bytes) -> bytes:
        if reply != _OK:
            return reply
        if errors:
            return Err(f"CONFIG SET failed {errors[0]}").resp()
        parameters.say({name: value for name, value in requested.items() if name in parameters.values})
        return _OK

    return encode_command(
        [b"CONFIG", b"SET", *(word for pair in engine_pairs or [_NO_OP] for word in pair)]
    ), on_reply


def _validation_error(name: str, value: str, fact: str | None) -> str:
    """Validate one value of a CONFIG SET, and return the error text, or "" if the value is acceptable.

    `fact` is the current value of a setting that the node manages, and None for any other setting. Clients
    cannot change a managed setting, except `timeout`. The engine validates accepted values further.
    """
    seconds = strict_integer(value.encode())
    if len(value) > VALUE_CHARS_MAX:
        fault = "the value is too long"
    elif name == TIMEOUT and (seconds is None or not 0 <= seconds < 1 << 31):
        fault = "argument couldn't be parsed into an integer"
    elif (
        name == "maxmemory-clients" and value[-1:] == "%" and (strict_integer(value[:-1].encode()) or 0) > 100
    ):
        fault = "percentage argument must be less or equal to 100"
    elif name != TIMEOUT and fact not in (None, value, value.lower()):
        fault = "can't set immutable config: Azimuth manages it"
    else:
        return ""
    return f"(possibly related to argument '{name}') - {fault}"


def _refusal(found: bytes, name: bytes) -> bytes:
    """Return the error for a CONFIG SET of a parameter that clients may not set. `found` is the engine's
    reply to CONFIG GET, which shows whether the parameter exists."""
    if found[:1] == b"-":
        return found
    text = as_error_text(name)
    if found[1:3] == b"0\r" or re.search(rb"[*?[]", name):  # CONFIG GET has read a pattern
        return Err(f"Unknown option or number of arguments for CONFIG SET - '{text}'").resp()
    return Err(
        f"CONFIG SET failed (possibly related to argument '{text}') - can't set immutable config: "
        "Azimuth manages it; `azimuth parameters list` shows what can be set"
    ).resp()
