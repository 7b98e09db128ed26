"""Passes a client's search commands (FT.*) to the node's search service, alone and inside transactions.

A search command is dispatched when the client's earlier commands are answered, so it sees their writes.
Inside MULTI it runs after the engine has executed the other commands (after_exec.py). A transaction in which
that would change a result is refused.
"""

from contextlib import suppress
from functools import partial
from typing import Final

from azimuth.cluster.errors import Err, ReadOnly
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import OK, Command
from azimuth.cluster.front.session.host import Route, SearchService, SessionHost, engine_of
from azimuth.cluster.front.session.pipeline import Pipeline
from azimuth.cluster.front.session.reply_queue import Effect
from azimuth.cluster.front.session.transaction import Transaction
from azimuth.cluster.search.queries.definitions import deletes_documents

FLUSHES: Final = frozenset({"flushall", "flushdb"})  # they also drop the engine's indexes


class SearchCommands:
    """The handler of one client's search commands."""

    def __init__(self, client: Client, host: SessionHost, pipeline: Pipeline) -> None:
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._prepared_flush: Command | None = None  # a FLUSHALL whose indexes have been dropped

    def execute(self, command: Command, spec: CommandSpec) -> None:
        """Answer a command that is about an index, or hold it."""
        host, search = self._host, _service_of(self._host)
        with suppress(ReadOnly):  # a replica passes the command on to the primaries
            if host.route(None, write=spec.is_write, readonly=False) is Route.WAIT:
                self._pipeline.wait_for_primary(command)
                return
        start = partial(search.execute, self._client, spec, command.args)
        self._pipeline.request(command, start, Effect.WRITE if spec.is_write else Effect.READ)

    def maybe_drop_indexes(self, command: Command, spec: CommandSpec) -> bool:
        """Hold a FLUSHALL or FLUSHDB, and first drop the index definitions on all shards. Returns False if
        the command can be sent to the engine now, or will be rejected anyway."""
        host, search = self._host, self._host.server_state.search
        if search is None or not search.spans_shards or command is self._prepared_flush:
            return False
        if [word.upper() for word in command.args[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
            return False
        is_migrating = engine_of(host).blocks_writes_to_any_key
        if is_migrating or host.route(None, write=True, readonly=False) is not Route.PRIMARY:
            return False
        is_allowed = host.users.may(self._client.user, spec)
        if is_allowed is None:
            self._pipeline.wait_for_primary(command)
        elif is_allowed:
            on_reply = partial(self._on_indexes_dropped, command)
            self._pipeline.request(command, search.drop_definitions, Effect.WRITE, on_reply)
        return is_allowed is not False

    def _on_indexes_dropped(self, command: Command, reply: bytes) -> bytes:
        if reply != OK:
            return reply
        self._prepared_flush = command
        self._pipeline.dispatch_again(command)
        return b""


def _service_of(host: SessionHost) -> SearchService:
    assert host.server_state.search is not None, "only the simulator's asynchronous front has none"
    return host.server_state.search


def check_queued(
    client: Client, host: SessionHost, transaction: Transaction, command: Command, spec: CommandSpec
) -> None:
    """Raise ReplyError if `command` cannot be added to `transaction` because of search."""
    search = host.server_state.search
    if spec.is_about_index:
        if search is not None:  # otherwise the primary checks the permission
            search.authorize(client, spec)
        transaction.deletes_documents |= deletes_documents(command.args)
    elif spec.name in FLUSHES and search is not None and search.spans_shards:
        raise Err(
            f"with a search module, {spec.name.upper()} drops indexes on all shards: send it outside MULTI"
        )
    elif (
        transaction.deletes_documents
        or (transaction.reads_indexes and spec.is_write)
        or (transaction.changes_indexes and spec.name in FLUSHES)
    ):
        raise Err(
            "search commands run after the transaction's other commands, which would change the result: put "
            "them last, or send them outside MULTI"
        )
