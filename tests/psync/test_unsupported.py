"""The writes that an older follower never gets, checked against what real servers refuse."""

import hiredis
import pytest

from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.node.psync.options import Options
from azimuth.cluster.node.psync.stream_edits import edit_effects
from azimuth.cluster.node.psync.unsupported import Follower, Server, UnsupportedWrite
from tests.support.stock_engine import redis8_binary, redis_binary, stock_engine, valkey_binary

LATE = "9999999999999"
LOGGED = (  # as Valkey logs them
    "SET k 1",
    "SET k 2 IFEQ 1",
    "SET ifeq msetex",
    f"MSETEX 1 k 1 PXAT {LATE}",
    "HSETEX h FIELDS 2 a 1 b 2",
    f"HSETEX h PXAT {LATE} FIELDS 1 a 1",
    f"HPEXPIREAT h {LATE} XX FIELDS 1 a",
    "HPERSIST h FIELDS 1 a",
    "HGETDEL h FIELDS 1 a",
    "GEOSEARCHSTORE to from BYPOLYGON 3 0 0 0 3 3 0",
)


@pytest.fixture(scope="module")
def effects():
    commands = [command.encode().split() for command in LOGGED]
    with stock_engine(valkey_binary()) as engine, engine.connect() as valkey:
        for command in ("HSET v a 1", "HSETEX v EX 99 FIELDS 1 a 1", "SADD v a", "SADD v 1", "XADD v * a 1"):
            valkey.call(b"DEL", b"v")
            valkey.call(*command.encode().split())
            commands.append([b"RESTORE", b"v", b"0", valkey.call(b"DUMP", b"v"), b"REPLACE"])
    return commands


@pytest.mark.process
@pytest.mark.parametrize(
    ("server", "binary"), [(Server.REDIS_7, redis_binary()), (Server.REDIS_8, redis8_binary())]
)
def test_write_is_held_back_exactly_if_the_server_refuses_it(effects, server, binary):
    if binary is None:
        pytest.skip("this Redis is not installed")
    with stock_engine(binary) as engine, engine.connect() as follower:
        for words in effects:
            options, reader = {"masks_messages": False}, hiredis.Reader()
            reader.feed(edit_effects(encode_command(words), Follower(), **options))
            if isinstance(follower.call(*reader.gets()), hiredis.ReplyError):
                with pytest.raises(UnsupportedWrite):
                    edit_effects(encode_command(words), Follower(server), **options)
            else:
                edit_effects(encode_command(words), Follower(server), **options)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (Options(has_psync2=True), None),
        (Options(port=1, has_psync2=True), Server.REDIS_7),
        (Options(port=1, has_psync2=True, is_redis_8=True), Server.REDIS_8),
        (Options(port=1, version=b"8.1.3"), Server.VALKEY_8),
        (Options(port=1, version=b"9.0.2"), Server.VALKEY_9_0),
        (Options(port=1, version=b"10.0.0"), None),
    ],
)
def test_server_is_recognized_by_its_handshake(options, expected):
    assert options.older_server is expected
