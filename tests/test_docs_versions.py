"""Checks that the manual describes the current product: only the upgrade pages name earlier releases."""

import re
from pathlib import Path

import pytest

from azimuth import __version__

ROOT = Path(__file__).resolve().parent.parent
# "0.2.0", or "0.2" after a word such as "version". Other numbers, such as "0.2 s", are measurements.
RELEASE = re.compile(r"(?<![\d.])0\.(\d+)\.0(?!\.?\d)|\b(?:version|release|azimuth)s?\s+0\.(\d+)\b", re.I)


def old_releases(text):
    current = int(__version__.split(".")[1])
    return [match[0] for match in RELEASE.finditer(text) if 0 < int(match[1] or match[2]) < current]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("Nodes of 0.2.0.", ["0.2.0"]),
        ("Version\n0.1 refuses it", ["Version\n0.1"]),
        (f"release {__version__}", []),
        ("0.2 s, 0.0.0.0, 10.0.2.0/24, PySyncObj 0.3.17", []),
    ],
)
def test_old_releases_are_distinguished_from_other_numbers(text, found):
    assert old_releases(text) == found


def test_only_the_upgrade_pages_name_old_releases():
    pages = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *ROOT.glob("docs/**/*.md")]
    naming = [page for page in pages if old_releases(page.read_text(encoding="utf-8"))]
    assert sorted(naming) == [ROOT / "docs/operate/upgrade.md", ROOT / "docs/reference/upgrade.md"]
