"""The format of MONITOR's output."""

from azimuth.cluster.front.commands.monitor import quoted


def test_arguments_are_printed_as_valkey_prints_them() -> None:
    assert quoted(b'a b"c\\d\n\r\t\a\b') == rb'"a b\"c\\d\n\r\t\a\b"'
    assert quoted(b"\x00\x7f\xc3") == rb'"\x00\x7f\xc3"'
