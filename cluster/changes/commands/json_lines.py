"""Formats changes as JSON."""

import base64
import json
from collections.abc import Sequence
from functools import lru_cache
from json.encoder import encode_basestring_ascii

from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.changes.events import Change


def json_line(change: Change) -> str:
    """Return `change` as a JSON object in ASCII, without a line break."""
    shard, place, time_ms, database, name, arguments, keys, is_last, slots, may_repeat = change
    more = ',"may_repeat":true' if may_repeat else ""
    if not keys:
        more = f',"flush":{json_text(name)},"slots":{json.dumps(slots, separators=(",", ":"))}'
        name, arguments = change.command
    return (
        f'{{"id":"{shard}:{place}",{_shared_fields(time_ms, database, name)},'
        f'"keys":{json_texts(keys)},"args":{json_texts(arguments)},"last":{"true" if is_last else "false"}'
        f"{more}}}"
    )


@lru_cache(maxsize=1024)
def _shared_fields(time_ms: int, database: int, name: bytes) -> str:
    """Return the fields that many consecutive changes have in common."""
    time = f'"{event_time(time_ms)}"' if time_ms else "null"
    return f'"time":{time},"db":{database},"command":{json_text(name)}'


def json_texts(words: Sequence[bytes]) -> str:
    """Return `words` as a JSON array of `json_text`."""
    try:
        if len(words) == 1:
            return f"[{encode_basestring_ascii(words[0].decode())}]"
        return f"[{','.join(map(encode_basestring_ascii, map(bytes.decode, words)))}]"
    except UnicodeDecodeError:
        return f"[{','.join(map(json_text, words))}]"


def json_text(word: bytes) -> str:
    """Return `word` as a JSON string, or as `{"base64":…}` if it is not UTF-8."""
    try:
        return encode_basestring_ascii(word.decode())
    except UnicodeDecodeError:
        return f'{{"base64":"{base64.b64encode(word).decode()}"}}'


@lru_cache(maxsize=1024)
def event_time(time_ms: int) -> str:
    """Format Unix milliseconds in ISO 8601, always with a fraction, so that the texts sort like the times."""
    return time_text(time_ms) if time_ms % 1000 else time_text(time_ms).replace("Z", ".000Z")
