"""Conversion between the simulated network's message objects and the gRPC frames of the native path."""

import struct

from azimuth.cluster.runtime.net.codec import decode_frame, encode_frame, encode_message
from azimuth.cluster.shard.messages import PeerMessage

HEAD_BYTES = 9  # HTTP/2 frame header; the first three bytes are the length
PREFIX_BYTES = 5  # gRPC message prefix
CALL = 1  # the HTTP/2 stream id
_DATA, _WINDOW_UPDATE = 0, 8
_HEAD = struct.Struct(">HBBBL")  # length in 24 bits as 16 and 8, type, flags, stream


def frame(number: int, message: PeerMessage) -> bytes:
    body = encode_frame(0, number, [encode_message(message)])
    size = PREFIX_BYTES + len(body)
    return _HEAD.pack(size >> 8, size & 0xFF, _DATA, 0, CALL) + b"\0" + len(body).to_bytes(4, "big") + body


def window_updates(size: int) -> bytes:
    """Return the frames that let the receiver send `size` more bytes."""
    return b"".join(_HEAD.pack(0, 4, _WINDOW_UPDATE, 0, call) + size.to_bytes(4, "big") for call in (0, CALL))


def parse(stream: bytes) -> tuple[list[PeerMessage], bytes]:
    """Return the messages of the complete frames in `stream`, and the incomplete frame at its end."""
    found: list[PeerMessage] = []
    at = 0
    while len(stream) - at >= HEAD_BYTES:
        high, low, kind, _, _ = _HEAD.unpack_from(stream, at)
        end = at + HEAD_BYTES + (high << 8 | low)
        if end > len(stream):
            break
        if kind == _DATA:
            found += decode_frame(stream[at + HEAD_BYTES + PREFIX_BYTES : end]).messages
        at = end
    return found, stream[at:]


def messages(stream: bytes) -> list[PeerMessage]:
    """Return the messages in `stream`, which must end with a complete frame."""
    found, rest = parse(stream)
    assert not rest, "the last frame is incomplete"
    return found
