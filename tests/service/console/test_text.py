"""The console's quoting and escaping of keys, values and command lines."""

import random

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.service.console.connection import Bulk
from azimuth.cluster.service.console.text import escaped, quoted, shown, split_command

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("  set \t a   b ", [b"set", b"a", b"b"]),
        (r'''"a b" "" "\x00\xFf\n\"\\\q\xZ"''', [b"a b", b"", b'\x00\xff\n"\\qxZ']),
        (r"""'it\'s' 'a\nb' '"'""", [b"it's", b"a\\nb", b'"']),
        (r'a\n b"c d"', [b"a\\n", b"bc d"]),
        ("größe\u00a0x", ["größe\u00a0x".encode()]),
        ("", []),
    ],
)
def test_command_is_split_as_in_redis_cli(line: str, words: list[bytes]) -> None:
    assert split_command(line) == words


@pytest.mark.parametrize("line", ['get "a', "get 'a", 'get "a"b', "get 'a''b'", r"get 'a\'", "get \ud800"])
def test_invalid_quoting_is_refused(line: str) -> None:
    with pytest.raises(ConfigError):
        split_command(line)


def test_any_bytes_are_shown_as_printable_text_that_can_be_typed_back() -> None:
    rng = random.Random(1)
    pieces = [bytes([byte]) for byte in range(256)] + [
        it.encode() for it in ("ü", "\u202e", "😀", "\\x41")
    ] * 20
    for _ in range(500):
        data = b"".join(rng.choices(pieces, k=rng.randrange(12)))
        assert escaped(data).isprintable()
        assert split_command(quoted(data)) == [data]


def test_text_is_left_as_it_is_and_is_cut_between_characters() -> None:
    assert shown(Bulk(b'a\\"\nb', 5)) == {"text": 'a\\"\nb', "escaped": False, "omitted": 0}
    assert shown(Bulk("üü".encode()[:3], 10)) == {"text": "ü", "escaped": False, "omitted": 8}
    assert shown(Bulk(b"\\\xff", 2)) == {"text": r"\\\xff", "escaped": True, "omitted": 0}
