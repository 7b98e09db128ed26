"""Rewrites of commands in a source's stream that the engine would not accept from a client.

A command is in the stream only if it changed data, so a condition in it is known to have held. Commands that
have no simple equivalent are left as they are, and the engine's refusal then stops the migration.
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


def _stream_options(words: Words) -> Words:
    """Remove the options of XADD and XTRIM that do not affect the entries.

    * The source turns `~` into `=` but keeps LIMIT, which the engine accepts only from its own primary.
    * KEEPREF (Redis 8.2) names the default.
    * IDMP and IDMPAUTO (Redis 8.6) detect duplicates, which the source has already done.
    """
    kept, at = words[:2], 2
    while at < len(words):
        match words[at].lower():
            case b"maxlen" | b"minid":
                count = 3 if words[at + 1 : at + 2] in ([b"="], [b"~"]) else 2
                kept += words[at : at + count]
            case b"nomkstream":
                count = 1
                kept.append(words[at])
            case b"keepref":
                count = 1
            case b"limit" | b"idmpauto":
                count = 2
            case b"idmp":
                count = 3
            case _:
                break
        at += count
    return words if len(kept) == at else kept + words[at:]


def _xdelex(words: Words) -> Words:
    """Turn `XDELEX key [KEEPREF] IDS count id…` (Redis 8.2) into XDEL."""
    rest = [word for word in words[2:] if word.lower() != b"keepref"]
    is_plain = len(rest) > 2 and rest[0].lower() == b"ids" and rest[1] == b"%d" % (len(rest) - 2)
    return [b"XDEL", words[1], *rest[2:]] if is_plain else words


# By lower-case name. Each function returns its argument if there is nothing to change.
REWRITES: Final[dict[bytes, Callable[[Words], Words]]] = {
    b"set": _set,
    b"xadd": _stream_options,
    b"xtrim": _stream_options,
    b"xdelex": _xdelex,
    b"delex": lambda words: [b"DEL", *words[1:2]],  # Redis 8.4
    b"msetnx": lambda words: [b"MSET", *words[1:]],
    b"restore-asking": lambda words: [b"RESTORE", *words[1:]],  # sent by MIGRATE
}
