"""A strict TOML reader. It reads key by key, and reports the line of each mistake.

`read_file` gives the text of a user's file, `read_toml` its root `Table`. `only` complains about keys that
mean nothing, so that a typing mistake is not silently a default; the other methods take one key each and
complain about the wrong type, range or word. Every complaint is a ConfigError of one line, `FILE:LINE: what
is wrong and what is allowed`. Checks of values that know no file end in `blame`, which finds their line.

tomllib does not report the line of a key. So `line_numbers` walks a text that tomllib has accepted, and only
when a line is needed: a large file without mistakes costs nothing. It checks nothing and only has to know
where keys, strings and brackets begin and end. A path is what leads to a value in tomllib's result: keys are
str, positions in arrays are int, `("steps", 2, "when")`. Every path of the result is found, that of a table
at its header or, if it has none, where a dotted key first mentions it.

Left out: columns, and where a value ends.
"""

import pathlib
import re
import tomllib
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Final, NoReturn, TypeVar

from azimuth.cluster.errors import ConfigError, clipped, one_line, shown

MESSAGE_CHARS_MAX: Final = 500
Path = tuple[str | int, ...]
_Value = TypeVar("_Value")
_Word = TypeVar("_Word", bound=str)

_BLANK = " \t"
_ESCAPES = {"b": "\b", "t": "\t", "n": "\n", "f": "\f", "r": "\r", '"': '"', "\\": "\\"}


# -- reading -----------------------------------------------------------------------------------------------


def read_file(path: pathlib.Path, bytes_max: int, what: str) -> str:
    """The text of a user's file. ConfigError, one line, if there is none; `what` it would be then."""
    file = one_line(str(path))
    try:
        with path.open("rb") as opened:
            data = opened.read(bytes_max + 1)
    except OSError as error:
        raise ConfigError(f"{file}: {(error.strerror or type(error).__name__).lower()}") from None
    if len(data) > bytes_max:
        raise ConfigError(f"{file}: larger than {bytes_max >> 10} kB; this is no {what}")
    try:
        return data.decode("utf-8-sig")  # some editors begin with a byte order mark
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{file}:{line}: not UTF-8") from None


def read_toml(text: str, file: str) -> "Table":
    """The text's root table. ConfigError if it is not TOML; its line is tomllib's."""
    file = one_line(file)
    try:
        values = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{file}:{_not_toml(str(error), text)}") from None
    except ValueError as error:  # a whole number of more digits than Python converts
        raise ConfigError(f"{file}:1: not TOML: {one_line(str(error))}") from None
    except RecursionError:
        raise ConfigError(f"{file}:1: nested too deeply") from None
    return Table(_Source(file, text), (), values)


def _not_toml(message: str, text: str) -> str:
    """tomllib's message with its line in front."""
    match = re.fullmatch(r"(.*) \(at (?:line (\d+), column \d+|end of document)\)", message, re.DOTALL)
    what, line = (match[1], match[2]) if match else (message, None)
    return f"{line or text.count(chr(10), 0, len(text) - 1) + 1}: not TOML: {one_line(what)}"


_NAMES: Final[dict[type, str]] = {
    str: "a string",
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    list: "a list",
    dict: "a table",
}


class _Source:
    def __init__(self, file: str, text: str) -> None:
        self.file = file
        self._text = text

    @cached_property
    def _lines(self) -> Mapping[Path, int]:
        try:
            return line_numbers(self._text)
        except RecursionError:  # what tomllib takes may be too deep for us
            return {(): 1}

    def line(self, path: Path) -> int:
        """Of the nearest thing around it if it is not there itself."""
        while path not in self._lines:
            path = path[:-1]
        return self._lines[path]


class TomlError(ConfigError):
    """It names file and line."""


