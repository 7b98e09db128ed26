"""Parses and formats the times of point-in-time restore."""

import re
from datetime import UTC, datetime, timedelta
from typing import Final

from azimuth.cluster.errors import ConfigError, shown

LATEST: Final = "latest"
EXAMPLE: Final = "2026-12-26T10:15:00Z"
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_TIME: Final = re.compile(
    r"(\d{4}-\d\d-\d\d)(?:T|\s+)(\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?)\s*(?:(Z|UTC|GMT)|([+-]\d\d(?::?\d\d)?))?",
    re.ASCII,
)


def parse_time(text: str, option: str = "--to-time", other_values: str = LATEST) -> int | None:
    """Convert an ISO 8601 time to Unix milliseconds. Returns None for `latest`, unless the `option` takes
    `other_values` instead.

    A space may replace the `T`. Raises ConfigError for any other text. A time without a zone is refused,
    because a guess that is wrong by hours would restore the wrong data without any sign of it.
    """
    cleaned = text.strip().upper()
    if cleaned == LATEST.upper() and other_values == LATEST:
        return None
    found = _TIME.fullmatch(cleaned)
    if found is None:
        raise ConfigError(f"{option} {shown(text)}: must be a time such as {EXAMPLE}, or {other_values}")
    day, clock, utc, offset = found.groups()
    try:
        time = datetime.fromisoformat(f"{day}T{clock}{offset or 'Z'}")
        local = time.replace(tzinfo=None).astimezone()
        time.astimezone(UTC)
    except (ValueError, OverflowError) as error:
        raise ConfigError(f"{option} {shown(text)}: {error}") from None
    if not utc and not offset:
        choices = f"{day}T{clock}Z for UTC"
        if local.utcoffset():
            choices += f", or {local.isoformat()} for this machine's time"
        raise ConfigError(f"{option} {shown(text)}: has no time zone; write {choices}")
    return (time - _EPOCH) // _MILLISECOND


def time_text(time_ms: int) -> str:
    """Format Unix milliseconds in ISO 8601 and UTC. The fraction is left out if it is zero."""
    time = _EPOCH + time_ms * _MILLISECOND
    return time.isoformat(timespec="milliseconds" if time_ms % 1000 else "seconds").replace("+00:00", "Z")


def age_text(seconds: int) -> str:
    """Format an age in the largest unit of which it has at least two, rounded down."""
    for unit, length_s in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * length_s:
            return f"{seconds // length_s:,} {unit}"
    return f"{seconds} s"
