"""The options that `azimuth changes` and `azimuth undo` share."""

import os
from collections.abc import Sequence

from azimuth.cluster.archive.commands.times import parse_time
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.reader import NOW, Now
from azimuth.cluster.changes.tokens import Token, decode_token
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.errors import ConfigError, shown


def key_filter_of(patterns: Sequence[str], names: Sequence[str] = ()) -> KeyFilter:
    """Return the filter for keys as the shell has passed them, which need not be UTF-8."""
    return KeyFilter([os.fsencode(each) for each in patterns], [os.fsencode(each) for each in names])


def parse_until(text: str) -> Now | int:
    """Parse the value of --until. Raises ConfigError."""
    return _time_or_now(text, "--until", "now")


def parse_start(text: str) -> Now | int | Token:
    """Parse the value of --from. Raises ConfigError."""
    if (cleaned := text.strip().strip("\"'")).startswith("az"):
        return decode_token(cleaned)
    start = _time_or_now(text, "--from", "now, or a token")
    if start is not NOW and start > now_ms():
        raise ConfigError(f"--from {shown(text)}: that is in the future")
    return start


def _time_or_now(text: str, option: str, other_values: str) -> Now | int:
    time_ms = None if text.strip().lower() == NOW.value else parse_time(text, option, other_values)
    return NOW if time_ms is None else max(time_ms, 1)
