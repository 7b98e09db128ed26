"""The native log path reads padded HTTP/2 DATA frames (RFC 9113, 6.1)."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.wal.format import decode_records
from tests.native.follower_core import SEED, append, entries, follower, framed

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")


def padded(frame: bytes, declared: int, actual: int) -> bytes:
    payload = bytes([declared]) + frame[9:] + bytes(actual)
    return len(payload).to_bytes(3, "big") + b"\0\x08" + frame[5:9] + payload


@pytest.mark.parametrize("padding", [0, 1, 255])
def test_padding_is_skipped(padding: int) -> None:
    core, new = follower(), entries(11, 2)
    stream = padded(framed(1, append(11, new[:1])), padding, padding) + framed(2, append(12, new[1:]))
    for byte in stream:
        core.receive_for_log(0, bytes([byte]), 1)
    position, batch, _, _ = core.turn_log(False, 2)
    batch += core.turn_log(True, 2).batch
    assert [record.payload for record in decode_records(SEED, batch, position)] == [it.payload for it in new]
    assert core.fetch_log(False, 3).stop_reason is None


@pytest.mark.parametrize("declared", [1, 255])
def test_frame_with_a_wrong_padding_length_is_returned_to_python(declared: int) -> None:
    core, stream = follower(), padded(framed(1, append(11, entries(11, 1))), declared, 0)
    core.receive_for_log(0, stream, 1)
    report = core.fetch_log(True, 2)
    assert report.stop_reason is not None
    assert report.peers[0].unread == stream
