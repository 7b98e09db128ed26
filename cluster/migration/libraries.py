"""The function libraries of one source, which the first shard loads and then sends to the other shards.

Each shard of a source cluster has its own libraries, usually the same ones. We keep their union: a library is
deleted when the last source that had it deletes it.
"""

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from azimuth.cluster.migration.errors import CannotFollow, describe
from azimuth.cluster.migration.link import Links
from azimuth.cluster.shard.rewrites import Words

_NAME: Final = re.compile(rb"#![^\n]*?\s(?i:name)=[\"']?(\w+)")


def _are_among(options: Words, *known: bytes) -> bool:
    return all(option.lower() in known for option in options)


class Libraries:
    def __init__(
        self,
        names: Iterable[bytes],
        links: Links,
        held_by_others: Callable[[], Collection[bytes]],
        edit: Callable[[bytes], bytes],
    ) -> None:
        """Track the libraries of a source that has loaded `names` so far. `held_by_others` returns the names
        of the other sources' libraries. `edit` adapts a library's code to this cluster."""
        self.names = tuple(names)
        self._links = links
        self._held_by_others = held_by_others
        self._edit = edit

    def apply(self, words: Words) -> list[Words]:
        """Return the commands that carry out the source's FUNCTION command `words`. Raises CannotFollow if it
        is not understood."""
        match [word.lower() for word in words[1:2]], words[2:]:
            case [b"load"], [*options, code] if _are_among(options, b"replace"):
                return self._load([code])
            case [b"delete"], [name]:
                return self._delete([name])
            case [b"flush"], options if _are_among(options, b"async", b"sync"):
                return self.replace([])
            case [b"restore"], [payload, *policy] if _are_among(policy, b"append", b"flush", b"replace"):
                try:
                    codes = self._links.libraries_in(payload)
                except ValueError as error:
                    raise CannotFollow(f"the payload of FUNCTION RESTORE cannot be read: {error}") from None
                flushes = [word.lower() for word in policy] == [b"flush"]
                return self.replace(codes) if flushes else self._load(codes)
            case _:
                raise CannotFollow(f"{describe(b' '.join(words[:2]), [])} is not supported in this form")

    def replace(self, codes: Sequence[bytes]) -> list[Words]:
        """Return the commands that replace all libraries of this source with `codes`."""
        return self._delete(self.names) + self._load(codes)

    def _delete(self, names: Sequence[bytes]) -> list[Words]:
        others = self._held_by_others()
        unused = [name for name in self.names if name in names and name not in others]
        self.names = tuple(name for name in self.names if name not in names)
        return [[b"FUNCTION", b"DELETE", name] for name in unused]

    def _load(self, codes: Sequence[bytes]) -> list[Words]:
        for code in codes:
            if (found := _NAME.match(code)) is None:
                raise CannotFollow("a function library has no name in its first line")
            self.names = tuple(sorted({*self.names, found[1]}))
        return [[b"FUNCTION", b"LOAD", b"REPLACE", self._edit(code)] for code in codes]
