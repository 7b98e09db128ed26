"""Reads the options of a command as the engine does.

Options may come in any order, several times and in any letter case. A value is never taken for an option. The
engine compares options as C strings, so it ignores a zero byte and everything after it.

Left out: validation, because the engine refuses an invalid command before it changes anything.
front/rules/lua/options.lua is the same parser for scripts.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.front.protocol.resp import strict_integer

ALL_REMAINING: Final = 1 << 62  # the number of values of an option such as STREAMS
# The numbers of values of the options that several modules read.
EXPIRY_OPTIONS: Final = {b"ex": 1, b"px": 1, b"exat": 1, b"pxat": 1}
SORT_OPTIONS: Final = {b"by": 1, b"get": 1, b"store": 1, b"limit": 2}
# Those of XREAD and XREADGROUP. An unknown option's numeric value is read as an option without values.
STREAM_OPTIONS: Final = {b"group": 2, b"count": 1, b"block": 1, b"claim": 1, b"streams": ALL_REMAINING}
_NAME_BYTES_MAX: Final = 32  # longer than any option, so that a large value is not copied


class Option(NamedTuple):
    """One occurrence of an option in a command."""

    name: bytes  # in lower case
    at: int  # the position of the name among the command's words
    values: Sequence[bytes]  # fewer than the option needs if the command ends early


def option_name(word: bytes) -> bytes:
    """Return the name, in lower case, of the option that the engine takes `word` for."""
    return word[:_NAME_BYTES_MAX].partition(b"\0")[0].lower()


def each_option(args: Sequence[bytes], start: int, value_counts: Mapping[bytes, int]) -> Iterator[Option]:
    """Yield the options of the command `args` from the position `start` on.

    `value_counts` has the number of values of each option that takes any. In a hash command, the values of
    FIELDS are its count and the counted fields. Any other word is an option without values.
    """
    at = start
    while at < len(args):
        name = option_name(args[at])
        count = value_counts.get(name, 0)
        if name == b"fields" and at + 1 < len(args) and args[0][:1] in b"hH":
            count = 1 + max(0, strict_integer(args[at + 1]) or 0) * words_per_field(args)
        yield Option(name, at, args[at + 1 : at + 1 + count])
        at += 1 + count


def last_options(args: Sequence[bytes], start: int, value_counts: Mapping[bytes, int]) -> dict[bytes, Option]:
    """Return the last occurrence of each option by its name. The arguments are those of `each_option`."""
    return {option.name: option for option in each_option(args, start, value_counts)}


def words_per_field(args: Sequence[bytes]) -> int:
    """Return how many words a hash command has for each field after FIELDS: a name, and perhaps a value."""
    return 2 if args[0].lower() == b"hsetex" else 1
