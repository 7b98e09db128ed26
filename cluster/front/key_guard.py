"""A script is refused the keys of other shards, as in cluster mode. Our engine would just not find them.

Where the text does not show that a call takes its keys from KEYS, `redis.call` is wrapped (lua.py). A key
with the hash tag of KEYS[1] passes at once; of any other the wrapper computes the slot.

A script is given the shard's slots as a last argument, which it never sees. FCALL does not tell whether its
function is edited, so a library asks INFO for them.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.front import lua
from azimuth.cluster.front.commands import CommandSpec, CommandTable

TEXT_BYTES_MAX: Final = 256 << 10  # up to 0.1 s, in which the node sends no heartbeat
_NAMES_MAX: Final = 8  # each costs a pass over the text; further ones are guarded the slower way
_TEXT: Final = re.compile(lua.COMMENT_OR_STRING, re.DOTALL)
_NO_FIELD: Final = rb"(?<![\w:])(?<![^.]\.)"
_CALLED: Final = re.compile(rb"\s*[(\"]")
_COMMAND: Final = re.compile(rb"\s*\(\s*\"(\w+)\"\s*(?=[,)])")
_ELEMENT: Final = re.compile(rb",\s*(\w+)\s*\[[^\[\]]*\]\s*(?=[,)])")
_ASSIGNED: Final = re.compile(rb"(?:\s*,\s*[\w.\[\]]+){0,8}\s*=(?!=)")
_CALLBACK: Final = rb"(?:register_function\s*\(\s*\"[\w ]*\"\s*,|\bcallback\s*=)\s*"

_GUARD: Final = b"""
local azimuth_keys, azimuth_calls do
  local home, slots, passed
  local function tag_of(key) return key:match('^[^{]*{([^}]+)}') or key end
  local function slot_of(tag)
    local crc, xor, band, shift = 0, bit.bxor, bit.band, bit.rshift
    for at = 1, #tag do
      local x = xor(shift(crc, 8), tag:byte(at))
      x = xor(x, shift(x, 4))
      crc = band(xor(crc * 256, x * 4096, x * 32, x), 65535)
    end
    return crc % 16384
  end
  local function begin(keys) passed = keys[1] and tag_of(keys[1]) home = passed or false end
  $BEGIN
  local function judge(key)
    if type(key) == 'number' then key = ('%.17g'):format(key) elseif type(key) ~= 'string' then return end
    local tag = tag_of(key)
    if tag == home or tag == passed then return end
    local slot = slot_of(tag)
    for first, last in (slots or ask()):gmatch('(%d+)-(%d+)') do
      if slot >= first + 0 and slot <= last + 0 then passed = tag return end
    end
    if not home or slot ~= slot_of(home) then
      return 'ERR Attempted to access a non local key in a cluster node'
    end
  end
  $JUDGE_ALL
  function azimuth_keys(call, here, one_key)
    if home == nil or call ~= redis.call and call ~= redis.pcall then return call end
    return function(...)
      local _, key = ...
      local refusal
      if one_key then refusal = judge(key) else refusal = judge_all({...}) end
      if not refusal then return here(call, ...) end
      return call == redis.pcall and {err = refusal} or here(error, {err = refusal})
    end
  end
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
_BEGIN_SCRIPT: Final = b"begin(KEYS) slots = table.remove(ARGV)"
# Another server has all slots. A user who may not ask is kept to the slot of the keys, as Valkey has it.
_BEGIN_LIBRARY: Final = b"""
local function ask()
  local command = 'info'
  if redis.acl_check_cmd(command) then
    local text = redis.call(command, 'server')
    if type(text) == 'table' then text = text.verbatim_string.string end
    slots = text:match(';slots=([%d,-]*)', text:find(';slots=', 1, true))
  elseif home and $ONE_SLOT then
    slots = ''
  end
  slots = slots or '0-16383'
  return slots
end
function azimuth_calls(register)
  local function begun(callback)
    return function(keys, args) begin(keys) slots = nil return callback(keys, args) end
  end
  return function(...)
    local spec, callback, more = ...
    if callback and not more then return register(spec, begun(callback)) end
    if spec and spec.callback then spec.callback = begun(spec.callback) end
    return register(...)
  end
end
"""


def slots_text(slots: Iterable[SlotRange]) -> str:
    return ",".join(f"{first}-{last}" for first, last in slots)


