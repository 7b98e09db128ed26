"""Parses an engine's reply to INFO."""

import re
from collections.abc import Mapping


def parse_info(reply: object) -> dict[str, str]:
    assert isinstance(reply, bytes), f"INFO answered {reply!r}"
    lines = (line.partition(":") for line in reply.decode(errors="replace").splitlines())
    return {name: value for name, colon, value in lines if colon}


def fields_of(text: str) -> dict[str, str]:
    """Parse an INFO value such as `calls=1,usec=2` into a dict."""
    return dict(pair.split("=", 1) for pair in text.split(",") if "=" in pair)


def in_databases(info: Mapping[str, str], name: str) -> float:
    """Return the sum of the field `name` (`keys` or `expires`) over all databases in `info`."""
    found = (fields_of(text) for field, text in info.items() if re.fullmatch(r"db\d+", field))
    return sum(float(each[name]) for each in found)


def dataset_bytes(text: str) -> int:
    """Parse the value of `used_memory_dataset`, and return 0 if it is no plausible size.

    The engine subtracts an estimate of its overhead from the used memory, in unsigned arithmetic. With few
    data the estimate can be the larger number, and the result is then close to 2^64.
    """
    return int(text) if re.fullmatch(r"[0-9]{1,18}", text) else 0
