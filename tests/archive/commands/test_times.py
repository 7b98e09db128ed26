"""The times that `--to-time` accepts."""

import pytest

from azimuth.cluster.archive.commands.times import age_text, parse_time, time_text
from azimuth.cluster.errors import ConfigError


@pytest.mark.parametrize(
    "text",
    [
        "2026-12-26T10:15:00Z", "2026-12-26t10:15z", " 2026-12-26 10:15:00 UTC\r\n",
        "2026-12-26T11:15:00+01:00",
        "2026-12-26 05:15:00 -0500", "2026-12-26T12:15+02", "2026-12-26T10:15:00.000999999Z",
    ],
)  # fmt: skip
def test_usual_spellings_give_the_same_time(text: str) -> None:
    assert time_text(parse_time(text)) == "2026-12-26T10:15:00Z"


def test_fractions_are_kept_to_the_millisecond() -> None:
    assert time_text(parse_time("2026-12-26T10:15:00,9859Z")) == "2026-12-26T10:15:00.985Z"
    assert parse_time("Latest") is None


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("2026-12-26 10:15:00", "has no time zone; write 2026-12-26T10:15:00Z for UTC"),
        ("2026-12-26", "must be a time such as"),
        ("", "must be a time such as"),
        ("2026-13-26T10:15:00Z", "month"),
        ("2026-12-26T10:15:00+25:00", "offset"),
        ("0001-01-01T00:00:00+05:00", "year"),
    ],
)
def test_other_texts_are_refused_with_the_reason(text: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        parse_time(text)


def test_an_age_is_shown_in_its_largest_unit():
    ages = [age_text(seconds) for seconds in (0, 119, 120, 7_200, 172_799, 86_400 * 40)]
    assert ages == ["0 s", "119 s", "2 minutes", "2 hours", "47 hours", "40 days"]
