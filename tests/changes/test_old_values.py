"""The comparison of an undo's old values with a cluster's."""

from unittest.mock import Mock

from azimuth.cluster.changes.commands.old_values import KeyState, OldValues
from azimuth.cluster.rdb.payload import make_payload
from azimuth.cluster.rdb.values import Type


def string(encoded: bytes, expiry: bytes = b"-1") -> KeyState:
    return KeyState(b"string", expiry, make_payload(Type.STRING, encoded))


def test_short_strings_are_compared_by_value_without_an_engine() -> None:
    scratch, integer = Mock(), string(b"\xc0\x07")
    news = [string(b"\x017"), string(b"\x018"), string(b"\x00"), string(b"\x017", b"5"), KeyState()]
    verdicts = OldValues(scratch, Mock(), 0).are_equal([integer] * 5, news, [False] * 5)
    assert verdicts == [True, False, False, False, False]
    scratch.compare_payloads.assert_not_called()
