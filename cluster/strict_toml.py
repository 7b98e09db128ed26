"""A strict TOML reader that validates key by key and reports the line of each mistake.

`read_toml` returns the root `Table` of a text (system/text_files.py reads it). `Table.only` rejects
unknown keys, so that a typo does not silently select a default. The other methods each read one key and check
its type, range or allowed values. Every error is a one-line ConfigError: `FILE:LINE: what is wrong and what
is allowed`. `Table.blame` adds the line to errors from checks that know nothing of the file.

tomllib does not report the lines of keys, so `line_numbers` scans text that tomllib has accepted. It runs
only when a line is needed, validates nothing, and only finds where keys, strings and brackets begin and end.
A path locates a value in tomllib's result, with str for keys and int for array positions: `("steps", 2,
"when")`. A table's line is that of its header or, without one, of the first dotted key that mentions it.

Columns and the ends of values are not tracked.
"""

import re
import tomllib
import unicodedata
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Final, NoReturn

from azimuth.cluster.errors import ConfigError, clipped, one_line, shown

MESSAGE_CHARS_MAX: Final = 500
Path = tuple[str | int, ...]


# -- reading -----------------------------------------------------------------------------------------------


def read_toml(text: str, file: str) -> Table:
    """Parse `text` and return its root table. Raises ConfigError, with the file and line, if it is not valid
    TOML."""
    file = one_line(file)
    try:
        values = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{file}:{_not_toml(str(error), text)}") from None
    except ValueError as error:  # an integer with more digits than Python converts
        raise ConfigError(f"{file}:1: not TOML: {one_line(str(error))}") from None
    except RecursionError:
        raise ConfigError(f"{file}:1: nested too deeply") from None
    return Table(_Source(file, text), (), values)


def _not_toml(message: str, text: str) -> str:
    """Reformat a tomllib error message to start with its line number."""
    match = re.fullmatch(r"(.*) \(at (?:line (\d+), column (\d+)|end of document)\)", message, re.DOTALL)
    what, line = (match[1], match[2]) if match else (message, None)
    # Pasted text often has a character that looks like a space or a quote.
    char = text.split("\n")[int(line) - 1][int(match[3]) - 1 :][:1] if match and line else ""
    if not char.isascii():
        what += f", at U+{ord(char):04X} {unicodedata.name(char, '')}"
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
        except RecursionError:  # tomllib may accept deeper nesting than the scanner
            return {(): 1}

    def line(self, path: Path) -> int:
        """Return the line number of the TOML key `path`. If the file lacks that key, return the line of its
        nearest existing parent."""
        while path not in self._lines:
            path = path[:-1]
        return self._lines[path]


class TomlError(ConfigError):
    """A ConfigError whose message already names the file and line."""


class Table:
    """A TOML table whose accessors validate the values that they return. A key is required unless the
    accessor is given a default."""

    def __init__(self, source: _Source, path: Path, values: dict[str, Any]) -> None:
        self._source = source
        self._path = path
        self.values: Mapping[str, Any] = values

    @property
    def line(self) -> int:
        return self._source.line(self._path)

    def fail(self, text: str, key: str | None = None, index: int | None = None) -> NoReturn:
        """Raise ConfigError with the message `text`, prefixed with the TOML file name and a line number.

        The line is that of `key` if given, else that of this table. If the key holds an array, `index`
        selects the line of one element.
        """
        path = self._path if key is None else (*self._path, key)
        where = f"{clipped(key)}: " if key is not None else ""
        self._fail_at(path if index is None else (*path, index), where + text)

    def blame(self, error: ConfigError) -> NoReturn:
        """Re-raise a validation error with the TOML file name and the line of the offending key.

        The key is parsed from the start of the error message. For example, `raft: lease_ms must …` refers to
        `lease_ms`, and `limits.sessions_max: …` refers to `limits.sessions_max`.
        """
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
        """Raise ConfigError if the table has a key that is not in `keys`."""
        for key in self.values:
            if key not in keys:
                self.fail(f"is unknown here; there are {', '.join(keys)}", key)

    def take[Value](self, key: str, kind: type[Value], default: Value | None = None) -> Value:
        if key not in self.values:
            if default is None:
                self.fail(f"{key} is missing; it must be {_NAMES[kind]}")
            return default
        return self._typed(key, self.values[key], kind)

    def take_list[Value](
        self, key: str, kind: type[Value], default: list[Value] | None = None
    ) -> list[Value]:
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

    def word[Word: str](self, key: str, words: Sequence[Word], default: Word | None = None) -> Word:
        value = self.take(key, str, None if default is None else str(default))
        return self._known(key, value, words)

    def words[Word: str](self, key: str, words: Sequence[Word], default: list[str]) -> list[Word]:
        """Return the list of strings at `key`. Raises ConfigError if an element is repeated or is not one of
        the allowed values in `words`."""
        found: list[Word] = []
        for index, value in enumerate(self.take_list(key, str, default)):
            word = self._known(key, value, words, index)
            if word in found:
                self.fail(f"{word} is named twice", key, index)
            found.append(word)
        return found

    def table(self, key: str) -> Table:
        """Return the subtable at `key`, or an empty table if it is missing."""
        return Table(self._source, (*self._path, key), self.take(key, dict, {}))

    def tables(self, key: str) -> list[Table]:
        values = self.take_list(key, dict, [])
        return [Table(self._source, (*self._path, key, index), each) for index, each in enumerate(values)]

    def _typed[Value](self, key: str, value: Any, kind: type[Value], index: int | None = None) -> Value:
        if kind is float and type(value) is int and abs(value) < 1 << 53:
            value = float(value)
        if type(value) is not kind:  # not isinstance, which would accept a bool as an int
            quoted = type(value) in (str, int, float, bool)
            actual = shown(value) if quoted else _NAMES.get(type(value), "a time")
            self.fail(f"must be {_NAMES[kind]}, not {actual}", key, index)
        return value

    def _known[Word: str](
        self, key: str, value: str, words: Sequence[Word], index: int | None = None
    ) -> Word:
        known = next((word for word in words if word == value), None)
        if known is None:
            self.fail(f"{shown(value)} is unknown; there are {', '.join(words)}", key, index)
        return known


