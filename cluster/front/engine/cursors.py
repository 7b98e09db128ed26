"""Cursors of SCAN, HSCAN, SSCAN and ZSCAN, over a failover.

A cursor is a place in a hash table, and every engine process hashes in its own way. Given to another one it
skips elements without an error. So clients and scripts get it with a mark of the engine that it belongs to; a
scan with a cursor of another engine begins at 0 again. That may name an element twice, as SCAN always may.

A marked cursor has 14 digits, which survive as a number in JavaScript, and in Lua's `tostring` and `cjson`:
one for the length of the place, as many of the mark as there is room for, and the place.
"""

from typing import Final

from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command, strict_integer

CURSOR_AT: Final = {"scan": 1, "hscan": 2, "sscan": 2, "zscan": 2}
# The same for scripts (front/commands/key_guard.py). `mark` is nil on another server.
IN_LUA: Final = b"""
local cursor_at = {scan = 2, hscan = 3, sscan = 3, zscan = 3}
local function mark_of(run_id) return tostring(tonumber(run_id:sub(1, 10), 16) + 1e12) end
local function scan(mark, at, here, call, ...)
  if not mark then return here(call, ...) end
  local function marked(place)
    if #place == 1 then place = '0' .. place end
    return (#place - 1) .. mark:sub(#place + 1) .. place
  end
  local words = {...}
  local cursor = tostring(words[at])
  if cursor:find('^[1-9]%d*$') then
    local place = cursor:sub(-1 - cursor:sub(1, 1))
    words[at] = marked(place) == cursor and tostring(place + 0) or '0'
  end
  local reply = here(call, unpack(words, 1, select('#', ...)))
  if reply[1] and reply[1] ~= '0' then reply[1] = marked(reply[1]) end
  return reply
end
"""


def mark_of(run_id: str) -> int:
    """Of an engine process: 13 digits. The mark 0 marks nothing."""
    return int(run_id[:10], 16) + 10**12


def for_engine(args: list[bytes], cursor_at: int, mark: int) -> bytes:
    """The command as this engine shall hear it. What is no cursor at all is its business."""
    cursor = args[cursor_at]
    if not mark or (strict_integer(cursor) or 0) <= 0:
        return encode_command(args)
    place = int(cursor[-1 - int(cursor[:1]) :])
    place = place if _marked(place, mark) == cursor else 0
    return encode_command([*args[:cursor_at], b"%d" % place, *args[cursor_at + 1 :]])


def for_client(reply: bytes, mark: int) -> bytes:
    """`*2`, the next cursor, the elements; or an error."""
    head, _, rest = reply.partition(b"\r\n")
    if head != b"*2" or not mark:
        return reply
    size, _, rest = rest.partition(b"\r\n")
    place, rest = int(rest[: int(size[1:])]), rest[int(size[1:]) + 2 :]
    return b"*2\r\n" + encode_bulk(_marked(place, mark)) + rest if place else reply


def _marked(place: int, mark: int) -> bytes:
    """A place has ten digits at most: a larger table would hold more than eight billion elements."""
    digits = b"%02d" % place
    return b"%d%b%b" % (len(digits) - 1, (b"%d" % mark)[len(digits) :], digits)
