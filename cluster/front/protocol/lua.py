"""Edits Lua source so that scripts and functions see the node's properties instead of the engine's.

Calls of INFO are wrapped, and so is `register_function` in a library that has the flag `no-cluster`. The
wrappers are defined at the start of the first line of code, so line numbers do not change. `as_written`
undoes all edits.

A function library is data: it reaches other nodes through the log, and other servers through FUNCTION DUMP.
So an edited library contains nothing specific to a node. It reads the node's properties from the engine that
runs it, and on any other server the wrappers have no effect.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Final

from azimuth.cluster.lua_files import LuaTemplate, load_lua

NO_CLUSTER: Final = "Can not run script on cluster, 'no-cluster' flag is set."
PLACE_SETTING: Final = "availability-zone"  # the only free-text setting that an engine shows in INFO
# Lua also ends a line at a carriage return, and a backslash in a string escapes both characters of CR LF.
COMMENT_OR_STRING: Final = (
    rb"--\[(=*)\[.*?\]\1\]|--[^\r\n]*|\[(=*)\[.*?\]\2\]"
    rb"|\"(?:\\\r\n|\\.|[^\"\\\n])*\"|'(?:\\\r\n|\\.|[^'\\\n])*'"
)
# Matches a variable with its fields as `name`. The earlier alternatives skip text that only looks like a
# name.
_TOKEN: Final = re.compile(COMMENT_OR_STRING + rb"|\.\.+|[.:]\s*\w+|(?P<name>\w+(?:\s*\.\s*\w+)*)", re.DOTALL)
_CALLS_INFO: Final = re.compile(rb"""call\s*(?:\(\s*)?(?:["']|\[\[)(?i:info)\b""")
_REGISTER: Final = (b"redis.register_function", b"server.register_function")
_SERVER: Final = re.compile(
    rb"(?P<own>\blocal\s+server\b(?!\s*=\s*server\b))|(?<![^.]\.)\bserver\s*(?:\.(?!\.)|\[)|=\s*server\b"
)
_BEGIN, _END = b"--[[azimuth]] ", b" --[[/azimuth]] "
# An error reports the line of the innermost function, so wrappers call through a function that is defined on
# the caller's line.
HERE: Final = b", function(f, ...) return f(...) end"
_WRAPPED: Final = re.compile(rb"azimuth_(?:info|register)\(([\w.\s]+)(?:%b)?\)" % re.escape(HERE))
# The names that front/rules/key_guard.py adds. Its edits are applied first.
GUARD_NAMES: Final = re.compile(rb"azimuth_(?:keys|calls)")
_GUARDED: Final = re.compile(
    rb"azimuth_calls\((.*?register_function)\)|azimuth_keys\((.*?)%b(?:, 1)?\)" % re.escape(HERE), re.DOTALL
)

# Lua allows 200 local variables in a function. Code that may be near this limit becomes a function of its
# own, so that the wrappers do not count.
_LOCALS_MAX: Final = 180
_DECLARATION: Final = re.compile(rb"\b(?:local|(for))\s+\w+((?:\s*,\s*\w+)*)")
_PRELUDES: Final = re.compile(rb"(?:%b.*?%b)+" % (re.escape(_BEGIN), re.escape(_END)))
_NESTED_BEGIN: Final = _BEGIN + b"local function azimuth_main(%b)" + _END
_NESTED_END: Final = b"\n" + _BEGIN + b"end return azimuth_main()" + _END
_DISABLING: Final = (
    b"redis.register_function{function_name = '%b', flags = {'no-writes'}, callback = function() return {err "
    b"= 'ERR This library is disabled, because it cannot be loaded with the checks that keep its writes "
    b"safe: send its code from FUNCTION LIST WITHCODE to FUNCTION LOAD REPLACE, and correct the error'} end} "
)
_DISABLED: Final = re.compile(
    rb"%b(?:%b)+do return end%b" % (re.escape(_BEGIN), re.escape(_DISABLING) % rb"\w+", re.escape(_END))
)

_INFO: Final = LuaTemplate(__file__, "info_wrapper.lua")
_REGISTERS: Final = load_lua(__file__, "register_wrapper.lua", NO_CLUSTER=NO_CLUSTER)


def place_text(place: Mapping[str, object]) -> str:
    """Encode the node's INFO fields as `azimuth;name=value;…`, for Lua code that calls INFO.

    That code then sees these values instead of the engine's. A script gets the text embedded in its source. A
    function library reads the text from an engine setting.
    """
    return "azimuth" + "".join(f";{name}={value}" for name, value in place.items())


def script_for_engine(text: bytes, place: Callable[[], Mapping[str, object]]) -> bytes:
    """Return the Lua script with its INFO calls wrapped, so that they report the node's values instead of the
    engine's. `place` returns those values by field name."""
    if not _CALLS_INFO.search(text):
        return _nested(text)
    return _nested(_wrapped(text, _INFO.fill(PLACE=f"[==[{place_text(place())}]==]"), registers=False))


def library_for_engine(
    text: bytes, *, cluster_enabled: bool, guard: Callable[[bytes], bytes] = bytes
) -> bytes:
    """Edit a Lua function library before the engine loads it, and return the new source.

    The edits make INFO calls report the node's values, and enforce the `no-cluster` flag. `guard` is a
    function that edits the source first; it adds the run-time checks around `redis.call`.
    """
    if _DISABLED.match(split(text)[1]):
        return text
    text = guard(as_written(text))
    registers = cluster_enabled and b"no-cluster" in text
    if not (registers or _CALLS_INFO.search(text)):
        return _nested(text)
    wrappers = _INFO.fill(PLACE="redis.pcall('info', 'server')") + (b" " + _REGISTERS if registers else b"")
    return _nested(_wrapped(text, wrappers, registers=registers))


def disabled_library(text: bytes, functions: Sequence[bytes]) -> bytes:
    """Return a library whose `functions` only return an error, and whose own code is kept but never runs."""
    head, code = split(as_written(text))
    return head + prelude(*(_DISABLING % name for name in functions), b"do return end") + code


def _nested(text: bytes) -> bytes:
    """Move the code of an edited script or library into a function, if it has many local variables."""
    head, code = split(text)
    if (preludes := _PRELUDES.match(code)) is None:
        return text
    rest = code[preludes.end() :]
    declarations = islice(_DECLARATION.finditer(rest), _LOCALS_MAX + 1)
    count = sum(1 + 3 * bool(found[1]) + found[2].count(b",") for found in declarations)  # `for` hides three
    begin = _NESTED_BEGIN % (
        b"..." if b"..." in rest.replace(HERE, b"") else b""
    )  # it takes a local variable
    return text if count <= _LOCALS_MAX else head + preludes[0] + begin + rest + _NESTED_END


def as_written(text: bytes) -> bytes:
    """Remove all wrappers that the node added to a Lua script or library, and return it as the client wrote
    it."""
    head, code = split(text)
    if code.startswith(_BEGIN) and code.endswith(_NESTED_END):
        code = re.sub(re.escape(_NESTED_BEGIN) % rb"\.*", b"", code.removesuffix(_NESTED_END), count=1)
    while code.startswith(_BEGIN) and _END in code:
        wrappers, _, code = code.partition(_END)
        if b"azimuth_all" in wrappers:
            break  # the code after this prelude is not edited
        code = _GUARDED.sub(rb"\1\2", code) if GUARD_NAMES.search(wrappers) else _WRAPPED.sub(rb"\1", code)
    return head + code


def prelude(*wrappers: bytes) -> bytes:
    return _BEGIN + b" ".join(b" ".join(wrappers).split()) + _END


def split(text: bytes) -> tuple[bytes, bytes]:
    """Split a script into its `#!` line, which may be empty, and its code."""
    at = text.find(b"\n") + 1 if text.startswith(b"#!") else 0
    return text[:at], text[at:]


def _wrapped(text: bytes, wrappers: bytes, *, registers: bool) -> bytes:
    head, code = split(text)

    def wrap(token: re.Match[bytes]) -> bytes:
        if token["name"] and token[0].endswith(b"call") and _CALLS_INFO.match(code, token.end() - 4):
            return b"azimuth_info(%b%b)" % (token[0], HERE)
        return b"azimuth_register(%b)" % token[0] if registers and token[0] in _REGISTER else token[0]

    wrapped = _TOKEN.sub(wrap, code)
    # If the script uses the wrappers' names, the edit could not be undone
    if wrapped == code or _WRAPPED.search(code):
        return text
    return head + prelude(wrappers) + wrapped


def for_redis(library: bytes) -> bytes | None:
    """Make a Lua library compatible with Redis by replacing `server.…` with `redis.…`. Only Valkey 8 and
    later know the alias `server`. Returns None if the replacement is unsafe, or if the library uses other
    Valkey-only names."""
    head, code = split(library)
    names = {b"".join(token[0].split()) for token in _TOKEN.finditer(code) if token["name"]}
    first = _SERVER.search(re.sub(COMMENT_OR_STRING, b" ", code, flags=re.DOTALL))
    if first is None or first["own"]:
        return library
    if names & {b"server", b"redis"} or any(b".VALKEY_" in name or b".SERVER_" in name for name in names):
        return None
    return head + _TOKEN.sub(lambda token: re.sub(rb"^server\b", b"redis", token[0]), code)
