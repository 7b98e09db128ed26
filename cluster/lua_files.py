"""Loads the Lua code that the engine runs from `.lua` files beside the modules that use it.

Each file is valid Lua, which `make check` lints. The loader gives four constructs a meaning:

| in the file | becomes |
|---|---|
| `include('other.lua')` | the code of that file, so its local variables are visible afterwards |
| `__NAME__`, also inside a string | the value that Python passes as `NAME` |
| `__NAME__()` | the same, where the value consists of statements |
| `\\z` at the end of a line in a string | nothing: the string continues on the next line, as in Lua 5.2 |

The result is one line without comments. So it can precede a client's script without changing that script's
line numbers, and an ACL rule can name it.

The files are source code, not input. Pure packages therefore may load them, but only while they are imported
(tests/test_layers.py). A running node then never reads the files of a release that was installed later.
"""

import re
from pathlib import Path
from typing import Final

_TOKEN: Final = re.compile(rb"(?P<gap>(?:\s|--[^\n]*)+)|\[\[.*?\]\]|\"(?:\\.|[^\"\\])*\"|'(?:\\.|[^'\\])*'")
_CONTINUATION: Final = re.compile(rb"\\z\n\s*")
_INCLUDE: Final = re.compile(rb"\binclude\('([\w/.]+\.lua)'\)")
_PLACEHOLDER: Final = re.compile(rb"__([A-Z]+(?:_[A-Z]+)*)__(?:\(\))?")


class LuaTemplate:
    """The code of a Lua file whose placeholders are filled later, without reading the file again."""

    def __init__(self, beside: str, name: str) -> None:
        """Read the file `name` from the directory of the file `beside`, which is the caller's `__file__`."""
        self._pieces: list[bytes] = _PLACEHOLDER.split(_read(Path(beside).parent / name))

    def fill(self, **values: bytes | str | int) -> bytes:
        """Return the code with each placeholder replaced by the text of its value, which is not quoted.
        Raises KeyError if a value is missing."""
        pieces = self._pieces.copy()
        for at in range(1, len(pieces), 2):
            value = values[pieces[at].decode()]
            pieces[at] = value if isinstance(value, bytes) else str(value).encode()
        return b"".join(pieces)


def load_lua(beside: str, name: str, **values: bytes | str | int) -> bytes:
    """Read the Lua file `name` from the directory of the file `beside`, and fill its placeholders."""
    return LuaTemplate(beside, name).fill(**values)


def _read(path: Path) -> bytes:
    """Return the code of a Lua file and of the files that it includes, as one line without comments."""
    text = _CONTINUATION.sub(b"", path.read_bytes().replace(b"\r\n", b"\n"))
    line = _TOKEN.sub(lambda token: b" " if token["gap"] else token[0], text).strip()
    return _INCLUDE.sub(lambda found: _read(path.parent / found[1].decode()), line)
