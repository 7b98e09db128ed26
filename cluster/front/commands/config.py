"""CONFIG GET and SET: the parameters of `azimuth parameters`, and what programs look up besides.

The engine answers, since it knows which values there can be. What it has taken, the node tells all others
(node/parameters.py). Nothing else of the engine is shown or can be set. Of some things it knows only its
own side; there the node's value counts.
"""

import re
from collections.abc import Mapping
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.errors import Err
from azimuth.cluster.front.engine.reply_rewriting import Rewrite, change_pairs
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command, strict_integer

TIMEOUT: Final = "timeout"  # of idle clients; to its engine they are a few connections of the node
VALUE_CHARS_MAX: Final = 200  # gossip carries it all the time
_OTHERS: Final = {
    "commandlog-execution-slower-than": "slowlog-log-slower-than",
    "commandlog-slow-execution-max-len": "slowlog-max-len",
    "list-max-ziplist-size": "list-max-listpack-size",
    "lua-time-limit": "busy-reply-threshold",
}  # names of the engine for the same
LOG_LENGTHS: Final = {
    b"slow": "slowlog-max-len",
    b"large-request": "commandlog-large-request-max-len",
    b"large-reply": "commandlog-large-reply-max-len",
}
_OK: Final = b"+OK\r\n"
_NOTHING: Final = (TIMEOUT.encode(), b"0")  # to SET, as it always is there


class Parameters(Protocol):
    @property
    def values(self) -> Mapping[str, str]:
        """Those that can be changed."""
        ...

    @property
    def facts(self) -> Mapping[str, str]:
        """Those that the node minds itself."""
        ...

    def say(self, values: Mapping[str, str]) -> None:
        """A client has changed them."""
        ...


def _name(word: bytes) -> str:
    """As `azimuth parameters` has it."""
    name = word.decode("utf-8", "replace").lower()
    return _OTHERS.get(name) or re.sub("^(hash|zset)-max-ziplist-", r"\1-max-listpack-", name)


def with_room(name: str, value: str) -> str:
    """As the engine is told it. What the node says stands in its logs too, and must not push out the rest."""
    length = strict_integer(value.encode()) if name in LOG_LENGTHS.values() else None
    return str(4 * length) if length is not None and 0 < length < 1 << 32 else value


def shown(reply: bytes, parameters: Parameters) -> bytes:
    """The engine's reply to CONFIG GET, without what is none of a client's business."""

    def change(word: bytes, head: bytes, value: bytes) -> bytes:
        name = _name(word)
        if name in parameters.facts:
            return head + encode_bulk(parameters.facts[name].encode())
        if name in LOG_LENGTHS.values() and name in parameters.values:
            return head + encode_bulk(parameters.values[name].encode())
        return head + value if name in parameters.values else b""

    return change_pairs(reply, change)


def for_engine(words: list[bytes], parameters: Parameters) -> tuple[bytes, Rewrite]:
    """CONFIG SET as the engine hears it, and what becomes of its reply."""
    if len(words) % 2:
        return encode_command(words), lambda reply: reply  # it says what is wrong
    pairs = list(zip(words[2::2], words[3::2], strict=True))
    foreign = [word for word, _ in pairs if _name(word) not in {**parameters.values, **parameters.facts}]
    if foreign:
        return encode_command([b"CONFIG", b"GET", foreign[0]]), partial(_refusal, name=foreign[0])
    said = {_name(word): value.decode("utf-8", "replace") for word, value in pairs}
    faults = list(filter(None, (_fault(name, said[name], parameters.facts.get(name)) for name in said)))
    told = [
        (word, with_room(_name(word), said[_name(word)]).encode())
        for word, _ in pairs
        if not faults and _name(word) not in parameters.facts
    ]

    def heard(reply: bytes) -> bytes:
        if reply != _OK:
            return reply
        if faults:
            return Err(f"CONFIG SET failed {faults[0]}").resp()
        parameters.say({name: value for name, value in said.items() if name in parameters.values})
        return _OK

    return encode_command([b"CONFIG", b"SET", *(word for pair in told or [_NOTHING] for word in pair)]), heard


def _fault(name: str, value: str, fact: str | None) -> str:
    """Why it cannot become so, as far as the engine cannot tell. `fact`: what the node minds itself."""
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
        fault = "can't set immutable config: the node minds it"
    else:
        return ""
    return f"(possibly related to argument '{name}') - {fault}"


def _refusal(found: bytes, name: bytes) -> bytes:
    """`found`: what the engine has under this name."""
    if found[:1] == b"-":
        return found
    text = name.decode("utf-8", "replace")
    if found[1:3] == b"0\r":
        return Err(f"Unknown option or number of arguments for CONFIG SET - '{text}'").resp()
    return Err(
        f"CONFIG SET failed (possibly related to argument '{text}') - can't set immutable config: "
        "the node minds it; `azimuth parameters list` shows what can be set"
    ).resp()
