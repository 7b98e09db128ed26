"""Conversion between the simulated network's message objects and the gRPC frames of the native path."""

from collections.abc import Iterator

from azimuth.cluster.runtime.net.codec import decode_frame, encode_frame, encode_message
from azimuth.cluster.shard.messages import PeerMessage

HEAD_BYTES = 9  # HTTP/2 frame header; the first three bytes are the length
PREFIX_BYTES = 5  # gRPC message prefix


def frame(number: int, message: PeerMessage) -> bytes:
    body = encode_frame(0, number, [encode_message(message)])
    size = PREFIX_BYTES + len(body)
    return size.to_bytes(3, "big") + b"\0\0\0\0\0\1" + b"\0" + len(body).to_bytes(4, "big") + body


def messages(stream: bytes) -> Iterator[PeerMessage]:
    at = 0
    while at < len(stream):
        size = int.from_bytes(stream[at : at + 3], "big")
        at += HEAD_BYTES + size
        yield from decode_frame(stream[at - size + PREFIX_BYTES : at]).messages
