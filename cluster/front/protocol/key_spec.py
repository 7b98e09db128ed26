"""Key specifications: the description, in the reply to COMMAND, of where a command's keys are."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from azimuth.cluster.front.protocol.options import each_option, option_name
from azimuth.cluster.front.protocol.resp import strict_integer


class KeySpec(NamedTuple):
    """A key specification from the reply to COMMAND, which describes where a command's keys are.

    First, a start position is found in the arguments:

    * Without `keyword`, the start is the index `begin`.
    * With `keyword`, the start is just after that keyword. The keyword is searched from the index `begin`; a
      negative `begin` searches backwards from the end.

    Then the keys are found relative to the start:

    * With `counted`, the number of keys is at start + `count_at`, and the first key is at start + `first_at`.
    * Otherwise the keys run from the start to start + `last_key`. A negative `last_key` counts from the end
      of the command. With `limit`, only the first 1/`limit` of the remaining arguments are keys.
    """

    keyword: bytes | None
    begin: int
    counted: bool
    last_key: int
    limit: int
    count_at: int
    first_at: int
    step: int

    def positions(self, args: Sequence[bytes]) -> range | None:
        """Return the positions of the keys. Returns None if the arguments are invalid, which the engine will
        report."""
        first = self.begin if self.keyword is None else self._after_keyword(args)
        if first == 0:
            return range(0)
        if self.counted:
            if first + self.count_at >= len(args):
                return None
            count = strict_integer(args[first + self.count_at])
            if count is None or count < 0:
                return None
            first += self.first_at
            last = first + (count - 1) * self.step
        elif self.last_key >= 0:
            last = first + self.last_key
        elif self.limit:
            last = first + (len(args) - first) // self.limit + self.last_key
        else:
            last = len(args) + self.last_key
        if last >= len(args) or last < first:
            return None
        return range(first, last + 1, self.step)

    def _after_keyword(self, args: Sequence[bytes]) -> int:
        """Return the index of the argument that follows this key specification's keyword, or 0 if the keyword
        is missing. A keyword in the last position does not count."""
        places: Iterable[int]
        if self.keyword == b"STREAMS":  # XREADGROUP's group or consumer may have that name too
            options = each_option(args, 1, {b"group": 2})
            places = (option.at for option in options if self.begin <= option.at < len(args) - 1)
        elif self.begin > 0:
            places = range(self.begin, len(args) - 1)
        else:
            places = range(len(args) + self.begin, 1, -1)
        for place in places:
            if 1 <= place < len(args) and option_name(args[place]).upper() == self.keyword:
                return place + 1
        return 0


def key_range(first: int, last: int, step: int = 1) -> KeySpec:
    """Return the specification of the keys from position `first` to `last`. A negative `last` counts from the
    end of the command."""
    return KeySpec(None, first, False, last if last < 0 else last - first, 0, 0, 0, step)


def counted_keys(count_at: int) -> KeySpec:
    """Return the specification of keys that follow their number, which is at position `count_at`."""
    return KeySpec(None, count_at, True, 0, 0, 0, 1, 1)
