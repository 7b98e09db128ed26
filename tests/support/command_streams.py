"""Random command streams for tests of the parsers, with values that look like commands."""

import itertools
import random

from azimuth.cluster.front.protocol.resp import (
    CommandParser,
    CommandTooLarge,
    ParserLimits,
    ProtocolError,
    encode_command,
)

TINY = ParserLimits(
    args_max=40,
    bulk_bytes_max=400,
    inline_bytes_max=40,
    query_bytes_max=2000,
    command_bytes_max=100,
    command_args_max=8,
)
DISGUISED = [
    encode_command([b"DEL", b"victim"]),
    b"del victim",
    b"\r\ndel victim\r\n",
    b"$3\r\n",
    b"*2\r\n",
    b"\r",
    b"\n",
    b"",
    b"x" * 30,
]


def random_values(rng: random.Random) -> list[bytes]:
    """Return the arguments of a command. About half of such commands exceed the `TINY` limits."""
    count = rng.choice((1, 1, 1, 2, 3, 10))
    return [b"".join(rng.choices(DISGUISED, k=rng.choice((1, 1, 2, 8)))) for _ in range(count)]


def random_reads(data: bytes, rng: random.Random) -> list[bytes]:
    """Split `data` into non-empty reads. Some end just before a value that looks like a command."""
    density = rng.choice((0.005, 0.05, 0.5))
    cuts = [
        at
        for at in range(1, len(data))
        if rng.random() < (0.3 if data.startswith((b"*2", b"del"), at) else density)
    ]
    return [data[low:high] for low, high in itertools.pairwise([0, *cuts, len(data)])]


def parse_reads(reads: list[bytes], limits: ParserLimits) -> tuple[list[list[bytes] | str], bool]:
    """Parse `reads` as one stream. Return each command or error text, and whether the input ends between
    commands."""
    parser = CommandParser(limits, in_steps=True)
    results: list[list[bytes] | str] = []
    for read in reads:
        parser.feed(read)
        while True:
            try:
                command = parser.next()
            except CommandTooLarge as error:
                results.append(error.text)
                continue
            except ProtocolError as error:
                return [*results, error.text], False
            if command is not None:
                assert command.raw == encode_command(command.args)
                results.append(command.args)
            elif not parser.has_more:
                break
        assert parser.buffered <= limits.command_bytes_max + 2 * (limits.inline_bytes_max + 2)
    return results, parser.buffered == 0