class Table:
    """One TOML table. `None` as a default: the key must be there."""

    def __init__(self, source: _Source, path: Path, values: dict[str, Any]) -> None:
        self._source = source
        self._path = path
        self.values: Mapping[str, Any] = values

    @property
    def line(self) -> int:
        return self._source.line(self._path)

    def fail(self, text: str, key: str | None = None, index: int | None = None) -> NoReturn:
        """ConfigError at the line of the key (of the element, of the table)."""
        path = self._path if key is None else (*self._path, key)
        where = f"{clipped(key)}: " if key is not None else ""
        self._fail_at(path if index is None else (*path, index), where + text)

    def blame(self, error: ConfigError) -> NoReturn:
        """With the line of what it speaks of: `raft: lease_ms must …`, `limits.sessions_max: …`."""
        name, _, rest = str(error).partition(": ")
        keys = name.split(".")
        within = keys if keys[0] in self.values else []
        self._fail_at((*self._path, *within, rest.partition(" ")[0]), str(error))

    def _fail_at(self, path: Path, text: str) -> NoReturn:
        line = self._source.line(path)
        raise TomlError(f"{self._source.file}:{line}: {clipped(one_line(text), MESSAGE_CHARS_MAX)}")

    def __contains__(self, key: str) -> bool:
        return key in self.values

    def only(self, *keys: str) -> None:
        """There are no other keys than these."""
        for key in self.values:
            if key not in keys:
                self.fail(f"is unknown here; there are {', '.join(keys)}", key)

    def take(self, key: str, kind: type[_Value], default: _Value | None = None) -> _Value:
        if key not in self.values:
            if default is None:
                self.fail(f"{key} is missing; it must be {_NAMES[kind]}")
            return default
        return self._typed(key, self.values[key], kind)

    def take_list(self, key: str, kind: type[_Value], default: list[_Value] | None = None) -> list[_Value]:
        values = self.take(key, list, default)
        return [self._typed(key, value, kind, index) for index, value in enumerate(values)]

    def number(self, key: str, least: int, most: int, default: int | None = None) -> int:
        value = self.take(key, int, default)
        if key in self.values and not least <= value <= most:
            self.fail(f"must be from {least} to {most}, not {shown(value)}", key)
        return value

    def numbers(self, key: str, least: int, most: int, default: list[int]) -> list[int]:
        numbers = self.take_list(key, int, default)
        for index, number in enumerate(numbers):
            if not least <= number <= most:
                self.fail(f"must be from {least} to {most}, not {shown(number)}", key, index)
        return numbers

    def word(self, key: str, words: Sequence[_Word], default: _Word | None = None) -> _Word:
        value = self.take(key, str, None if default is None else str(default))
        return self._known(key, value, words)

    def words(self, key: str, words: Sequence[_Word], default: list[str]) -> list[_Word]:
        """A list of different words."""
        found: list[_Word] = []
        for index, value in enumerate(self.take_list(key, str, default)):
            word = self._known(key, value, words, index)
            if word in found:
                self.fail(f"{word} is named twice", key, index)
            found.append(word)
        return found

    def table(self, key: str) -> "Table":
        """A table within this one; one that is not there is empty."""
        return Table(self._source, (*self._path, key), self.take(key, dict, {}))

    def tables(self, key: str) -> list["Table"]:
        values = self.take_list(key, dict, [])
        return [Table(self._source, (*self._path, key, index), each) for index, each in enumerate(values)]

    def _typed(self, key: str, value: Any, kind: type[_Value], index: int | None = None) -> _Value:
        if kind is float and type(value) is int and abs(value) < 1 << 53:
            value = float(value)
        if type(value) is not kind:  # bool is an int, but not here
            quoted = type(value) in (str, int, float, bool)
            said = shown(value) if quoted else _NAMES.get(type(value), "a time")
            self.fail(f"must be {_NAMES[kind]}, not {said}", key, index)
        return value

    def _known(self, key: str, value: str, words: Sequence[_Word], index: int | None = None) -> _Word:
        known = next((word for word in words if word == value), None)
        if known is None:
            self.fail(f"{shown(value)} is unknown; there are {', '.join(words)}", key, index)
        return known


# -- lines -------------------------------------------------------------------------------------------------


def line_numbers(text: str) -> dict[Path, int]:
    """Line, from 1, of every key, table and array element. `text` must be valid TOML. RecursionError if it is
    nested as deeply as only nonsense is.
    """
    return _Scanner(text.replace("\r\n", "\n")).scan()