def guarded(text: bytes, table: CommandTable, *, library: bool = False) -> bytes:
    """The text itself if all its keys are declared."""
    head, code = lua.split(text)
    if len(text) > TEXT_BYTES_MAX or lua.GUARD_NAMES.search(code):  # with our names it could not be undone
        return text
    bare = _TEXT.sub(_blank, code)
    declared = _key_parameters(bare) if library else {b"KEYS"} if _is_only_read(b"KEYS", bare) else set()
    api = b"|".join(
        [b"redis|server", *re.findall(rb"\blocal\s+(\w+)\s*=\s*(?:redis|server)\b(?![.\[])", bare)]
    )
    edits: dict[tuple[int, int], bytes] = {}
    shaped: set[str] = set()
    for start, end in _callers(bare, api):
        named = _COMMAND.match(bare, end)
        spec = named and table.specs.get(named[1].lower().decode())
        if named and (not spec or _takes_declared(spec, bare, named.end(), declared)):
            continue
        one_key = spec is not None and spec.key_at == 1
        if not one_key:
            shaped.update([spec.name] if spec else table.specs)
        edits[start, end] = b"azimuth_keys(%b" + lua.HERE + (b", 1)" if one_key else b")")
    if not edits:
        return text
    begin = _BEGIN_SCRIPT
    if library:
        begin = _BEGIN_LIBRARY.replace(b"$ONE_SLOT", b"false" if b"allow-cross-slot" in code else b"true")
        for found in re.finditer(_NO_FIELD + rb"(?:%b)\.register_function\b" % api, bare):
            edits[found.span()] = b"azimuth_calls(%b)"
    shapes = "".join(f" {name}={shape}" for name in sorted(shaped) if (shape := _shape(table.specs[name])))
    judge_all = _JUDGE_ALL.replace(b"$SHAPES", shapes.encode()) if shaped else b""
    pieces, at = [], 0
    for (start, end), wrapper in sorted(edits.items()):
        pieces += [code[at:start], wrapper % code[start:end]]
        at = end
    wrappers = _GUARD.replace(b"$BEGIN", begin).replace(b"$JUDGE_ALL", judge_all)
    return head + lua.prelude(wrappers) + b"".join(pieces) + code[at:]


def _blank(found: re.Match[bytes]) -> bytes:
    """A comment or string without its text, and as long as before. A string of one word keeps it."""
    text = found[0]
    if text.startswith(b"--"):
        return b" " * len(text)
    return b'"%b"' % (text[1:-1] if text[1:-1].replace(b"_", b"").isalnum() else b" " * (len(text) - 2))


def _uses(name: bytes, bare: bytes) -> Iterator[re.Match[bytes]]:
    """Of variables: not fields, nor strings."""
    found = re.finditer(_NO_FIELD + rb"(?:%b)(?!\w)" % name, bare)
    return (one for one in found if not bare.startswith(b'"%b"' % one[0], one.start() - 1))


def _callers(bare: bytes, api: bytes) -> Iterator[tuple[int, int]]:
    """Where `redis.call` or `redis.pcall` may stand. Of `local rcall = redis.call` these are the calls of
    `rcall`, unless it is used in another way, too."""
    call = rb"(?:%b)\s*(?:\.\s*p?call|\[[^\[\]]*\])" % api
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
        is_value = bare[max(use.start() - 80, 0) : use.start()].rstrip().endswith(b"=")
        if use.start() not in skipped and (is_value or not _ASSIGNED.match(bare, use.end())):
            yield use.span()


def _is_only_read(name: bytes, bare: bytes, definitions: int = 0) -> bool:
    """Does this table hold what the client has sent, wherever the name stands?"""
    reads = rb"(?:#|\b(?:unpack|i?pairs)\s*\()\s*%b\b|%b%b\s*\[[^\[\]]*\](?!%b)"
    harmless = re.findall(reads % (name, _NO_FIELD, name, _ASSIGNED.pattern), bare)
    return len(list(_uses(name, bare))) == len(harmless) + definitions


def _key_parameters(bare: bytes) -> set[bytes]:
    """The names that a library has for KEYS: first parameters of functions that only the engine calls."""
    names = Counter(re.findall(_CALLBACK + rb"function\s*\(\s*(\w+)", bare))
    registered, words = Counter(re.findall(_CALLBACK + rb"(\w+)", bare)), Counter(re.findall(rb'"?\w+', bare))
    for function, name in re.findall(rb"\bfunction\s+(\w+)\s*\(\s*(\w+)", bare):
        if words[function] == registered[function] + 1:
            names[name] += 1
    return {name for name, count in names.most_common(_NAMES_MAX) if _is_only_read(name, bare, count)}


def _takes_declared(spec: CommandSpec, bare: bytes, at: int, declared: set[bytes]) -> bool:
    """`at`: behind the command's name."""
    count = 0
    while (element := _ELEMENT.match(bare, at)) and element[1] in declared:
        count, at = count + 1, element.end()
    return bare[at] == ord(")") or not _shape(spec) or (spec.first_key > 0 and 0 < spec.last_key <= count)


def _shape(spec: CommandSpec) -> str:
    """Where its keys are: a kind, then first, last and step, for each group of them. Kinds are `r`ange,
    `n`umber of keys at `first`, and `s`treams. What GEORADIUS stores is left to cross_shard_writes.py."""
    if spec.subcommands:  # all that have a key have it in the same place
        return max(map(_shape, spec.subcommands.values()))
    if spec.first_key:
        return f"r{spec.first_key},{spec.last_key},{spec.key_step}"
    shape = ""
    for keys in spec.key_specs:
        if keys.keyword in (None, b"STREAMS"):
            kind = "s" if keys.keyword else "n" if keys.counted else "r"
            shape += f"{kind}{keys.begin},{keys.begin + keys.last_key},{keys.step}"
    return shape
