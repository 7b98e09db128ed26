"""Keeps the index definitions equal on all shards, with the sequencer that also orders functions.

The first shard executes a client's command. The other shards receive its complete definitions, compare them
with their own, and execute the commands that remove the difference in one transaction. These commands never
delete documents, so a shard can catch up at any later time.
"""

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.module_commands import SEARCH_WRITES
from azimuth.cluster.front.protocol.resp import OK, encode_bulk
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.definition_store import (
    command_to_change,
    command_to_read,
    read_definitions,
)
from azimuth.cluster.search.queries.definitions import Change, Definitions, decode_definitions
from azimuth.cluster.search.queries.plan import Words
from azimuth.cluster.shard.routing.gossip import FunctionsChange
from azimuth.cluster.shard.sequencer import OnReply, Sequencer, SequencerHost, Task, VersionStore
from azimuth.cluster.types import ShardId

DROP_ALL: Final = (b"FLUSHALL",)  # as a request: remove all definitions, and no keys
_REVIEW: Final = (b"REVIEW",)  # as a request: change nothing, and send the definitions to all shards
DEFINITIONS_BYTES_MAX: Final = 16 << 20  # with several shards, where every change sends all of them
_ADDING: Final = frozenset(b"FT.CREATE FT.ALTER FT.SYNUPDATE FT.DICTADD".split())


class DefinitionsHost(SequencerHost, Protocol):
    def transact(self, commands: list[Words], protocol: int, on_reply: OnReply) -> None: ...

    def can_record_definitions(self) -> bool:
        """Return whether the engine has a search module with dictionaries (definition_store.py)."""
        ...


class ClusterDefinitions(Sequencer):
    subject = "index definitions"
    _host: DefinitionsHost

    def __init__(
        self,
        host: DefinitionsHost,
        shards: Sequence[ShardId],
        own: ShardId,
        first_number: int,
        versions: VersionStore,
    ) -> None:
        super().__init__(host, shards, own, first_number, versions)
        self._stamps = first_number
        self._is_reviewing = self._reviews_again = False

    @property
    def are_recorded(self) -> bool:
        """True if the engine has a search module from which `read` can get the definitions."""
        return self._host.can_record_definitions()

    def new_stamp(self) -> bytes:
        """Return a stamp (`Index.stamp`) that no earlier change has had."""
        self._stamps += 1
        return b"%d.%d" % (self._host.served_term() or 0, self._stamps)

    def forget(self) -> None:
        super().forget()
        self._is_reviewing = self._reviews_again = False

    def review(self) -> None:
        """Make the definitions of all shards equal to the first shard's, after a transaction has changed them
        directly in this node's engine. Calls during a review are combined into one more review."""

        def on_done(reply: bytes) -> None:
            again, self._is_reviewing, self._reviews_again = self._reviews_again, False, False
            if again:
                self.review()

        if self._is_reviewing:
            self._reviews_again = True
        elif len(self._shards) > 1 and self._host.can_record_definitions():
            self._is_reviewing = True
            self.ask(_REVIEW, on_done)

    @property
    def _is_shared(self) -> bool:
        return super()._is_shared and self._host.can_record_definitions()

    def resend(self) -> None:
        """Send the definitions to all shards again, because a search has found a shard with other ones. That
        happens when a restore replaces a shard's data."""
        if self._missing == {} and not self._tasks:
            self._missing = None
            self.on_tick()

    def read(self, on_read: Callable[[Definitions], None], on_error: OnReply) -> None:
        """Read the definitions in this primary's engine."""

        def on_reply(reply: bytes) -> None:
            if reply[:1] == b"-":
                on_error(reply)
                return
            try:
                found = read_definitions(replies.decode(reply))
            except replies.UNEXPECTED_SHAPE as error:
                on_error(replies.unexpected_reply(error).resp())
            else:
                on_read(found)

        self._host.execute(command_to_read(), on_reply)

    def _execute(self, task: Task, on_reply: OnReply) -> None:
        words = task.words
        size = sum(map(len, (*words, *self._change.words)))
        if words == _REVIEW:
            on_reply(OK)
        elif words == DROP_ALL:
            self._change_to(Definitions(), lambda: self._is_first(task), on_reply)
        elif len(words) < 2 or words[0].lower().decode("ascii", "replace") not in SEARCH_WRITES:
            on_reply(Err("Not a command that changes index definitions").resp())
        elif len(self._shards) > 1 and words[0].upper() in _ADDING and size > DEFINITIONS_BYTES_MAX:
            limit = f"{DEFINITIONS_BYTES_MAX >> 20} MB"
            on_reply(
                Err(f"Indexes, synonyms and dictionaries would take more than {limit}: remove some").resp()
            )
        elif not self._host.can_record_definitions():
            self._host.execute(words, on_reply)
        else:
            try:
                command = command_to_change(Change(words, self.new_stamp()), is_from_client=True)
            except Err as error:  # the FILTER has no exact form
                on_reply(error.resp())
            else:
                self._host.execute(command, on_reply)

    def _dump(self, on_reply: OnReply) -> None:
        # An ERR reply would end the retries, but a script's error may be temporary.
        self.read(
            lambda found: on_reply(encode_bulk(found.encode())), lambda error: on_reply(b"-TRYAGAIN\r\n")
        )

    def _words_of(self, dump: bytes) -> Words:
        return (dump,)

    def _is_empty(self, words: Sequence[bytes]) -> bool:
        return b"".join(words) == Definitions().encode()

    def _replace(self, change: FunctionsChange, on_reply: OnReply) -> None:
        try:
            wanted = decode_definitions(b"".join(change.words))
        except ValueError as error:
            on_reply(Err(str(error)).resp())
            return
        self._change_to(wanted, lambda: self._change is change, on_reply)

    def _change_to(self, wanted: Definitions, is_current: Callable[[], bool], on_reply: OnReply) -> None:
        """Make the engine's definitions equal to `wanted`, unless `is_current()` has become false."""

        def on_executed(reply: bytes) -> None:
            results = replies.split(reply)[1] if reply[:1] == b"*" else [reply]
            on_reply(next((result for result in results if result[:1] == b"-"), OK))

        def on_read(found: Definitions) -> None:
            if not is_current():
                return
            if commands := [command_to_change(change) for change in found.changes_to(wanted)]:
                self._host.transact(commands, 2, on_executed)
            else:
                on_reply(OK)

        self.read(on_read, on_reply)
