"""An error with line breaks stays one reply, however the engine's output is split into reads."""

import pytest

from azimuth.cluster.front.lanes.reply_frames import ReplyFrames
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_command

LOAD = encode_command([b"Function", b"load", b"library"])
TRANSACTION = encode_command([b"MULTI"]) + LOAD + encode_command([b"EXEC"])
EVAL = encode_command([b"EVAL", b"script", b"0"])
PUSH = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n"
BEFORE, AFTER = b"$6\r\n-ERR u\r\n", b"-ERR unknown command 'x'\r\n"


def replies_to(raw: bytes, count: int, output: bytes, read_bytes: int, **options: bool) -> list[bytes]:
    frames, splitter = ReplyFrames(b"secret", **options), ReplySplitter()
    name = frames.enclose(raw, count).split(b"\r\n")[2]
    delimiter = b"-ERR unknown command '%b', with args beginning with: \r\n" % name
    data = BEFORE + delimiter + output + delimiter + AFTER
    reads = (data[at : at + read_bytes] for at in range(0, len(data), read_bytes))
    first, *replies, last = (reply for read in reads for reply in splitter.feed(frames.feed(read)))
    assert (first, last) == (BEFORE, AFTER)
    return replies


@pytest.mark.parametrize("read_bytes", [1, 7, 100, 10_000])
@pytest.mark.parametrize("injected", [b"+OK", b"$999", b"*3", b"no type"])
def test_line_breaks_in_an_error_do_not_shift_later_replies(injected: bytes, read_bytes: int) -> None:
    error = b"-ERR a\r\n%b\r\n" % injected
    assert replies_to(LOAD, 1, error, read_bytes) == [b"-ERR a  %b\r\n" % injected]
    replies = replies_to(TRANSACTION, 3, b"+OK\r\n+QUEUED\r\n*1\r\n" + error, read_bytes)
    assert len(replies) == 3 and replies[2].startswith(b"-INDOUBT ")


def test_valid_replies_are_unchanged() -> None:
    replies = [b"+OK\r\n", b"+QUEUED\r\n", b"*1\r\n$3\r\nlib\r\n"]
    assert replies_to(TRANSACTION, 3, b"".join(replies), 5) == replies


def test_other_commands_get_no_delimiters() -> None:
    raw = encode_command([b"SET", b"k", LOAD])
    assert ReplyFrames(b"secret").enclose(raw, 1) is raw


@pytest.mark.parametrize("name", [b"EVAL", b"eval_ro", b"EvalSha", b"EVALSHA_RO", b"FCALL", b"FCALL_RO"])
def test_scripts_get_delimiters_only_for_an_engine_that_splits_their_errors(name: bytes) -> None:
    raw = encode_command([name, b"x", b"0"])
    assert ReplyFrames(b"secret").enclose(raw, 1) is raw
    for injected in (b"+OK", b">1\r\n+push"):
        error = b"-ERR a\r\n%b\r\n" % injected
        expected = [b"-ERR a  %b\r\n" % injected.replace(b"\r\n", b"  ")]
        assert replies_to(raw, 1, error, 7, encloses_scripts=True) == expected


@pytest.mark.parametrize("reply", [b":1\r\n", b"-ERR a\r\n"])
def test_invalidation_after_a_script_is_kept(reply: bytes) -> None:
    replies = replies_to(EVAL, 1, reply + PUSH, 7, encloses_scripts=True, has_pushes=True)
    assert replies == [reply, PUSH]


def test_invalidation_after_a_split_error_is_not_silently_lost() -> None:
    with pytest.raises(ValueError, match="push message"):
        replies_to(EVAL, 1, b"-ERR a\r\nb\r\n" + PUSH, 7, encloses_scripts=True, has_pushes=True)
