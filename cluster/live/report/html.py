"""Builds HTML safely: every value that is not already `Html` is escaped.

A result holds strings that others wrote: titles and stories of scenario files, keys, values, node names. The
page is put together by `tag` only, which escapes every child and every attribute, so there is no place where
one could forget it. JSON that is embedded in a `<script>` goes through `json_for_script`.
"""

import base64
import hashlib
import html
import json
from typing import Any

VOID = frozenset({"br", "hr", "img", "input", "link", "meta"})


class Html(str):
    """Text that is HTML already. Only `tag`, `join` and the page's own files make it."""

    __slots__ = ()


Child = str | int | float | None


def escaped(child: Child) -> Html:
    if isinstance(child, Html):
        return child
    return Html("" if child is None else html.escape(str(child), quote=True))


def join(*children: Child) -> Html:
    return Html("".join(escaped(child) for child in children))


def tag(name: str, *children: Child, **attributes: object) -> Html:
    """`tag("p", "a < b", class_="note")`. A trailing underscore is dropped, other ones become dashes. An
    attribute that is None or False is left out, one that is True has no value."""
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


def json_for_script(value: Any) -> Html:
    """JSON that can stand inside `<script>`: no `<`, so neither `</script>` nor `<!--` can occur in it.

    What is not a number in JSON (NaN) is refused with ValueError."""
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return Html(text)


def content_hash(text: str) -> str:
    """As a content security policy names an inline script."""
    digest = hashlib.sha256(text.encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"
