"""Rewrites of commands in a source's stream that the engine would not accept from a client.

A command is in the stream only if it changed data, so a condition in it is known to have held. Commands that
need several of the engine's are in migration/emulations.py. The engine's refusal of any other stops the
migration or the slot move.
"""

from collections.abc import Callable
from typing import Final

Words = list[bytes]
_SET_CONDITIONS: Final = (b"ifeq", b"ifne", b"ifdeq", b"ifdne")


def _set(words: Words) -> Words:
    """Remove a condition on the old value (Redis 8.4, Valkey 8.1) from SET."""
    for at in range(3, len(words) - 1):
        if words[at].lower() in _SET_CONDITIONS:
            return words[:at] + words[at + 2 :]
    return words


def _delex(words: Words) -> Words:
    """Turn DELEX (Redis 8.4) into DEL, unless it has an option other than a condition on the value."""
    is_known = len(words) == 2 or (len(words) == 4 and words[2].lower() in _SET_CONDITIONS)
    return [b"DEL", words[1]] if is_known else words


def _stream_option_size(words: Words, at: int) -> int:
    """Return the number of words in the option of XADD or XTRIM at `at`, or 0 if no option is there."""
    match words[at].lower() if at < len(words) else b"":
        case b"maxlen" | b"minid":
            return 3 if words[at + 1 : at + 2] in ([b"="], [b"~"]) else 2
        case b"nomkstream" | b"keepref" | b"delref" | b"acked":
            return 1
        case b"limit" | b"idmpauto":
            return 2
        case b"idmp":
            return 3
        case _:
            return 0


def stream_options_end(words: Words) -> int:
    """Return the index of the first word after the options of XADD or XTRIM."""
    at = 2
    while size := _stream_option_size(words, at):
        at += size
    return at


def has_producer(words: Words) -> bool:
    """Return whether an XADD has the option IDMP or IDMPAUTO."""
    at = 2
    while (size := _stream_option_size(words, at)) and not words[at].lower().startswith(b"idmp"):
        at += size
    return size > 0


def _stream_options(words: Words) -> Words:
    """Remove the options of XADD and XTRIM that do not affect the entries.

    * The source turns `~` into `=` but keeps LIMIT, which the engine accepts only from its own primary.
    * KEEPREF (Redis 8.2) names the default.
    * IDMP and IDMPAUTO (Redis 8.6) detect duplicates, which the source has already done.
    """
    kept, at = words[:2], 2
    while size := _stream_option_size(words, at):
        if words[at].lower() not in (b"limit", b"keepref", b"idmp", b"idmpauto"):
            kept += words[at : at + size]
        at += size
    return words if len(kept) == at else kept + words[at:]


def _fields_last(words: Words, words_per_field: int) -> Words:
    """Move the options that Redis 8 accepts after `FIELDS count field…` before that block."""
    for at in range(2, len(words) - 1):
        if words[at].lower() == b"fields":
            end = at + 2 + words_per_field * int(words[at + 1])
            return words[:at] + words[end:] + words[at:end] if end < len(words) else words
    return words


# By lower-case name. Each function returns its argument if there is nothing to change.
REWRITES: Final[dict[bytes, Callable[[Words], Words]]] = {
    b"set": _set,
    b"xadd": _stream_options,
    b"xtrim": _stream_options,
    b"hsetex": lambda words: _fields_last(words, 2),
    b"hpexpireat": lambda words: _fields_last(words, 1),
    b"delex": _delex,
    b"msetnx": lambda words: [b"MSET", *words[1:]],
    b"restore-asking": lambda words: [b"RESTORE", *words[1:]],  # sent by MIGRATE
}
