"""Real engines with the search module, and a cluster of them whose replies the planners merge."""

import socket
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

import hiredis

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_command
from azimuth.cluster.search.queries import replies, summaries
from azimuth.cluster.search.queries.aggregation import plan_aggregate
from azimuth.cluster.search.queries.hits import plan_search
from azimuth.cluster.search.queries.plan import RetryWithPlan
from azimuth.cluster.shard.routing.slots import key_slot
from tests.support.modules import JSON, SEARCH
from tests.support.source_servers import source_server
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import wait_until


def as_words(args) -> list[bytes]:
    """Convert a command, given as one string or as arguments of any type, to bytes."""
    args = args[0].split() if len(args) == 1 and isinstance(args[0], str) else args
    return [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]


class Engine:
    """One engine, with a connection for each protocol."""

    def __init__(self, connect) -> None:
        self._sockets = {protocol: connect() for protocol in (2, 3)}
        self.raw("HELLO 3", protocol=3)

    def raw(self, *args, protocol=2) -> bytes:
        connection, splitter = self._sockets[protocol], ReplySplitter()
        connection.sendall(encode_command(as_words(args)))
        while True:
            data = connection.recv(1 << 16)
            assert data, "the engine has exited"
            if complete := splitter.feed(data):
                return bytes(complete[0])

    def call(self, *args, protocol=2):
        """Return the decoded reply. An error is returned, not raised."""
        return replies.decode(self.raw(*args, protocol=protocol))

    def must(self, *args):
        reply = self.call(*args)
        assert not isinstance(reply, hiredis.ReplyError), (args, reply)
        return reply

    def close(self) -> None:
        for connection in self._sockets.values():
            connection.close()


@contextmanager
def search_engine() -> Iterator[Engine]:
    options = ("--loadmodule", JSON, "--loadmodule", SEARCH, "TIMEOUT", "0", "--enable-debug-command", "yes")
    with stock_engine(valkey_binary(), *options) as stock:
        engine = Engine(lambda: stock.connect()._socket)
        try:
            yield engine
        finally:
            engine.close()


@contextmanager
def primary_and_replica() -> Iterator[tuple[Engine, Engine]]:
    options = ("--loadmodule", JSON, "--loadmodule", SEARCH, "--repl-diskless-sync-delay", "0")
    with (
        source_server(valkey_binary(), *options) as server,
        closing(Engine(lambda: socket.create_connection(("127.0.0.1", server.port), 120))) as primary,
        search_engine() as replica,
    ):
        replica.must(f"REPLICAOF 127.0.0.1 {server.port}")
        wait_until(lambda: replica.must("ROLE")[3] == b"connected", "the replica has its copy")
        yield primary, replica


class Shards:
    """Engines that each hold some of the keys. `call` plans a query, asks all of them, and merges."""

    def __init__(self, engines: Sequence[Engine]) -> None:
        self.engines = engines

    def write(self, *args) -> None:
        words = as_words(args)
        if words[0].startswith(b"FT."):
            for engine in self.engines:
                engine.must(*words)
        else:
            self.engines[key_slot(words[1]) % len(self.engines)].must(*words)

    def call(self, *args, protocol=2):
        words = as_words(args)
        try:
            return replies.decode(self._run(self._plan(words, protocol), protocol))
        except ReplyError as error:
            return replies.decode(error.resp())

    def _run(self, plan, protocol):
        answers = [engine.raw(*plan.words, protocol=protocol) for engine in self.engines]
        errors = [answer for answer in answers if answer[:1] == b"-"]
        try:
            return errors[0] if errors else plan.merge(answers)
        except RetryWithPlan as retry:
            return self._run(retry.plan, protocol)

    def _plan(self, words, protocol):
        has_one_shard = len(self.engines) == 1
        match words[0]:
            case b"FT.SEARCH":
                return plan_search(words, protocol, has_one_shard=has_one_shard)
            case b"FT.AGGREGATE":
                return plan_aggregate(words, protocol, None, has_one_shard=has_one_shard)
            case b"FT.SPELLCHECK":
                return summaries.plan_spellcheck(words, protocol, has_one_shard=has_one_shard)
            case b"FT.TAGVALS":
                return summaries.plan_tag_values(words, protocol)
            case _:
                return summaries.plan_info(words, protocol)
