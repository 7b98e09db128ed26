"""The changes to a follower's stream and snapshot, checked with real servers."""

import hiredis
import pytest

from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.node.psync.compatibility import Redis70Check
from azimuth.cluster.node.psync.stream_edits import edit_effects
from azimuth.cluster.node.psync.unsupported import Follower
from azimuth.cluster.runtime.valkey.rdb_version import claim_common_version
from tests.support.stock_engine import redis_binary, stock_engine, valkey_binary

pytestmark = pytest.mark.process


def test_only_messages_are_masked_and_no_length_changes() -> None:
    lookalike = encode_command([b"SET", b"key", encode_command([b"PUBLISH", b"a", b"b"])])
    messages = encode_command([b"publish", b"news", b""]) + encode_command([b"SPUBLISH", b"c", b"text"])
    masked = encode_command([b"publish", b"----", b""]) + encode_command([b"SPUBLISH", b"-", b"----"])
    assert edit_effects(lookalike + messages, Follower(), masks_messages=True) == lookalike + masked
    assert edit_effects(messages, Follower(), masks_messages=False) == messages


@pytest.mark.skipif(redis_binary() is None, reason="redis-server is not installed")
def test_redis_accepts_relabeled_payloads_of_valkey() -> None:
    with stock_engine(valkey_binary()) as engine, engine.connect() as valkey:
        valkey.call(b"HSET", b"key", b"field", b"value")
        valkey.call(
            b"FUNCTION", b"LOAD", b"#!lua name=lib\nredis.register_function('f', function() return 7 end)"
        )
        commands = [
            [b"RESTORE", b"key", b"0", valkey.call(b"DUMP", b"key"), b"REPLACE"],
            [b"FUNCTION", b"RESTORE", valkey.call(b"FUNCTION", b"DUMP"), b"FLUSH"],
        ]
    with stock_engine(redis_binary()) as engine, engine.connect() as redis:
        for command in commands:
            assert isinstance(redis.call(*command), hiredis.ReplyError)
            reader = hiredis.Reader()
            reader.feed(edit_effects(encode_command(command), Follower(), masks_messages=False))
            assert redis.call(*reader.gets()) == b"OK"
        assert (redis.call(b"HGET", b"key", b"field"), redis.call(b"FCALL", b"f", b"0")) == (b"value", 7)


@pytest.mark.parametrize(
    ("command", "is_readable"),
    [("ZADD k 1 a", True), ("SADD k 1 2", True), ("SADD k a b", False), ("XADD k * a b", False)],
)
def test_file_is_labeled_for_redis_7_0_only_without_newer_encodings(
    tmp_path, command: str, is_readable: bool
) -> None:
    with stock_engine(valkey_binary(), "--dir", str(tmp_path)) as engine, engine.connect() as valkey:
        valkey.call(*command.encode().split())
        valkey.call(b"SAVE")
    claim_common_version(tmp_path / "dump.rdb")
    check, data = Redis70Check(), (tmp_path / "dump.rdb").read_bytes()
    for start in range(0, len(data), 7):
        if check.result is None:
            check.feed(data[start : start + 7])
    assert check.result is is_readable
