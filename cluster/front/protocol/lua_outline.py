"""Estimates how close Lua 5.1 source is to the limits of Lua's compiler, in linear time. No estimate is too
low, so only code that is near a limit by these estimates needs a parse (lua_scopes.py)."""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

UPVALUES_MAX, DEPTH_MAX = 59, 190  # Lua allows 60 and 200
_LEVEL_DEPTH: Final = 5  # of a block or bracket: itself, an expression, `or`, `and` and a comparison
_KEYWORDS: Final = b"function do if repeat end until not local for".split()
_SYMBOLS: Final = dict(zip(_KEYWORDS, b"( ( ( ( ) ) - ; ;".split(), strict=True))  # as in _PUNCTUATION
# A pattern is searched faster if each alternative begins with a letter than if it begins with `\b`.
_KEYWORD: Final = re.compile(b"(%b)" % b"|".join(rb"%b\b(?<!\w%b)" % (word, word) for word in _SYMBOLS))
_PUNCTUATION: Final = bytes.maketrans(b"([{)]},;=<>-+*/%^#", b"((()));;;;;-------")  # levels, ends, operators
_OTHERS: Final = bytes(byte for byte in range(256) if _PUNCTUATION[byte] not in b"();-")
_ONLY_WORDS: Final = re.sub(rb"\W", b" ", bytes(range(256)))
_NAMES: Final = re.compile(rb"(?:\s*\w+\s*,)*+\s*\w*")


class Outline:
    """The estimates for a chunk without comments and strings, in which `predeclared` are local variables."""

    def __init__(self, bare: bytes, predeclared: Iterable[bytes]) -> None:
        parts = _KEYWORD.split(b"do " + bare)  # the keywords have the odd indexes
        self.depth_max = _depth_max(parts)
        self.items_max = bare.count(b",") + self.depth_max  # the registers of an expression
        self.has_many_upvalues = False  # a function may have more than UPVALUES_MAX
        self.locals_max, self.uses_varargs = 0, False  # of the main function
        with suppress(IndexError):  # the code does not compile
            self._read_declarations(parts, dict.fromkeys([*predeclared, b"self", b"arg"]))

    def _read_declarations(self, parts: list[bytes], visible: dict[bytes, None]) -> None:
        blocks, count, functions = list[tuple[bytes, int, int, int]](), 0, 0
        for at in range(1, len(parts), 2):
            keyword, text = parts[at], parts[at + 1]
            if keyword == b"end":
                opener, start, size, count = blocks.pop()
                while len(visible) > size:
                    visible.popitem()
                functions -= opener == b"function"
                if opener == b"function" and size > UPVALUES_MAX and self.depth_max <= DEPTH_MAX:
                    words = b" ".join(parts[start:at]).translate(_ONLY_WORDS).split()
                    self.has_many_upvalues |= len(visible.keys() & words) > UPVALUES_MAX
            elif keyword == b"do" and blocks and blocks[-1][0] == b"for":
                blocks[-1] = keyword, *blocks[-1][1:]
            elif keyword in (b"function", b"for", b"do", b"if"):
                blocks.append((keyword, at, len(visible), count))
                functions += keyword == b"function"
            if keyword in (b"local", b"function", b"for"):
                head = text.partition(b"(")[2] if keyword == b"function" else text.strip() or parts[at + 3]
                names = found[0].replace(b",", b" ").split() if (found := _NAMES.match(head)) else []
                visible |= dict.fromkeys(names)
                count += len(names) + 3 * (keyword == b"for")  # a loop has three hidden variables
            if not functions:
                self.locals_max = max(self.locals_max, count)
                self.uses_varargs |= b"..." in text


def _depth_max(parts: list[bytes]) -> int:
    """Return an upper bound of the nesting. An operator counts until its expression or comparison ends."""
    text = b"".join(map(_SYMBOLS.get, parts, parts, strict=True)).replace(b"..", b"-")
    outer, depth, depth_max = [0], 0, 0
    for symbol in text.translate(_PUNCTUATION, _OTHERS).decode():
        if symbol == "(":
            outer.append(depth)
        if symbol == ")":
            depth = outer.pop() if len(outer) > 1 else 0
        elif (depth := depth + 1 if symbol == "-" else outer[-1] + _LEVEL_DEPTH) > depth_max:
            depth_max = depth
    return depth_max
