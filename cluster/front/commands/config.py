"""CONFIG GET and SET, for the parameters of `azimuth parameters` and a few more that clients commonly read.

The table in parameters.py validates each value, and the engine may still refuse one that it cannot apply.
The node distributes accepted values to all other nodes (node/parameters.py). No other engine setting is shown
or can be set. For settings that the node manages itself, the node's value replaces the engine's.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.errors import Err
from azimuth.cluster.front.commands import parameters as table
from azimuth.cluster.front.commands.parameters import (
    AUTO,
    LOG_LENGTHS,
    MAXMEMORY,
    NO_EVICTION,
    PARAMETERS,
    POLICY,
    TIMEOUT,
    InvalidValue,
    canonical_name,
)
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite, change_pairs
from azimuth.cluster.front.protocol.channel_patterns import matches
from azimuth.cluster.front.protocol.command_table import as_error_text
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command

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

    def applied_value(self, name: str, value: str) -> str:
        """Return the value that this node's engine would get in place of `value`."""
        ...

    def say(self, values: Mapping[str, str]) -> None:
        """Apply the parameter values of a client's CONFIG SET, and distribute them to the other nodes."""
        ...


def _name(word: bytes) -> str:
    return canonical_name(word.decode("utf-8", "replace"))


def shown(reply: bytes, parameters: Parameters, patterns: Sequence[bytes]) -> bytes:
    """Rewrite the engine's reply to CONFIG GET with `patterns` for a client. Internal settings are hidden.
    Settings that the node manages get the node's value instead of the engine's. Parameters without effect
    have their stored value, also if the engine does not know them."""
    stored = {name: value for name, value in parameters.values.items() if PARAMETERS[name].no_effect}

    def change(word: bytes, head: bytes, value: bytes) -> bytes:
        name = _name(word)
        if name in parameters.facts:
            return head + encode_bulk(parameters.facts[name].encode())
        if name in parameters.overridden:
            return head + encode_bulk(parameters.overridden[name].encode())
        if name in LOG_LENGTHS.values() and name in parameters.values:
            return head + encode_bulk(parameters.values[name].encode())
        return head + value if name in parameters.values and name not in stored else b""

    more = [
        encode_bulk(name.encode()) + encode_bulk(value.encode())
        for name, value in stored.items()
        if any(matches(pattern.lower(), name.encode()) for pattern in patterns)
    ]
    return change_pairs(reply, change, more)


def for_engine(words: list[bytes], parameters: Parameters) -> tuple[bytes, Rewrite]:
    """Translate a client's CONFIG SET for the engine. `words` holds the command's arguments. Returns the
    encoded command, and a function that rewrites the engine's reply."""
    if len(words) % 2:
        return encode_command(words), lambda reply: reply  # the engine reports the error
    pairs = list(zip(words[2::2], words[3::2], strict=True))
    foreign = [word for word, _ in pairs if _name(word) not in parameters.values]
    if foreign:
        return encode_command([b"CONFIG", b"GET", foreign[0]]), partial(_refusal, name=foreign[0])
    # A parameter may be named twice. Each of its values is validated, and the last one applies.
    requested: dict[str, str] = {}
    engine_pairs: list[tuple[bytes, bytes]] = []
    for word, given in pairs:
        name = _name(word)
        try:
            value = _checked_value(name, given.decode("utf-8", "replace"), parameters)
        except InvalidValue as error:
            text = f"CONFIG SET failed (possibly related to argument '{name}') - {error.engine_text}"
            return _command([]), partial(_unless_refused, Err(text).resp())
        requested[name] = value
        if value != AUTO:  # the node computes that limit, and sends it afterwards
            engine_pairs += [(word, sent.encode()) for sent in table.for_engine({name: value}).values()]
    if requested.get(POLICY, NO_EVICTION) != NO_EVICTION and requested.get(MAXMEMORY, AUTO) == AUTO:
        # The engine may have a tiny limit to refuse writes, at which the new policy would evict all keys. The
        # node sends the effective limit again afterwards (runtime/memory/engine.py).
        engine_pairs.append((MAXMEMORY.encode(), b"0"))

    def on_reply(reply: bytes) -> bytes:
        if reply == _OK:
            parameters.say(requested)
        return reply

    return _command(engine_pairs), on_reply


def _command(pairs: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode a CONFIG SET. It is sent even without `pairs`, because the engine checks the user's rights."""
    return encode_command([b"CONFIG", b"SET", *(word for pair in pairs or [_NO_OP] for word in pair)])


def _unless_refused(error: bytes, reply: bytes) -> bytes:
    return error if reply == _OK else reply


def _checked_value(name: str, value: str, parameters: Parameters) -> str:
    """Return the canonical form of one value of a CONFIG SET. Raises InvalidValue."""
    value = table.canonical_value(name, value)
    if (applied := parameters.applied_value(name, value)) != value:
        fault = f"this engine needs at least {applied}"
        raise InvalidValue(fault, fault)
    return value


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
