"""Tracks the fields that the LOAD and APPLY steps of an FT.AGGREGATE add to a document's row."""

import re
from typing import Final

from azimuth.cluster.search.queries.options import Option
from azimuth.cluster.search.queries.plan import Words, not_mergeable, quoted

_NAME: Final = rb"[\w\x80-\xff]+"
_ARRAY_FUNCTION: Final = re.compile(rb"(?<![@\w])(?:split|matched_terms)\s*+\(", re.IGNORECASE)
_ONLY_A_FIELD: Final = re.compile(rb"[\s(]*+@(%b)[\s)]*+" % _NAME)


class AddedFields:
    """The fields that the steps so far have added. Unlike a field of the schema, these may have any type."""

    def __init__(self) -> None:
        self.arrays: set[bytes] = set()  # those that may hold an array, which GROUPBY makes several groups of
        self._sources: dict[bytes, bytes | None] = {}  # what LOAD has read for each, or None after APPLY

    def __contains__(self, field: bytes) -> bool:
        return field in self._sources

    def add(self, step: Option) -> None:
        """Record the fields that `step` adds, if it is a LOAD or an APPLY."""
        if step.name == b"APPLY":
            expression, (name,) = step.arguments[0], step.clauses.get(b"AS", step.arguments)
            copied = _ONLY_A_FIELD.fullmatch(expression)
            if _ARRAY_FUNCTION.search(expression) or (copied and copied[1] in self.arrays):
                self.arrays.add(name)
            self._sources[name] = None
        elif step.name == b"LOAD":
            words, at = step.arguments, 0
            while at < len(words):
                is_renamed = at + 2 < len(words) and words[at + 1].upper() == b"AS"
                name = words[at + 2] if is_renamed else words[at].removeprefix(b"@")
                self._sources.setdefault(name, words[at])
                at += 3 if is_renamed else 1

    def make_readable(self, field: bytes, copy: bytes) -> tuple[Words, bytes]:
        """Return the steps that let an expression read `field`, and the name by which it can. If necessary,
        they load it as `copy`, because loading a SORTABLE field by its own name can change its value. Raises
        Err if no expression can read the field."""
        if field in self._sources and re.fullmatch(_NAME, field):
            return (), field
        if (source := self._sources.get(field, b"@" + field)) is None:
            raise not_mergeable(f"The field {quoted(field)}", "give it a name of letters, digits and _")
        return (b"LOAD", b"3", source, b"AS", copy), copy
