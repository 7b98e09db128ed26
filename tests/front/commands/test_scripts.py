"""The INFO fields that edited scripts see, tested on a stock engine."""

import hashlib
from collections.abc import Callable, Iterator

import pytest

from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import CommandParser, encode_bulk, encode_command
from tests.front.commands.sample_library import LIBRARY
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process

Call = Callable[..., bytes]


@pytest.fixture(scope="module")
def call() -> Iterator[Call]:
    scripts = Scripts(lambda: {"cluster_enabled": 1, "tcp_port": 7001})
    with stock_engine(valkey_binary()) as engine:
        with engine.connect() as connection:
            table = CommandTable.from_engine(connection.call(b"COMMAND"))

        def through_scripts(*words: str) -> bytes:
            parser = CommandParser()
            parser.feed(encode_command([word.encode() for word in words]))
            command = parser.next()
            assert command is not None
            raw, rewrite = scripts.for_engine(command, table.lookup(command.args), 0)
            with engine.connect() as connection:
                connection.send(raw)
                connection.end()
                return (rewrite or bytes)(connection.receive_all())

        yield through_scripts


@pytest.mark.parametrize(
    "script",
    [
        "return redis.call('info')",
        '#!lua flags=no-writes\nreturn server.pcall("INFO", "server", "cluster")',
        "local rcall = redis.call; redis.setresp(3); return rcall 'info'",
        "return ''..redis . call('info')",
        "local function log_call() end log_call('info') return redis.call('info') -- call('info')",
        "(function() end)() return redis.call([[info]])",
    ],
)
def test_script_reads_the_nodes_info_fields_and_keeps_its_digest(call: Call, script: str) -> None:
    digest = hashlib.sha1(script.encode()).hexdigest()
    for info_reply in (call("EVAL", script, "0"), call("EVALSHA_RO", digest.upper(), "0")):
        assert (
            b"\ncluster_enabled:1\r\n" in info_reply
            and b"\ntcp_port:7001\r\n" in info_reply
            and b"\nhz:10\r" in info_reply
        )
    assert call("SCRIPT", "LOAD", script) == encode_bulk(digest.encode())
    assert call("SCRIPT", "EXISTS", "0" * 40, digest) == b"*2\r\n:0\r\n:1\r\n"
    assert call("SCRIPT", "SHOW", digest) == encode_bulk(script.encode())


def test_other_replies_and_error_lines_are_unchanged(call: Call) -> None:
    text = "\ncluster_enabled:0"
    echoes = "redis.call('info') return redis.call('echo', ARGV[1])"
    assert call("EVAL", echoes, "0", text) == encode_bulk(text.encode())
    assert b"user_script:2: no" in call("EVAL", "redis.call('info')\nerror('no')", "0")
    assert b"user_script:2." in call("EVAL", "redis.call('info')\nredis.call('get')", "0")
    assert b"user_script:2." in call("EVAL", "\nredis.call('info', {})", "0")
    assert call("EVAL", "return [[redis.call('info')]]", "0") == encode_bulk(b"redis.call('info')")


def test_a_library_sees_a_cluster_only_on_the_engine_of_a_node() -> None:
    edited = lua.library_for_engine(LIBRARY, cluster_enabled=True)
    assert lua.as_written(edited) == LIBRARY
    assert lua.library_for_engine(edited, cluster_enabled=True) == edited
    with stock_engine(valkey_binary()) as engine, engine.connect() as connection:
        assert connection.call(b"FUNCTION", b"LOAD", edited) == b"lib"
        for place, enabled, alone in (
            ("az-a", 0, "7"),
            (lua.place_text({"cluster_enabled": 1}), 1, f"ERR {lua.NO_CLUSTER}"),
        ):
            connection.call(b"CONFIG", b"SET", lua.PLACE_SETTING.encode(), place.encode())
            for protocol in (b"2", b"3"):
                assert f"cluster_enabled:{enabled}" in str(
                    connection.call(b"FCALL", b"where", b"0", protocol)
                )
            assert str(connection.call(b"FCALL_RO", b"alone", b"0")) == alone
