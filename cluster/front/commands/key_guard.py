"""Edits Lua scripts so that their calls get the same checks as clients' commands.

Keys of other shards are rejected, since the local engine would silently miss them. Cursors are marked
(front/engine/cursors.py), writes that would differ on replicas are rewritten (determinism.py), and limits are
applied (script_limits.py).

`redis.call` is wrapped (front/protocol/lua.py) unless the source shows that a call needs none of this. If the
source hides its calls, or is too long to analyse, `redis` itself is replaced, along with everything that
gives access to it. That is slower, and errors lose their line number.

A script receives the shard's slots and the engine's mark as a hidden last argument. FCALL does not show
whether its function was edited, so a library reads them from INFO.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.front.commands import determinism, script_limits
from azimuth.cluster.front.engine import cursors
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable

TEXT_BYTES_MAX: Final = 256 << 10  # analysis takes up to 0.1 s, in which the node sends no heartbeat
_NAMES_MAX: Final = 8  # each costs a pass over the text; further ones are guarded the slower way
_TEXT: Final = re.compile(lua.COMMENT_OR_STRING, re.DOTALL)
_NO_FIELD: Final = rb"(?<![\w:])(?<![^.]\.)"
_CALLED: Final = re.compile(rb"\s*[(\"]")
_COMMAND: Final = re.compile(rb"\s*\(\s*\"([\w.]+)\"\s*(?=[,)])")
_MODULE_COMMAND: Final = re.compile(rb"(?i:json|bf|cf|cms)\.\w+")
_ELEMENT: Final = re.compile(rb",\s*(\w+)\s*\[[^\[\]]*\]\s*(?=[,)])")
_SINGLE_VALUES: Final = re.compile(rb"((?:,(?:[^(),{.]|\.(?!\.\.))*+)*+)\)")  # no call and no `...`
_ASSIGNED: Final = re.compile(rb"(?:\s*,\s*[\w.\[\]]+){0,8}\s*=(?!=)")
_CALLBACK: Final = rb"(?:register_function\s*\(\s*\"[\w ]*\"\s*,|\bcallback\s*=)\s*"
_API_GLOBALS: Final = b"_G|getfenv|load|loadstring"  # globals that give access to the real `redis`
_SET: Final = re.compile(rb"\s*=(?!=)")
# In `redis.call, x = …` it is unclear whether `redis.call` is assigned or is an element of a table.
_FIELD: Final = re.compile(rb"\s*\.\s*(?!p?call\s*(?=,)%b)\w" % _ASSIGNED.pattern)

_GUARD: Final = b"""
local azimuth_keys, azimuth_calls do
  local home, slots, mark, passed, found, ask
  local function tag_of(key) return key:match('^[^{]*{([^}]+)}') or key end
  local function begin(keys) passed = keys[1] and tag_of(keys[1]) home = passed or false end
  %b
  function azimuth_keys(call, here, one_key)
    if home == nil or call ~= redis.call and call ~= redis.pcall then return call end
    return function(...)
      local name, key = ...
      %b
      return here(call, ...)
    end
  end
end
"""
_CHECK_KEYS: Final = b"""
local refusal
if one_key then refusal = judge(key) else refusal = judge_all({...}) end
if refusal then return call == redis.pcall and {err = refusal} or here(error, {err = refusal}) end
"""
# Without permission for INFO, a library invents a mark, which is lost with its engine like the real one.
_CHECK_CURSOR: Final = b"""
local at = not one_key and cursor_at[tostring(name):lower()]
if at then
  if not mark then
    local _, run_id = ask()
    if run_id == false then
      local now = redis.acl_check_cmd('time') and redis.call('time') or {}
      run_id = redis.sha1hex(tostring(now) .. table.concat(now))
    end
    mark = run_id and mark_of(run_id)
  end
  return scan(mark, at, here, call, ...)
end
"""
# A key with the hash tag of KEYS[1] passes at once. If the slots are unknown, so does a key that exists.
_JUDGE: Final = b"""
local function slot_of(tag)
  local crc, xor, band, shift = 0, bit.bxor, bit.band, bit.rshift
  for at = 1, #tag do
    local x = xor(shift(crc, 8), tag:byte(at))
    x = xor(x, shift(x, 4))
    crc = band(xor(crc * 256, x * 4096, x * 32, x), 65535)
  end
  return crc % 16384