# -- lines -------------------------------------------------------------------------------------------------


_STRING: Final = "|".join(
    (
        r'"""(?:\\.|[^\\])*?"{3,5}',  # up to two quotes before the end belong to the string
        r"'{3}.*?'{3,5}",
        r'"(?:\\.|[^"\\])*"',
        r"'[^']*'",
    )
)
# A comment, a bracket, or a whole key or simple value. Commas and equals signs are only separators.
_TOKEN: Final = re.compile(r"#[^\n]*|[][{}]|(?:" + _STRING + r"""|[^][{}=,#"'\n])+""", re.DOTALL)


def line_numbers(text: str) -> dict[Path, int]:
    """Return the 1-based line of every key, table and array element in `text`, which must be valid TOML.
    Raises RecursionError on extreme nesting."""
    return _Scanner(text.replace("\r\n", "\n")).scan()


def _tokens(text: str) -> Iterator[tuple[str, int]]:
    """Yield the brackets, keys and simple values in `text`, each with the line on which it starts."""
    line, at = 1, 0
    for match in _TOKEN.finditer(text):
        line += text.count("\n", at, match.start())
        at = match.start()
        if match[0].strip() and not match[0].startswith("#"):
            yield match[0], line


class _Scanner:
    def __init__(self, text: str) -> None:
        self._tokens = deque(_tokens(text))
        self._lines: dict[Path, int] = {(): 1}
        self._sizes = Counter[Path]()  # the length so far of each array of tables

    def scan(self) -> dict[Path, int]:
        table: Path = ()
        while self._tokens:
            if self._skip("["):
                table = self._header()
            else:
                self._value(self._key(table))
        return self._lines

    def _skip(self, bracket: str) -> bool:
        """Consume `bracket` if it is the next token, and return whether it was."""
        comes = self._tokens[0][0] == bracket
        if comes:
            self._tokens.popleft()
        return comes

    def _header(self) -> Path:
        is_array = self._skip("[")
        path = self._key(())
        if is_array:
            self._sizes[path] += 1
            path = (*path, self._sizes[path] - 1)
            self._note(path)
            self._skip("]")
        self._skip("]")
        return path

    def _key(self, path: Path) -> Path:
        """Consume a dotted TOML key such as `a.b`, and return `path` with the key's parts appended.

        If `a` is an array of tables, the key refers to its last table. The appended parts are then `a`, that
        table's index, and `b`.
        """
        nested = tomllib.loads(self._tokens[0][0] + "= {}")  # tomllib handles quotes and escapes
        while nested:
            [(key, nested)] = nested.items()
            path = (*path, self._sizes[path] - 1, key) if path in self._sizes else (*path, key)
            self._note(path)
        self._tokens.popleft()
        return path

    def _value(self, path: Path) -> None:
        self._note(path)
        if self._skip("["):
            index = 0
            while not self._skip("]"):
                self._value((*path, index))
                index += 1
        elif self._skip("{"):
            while not self._skip("}"):
                self._value(self._key(path))
        else:
            self._tokens.popleft()

    def _note(self, path: Path) -> None:
        """Record the next token's line as the line number of the TOML key `path`. Keeps an earlier record for
        the same key."""
        self._lines.setdefault(path, self._tokens[0][1])
