"""Test the rewriting of an RDB file for a trial load."""

import random

import pytest

from azimuth.cluster.rdb import trial_file
from azimuth.cluster.rdb.encoding import RdbError, crc64, encode_length, encode_time
from azimuth.cluster.rdb.trial_file import Keys, TrialFile

HEAD = b"REDIS0011\xfa\x01a\x01b\xf5\x04code"
SELECT, RESIZE, END = b"\xfe\x00", b"\xfb\x04\x00", b"\xff" + bytes(8)
EXPIRED, LATER = b"\xfc" + encode_time(1), b"\xfc" + encode_time(1 << 50)
STRING = b"\x00\x01k\x01v"
HASH = b"\x04\x01h\x02\x01a\x011\x01b\x012"
MODULE = b"\x07\x01m" + encode_length(1 << 60) + b"\x05\x03abc\x00"
MODULE_DATA = b"\xf7" + encode_length(1 << 60) + b"\x02\x02\x00"


def rdb(body):
    data = HEAD + SELECT + RESIZE + body + b"\xff"
    return data + crc64(data).to_bytes(8, "little")


def rewritten(data, keys, chunk_sizes):
    output = bytearray()
    file = TrialFile(keys, output.extend)
    while data and not file.is_written:
        size = chunk_sizes()
        file.add(data[:size])
        data = data[size:]
    assert file.is_written
    return bytes(output)


@pytest.mark.parametrize("chunk_bytes_max", [1, 7, 1000])
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (Keys.NONE, b""),
        (Keys.OF_MODULES, SELECT + EXPIRED + MODULE + MODULE_DATA),
        (Keys.ALL, SELECT + EXPIRED + STRING + EXPIRED + HASH + EXPIRED + MODULE + MODULE_DATA),
    ],
)
def test_chosen_keys_are_copied_unchanged_and_have_expired(keys, expected, chunk_bytes_max):
    rng = random.Random(1)
    data = rdb(LATER + STRING + HASH + LATER + MODULE + MODULE_DATA)
    output = rewritten(data, keys, lambda: rng.randint(1, chunk_bytes_max))
    assert output.replace(LATER, b"") == HEAD + expected + END  # the last expiry time of a key counts
    assert EXPIRED + LATER not in output


def test_large_collection_is_split_between_its_elements(monkeypatch):
    monkeypatch.setattr(trial_file, "PIECE_BYTES", 1)
    pieces = EXPIRED + b"\x04\x01h\x01\x01a\x011" + EXPIRED + b"\x04\x01h\x01\x01b\x012"
    assert rewritten(rdb(HASH), Keys.ALL, lambda: 1) == HEAD + SELECT + pieces + END


def test_checksum_of_the_original_is_compared():
    with pytest.raises(RdbError, match="checksum"):
        rewritten(rdb(STRING).replace(b"\x01v", b"\x01w"), Keys.ALL, lambda: 1000)


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
def test_everything_from_an_unknown_type_on_is_left_to_the_engine(chunk_bytes):
    rest = LATER + b"\x4d\x01pnew" + STRING
    data, output = rdb(STRING + rest), bytearray()
    file = TrialFile(Keys.ALL, output.extend)
    for at in range(0, len(data), chunk_bytes):
        file.add(data[at : at + chunk_bytes])
    file.finish()
    assert output == HEAD + SELECT + EXPIRED + STRING + rest + END
