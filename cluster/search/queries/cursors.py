"""The cursors of FT.AGGREGATE … WITHCURSOR.

The node computes the whole result at once and keeps it, so that its pages are not affected by later writes or
moving slots. A cursor belongs to one node and one user. It is lost with its node, and reading it is then an
error.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import OK, encode_integer
from azimuth.cluster.search.queries.options import Option, Syntax, split_options, whole_number
from azimuth.cluster.search.queries.results import Result

CURSORS_MAX: Final = 1_000
CURSOR_BYTES_MAX: Final = 128 << 20  # of the packed rows of all cursors of a node
IDLE_MS_MAX: Final = 300_000  # as in RediSearch
DEFAULT_PAGE_ROWS: Final = 1_000
_READ_OPTIONS: Final = {b"COUNT": Syntax(1), b"MAXIDLE": Syntax(1)}


@dataclass(slots=True)
class _Cursor:
    user: str
    prefixes: Sequence[bytes]  # of the index
    result: Result
    page_rows: int
    idle_us: int
    expires_us: int = 0


class Cursors:
    def __init__(self, now_us: Callable[[], int], share_bytes: Callable[[], int]) -> None:
        """Start without cursors. `share_bytes` returns how much of the clients' memory budget they may take,
        which also limits a page."""
        self.held_bytes = 0
        self._share_bytes = share_bytes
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
        protocol: int,
    ) -> bytes:
        """Store `result` and return its first page. `option` is the query's WITHCURSOR. Raises Err if
        the node has no room for another cursor."""
        given = {name: whole_number(word, name) for name, (word,) in option.clauses.items()}
        idle_ms = min(given.get(b"MAXIDLE") or IDLE_MS_MAX, IDLE_MS_MAX)
        cursor = _Cursor(user, prefixes, result, given.get(b"COUNT") or DEFAULT_PAGE_ROWS, idle_ms * 1000)
        page = result.take_page(protocol, cursor.page_rows, self._share_bytes())
        if not result.rows_left:
            return b"*2\r\n%b:0\r\n" % page
        self._check_room(result.memory_bytes)
        self._number += 1
        self._open[self._number] = cursor
        self.held_bytes += result.memory_bytes
        return self._reply_with(page, self._number)

    def _check_room(self, size: int) -> None:
        """Raise Err if the node cannot keep another cursor of `size` bytes."""
        self.remove_expired()
        way_out, bytes_max = "read them to the end, or use FT.CURSOR DEL", self._share_bytes()
        if bytes_max < CURSOR_BYTES_MAX and len(self._open) < CURSORS_MAX:
            way_out += f", or raise client_memory_bytes_max, which leaves them {bytes_max >> 20} MB"
        if len(self._open) >= CURSORS_MAX or self.held_bytes + size > min(bytes_max, CURSOR_BYTES_MAX):
            raise Err(f"This node holds too many cursors: {way_out}")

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
            self._remove(number)
            return OK
        authorize(cursor.prefixes)
        for option in split_options(args[4:], _READ_OPTIONS):
            if option.name == b"COUNT":
                cursor.page_rows = whole_number(option.arguments[0], b"COUNT") or cursor.page_rows
        return self._reply_with(
            cursor.result.take_page(protocol, cursor.page_rows, self._share_bytes()), number
        )

    def _reply_with(self, page: bytes, number: int) -> bytes:
        """Return the reply with a `page` of the cursor `number`, which is removed after its last page."""
        cursor = self._open[number]
        cursor.expires_us = self._now_us() + cursor.idle_us
        if not cursor.result.rows_left:
            self._remove(number)
            number = 0
        return b"*2\r\n%b:%d\r\n" % (page, number)

    def _remove(self, number: int) -> None:
        self.held_bytes -= self._open.pop(number).result.memory_bytes

    def remove_expired(self) -> int:
        """Remove the cursors that have been idle for too long, and return their number."""
        expired = [number for number, cursor in self._open.items() if cursor.expires_us < self._now_us()]
        for number in expired:
            self._remove(number)
        return len(expired)
