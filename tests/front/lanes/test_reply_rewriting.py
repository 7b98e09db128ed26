"""Engine replies that are rewritten before clients receive them."""

import hiredis
import pytest

from azimuth.cluster.access.acl_log import RefusedLogins
from azimuth.cluster.front.commands import cursors
from azimuth.cluster.front.lanes.reply_rewriting import rewrite_elements
from azimuth.cluster.front.protocol.resp import encode_command

SCANNED = b"*2\r\n$2\r\n26\r\n*1\r\n$1\r\nk\r\n"


def test_only_the_selected_elements_of_an_exec_reply_are_rewritten() -> None:
    reply = b"*4\r\n$1\r\na\r\n:1\r\n$1\r\na\r\n*1\r\n$1\r\na\r\n"
    rewrites = {2: lambda element: element.replace(b"a", b"b")}
    assert rewrite_elements(reply, rewrites) == b"*4\r\n$1\r\na\r\n:1\r\n$1\r\nb\r\n*1\r\n$1\r\na\r\n"
    for refused in (b"*-1\r\n", b"_\r\n", b"-EXECABORT x\r\n"):
        assert rewrite_elements(refused, rewrites) == refused


def test_cursor_is_valid_only_for_the_engine_process_that_issued_it() -> None:
    mark, other = cursors.mark_of("f" * 40), cursors.mark_of("0" * 40)
    cursor = cursors.for_client(SCANNED, mark).split(b"\r\n")[2]
    assert 0 < int(cursor) < 2**53, "some clients keep it in a float"
    assert cursors.for_client(SCANNED, mark).endswith(b"*1\r\n$1\r\nk\r\n")
    command = [b"HSCAN", b"h", cursor, b"COUNT", b"9"]
    assert cursors.for_engine(command, 2, mark) == encode_command([b"HSCAN", b"h", b"26", b"COUNT", b"9"])
    assert cursors.for_engine(command, 2, other) == encode_command([b"HSCAN", b"h", b"0", b"COUNT", b"9"])


@pytest.mark.parametrize("cursor", [b"0", b"", b"x", b"-1"])
def test_zero_and_invalid_cursors_are_unchanged(cursor: bytes) -> None:
    assert cursors.for_engine([b"SCAN", cursor], 1, 5) == encode_command([b"SCAN", cursor])
    end = b"*2\r\n$1\r\n0\r\n*0\r\n"
    assert cursors.for_client(end, 5) == end
    assert cursors.for_client(b"-ERR invalid cursor\r\n", 5) == b"-ERR invalid cursor\r\n"


def test_acl_log_lists_failed_logins_before_the_engines_entries() -> None:
    log = RefusedLogins()
    for user, second in (("ann", 1), ("bob", 2), ("ann", 3), ("ann", 90)):
        log.add(user, b"id=1", second * 1_000_000, 5_000)
    ask = [b"ACL", b"LOG"]

    def acl_log(reply: bytes, *more: bytes) -> object:
        reader = hiredis.Reader()
        reader.feed(log.rewrite(reply, [*ask, *more], 91_000_000, 2))
        return reader.gets()

    entries = acl_log(b"*1\r\n*2\r\n$5\r\ncount\r\n:7\r\n")
    assert isinstance(entries, list)
    assert [(entry[1], entry[9] if len(entry) > 9 else None) for entry in entries] == [
        (1, b"ann"),
        (1, b"bob"),
        (2, b"ann"),
        (7, None),
    ]
    assert entries[0][10:12] == [b"age-seconds", b"1"]
    assert len(acl_log(b"*0\r\n", b"2")) == 2  # type: ignore[arg-type]
    assert acl_log(b"+OK\r\n", b"RESET") == b"OK" and acl_log(b"*0\r\n") == []
