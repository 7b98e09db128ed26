"""Reads, keeps and encodes the rows of an FT.AGGREGATE.

As Python objects, short rows take more than ten times the size of their reply. So rows are decoded and
encoded one at a time, and are kept packed in between.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from io import BytesIO
from itertools import islice
from typing import Any

import msgpack

from azimuth.cluster.front.protocol.resp import CRLF
from azimuth.cluster.search.queries import replies


class Result:
    """The rows of an FT.AGGREGATE that have not been sent yet. All rows are added before any is taken."""

    def __init__(self) -> None:
        self.total = 0
        self.value_format = b"STRING"
        self.rows_left = 0
        self.memory_bytes = 0  # of all rows, including those that were taken
        self._packed = BytesIO()
        self._packer: Any = msgpack.Packer()
        self._position = 0  # of the next row to take

    def add(self, row: Any) -> None:
        """Append a row, which is a dict of its fields, or a flat list of their names and values."""
        self.memory_bytes += self._packed.write(self._packer.pack(row))
        self.rows_left += 1

    def take_page(self, protocol: int, rows_max: int = sys.maxsize, bytes_max: int = sys.maxsize) -> bytes:
        """Remove up to `rows_max` rows, and return them as a reply. The page ends early with the row that
        makes it larger than `bytes_max`."""
        self._packer = None  # a cursor must not keep its buffer
        self._packed.seek(self._position)
        rows = msgpack.Unpacker(self._packed, read_size=replies.PIECE_BYTES, strict_map_key=False)
        body, count = BytesIO(), 0
        while count < min(rows_max, self.rows_left) and body.tell() <= bytes_max:
            row = rows.unpack()
            if protocol == 2:
                body.write(replies.encode(row, 2))
            else:
                body.write(replies.encode_result({b"extra_attributes": replies.as_map(row), b"values": []}))
            count += 1
        self._position += rows.tell()
        self.rows_left -= count
        if protocol == 2:
            return b"*%d\r\n:%d\r\n%b" % (count + 1, self.total, body.getvalue())
        return replies.encode_results(self.total, count, body.getvalue(), self.value_format)


def read_rows(
    reply: bytes, protocol: int, typed: Sequence[bytes], row_bytes_max: int, add: Callable[[Any, Any], None]
) -> tuple[int, bytes]:
    """Call `add(fields, typed_values)` for each row of a shard's `reply`, and return the reply's total and
    format. `fields` is None for an expired document. `typed` names the fields whose typed values were asked
    for. Raises Err if a decoded row needs more memory than `row_bytes_max`."""
    if reply[:1] != (b"*" if protocol == 2 else b"%"):
        raise TypeError("not the reply of FT.AGGREGATE")
    start = reply.index(CRLF) + 2
    if protocol == 2:
        elements = replies.decode_each(reply, start, row_bytes_max)
        (total,) = islice(elements, 1)
        for *values, fields in zip(*[elements] * (len(typed) + 1), strict=True):
            add(fields, dict(zip(typed, values, strict=True)))
        return int(total), b"STRING"
    count_start = reply.index(b"results\r\n*") + len(b"results\r\n*")
    count_end = reply.index(CRLF, count_start)
    elements = replies.decode_each(reply, count_end + 2, row_bytes_max)
    for result in islice(elements, int(reply[count_start:count_end])):
        add(result.get(b"extra_attributes"), result.get(b"required_fields", {}))
    before: Iterator[Any] = replies.decode_each(reply[:count_start] + b"0\r\n", start, row_bytes_max)
    others = replies.as_map([*before, *elements])
    return others[b"total_results"], others[b"format"]
