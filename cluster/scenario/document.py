"""Scenarios as data that programs can build and change: the tables of a scenario file, as dicts and lists.

A document is validated by writing it as TOML and parsing that. So it has exactly the rules of a file, and a
saved document is the scenario that was run.
"""

import tomllib
from collections.abc import Mapping
from typing import Any, Final

import tomli_w

from azimuth.cluster.errors import ConfigError, one_line
from azimuth.cluster.scenario.parser import parse_scenario
from azimuth.cluster.scenario.schema import Scenario

Document = Mapping[str, Any]

_TABLES_IN_ORDER: Final = ("cluster", "raft", "workloads", "steps", "expect")


def read_document(text: str, file: str) -> Document:
    """Return the tables of a scenario file's `text`. Raises ConfigError if it is not a valid scenario."""
    parse_scenario(text, file)
    return tomllib.loads(text)


def document_text(document: Document) -> str:
    """Return `document` as TOML in the usual layout of a scenario file. Raises ConfigError if it contains a
    value that TOML does not have, such as None."""
    try:
        head = {key: value for key, value in document.items() if key not in _TABLES_IN_ORDER}
        parts = [tomli_w.dumps(head, multiline_strings=True)]
        for key in _TABLES_IN_ORDER:
            value = document.get(key)
            if isinstance(value, list | tuple):  # tomli_w would write short tables inline
                parts += [f"[[{key}]]\n{tomli_w.dumps(table)}" for table in value]
            elif value:
                parts.append(tomli_w.dumps({key: value}))
    except (TypeError, AttributeError) as error:
        raise ConfigError(f"the scenario cannot be written as TOML: {one_line(str(error))}") from None
    return "\n".join(parts)


def parse_document(document: Document, file: str) -> Scenario:
    """Validate `document`. Raises ConfigError with a line number of `document_text(document)`."""
    return parse_scenario(document_text(document), file)