class _Scanner:
    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._line_starts = [0, *(i + 1 for i, char in enumerate(text) if char == "\n")]
        self._lines: dict[Path, int] = {(): 1}
        self._sizes: dict[Path, int] = {}  # of arrays of tables, so far

    def scan(self) -> dict[Path, int]:
        table: Path = ()
        while self._skip_space():
            if self._text.startswith("[[", self._at):
                table = self._array_header()
            elif self._text[self._at] == "[":
                table = self._table_header()
            else:
                self._pair(table)
        return self._lines

    # -- statements ----------------------------------------------------------------------------------------

    def _array_header(self) -> Path:
        at = self._at
        self._at += 2
        *parents, last = self._key()
        self._at += 2
        array = (*self._within((), parents, at), last)
        index = self._sizes.get(array, 0)
        self._sizes[array] = index + 1
        self._note(array, at)
        self._note((*array, index), at)
        return (*array, index)

    def _table_header(self) -> Path:
        at = self._at
        self._at += 1
        keys = self._key()
        self._at += 1
        return self._within((), keys, at)

    def _within(self, table: Path, keys: list[str], at: int) -> Path:
        """The path of `keys` in a table; a key that names an array of tables means its last one so far."""
        for key in keys:
            table = (*table, key)
            self._note(table, at)
            if table in self._sizes:
                table = (*table, self._sizes[table] - 1)
        return table

    def _pair(self, table: Path) -> None:
        at = self._at
        path = self._within(table, self._key(), at)
        self._at += 1  # the equals sign
        self._value(path)

    def _note(self, path: Path, at: int) -> None:
        self._lines.setdefault(path, bisect_right(self._line_starts, at))

    # -- keys ----------------------------------------------------------------------------------------------

    def _key(self) -> list[str]:
        """The parts of a dotted key; ends on what follows it and its blanks."""
        parts = [self._key_part()]
        while self._text[self._at] == ".":
            self._at += 1
            parts.append(self._key_part())
        return parts

    def _key_part(self) -> str:
        self._skip_blank()
        quote = self._text[self._at]
        if quote in "\"'":
            part = self._string()
        else:
            begin = self._at
            while self._text[self._at] not in " \t.=]":
                self._at += 1
            part = self._text[begin : self._at]
        self._skip_blank()
        return part

    # -- values --------------------------------------------------------------------------------------------

    def _value(self, path: Path) -> None:
        self._skip_blank()
        first = self._text[self._at]
        if first in "\"'":
            self._string()
        elif first == "[":
            self._array(path)
        elif first == "{":
            self._inline_table(path)
        else:  # a number, a date or a word: none of them holds a character that may follow it
            while self._at < len(self._text) and self._text[self._at] not in ",]}#\n":
                self._at += 1

    def _array(self, path: Path) -> None:
        self._at += 1
        index = 0
        while self._skip_space() and self._text[self._at] != "]":
            if self._text[self._at] == ",":
                self._at += 1
                continue
            self._note((*path, index), self._at)
            self._value((*path, index))
            index += 1
        self._at += 1

    def _inline_table(self, path: Path) -> None:
        self._at += 1
        while self._skip_space() and self._text[self._at] != "}":
            if self._text[self._at] == ",":
                self._at += 1
                continue
            self._pair(path)
        self._at += 1

    def _string(self) -> str:
        """Step over a string of any of the four kinds. The text is right for the kinds that a key can be."""
        quote = self._text[self._at]
        if self._text.startswith(quote * 3, self._at):
            return self._long_string(quote)
        self._at += 1
        parts = []
        while (char := self._text[self._at]) != quote:
            parts.append(self._escape() if char == "\\" and quote == '"' else char)
            self._at += 1
        self._at += 1
        return "".join(parts)

    def _long_string(self, quote: str) -> str:
        self._at += 3
        while not self._text.startswith(quote * 3, self._at):
            self._at += 2 if self._text[self._at] == "\\" and quote == '"' else 1
        self._at += 3
        for _ in range(2):  # up to two quotes more belong to the string
            if self._text.startswith(quote, self._at):
                self._at += 1
        return ""

    def _escape(self) -> str:
        """The character that a backslash begins; ends on the last one of the escape."""
        self._at += 1
        char = self._text[self._at]
        if char in _ESCAPES:
            return _ESCAPES[char]
        digits = 4 if char == "u" else 8
        code = self._text[self._at + 1 : self._at + 1 + digits]
        self._at += digits
        return chr(int(code, 16))

    # -- between -------------------------------------------------------------------------------------------

    def _skip_blank(self) -> None:
        while self._at < len(self._text) and self._text[self._at] in _BLANK:
            self._at += 1

    def _skip_space(self) -> bool:
        """Step over blanks, line ends and comments. False at the end of the text."""
        while self._at < len(self._text):
            char = self._text[self._at]
            if char == "#":
                end = self._text.find("\n", self._at)
                self._at = len(self._text) if end < 0 else end
            elif char in " \t\n":
                self._at += 1
            else:
                return True
        return False
