"""Validates the names of the commands that the operator allows although this version does not know them."""

import re
from collections.abc import Iterable
from typing import Final

from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.front.protocol.command_table import permanent_refusal

NAMES_MAX: Final = 500
_NAME: Final = re.compile(r"[a-z0-9_][a-z0-9_.:-]{0,63}(\|[a-z0-9_.:-]{1,64})?")


def command_name(text: str) -> str:
    """Return a command's name in lower case, with `|` before a subcommand. Raises ConfigError if `text` is
    not a name."""
    name = "|".join(text.lower().split())
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{shown(text)} is not the name of a command; write each in full, such as VADD or XINFO|STREAM"
        )
    return name


def allowed_commands(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the names in `texts`, normalized and sorted. Raises ConfigError if a name is invalid, or if its
    command can never be allowed."""
    names = sorted(set(map(command_name, texts)))
    for name in names:
        if reason := permanent_refusal(name):
            raise ConfigError(f"{name.upper()} cannot be allowed: {reason}")
    if len(names) > NAMES_MAX:
        raise ConfigError(f"at most {NAMES_MAX} commands can be allowed by name")
    return tuple(names)
