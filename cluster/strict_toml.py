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
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Final, NoReturn, TypeVar

from azimuth.cluster.errors import ConfigError, clipped, one_line, shown

MESSAGE_CHARS_MAX: Final = 500
Path = tuple[str | int, ...]
_Value = TypeVar("_Value")
_Word = TypeVar("_Word", bound=str)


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
        raise ConfigError(f"{file}: larger than {bytes_max >> 10} kB; this is not a {what}")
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


_STRING: Final = "|".join(
    (
        r'"""(?:\\.|[^\\])*?"{3,5}',  # up to two quotes before the end belong to the string
        r"'{3}.*?'{3,5}",
        r'"(?:\\.|[^"\\])*"',
        r"'[^']*'",
    )
)
# A comment, a bracket, or a whole key or simple value. Commas and equals signs only stand between them.
_TOKEN: Final = re.compile(r"#[^\n]*|[][{}]|(?:" + _STRING + r"""|[^][{}=,#"'\n])+""", re.DOTALL)


def line_numbers(text: str) -> dict[Path, int]:
    """Line, from 1, of every key, table and array element. `text` must be valid TOML. RecursionError if it is
    nested as deeply as only nonsense is.
    """
    return _Scanner(text.replace("\r\n", "\n")).scan()


def _tokens(text: str) -> Iterator[tuple[str, int]]:
    """Brackets, keys and simple values, each with the line on which it begins."""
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
        self._sizes = Counter[Path]()  # of arrays of tables, so far

    def scan(self) -> dict[Path, int]:
        table: Path = ()
        while self._tokens:
            if self._skip("["):
                table = self._header()
            else:
                self._value(self._key(table))
        return self._lines

    def _skip(self, bracket: str) -> bool:
        """Step over it if it comes next."""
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
        """Where a dotted key leads from a table. An array of tables on the way means its last one so far."""
        nested = tomllib.loads(self._tokens[0][0] + "= {}")  # it knows quotes and escapes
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
        """It stands on the line of the next token, unless it was mentioned before."""
        self._lines.setdefault(path, self._tokens[0][1])
