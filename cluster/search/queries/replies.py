"""Decodes the search module's replies, and encodes merged ones in RESP2 or RESP3."""

from collections.abc import Iterator
from itertools import chain
from typing import Any, Final

import hiredis

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import (
    CRLF,
    encode_array,
    encode_bulk,
    encode_integer,
    encode_map,
    encode_null,
    reply_end,
)

_pack: Any = vars(hiredis)["pack_command"]  # encodes a tuple of strings in C; it has no type annotation

PIECE_BYTES: Final = 16 << 10  # how much of a long sequence is decoded at a time
LINE_OVERHEAD_BYTES: Final = 36  # of Python objects, for each line of a reply; a string has two lines

# Raised by code that reads a decoded reply, if another version of the module gives that reply another shape.
UNEXPECTED_SHAPE: Final = (AttributeError, LookupError, TypeError, ValueError)


def unexpected_reply(error: Exception) -> Err:
    return Err(f"The search module's reply is not one that Azimuth can read ({type(error).__name__})")


def decode(reply: bytes) -> Any:
    """Decode one complete reply. A RESP3 map becomes a dict, and all strings become bytes."""
    reader = hiredis.Reader()
    reader.feed(reply)
    return reader.gets()


def decoded_bytes(data: bytes) -> int:
    """Estimate the memory of `data` as Python objects, including the decoder's copy."""
    return 2 * len(data) + LINE_OVERHEAD_BYTES * data.count(CRLF)


def decode_each(data: bytes, start: int, bytes_max: int) -> Iterator[Any]:
    """Decode the values that follow each other from `start` on, a few at a time. Raises Err if one of them
    needs more memory than `bytes_max`."""
    reader, incomplete_bytes = hiredis.Reader(), 0
    for at in range(start, len(data), PIECE_BYTES):
        if incomplete_bytes > bytes_max:
            raise Err(
                f"One row needs more than {bytes_max >> 20} MB of memory: ask for fewer fields or shorter "
                "lists, or raise client_memory_bytes_max"
            )
        reader.feed(piece := data[at : at + PIECE_BYTES])
        incomplete_bytes += decoded_bytes(piece)
        while (value := reader.gets()) is not False:
            incomplete_bytes = 0
            yield value


def as_map(fields: Any) -> dict[bytes, Any]:
    """Return a decoded RESP3 map, or a flat RESP2 list of names and values, as a dict."""
    return fields if isinstance(fields, dict) else dict(zip(fields[::2], fields[1::2], strict=False))


def encode(value: Any, protocol: int) -> bytes:
    """Encode a decoded value again. In RESP2 a dict becomes a flat array, and a float a string."""
    if isinstance(value, bytes):
        return encode_bulk(value)
    if isinstance(value, dict):
        flat = encode(list(chain.from_iterable(value.items())), protocol)
        return flat if protocol == 2 else b"%%%d%b" % (len(value), flat[flat.index(b"\r\n") :])
    if isinstance(value, list):
        if set(map(type, value)) == {bytes}:
            return bytes(_pack(tuple(value)))
        return encode_array([encode(item, protocol) for item in value])
    if isinstance(value, float):
        text = repr(value).removesuffix(".0").encode()
        return b",%b\r\n" % text if protocol == 3 else encode_bulk(text)
    return encode_null(protocol) if value is None else encode_integer(value)


def encode_result(result: dict[bytes, Any]) -> bytes:
    """Encode one document or row of a RESP3 reply."""
    return encode_map([(b"+%b\r\n" % name, encode(value, 3)) for name, value in result.items()], 3)


def encode_results(total: int, count: int, results: bytes, value_format: bytes) -> bytes:
    """Build the RESP3 reply of FT.SEARCH or FT.AGGREGATE from `count` encoded documents or rows."""
    return (
        b"%%5\r\n+attributes\r\n*0\r\n+total_results\r\n:%d\r\n+format\r\n+%b\r\n"
        b"+results\r\n*%d\r\n%b+warning\r\n*0\r\n"
    ) % (total, value_format, count, results)


def split(reply: bytes) -> tuple[bytes, list[bytes]]:
    """Split an encoded array, set or map into its header and its encoded elements."""
    at = reply.index(b"\r\n") + 2
    header, elements = reply[:at], []
    while at < len(reply):
        end = reply_end(reply, at)
        elements.append(reply[at:end])
        at = end
    return header, elements