end
local function judge(key)
  if type(key) == 'number' then key = ('%.17g'):format(key) elseif type(key) ~= 'string' then return end
  local tag = tag_of(key)
  if tag == home or tag == passed then return end
  local slot = slot_of(tag)
  slots = slots or ask()
  for first, last in slots:gmatch('(%d+)-(%d+)') do
    if slot >= first + 0 and slot <= last + 0 then passed = tag return end
  end
  if home and slot == slot_of(home) then return end
  local refusal = 'ERR Attempted to access a non local key in a cluster node'
  if slots ~= '?' then return refusal end
  if found[slot] then return end
  if not redis.acl_check_cmd('exists', key) or redis.call('exists', key) == 0 then
    return refusal .. ', or one that may be: pass a key of its slot to FCALL, or use Valkey and a user
      with +info'
  end
  found[slot] = true
end
"""
# `shapes`: see `_shape`.
_JUDGE_ALL: Final = b"""
local function judge_all(words)
  local shapes, name = '$SHAPES', tostring(words[1]):lower()
  local at = shapes:find(' ' .. name .. '=', 1, true)
  if not at then return end
  for kind, first, last, step in shapes:match('=(%S*)', at):gmatch('(%a)(%d+),(-?%d+),(%d+)') do
    first, last = first + 1, last + 1
    if kind == 'n' then
      first, last = first + 1, first + (tonumber(words[first]) or 0) * step
    elseif kind == 's' then
      while words[first] and tostring(words[first]):lower() ~= 'streams' do first = first + 1 end
      first, last = first + 1, (first + #words) / 2
    elseif last <= 0 then
      last = #words + last
    end
    for at = first, math.min(last, #words), step do
      local refusal = judge(words[at])
      if refusal then return refusal end
    end
  end
  at = 3
  while (name == 'sort' or name == 'sort_ro') and at < #words do
    local option, word = tostring(words[at]):upper(), tostring(words[at + 1])
    local is_pattern = option == 'BY' or option == 'GET'
    if option == 'STORE' and judge(word) then return judge(word) end
    if is_pattern and word:find('*', 1, true) then
      local tag = word:match('^[^{*]*{([^}*]+)}')
      if not tag or slot_of(tag) ~= slot_of(tag_of(tostring(words[2]))) then
        return 'ERR ' .. option .. ' option of SORT denied in Cluster mode when keys formed by the pattern
          may be in different slots.'
      end
    end
    at = at + ((is_pattern or option == 'STORE') and 2 or 1)
  end
end
"""
_BEGIN_SCRIPT: Final = b"begin(KEYS) mark, slots = table.remove(ARGV):match(' (%d+) (%S*)$')"
# `ask` returns the slots and the `run_id`. Azimuth's engines have no TCP port, and Redis has no INFO field
# that can carry the slots.
_BEGIN_LIBRARY: Final = b"""
function ask()
  local command = 'info'
  if not redis.acl_check_cmd(command) then return '?', false end
  local text = redis.call(command, 'server')
  if type(text) == 'table' then text = text.verbatim_string.string end
  local at = text:find(';slots=', 1, true)
  local told = at and text:match('=([%d,-]*)', at)
    or text:find('tcp_port:0', 1, true) and not text:find('valkey_version:', 1, true) and '?'
  return told or '0-16383', told and text:match(':(%x+)', text:find('run_id:', 1, true)) or nil
end
function azimuth_calls(register, on_call)
  local function begun(callback)
    return function(keys, args)
      begin(keys)
      slots, found = nil, {}
      if on_call then on_call() end
      return callback(keys, args)
    end
  end
  return function(...)
    local spec, callback, more = ...
    if callback and not more then return register(spec, begun(callback)) end
    if spec and spec.callback then spec.callback = begun(spec.callback) end
    return register(...)
  end
end
"""
# Local variables shadow the globals, also for code that is compiled later. While a library loads, the engine
# gives it a different `redis`, and no other global.
_REPLACE: Final = b"""
local function azimuth_all() return _G end
local redis, server, _G, getfenv, load, loadstring = redis do
  local first, loading = redis
  local function replace()
    if _G then return end
    local real = azimuth_all()
    local function copy(from)
      local to = {}
      for name, value in pairs(from) do to[name] = value end
      return setmetatable(to, {__index = from, __newindex = from})
    end
    local function here(f, ...) return f(...) end
    if loading then setmetatable(loading, {__index = first, __newindex = first}) end
    redis, _G = copy(real.redis), copy(real)
    server, redis.call, redis.pcall = redis, azimuth_keys(redis.call, here), azimuth_keys(redis.pcall, here)
    function getfenv(of)
      local found = real.getfenv(type(of) == 'number' and of > 0 and of + 1 or of or 2)
      return rawget(found, 'redis') == real.redis and _G or getmetatable(found)
        and getmetatable(found).__index == real and _G or found
    end
    function loadstring(text, name)
      local chunk, why = real.loadstring(text, name)
      if not chunk then return chunk, why end
      local head = 'local redis, server, _G, getfenv, load, loadstring = ... return function(...) '
      chunk = real.loadstring(head .. text .. '\\nend', name or text)
      return chunk(redis, server, _G, getfenv, load, loadstring)
    end
    function load(read, name)
      local pieces = {}
      for piece in read do
        if piece == '' then break end
        pieces[#pieces + 1] = piece
      end
      return loadstring(table.concat(pieces), name or '=(load)')
    end
    _G.redis, _G._G, _G.load, _G.loadstring = redis, _G, load, loadstring
    for name, ours in pairs{server = server, getfenv = getfenv} do
      if rawget(_G, name) then _G[name] = ours end
    end
  end
  %b
end
"""
_WHILE_LOADING: Final = b"""
loading = {register_function = azimuth_calls(redis.register_function, replace)}
local names = 'log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM'
if %b then names = names .. ' SERVER_NAME VALKEY_VERSION VALKEY_VERSION_NUM' end
for name in names:gmatch('%%S+') do loading[name] = redis[name] end
redis, server = loading, loading
"""


def slots_text(slots: Iterable[SlotRange]) -> str:
    return ",".join(f"{first}-{last}" for first, last in slots)


def guarded(text: bytes, table: CommandTable, *, library: bool = False, keys: bool = True) -> bytes:
    """Wrap the `redis.call` calls of a Lua script or library in run-time checks, and return the new source.

    The wrappers make writes deterministic, and restart a SCAN whose cursor dates from before a failover. If
    `keys` is True, they also reject keys of other shards. A call that needs no check stays unwrapped.
    """
    head, code = lua.split(text)
    if text.startswith(b"#!") and not head:
        return text  # the engine reports the error
    # If the script uses the guard's names, edits could not be undone
    if len(text) > TEXT_BYTES_MAX or lua.GUARD_NAMES.search(code):
        return head + _replacing(code, table, library=library, keys=keys)
    bare = _TEXT.sub(_blank, code)
    aliases = list(re.finditer(rb"\blocal\s+(\w+)\s*=\s*(redis|server)(?=\s*;|\s+\w)", bare))
    api = b"|".join([b"redis|server", *(found[1] for found in aliases)])
    if _hides_calls(bare, api, {found.start(2) for found in aliases}):
        return head + _replacing(code, table, library=library, keys=keys)
    declared = _key_parameters(bare) if library else {b"KEYS"} if _is_only_read(b"KEYS", bare) else set()
    edits: dict[tuple[int, int], bytes] = {}
    shaped: set[str] = set()
    rewritten: set[str] = set()
    for start, end in _callers(bare, api):
        named = _COMMAND.match(bare, end)
        spec = named and table.specs.get(named[1].lower().decode())
        if named and not spec and b"." in named[1]:
            named = None  # its module may be loaded later
        scans = spec is not None and spec.name in cursors.CURSOR_AT
        rewrites = bool(named and spec and _needs_check(spec, table, bare, named.end()))
        if (
            named
            and not (scans or rewrites)
            and not (keys and spec and not _takes_declared(spec, bare, named.end(), declared))
        ):
            continue
        one_key = spec is not None and spec.key_at == 1 and not scans
        if not one_key:
            shaped.update([spec.name] if spec else table.specs)
        if rewrites or not spec:
            rewritten.update([spec.name] if spec else table.specs)
        edits[start, end] = b"azimuth_keys(%b" + lua.HERE + (b", 1)" if one_key else b")")
    if not edits:
        return text
    if library:
        for found in re.finditer(_NO_FIELD + rb"(?:%b)\s*\.\s*register_function\b" % api, bare):
            edits[found.span()] = b"azimuth_calls(%b)"
    pieces, at = [], 0
    for (start, end), wrapper in sorted(edits.items()):
        pieces += [code[at:start], wrapper % code[start:end]]
        at = end
    return (
        head
        + lua.prelude(_wrappers(shaped, rewritten, table, library=library, keys=keys))
        + b"".join(pieces)
        + code[at:]
    )


def _needs_check(spec: CommandSpec, table: CommandTable, bare: bytes, at: int) -> bool:
    """Return whether a `redis.call` in a script may exceed a limit, or have a different result on a replica.
    `bare` is the Lua source with comments and most strings blanked out, and `at` is the position after the
    command's name."""
    if script_limits.is_limited(spec.name, table):
        return True
    arity = determinism.safe_arity(spec.name, table)
    if arity is None:
        return False
    arguments = _SINGLE_VALUES.match(bare, at)
    return arguments is None or 1 + arguments[1].count(b",") != arity


def _wrappers(
    commands: set[str], rewritten: set[str], table: CommandTable, *, library: bool, keys: bool
) -> bytes:
    """Generate the Lua helper functions that wrap and check a script's `redis.call` calls.

    The helpers are defined again on every run of the script, so only the necessary ones are generated:

    * `commands` names the commands that need a check of their key positions or SCAN cursor. Single-key
      commands without a cursor need not be listed.
    * `rewritten` names the commands that may have to be made deterministic, or checked against a limit.
    * `keys` enables the check that rejects keys of other shards.
    """
    parts, checks = _BEGIN_LIBRARY if library else _BEGIN_SCRIPT, b""
    if keys:
        shapes = "".join(
            f" {name}={shape}" for name in sorted(commands) if (shape := _shape(table.specs[name]))
        )
        parts += _JUDGE + (_JUDGE_ALL.replace(b"$SHAPES", shapes.encode()) if commands else b"")
        checks += _CHECK_KEYS
    if commands & cursors.CURSOR_AT.keys():
        parts += cursors.IN_LUA
        checks += _CHECK_CURSOR
    if limits := script_limits.for_scripts(rewritten, table):
        parts += limits
        checks += script_limits.CHECK_IN_SCRIPT
    if rewrites := determinism.for_scripts(rewritten, table):
        parts += rewrites
        checks += determinism.CHECK_IN_SCRIPT
    return _GUARD % (parts, checks)


def _replacing(code: bytes, table: CommandTable, *, library: bool, keys: bool) -> bytes:
    for_valkey = b"true" if b".VALKEY_VERSION" in code or b".SERVER_NAME" in code else b"false"
    replace = _REPLACE % (_WHILE_LOADING % for_valkey if library else b"replace()")
    names = set(table.specs)
    return lua.prelude(_wrappers(names, names, table, library=library, keys=keys) + replace) + code


def _hides_calls(bare: bytes, api: bytes, aliased: set[int]) -> bool:
    """Return whether a Lua script may call Redis commands in ways that static analysis cannot see.

    Examples are passing the `redis` table around as a value, or reaching it through `_G`. Assignments to
    globals are ignored, because the engine rejects them.
    """
    for use in _uses(api + b"|" + _API_GLOBALS, bare):
        before = bare[max(use.start() - 80, 0) : use.start()].rstrip()
        is_set = _SET.match(bare, use.end()) or (use[0] == b"_G" and before.endswith(b"metatable("))
        is_visible = use.start() in aliased or (use[0] != b"_G" and _FIELD.match(bare, use.end()))
        if not (is_set or is_visible):
            return True
    return False


def _blank(found: re.Match[bytes]) -> bytes:
    """Return spaces of the same length in place of a matched Lua comment or string. A string keeps its
    quotes. A one-word string also keeps its contents, because it may be a command name."""
    text = found[0]
    if text.startswith(b"--"):
        return b" " * len(text)
    is_name = text[1:-1].replace(b"_", b"").isalnum() or _MODULE_COMMAND.fullmatch(text[1:-1])
    return b'"%b"' % (text[1:-1] if is_name else b" " * (len(text) - 2))


def _uses(name: bytes, bare: bytes) -> Iterator[re.Match[bytes]]:
    """Find all uses of a variable in the Lua source `bare`. `name` is a regular expression for the variable's
    name. Table fields and strings with that name are skipped."""
    found = re.finditer(_NO_FIELD + rb"(?:%b)(?!\w)" % name, bare)
    return (one for one in found if not bare.startswith(b'"%b"' % one[0], one.start() - 1))


def _callers(bare: bytes, api: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and end position of each possible `redis.call` or `redis.pcall` in the Lua source
    `bare`.

    `api` is a regular expression for the names of the `redis` table. Aliases such as `local rcall =
    redis.call` are followed: if `rcall` is only ever called, each `rcall(…)` is yielded, and its definition
    is skipped.
    """
    call = rb"(?:%b)\s*\.\s*p?call" % api
    skipped = {found.end() for found in re.finditer(rb"\bfunction\s+", bare)}
    names = [call]
    definitions = defaultdict[bytes, set[int]](set)
    for found in re.finditer(rb"\blocal\s+(\w+)\s*=\s*(%b)(?=\s*;|\s+\w)" % call, bare):
        definitions[found[1]] |= {found.start(1), found.start(2)}
    for alias, places in islice(definitions.items(), _NAMES_MAX):
        if all(use.start() in places or _CALLED.match(bare, use.end()) for use in _uses(alias, bare)):
            names.append(alias)
            skipped |= places
    for use in _uses(b"|".join(names), bare):
        if use.start() not in skipped and not _SET.match(bare, use.end()):
            yield use.span()


def _is_only_read(name: bytes, bare: bytes, definitions: int = 0) -> bool:
    """Return whether the Lua source `bare` only reads the table `name` (such as KEYS), and so cannot modify
    it. `definitions` is the number of times that `name` is declared in the source; those occurrences are
    ignored."""
    reads = rb"(?:#|\b(?:unpack|i?pairs)\s*\()\s*%b\b|%b%b\s*\[[^\[\]]*\](?!%b)"
    harmless = re.findall(reads % (name, _NO_FIELD, name, _ASSIGNED.pattern), bare)
    return len(list(_uses(name, bare))) == len(harmless) + definitions


def _key_parameters(bare: bytes) -> set[bytes]:
    """Return the names under which a Lua library's registered functions receive the keys of FCALL.

    Each name is a function's first parameter, usually `keys`. A name is left out if it might hold other
    values: if the library modifies the parameter, or may call the function directly.
    """
    names = Counter(re.findall(_CALLBACK + rb"function\s*\(\s*(\w+)", bare))
    registered, words = Counter(re.findall(_CALLBACK + rb"(\w+)", bare)), Counter(re.findall(rb'"?\w+', bare))
    for function, name in re.findall(rb"\bfunction\s+(\w+)\s*\(\s*(\w+)", bare):
        if words[function] == registered[function] + 1:
            names[name] += 1
    return {name for name, count in names.most_common(_NAMES_MAX) if _is_only_read(name, bare, count)}


def _takes_declared(spec: CommandSpec, bare: bytes, at: int, declared: set[bytes]) -> bool:
    """Return whether a `redis.call` in a Lua script takes all its keys from the KEYS table.

    The node has already checked those keys, so such a call needs no run-time check for keys of other shards.
    `declared` holds the script's names for the KEYS table. `at` is the position after the command's name in
    the Lua source `bare`.
    """
    count = 0
    while (element := _ELEMENT.match(bare, at)) and element[1] in declared:
        count, at = count + 1, element.end()
    return bare[at] == ord(")") or not _shape(spec) or (spec.first_key > 0 and 0 < spec.last_key <= count)


def _shape(spec: CommandSpec) -> str:
    """Encode a command's key positions as a compact string, for the Lua code that checks a script's keys.

    Each group of keys becomes `<kind><first>,<last>,<step>`. The kinds are:

    * `r`: a range of arguments.
    * `n`: the argument at `first` is the number of keys.
    * `s`: the keys follow STREAMS.

    The STORE key of GEORADIUS is omitted, because shard/cross_shard_writes.py checks it.
    """
    if spec.subcommands:  # all subcommands that take a key have it at the same position
        return max(map(_shape, spec.subcommands.values()))
    if spec.first_key:
        return f"r{spec.first_key},{spec.last_key},{spec.key_step}"
    shape = ""
    for keys in spec.key_specs:
        if keys.keyword in (None, b"STREAMS"):
            kind = "s" if keys.keyword else "n" if keys.counted else "r"
            shape += f"{kind}{keys.begin},{keys.begin + keys.last_key},{keys.step}"
    return shape
