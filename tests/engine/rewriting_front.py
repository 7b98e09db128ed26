"""Sends commands to a stock engine with the rewrites that a node's front applies."""

import hiredis

from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS, Scripts
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import Command, encode_command, reply_end
from azimuth.cluster.front.rules import determinism
from tests.support.stock_engine import Connection

WAYS = ["direct", "script", "script in RESP3", "hidden call", "function"]
LIBRARY = (
    b"#!lua name=lib\nredis.register_function('f', function(keys, args) return redis.pcall(unpack(args)) end)"
)


class Front:
    """Sends commands to a stock engine as a node's front does."""

    def __init__(self, engine: Connection, version: str = "", *, plain: bool = False) -> None:
        self.engine = engine
        self.table = CommandTable.from_engine(engine.call(b"COMMAND"), version=version, together=plain)
        self.scripts = Scripts(dict, lambda: self.table)
        library = self.scripts.library_for_engine(LIBRARY)
        assert engine.call(b"FUNCTION", b"LOAD", b"REPLACE", library) == b"lib"

    def as_typed(self, way: str, words: list[bytes]) -> list[bytes]:
        """Return what a client sends to run the command in this way."""
        if way == "direct":
            return words
        if way == "function":
            return [b"FCALL", b"f", b"0", *words]
        call = {"hidden call": b"redis['pc' .. 'all']"}.get(way, b"redis.call")
        script = b"return %b('%b', unpack(ARGV))" % (call, words[0])
        return [b"EVAL", (b"redis.setresp(3) " if "RESP3" in way else b"") + script, b"0", *words[1:]]

    def rewritten(self, way: str, words: list[bytes]) -> list[bytes]:
        """Return what the front makes of `as_typed`."""
        words = self.as_typed(way, words)
        raw, spec = encode_command(words), self.table.lookup(words)
        if spec.full_name in ABOUT_SCRIPTS:
            raw = self.scripts.for_engine(Command(words, raw), spec, 0)[0]
        reader = hiredis.Reader()
        reader.feed(determinism.as_script(words, spec, self.table) or raw)
        return reader.gets()

    def __call__(self, way: str, command: str | list[bytes]) -> object:
        words = command.encode().split() if isinstance(command, str) else command
        return self.engine.call(*self.rewritten(way, words))


def raw_reply(engine: Connection, raw: bytes) -> bytes:
    """Send an encoded command, and return the bytes of its reply."""
    engine.send(raw + b"ECHO the-end\r\n")
    data = b""
    while not data.endswith(b"$7\r\nthe-end\r\n"):
        data += engine._socket.recv(1 << 16)
    return data[: reply_end(data, 0)]
