"""What scripts read in INFO, on a stock engine."""

import hashlib
from collections.abc import Callable, Iterator

import pytest

from azimuth.cluster.front.commands import CommandTable
from azimuth.cluster.front.resp import CommandParser, encode_bulk, encode_command
from azimuth.cluster.front.scripts import Scripts
from tests.front.engine import stock_engine, valkey_binary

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
            raw, rewrite = scripts.for_engine(command, table.lookup(command.args))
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
        "(function() end)() return redis.call([[info]])",
    ],
)
def test_a_script_reads_the_nodes_place_and_keeps_its_digest(call: Call, script: str) -> None:
    digest = hashlib.sha1(script.encode()).hexdigest()
    for told in (call("EVAL", script, "0"), call("EVALSHA_RO", digest.upper(), "0")):
        assert b"\ncluster_enabled:1\r\n" in told and b"\ntcp_port:7001\r\n" in told and b"\nhz:10\r" in told
    assert call("SCRIPT", "LOAD", script) == encode_bulk(digest.encode())
    assert call("SCRIPT", "EXISTS", "0" * 40, digest) == b"*2\r\n:0\r\n:1\r\n"
    assert call("SCRIPT", "SHOW", digest) == encode_bulk(script.encode())


def test_other_replies_and_errors_are_the_engines(call: Call) -> None:
    text = "\ncluster_enabled:0"
    echoes = "redis.call('info') return redis.call('echo', ARGV[1])"
    assert call("EVAL", echoes, "0", text) == encode_bulk(text.encode())
    assert b"user_script:2: no" in call("EVAL", "redis.call('info')\nerror('no')", "0")
