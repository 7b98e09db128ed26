"""A fuzzer for the RESP parser.

    python -m tests.front.fuzz --inputs 10000000 --seed 1

An input is the bytes of one client, split into a few reads: valid commands, commands with changed, missing or
duplicated bytes, wrong lengths, and noise. For every input the parser must return commands or raise one of
its two errors, terminate, and buffer no more than its limits allow. Prints a count of each outcome. Exits
with code 1 at the first input that violates this, and prints its bytes.
"""

import argparse
import random
import sys
import time
from collections import Counter
from collections.abc import Sequence

from azimuth.cluster.front.protocol.resp import (
    CommandParser,
    CommandTooLarge,
    ParserLimits,
    ProtocolError,
    encode_command,
)

LIMITS = ParserLimits(
    args_max=64, bulk_bytes_max=4096, inline_bytes_max=512, query_bytes_max=32 << 10, command_bytes_max=8192
)
PIECES_MAX = 6
KEPT_BYTES_MAX = LIMITS.query_bytes_max + (64 << 10)  # plus slack for the last read
WORDS = [b"GET", b"set", b"key", b"", b"\r\n", b"$-1", b"x" * 50, b"\x00\xff", b"*3", b"12345678901234567890"]
LENGTHS = [
    b"-1",
    b"0",
    b"00",
    b"+5",
    b"1",
    b"5",
    b"65",
    b"4097",
    b"2147483648",
    b"9223372036854775808",
    b"-0",
    b" 1",
    b"x",
]


def an_input(rng: random.Random) -> list[bytes]:
    """Return a random input as a list of reads."""
    data = b"".join([_part(rng) for _ in range(rng.randint(1, 4))])
    for _ in range(rng.choice((0, 0, 1, 3))):
        data = _broken(data, rng)
    cuts = sorted(rng.randrange(len(data) + 1) for _ in range(rng.randrange(PIECES_MAX)))
    return [data[low:high] for low, high in zip([0, *cuts], [*cuts, len(data)], strict=True)]


def _part(rng: random.Random) -> bytes:
    kind = rng.random()
    if kind < 0.6:
        return encode_command(rng.choices(WORDS, k=rng.randint(1, 5)))
    if kind < 0.75:
        return b"*%b\r\n$%b\r\n" % (rng.choice(LENGTHS), rng.choice(LENGTHS))
    if kind < 0.9:
        return rng.choice((b"PING", b'SET k "a b\\x41"', b"get 'x", b" ", b"GET / HTTP/1.1")) + rng.choice(
            (b"\r\n", b"\n")
        )
    return rng.randbytes(rng.randrange(40))


def _broken(data: bytes, rng: random.Random) -> bytes:
    place = rng.randrange(len(data) + 1)
    end = place + rng.randrange(8)
    match rng.randrange(4):
        case 0:
            return data[:place] + data[end:]
        case 1:
            return data[:place] + rng.randbytes(1) + data[place + 1 :]
        case 2:
            return data[:end] + data[place:]
        case _:
            return data[:place] + rng.choice(LENGTHS) + data[place:]


def judge(pieces: Sequence[bytes]) -> str:
    """Parse an input and return its outcome. Raises AssertionError if the parser does not terminate or
    buffers too much; any other exception is a crash."""
    parser = CommandParser(LIMITS)
    size = sum(map(len, pieces))
    commands = 0
    for piece in pieces:
        parser.feed(piece)
        while True:
            try:
                if parser.next() is None:
                    break
                commands += 1
            except CommandTooLarge:
                commands += 1
            except ProtocolError:
                return "protocol error"
            assert commands <= size, "more commands than bytes"
        assert parser.buffered <= KEPT_BYTES_MAX, f"{parser.buffered} bytes are kept"
    return "commands" if commands else "nothing whole"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.front.fuzz", description=__doc__)
    parser.add_argument("--inputs", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    rng = random.Random(options.seed)
    ended: Counter[str] = Counter()
    began = time.perf_counter()
    for number in range(options.inputs):
        pieces = an_input(rng)
        try:
            ended[judge(pieces)] += 1
        except Exception as error:
            print(f"input {number} of seed {options.seed}: {type(error).__name__}: {error}\n{pieces!r}")
            return 1
    summary = ", ".join(f"{count:,} {how}" for how, count in sorted(ended.items()))
    print(
        f"{options.inputs:,} inputs of seed {options.seed} in {time.perf_counter() - began:.0f} s: {summary}"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
