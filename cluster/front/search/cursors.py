"""The cursors of FT.AGGREGATE … WITHCURSOR.

The node computes the whole result at once and keeps it, so that its pages are not affected by later writes or
moving slots. A cursor belongs to one node and one user. It is lost with its node, and reading it is then an
error.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import OK, encode_array, encode_integer
from azimuth.cluster.front.search.aggregation import Result
from azimuth.cluster.front.search.options import Option, Syntax, split_options, whole_number

CURSORS_MAX: Final = 1_000
CURSOR_BYTES_MAX: Final = 128 << 20  # of the shards' replies behind all cursors of a node
IDLE_MS_MAX: Final = 300_000  # as in RediSearch
DEFAULT_PAGE_ROWS: Final = 1_000
_READ_OPTIONS: Final = {b"COUNT": Syntax(1), b"MAXIDLE": Syntax(1)}


@dataclass(slots=True)
class _Cursor:
    user: str
    prefixes: Sequence[bytes]  # of the index
    result: Result
    size: int
    page_rows: int
    idle_us: int
    position: int = 0
    expires_us: int = 0


class Cursors:
    def __init__(self, now_us: Callable[[], int]) -> None:
        self._now_us = now_us
        self._open: dict[int, _Cursor] = {}
        self._number = now_us()  # so that a restarted node does not use a number again

    def open(
        self,
        option: Option,
        result: Result,
        *,
        user: str,
        prefixes: Sequence[bytes],
        size: int,
        protocol: int,
    ) -> bytes:
        """Store `result` and return its first page. `option` is the query's WITHCURSOR, and `size` the bytes
        of the shards' replies. Raises Err if the node holds too many cursors."""
        given = {name: whole_number(word, name) for name, (word,) in option.clauses.items()}
        idle_ms = min(given.get(b"MAXIDLE") or IDLE_MS_MAX, IDLE_MS_MAX)
        cursor = _Cursor(
            user, prefixes, result, size, given.get(b"COUNT") or DEFAULT_PAGE_ROWS, idle_ms * 1000
        )
        if len(result.rows) > cursor.page_rows:
            self.remove_expired()
            held = sum(one.size for one in self._open.values())
            if len(self._open) >= CURSORS_MAX or held + size > CURSOR_BYTES_MAX:
                raise Err("This node holds too many cursors: read them to the end, or use FT.CURSOR DEL")
        self._number += 1
        self._open[self._number] = cursor
        return self._next_page(self._number, protocol)

    def answer(
        self, args: Sequence[bytes], user: str, protocol: int, authorize: Callable[[Sequence[bytes]], None]
    ) -> bytes:
        """Answer FT.CURSOR READ, DEL or GC. `authorize(prefixes)` must raise an error if the user may no
        longer read the documents. Raises Err if the arguments are invalid or the user has no such cursor."""
        if len(args) < 4 or (len(args) > 4 and args[1].upper() in (b"DEL", b"GC")):
            raise Err("wrong number of arguments for 'ft.cursor' command")
        action, number = args[1].upper(), whole_number(args[3], b"FT.CURSOR")
        expired = self.remove_expired()
        if action == b"GC":
            return encode_integer(expired)
        if action not in (b"READ", b"DEL"):
            raise Err("Unknown subcommand")
        cursor = self._open.get(number)
        if cursor is None or cursor.user != user:
            raise Err(
                "Cursor does not exist"
                if action == b"DEL"
                else f"Cursor not found, id: {number}. It has expired or is on another node: aggregate again"
            )
        if action == b"DEL":
            del self._open[number]
            return OK
        authorize(cursor.prefixes)
        for option in split_options(args[4:], _READ_OPTIONS):
            if option.name == b"COUNT":
                cursor.page_rows = whole_number(option.arguments[0], b"COUNT") or cursor.page_rows
        return self._next_page(number, protocol)

    def _next_page(self, number: int, protocol: int) -> bytes:
        cursor = self._open[number]
        rows = cursor.result.rows[cursor.position : cursor.position + cursor.page_rows]
        cursor.position += len(rows)
        cursor.expires_us = self._now_us() + cursor.idle_us
        if cursor.position == len(cursor.result.rows):
            del self._open[number]
            number = 0
        return encode_array([cursor.result._replace(rows=rows).encode(protocol), encode_integer(number)])

    def remove_expired(self) -> int:
        """Remove the cursors that have been idle for too long, and return their number."""
        expired = [number for number, cursor in self._open.items() if cursor.expires_us < self._now_us()]
        for number in expired:
            del self._open[number]
        return len(expired)
