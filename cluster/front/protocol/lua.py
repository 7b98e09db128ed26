"""Edits Lua source so that scripts and functions see the node's properties instead of the engine's.

Calls of INFO are wrapped, and so is `register_function` in a library that has the flag `no-cluster`. The
wrappers are defined at the start of the first line of code, so line numbers do not change. Code that is
near a limit of Lua is rearranged to make room for them. `as_written` undoes all edits.

A function library is data: it reaches other nodes through the log, and other servers through FUNCTION DUMP.
So an edited library contains nothing specific to a node. It reads the node's properties from the engine that
runs it, and on any other server the wrappers have no effect.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from typing import Final

from azimuth.cluster.front.protocol.lua_outline import DEPTH_MAX, UPVALUES_MAX, Outline
from azimuth.cluster.front.protocol.lua_scopes import Function, Scopes, Variable
from azimuth.cluster.lua_files import LuaTemplate, load_lua

TEXT_BYTES_MAX: Final = 256 << 10  # of analysed code; the node sends no heartbeat during the analysis
NO_CLUSTER: Final = "Can not run script on cluster, 'no-cluster' flag is set."
PLACE_SETTING: Final = "availability-zone"  # the only free-text setting that an engine shows in INFO
# Lua also ends a line at a carriage return, and a backslash in a string escapes both characters of CR LF.
# Unterminated text extends to the end of the code, which keeps a search linear.
COMMENT_OR_STRING: Final = (
    rb"--\[(=*)\[(?:.*?\]\1\]|.*)|--[^\r\n]*|\[(=*)\[(?:.*?\]\2\]|.*)"
    rb"|\"(?:[^\"\\\n]+|\\\r\n|\\.)*+(?:\"|.*)|'(?:[^'\\\n]+|\\\r\n|\\.)*+(?:'|.*)"
)
_TEXT: Final = re.compile(COMMENT_OR_STRING, re.DOTALL)
_MODULE_COMMAND: Final = re.compile(rb"(?i:json|bf|cf|cms)\.\w+")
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

# The wrappers must not count against Lua's limits for a function: 200 local variables, 250 registers, 60
# upvalues and 200 levels of nesting. Code beyond these sizes is rearranged (`within_limits`).
_LOCALS_MAX, _REGISTERS_MAX = 180, 230
_OUTLINE_COST, _PARSE_COST = 4, 64  # for `expect_work`: the bytes of ordinary work per byte of code
_OUTLINES_MAX: Final = 256
_outlines: Final[dict[bytes, Outline]] = {}  # by digest, for clients that send a long script with each EVAL
_WRAPPER_NAMES: Final = b"azimuth_keys azimuth_calls azimuth_info azimuth_register azimuth_here".split()
_REPLACED_NAMES: Final = b"redis server _G getfenv load loadstring".split()  # by replace_api.lua
_REARRANGED: Final = b"--[[azimuth rearranged]] "
_SHARED_HERE: Final = b", azimuth_here"
_BOXING: Final = re.compile(
    rb" (\w+_azimuth\d+_) = \{value = \1, [^}]*\}|\b\w+_azimuth\d+_\.get\(\)\.|_azimuth\d+_(?:\.value)?"
)
_HELPERS: Final = re.compile(rb"%blocal azimuth_here .*?%b" % (re.escape(_BEGIN), re.escape(_END)))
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
    if _CALLS_INFO.search(text):
        text = _wrapped(text, _INFO.fill(PLACE=f"[==[{place_text(place())}]==]"), registers=False)
    return text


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
        return text
    wrappers = _INFO.fill(PLACE="redis.pcall('info', 'server')") + (b" " + _REGISTERS if registers else b"")
    return _wrapped(text, wrappers, registers=registers)


def disabled_library(text: bytes, functions: Sequence[bytes]) -> bytes:
    """Return a library whose `functions` only return an error, and whose own code is kept but never runs."""
    head, code = split(as_written(text))
    return head + prelude(*(_DISABLING % name for name in functions), b"do return end") + code


def within_limits(text: bytes, expect_work: Callable[[int], object]) -> bytes:
    """Rearrange an edited script or library, if its wrappers could make it exceed a limit of Lua.
    `expect_work` announces a long analysis to the shard."""
    head, code = split(text)
    if (found := _PRELUDES.match(code)) is None or _DISABLED.match(code):
        return text
    preludes, rest = found[0], code[found.end() :]
    names = _WRAPPER_NAMES + (_REPLACED_NAMES if b"azimuth_all" in preludes else [])
    expect_work(_OUTLINE_COST * len(rest))
    if len(_outlines) >= _OUTLINES_MAX:
        _outlines.clear()
    if (outline := _outlines.get(digest := sha256(code).digest())) is None:
        outline = _outlines[digest] = Outline(_TEXT.sub(b" ", rest), names)
    is_deep = outline.depth_max > DEPTH_MAX
    before, scopes = rest, Scopes(b"", names)
    if (is_deep or outline.has_many_upvalues) and not (_BOXING.search(rest) or _SHARED_HERE in rest):
        expect_work(_PARSE_COST * len(rest))
        rest = rest.replace(HERE, _SHARED_HERE) if is_deep else rest
        scopes = Scopes(blanked(rest), names)
    if (rest := _with_boxes(rest, scopes)) != before:
        used = b", ".join(b"%b = %b" % (one.name, one.name) for one in scopes.predeclared if one.uses)
        helpers = b"local azimuth_here =", HERE[1:], b"local function azimuth_get() return {%b} end" % used
        preludes = _REARRANGED + preludes + prelude(*helpers)
    # A function around the code takes a level of nesting, so a rough count does not suffice for deep code.
    items_max = scopes.items_max if is_deep else outline.items_max
    if outline.locals_max > _LOCALS_MAX or outline.locals_max + items_max > _REGISTERS_MAX:
        rest = _NESTED_BEGIN % (b"..." * outline.uses_varargs) + rest + _NESTED_END  # `...` takes a variable
    return head + preludes + rest


def _with_boxes(code: bytes, scopes: Scopes) -> bytes:
    """Let each function that has no upvalue to spare reach the wrappers through one of its own.

    That variable becomes a *box*: a table with its `value`, and a function `get` that returns the wrappers.
    """
    getters: dict[Function | None, bytes] = {scopes.main: b"azimuth_get"}
    boxes, insertions = set[Variable](), set[tuple[int, int, bytes]]()
    for function in scopes.functions:
        getters[function], own = (
            getters[function.parent],
            [one for one in function.upvalues if one.declared_at],
        )
        if own and len(function.upvalues) > UPVALUES_MAX and function.upvalues.keys() & scopes.predeclared:
            boxes.add(own[0])
            getters[function] = b"%b_azimuth%d_.get" % (own[0].name, own[0].declared_at)
    for box in boxes:
        name = box.name + (suffix := b"_azimuth%d_" % box.declared_at)
        insertions |= {(at + len(box.name), 0, suffix + b".value") for at, _ in box.uses}
        insertions.add((box.declared_at, 0, suffix))
        insertions.add((box.ready_at, 1, b" %b = {value = %b, get = %b}" % (name, name, getters[box.owner])))
    for at, function in (use for wrapper in scopes.predeclared for use in wrapper.uses):
        if getters[function] != b"azimuth_get":
            insertions.add((at, 2, getters[function] + b"()."))
    pieces, start = [], 0
    for at, _, insertion in sorted(insertions):
        pieces += [code[start:at], insertion]
        start = at
    return b"".join(pieces) + code[start:]


def as_written(text: bytes) -> bytes:
    """Remove all wrappers that the node added to a Lua script or library, and return it as the client wrote
    it."""
    head, code = split(text)
    if code.startswith(_REARRANGED):
        code = _BOXING.sub(b"", code.removeprefix(_REARRANGED)).replace(_SHARED_HERE, HERE)
        code = _HELPERS.sub(b"", code, count=1)
    if code.startswith(_BEGIN) and code.endswith(_NESTED_END):
        code = re.sub(re.escape(_NESTED_BEGIN) % rb"\.*", b"", code.removesuffix(_NESTED_END), count=1)
    while code.startswith(_BEGIN) and _END in code:
        wrappers, _, code = code.partition(_END)
        if b"azimuth_all" in wrappers:
            break  # the code after this prelude is not edited
        code = _GUARDED.sub(rb"\1\2", code) if GUARD_NAMES.search(wrappers) else _WRAPPED.sub(rb"\1", code)
    return as_written(head + code) if code.startswith(_REARRANGED) else head + code


def blanked(code: bytes) -> bytes:
    """Replace the comments and strings in Lua code with as many spaces. A string keeps a pair of quotes. A
    one-word string also keeps its contents, because it may be a command name."""

    def blank(found: re.Match[bytes]) -> bytes:
        text = found[0]
        if text.startswith(b"--"):
            return b" " * len(text)
        is_name = text[1:-1].replace(b"_", b"").isalnum() or _MODULE_COMMAND.fullmatch(text[1:-1])
        return b'"%b"' % (text[1:-1] if is_name else b" " * (len(text) - 2))

    return _TEXT.sub(blank, code)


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
