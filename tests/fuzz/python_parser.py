"""The atheris target for `CommandParser`. Its arguments are libFuzzer's."""

import itertools
import sys

import atheris

from azimuth.cluster.front.protocol import resp
from tests.fuzz import SPLIT_BYTES
from tests.support.command_streams import TINY, parse_reads


def split(stream: bytes, sizes: bytes) -> list[bytes]:
    ends = itertools.accumulate(size + 1 for size in itertools.cycle(sizes))
    cuts = itertools.takewhile(lambda end: end < len(stream), ends)
    return [stream[low:high] for low, high in itertools.pairwise([0, *cuts, len(stream)])]


def check(data: bytes) -> None:
    """Check that splitting changes nothing, and that the stream is never executed when sent as a value."""
    sizes, stream = data[:SPLIT_BYTES], data[SPLIT_BYTES:]
    assert parse_reads(split(stream, sizes), TINY) == parse_reads([stream], TINY)

    args = [b"SET", b"k", stream[: TINY.bulk_bytes_max]]
    raw = resp.encode_command(args)
    refusal = f"command exceeds {TINY.command_bytes_max} bytes; it was not executed"
    expected = [refusal if len(raw) > TINY.command_bytes_max else args, [b"PING"]]
    assert parse_reads(split(raw + b"PING\r\n", sizes), TINY) == (expected, True)


if __name__ == "__main__":
    # The module is imported already, so its functions are instrumented one by one.
    for function in (*vars(resp).values(), *vars(resp.CommandParser).values()):
        if getattr(function, "__module__", "") == resp.__name__ and hasattr(function, "__code__"):
            atheris.instrument_func(function)
    atheris.Setup(sys.argv, check)
    atheris.Fuzz()
