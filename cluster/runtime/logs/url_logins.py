"""Masks the user and password of URLs in messages, because users paste URLs into any option."""

import re
from typing import Final

# A login is not always percent-encoded. After "USER:" it may therefore contain anything, and ends at the last
# "@" before the next URL. A file path has only one slash after the scheme.
_LOGIN: Final = re.compile(
    r"""(?:(?<=://)|(?<=:/)(?!/))[^\s/:\[]*:(?!\d+(?:[\s/:,;)'"]|$))(?:(?!://).)*@|(?<=://)\S*@""", re.DOTALL
)
_PARAMETER: Final = re.compile(r"(?<=[?&,]password=)\S+", re.IGNORECASE)


def without_logins(text: str) -> str:
    """Return `text` with "…" in place of the login in each URL, and of each `password` parameter."""
    return _PARAMETER.sub("…", _LOGIN.sub("…@", text))
