"""Builds HTML safely: every value that is not already `Html` is escaped.

A result holds untrusted strings: titles and stories of scenario files, keys, values and node names. The page
is assembled only by `tag`, which escapes every child and attribute, so escaping cannot be forgotten. JSON
that is embedded in a `<script>` goes through `json_for_script`.
"""

import base64
import hashlib
import html
import json
import re
from typing import Any

VOID = frozenset({"br", "hr", "img", "input", "link", "meta"})


class Html(str):
    """A string of HTML that is trusted and is therefore not escaped again. Create it only with this module's
    functions or from the report's own static files."""

    __slots__ = ()


Child = str | int | float | None


def escaped(child: Child) -> Html:
    if isinstance(child, Html):
        return child
    return Html("" if child is None else html.escape(str(child), quote=True))


def join(*children: Child) -> Html:
    return Html("".join(escaped(child) for child in children))


def tag(name: str, *children: Child, **attributes: object) -> Html:
    """Build an HTML element with escaped children and attributes, as in `tag("p", "a < b", class_="note")`.

    In attribute names, a trailing underscore is dropped and other underscores become dashes. An attribute
    that is None or False is omitted, and an attribute that is True has no value.
    """
    words = [name]
    for key, value in attributes.items():
        if value is None or value is False:
            continue
        attribute = key.rstrip("_").replace("_", "-")
        words.append(attribute if value is True else f'{attribute}="{html.escape(str(value), quote=True)}"')
    opening = f"<{' '.join(words)}>"
    if name in VOID:
        return Html(opening)
    return Html(f"{opening}{join(*children)}</{name}>")


def with_code(text: str) -> Html:
    """Escape a message, and show its parts between backticks as code."""
    parts = re.split(r"`([^`]+)`", text)
    return join(*(tag("code", part) if number % 2 else part for number, part in enumerate(parts)))


def json_for_script(value: Any) -> Html:
    """Serialize `value` as JSON that is safe inside `<script>`: `<` is escaped, so neither `</script>` nor
    `<!--` can occur.

    Raises ValueError for NaN and infinity.
    """
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return Html(text)


def content_hash(text: str) -> str:
    """Return the `'sha256-…'` value that a Content-Security-Policy must list to allow the inline script
    `text`."""
    digest = hashlib.sha256(text.encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"
