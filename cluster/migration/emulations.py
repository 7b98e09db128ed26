"""Commands of Redis 8 that the engine lacks, as sequences of commands that it has.

| in the stream | executed |
|---|---|
| XACKDEL; XDELEX, XTRIM and XADD with DELREF or ACKED | a script of XACK, XDEL and XTRIM |
| XNACK | XCLAIM for the consumer with the empty name, and with the longest idle time, as in a copy |
| XCFGSET, XIDMPRECORD | nothing: they concern idempotent producers, which a copy leaves out too |
| BITOP DIFF, DIFF1, ANDOR and ONE | several BITOP commands, if the destination can hold the steps |

A command with an unknown option is not emulated, so the engine executes or refuses it as it is.

Only the effects of a script reach the log, so replicas, followers and the archive never see these names.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.shard.rewrites import Words, stream_options_end

_STRATEGIES: Final = (b"keepref", b"delref", b"acked")
_DELIVERIES_MAX: Final = b"%d" % (2**63 - 1)  # what XNACK FATAL sets
_DELETE_LUA: Final = load_lua(__file__, "stream_delete.lua")
_TRIM_LUA: Final = load_lua(__file__, "stream_trim.lua")
_RELEASE_LUA: Final = load_lua(__file__, "stream_release.lua")


def _script(code: bytes, key: bytes, *arguments: bytes) -> Words:
    return [b"EVAL", code, b"1", key, *arguments]


def _ids_and_options(words: Words) -> tuple[Words, Words]:
    """Split `words` into the ids of its block `IDS count id…`, and the other words in lower case."""
    lower = [word.lower() for word in words]
    at = lower.index(b"ids")
    end = at + 2 + int(words[at + 1])
    return words[at + 2 : end], lower[:at] + lower[end:]


def _strategy(options: Words) -> bytes:
    return next((option for option in options if option in _STRATEGIES), b"keepref")


def _xdelex(words: Words) -> list[Words] | None:
    ids, options = _ids_and_options(words[2:])
    if any(option not in _STRATEGIES for option in options):
        return None
    if _strategy(options) == b"keepref":
        return [[b"XDEL", words[1], *ids]]
    return [_script(_DELETE_LUA, words[1], _strategy(options), b"0", b"", *ids)]


def _xackdel(words: Words) -> list[Words] | None:
    ids, options = _ids_and_options(words[3:])
    if any(option not in _STRATEGIES for option in options):
        return None
    return [_script(_DELETE_LUA, words[1], _strategy(options), b"1", words[2], *ids)]


def _xnack(words: Words) -> list[Words] | None:
    ids, (mode, *options) = _ids_and_options(words[3:])
    count = _DELIVERIES_MAX if mode == b"fatal" else b""
    while b"retrycount" in options:
        at = options.index(b"retrycount")
        count, options = options[at + 1], options[:at] + options[at + 2 :]
    if mode not in (b"silent", b"fail", b"fatal") or any(option != b"force" for option in options):
        return None
    return [_script(_RELEASE_LUA, words[1], words[2], mode, count, b"%d" % (b"force" in options), *ids)]


def _trim(words: Words) -> list[Words] | None:
    """Emulate XADD or XTRIM with DELREF or ACKED. shard/rewrites.py has removed their other new options."""
    end = stream_options_end(words)
    options = [word.lower() for word in words[2:end]]
    adds = words[0].lower() == b"xadd"
    if (strategy := _strategy(options)) == b"keepref" or (not adds and end < len(words)):
        return None
    commands = [[*words[:2], *words[end:]]] if adds else []
    if limit := [word for word in options if word not in (strategy, b"nomkstream", b"=", b"~")]:
        commands.append(_script(_TRIM_LUA, words[1], strategy, *limit))
    return commands


def _bitop(words: Words) -> list[Words] | None:
    operation, to, first, *others = words[1:]

    def step(name: bytes, *keys: bytes) -> Words:
        return [b"BITOP", name, to, *keys]

    match operation.lower():
        case b"one" if len(others) < 2:
            return [step(b"XOR", first, *others)]
        case b"diff" if to != first:
            return [step(b"OR", *others), step(b"AND", to, first), step(b"XOR", to, first)]
        case b"diff" if to not in others:
            return [step(name, to, other) for other in others for name in (b"OR", b"XOR")]
        case b"diff1" if to != first:
            return [step(b"OR", first, *others), step(b"XOR", to, first)]
        case b"andor" if to != first:
            return [step(b"OR", *others), step(b"AND", to, first)]
        case _:
            return None


# By lower-case name. Each function returns None for a command that the engine gets unchanged.
EMULATIONS: Final[dict[bytes, Callable[[Words], list[Words] | None]]] = {
    b"xdelex": _xdelex,
    b"xackdel": _xackdel,
    b"xnack": _xnack,
    b"xadd": _trim,
    b"xtrim": _trim,
    b"xcfgset": lambda words: [],
    b"xidmprecord": lambda words: [],
    b"bitop": _bitop,
}
