"""Converts between the bytes of keys and values, and the text that the console shows and accepts.

Bytes that are not printable UTF-8 are written as in redis-cli, such as `\\n` and `\\xff`. That includes
invisible characters, so two different keys never look the same because of them.
"""

import codecs
import re
from collections.abc import Iterable
from typing import Any, Final

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.service.console.connection import Bulk

_ESCAPES: Final = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t", "\a": "\\a", "\b": "\\b"}
_UNESCAPED: Final = {escape[1:].encode(): char.encode() for char, escape in _ESCAPES.items()}
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_BARE_WORD: Final = re.compile(rb"[!#-&(-\[\]-~]+")  # printable ASCII without spaces, quotes and backslashes
# As in redis-cli, a quote may start in the middle of an argument, and its end is the end of the argument.
_ARGUMENT: Final = re.compile(
    rb"""([^\s"']*+)(?:"((?>[^"\\]|\\.)*+)"|'((?>\\'|[^'])*+)')?(?:\s+|\Z)""", re.DOTALL
)


def escaped(data: bytes) -> str:
    """Return `data` as one line of printable text, from which the bytes can be recovered."""
    return "".join(map(_escaped_char, data.decode(errors="surrogateescape")))


def _escaped_char(char: str) -> str:
    if char in _ESCAPES:
        return _ESCAPES[char]
    if char.isprintable():
        return char
    return "".join(f"\\x{byte:02x}" for byte in char.encode(errors="surrogateescape"))


def quoted(data: bytes) -> str:
    """Return `data` in double quotes, in a form that `split_command` accepts."""
    return '"' + escaped(data).replace('"', '\\"') + '"'


def command_text(words: Iterable[bytes]) -> str:
    """Return a command as one line, in a form that `split_command` accepts."""
    return " ".join(word.decode() if _BARE_WORD.fullmatch(word) else quoted(word) for word in words)


def as_lines(data: bytes) -> str | None:
    """Return `data` as text if it is printable UTF-8 apart from line ends and tabs, and otherwise None."""
    text = data.decode(errors="surrogateescape")
    return text if re.sub(r"\r?\n|\t", "", text).isprintable() else None


def whole_characters(data: bytes) -> bytes:
    """Return the start of a longer string without the incomplete UTF-8 character at its end, if any."""
    decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
    decoder.decode(data)
    return data[: len(data) - len(decoder.getstate()[0])]


def shown(bulk: Bulk, *, is_name: bool = False) -> dict[str, Any]:
    """Return a string for the page: its `text`, whether that is `escaped`, and the bytes `omitted` at the
    end. Printable text is left as it is, unless `is_name` asks for one unambiguous line."""
    data = bulk.data if len(bulk.data) == bulk.size else whole_characters(bulk.data)
    text = None if is_name else as_lines(data)
    return {
        "text": escaped(data) if text is None else text,
        "escaped": text is None and escaped(data).encode() != data,
        "omitted": bulk.size - len(data),
    }


def split_command(line: str) -> list[bytes]:
    """Split a command line into arguments, with the quoting rules of redis-cli. Raises ConfigError if a quote
    is not closed, or is not followed by a space."""
    data, words = utf8(line).lstrip(), []
    at = 0
    while at < len(data):
        found = _ARGUMENT.match(data, at)
        if found is None:
            raise ConfigError("invalid arguments: a quote must be closed, and then be followed by a space")
        bare, double, single = found.groups(b"")
        words.append(bare + _ESCAPE.sub(_unescaped, double) + single.replace(b"\\'", b"'"))
        at = found.end()
    return words


def _unescaped(found: re.Match[bytes]) -> bytes:
    code = found[1]
    return bytes.fromhex(code[1:].decode()) if len(code) > 1 else _UNESCAPED.get(code, code)


def glob_of(pattern: str) -> bytes:
    """Return the SCAN pattern for a pattern that may contain the escapes of `escaped`."""
    return _ESCAPE.sub(lambda found: b"\\" + _unescaped(found), utf8(pattern))


def utf8(text: str) -> bytes:
    """Encode text from a request. Raises ConfigError if it contains half of a surrogate pair."""
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise ConfigError("the text is not valid Unicode") from None
