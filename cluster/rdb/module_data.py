"""Reads the records of an RDB file in which modules keep data outside of keys, such as index definitions."""

from collections.abc import Iterable
from typing import Final

from azimuth.cluster.rdb.encoding import RdbError, read_length, read_string, within
from azimuth.cluster.rdb.parser import Aux, Library, ModuleData, Parser

_STRING: Final = 5
_FLOAT_BYTES: Final = {3: 4, 4: 8}  # by tag. The other tags introduce whole numbers, and 0 is the end.


class AnyName:
    """A container of module types that accepts every name."""

    def __contains__(self, name: object) -> bool:
        return True


def read_module_data(pieces: Iterable[bytes]) -> list[ModuleData]:
    """Return the modules' records in an RDB file. Raises RdbError if the file is damaged.

    A search module always has a record before the keys. If there is none, the rest is not read.
    """
    parser, found = Parser(AnyName()), list[ModuleData]()
    for piece in pieces:
        for event in parser.feed(piece):
            if isinstance(event, ModuleData):
                found.append(event)
            elif not found and not isinstance(event, Aux | Library):
                return []
    parser.finish()
    return found


def read_items(data: bytes, at: int = 0) -> tuple[list[bytes | int], int]:
    """Return the strings and whole numbers of the module's record that begins at `at`, and its end. Raises
    RdbError or IndexError if it is damaged."""
    items: list[bytes | int] = []
    _, at = read_length(data, at + 1)  # the opcode, and the module type
    while True:
        tag, at = read_length(data, at)
        if tag > _STRING:
            raise RdbError(f"damaged: a module's data has the tag {tag}")
        if not tag:
            return items, at
        if tag in _FLOAT_BYTES:
            at = within(data, at + _FLOAT_BYTES[tag])
        else:
            item, at = read_string(data, at) if tag == _STRING else read_length(data, at)
            items.append(item)
