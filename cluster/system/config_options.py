"""How an option of cluster.toml is declared, and how it is read, validated and written.

An option is a field of a dataclass in config.py whose type is annotated with `Option`:

    archive_days: Annotated[int, Option("how long the log is archived", check=between(0, 35))] = 0

The field gives the key's name, type and default. The type is bool, int, float, str, or a Literal of strings.
cli/options.py derives the command line flag from the declaration, and docs/generated.py derives the entry in
the reference and in the Helm chart's schema. Keys that hold lists or tables are read by config.py itself.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, fields
from typing import Any, Final, Literal, get_args, get_origin

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.strict_toml import Table

Check = Callable[[Any], str | None]  # returns what is wrong with a value, or None if it is valid
CreatingCommand = Literal["up", "node plan", "snapshot restore"]  # `snapshot import` has restore's flags
CREATING_COMMANDS: Final[tuple[CreatingCommand, ...]] = get_args(CreatingCommand)


@dataclass(frozen=True, slots=True)
class Flag:
    """An option's flag in the commands that create a cluster. The flag of `archive_days` is `--archive-days`.
    The flag of a bool option takes no value and sets it to true."""

    help: str
    metavar: str | None = None
    commands: tuple[CreatingCommand, ...] = CREATING_COMMANDS
    default_text: str = ""  # how --help describes the default, if the value alone is unclear


@dataclass(frozen=True, slots=True)
class Option:
    """The annotation that makes a dataclass field a key of cluster.toml."""

    description: str  # the comment on the key in the reference
    check: Check | None = None
    flag: Flag | None = None
    in_chart: bool = False  # whether the Helm value `config` accepts this top-level key
    # Leave this false for a new option: a node of an earlier release refuses a file with an unknown key.
    writes_default: bool = False


@dataclass(frozen=True, slots=True)
class Key:
    """A key of cluster.toml: an `Option`, together with what its field declares."""

    table: str  # "" for the top level
    name: str
    kind: type[Any]
    choices: tuple[str, ...]  # empty unless the type is a Literal
    default: Any
    option: Option

    @property
    def path(self) -> str:
        """The name in error messages, such as `snapshots.archive_days`."""
        return f"{self.table}.{self.name}" if self.table else self.name

    @property
    def flag_name(self) -> str:
        return "--" + self.name.replace("_", "-")


def keys_of(section: type[Any], table: str = "") -> tuple[Key, ...]:
    """Return the keys that the dataclass `section` declares, in the order of its fields."""
    keys = []
    for field in fields(section):
        match get_args(field.type):
            case (kind, Option() as option):
                choices = get_args(kind) if get_origin(kind) is Literal else ()
                keys.append(Key(table, field.name, str if choices else kind, choices, field.default, option))
    return tuple(keys)


def between(least: float, most: float) -> Check:
    """Return a check that a number is in the range from `least` to `most`, inclusive."""
    return lambda value: None if least <= value <= most else f"must be between {least} and {most}"


def positive(value: int) -> str | None:
    return None if value > 0 else "must be positive"


def not_negative(value: int) -> str | None:
    return None if value >= 0 else "must not be negative"


def check_values(keys: Iterable[Key], section: object) -> None:
    """Raise ConfigError if a field of the dataclass instance `section` fails the check of its key."""
    for key in keys:
        if key.option.check and (problem := key.option.check(getattr(section, key.name))):
            raise ConfigError(f"{key.path}: {problem}")


def read_values(keys: Iterable[Key], table: Table) -> dict[str, Any]:
    """Return the values that the TOML `table` has for `keys`, by name. Raises ConfigError for a value of the
    wrong type."""
    return {
        key.name: table.word(key.name, key.choices) if key.choices else table.take(key.name, key.kind)
        for key in keys
        if key.name in table
    }


def values_to_write(keys: Iterable[Key], section: object) -> dict[str, Any]:
    """Return the fields of the dataclass instance `section` that are written to cluster.toml, by name."""
    values = ((key, getattr(section, key.name)) for key in keys)
    return {key.name: value for key, value in values if key.option.writes_default or value != key.default}
