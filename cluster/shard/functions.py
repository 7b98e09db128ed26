"""Applies FUNCTION LOAD, DELETE, FLUSH and RESTORE to the whole cluster.

In Redis Cluster a library exists only on the shards that it was sent to. Some clients send the command to
every primary (redis-py, valkey-glide), others don't (redis-cli, ioredis). Here any node accepts the command,
and it is applied on all shards before it is answered.

1. The primary of the first shard orders the changes (sequencer.py). It sends the other shards the complete
   set of functions: FUNCTION DUMP, then RESTORE … FLUSH.
2. A client that sends the command to every primary repeats a change that has already been applied everywhere.
   An error would be wrong, so within a minute each other shard may repeat the command once and gets the same
   reply.
3. The sequencer edits libraries (front/protocol/lua.py). It *reviews* all libraries and reloads those that
   lack an edit when it starts to serve, when shards are added or removed, and after RESTORE.
4. In a cluster of one shard, a change inside MULTI is executed by the engine as part of the transaction,
   and a review follows. With several shards it is requested after the transaction has been executed.
"""

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, Protocol

import hiredis

from azimuth.cluster.errors import Err
from azimuth.cluster.shard.routing.gossip import FunctionsChange
from azimuth.cluster.shard.sequencer import (
    STATE_BYTES_MAX,
    OnReply,
    Sequencer,
    SequencerHost,
    Task,
    VersionStore,
    bulk_content,
    limit_size,
)
from azimuth.cluster.types import ShardId

ROUND_US: Final = 60_000_000
DUMP_FOOTER_BYTES: Final = 10  # the RDB version and a checksum
_LIST: Final = (b"FUNCTION", b"LIST", b"WITHCODE")


class FunctionsHost(SequencerHost, Protocol):
    def library_editor(self) -> Callable[[bytes], bytes] | None:
        """Return a callable that patches the Lua source of a Redis function library before the engine loads
        it.

        Returns None if the engine does not support Redis functions.
        """
        ...


@dataclass(slots=True)
class _Done:
    """The cached reply to a completed FUNCTION command. Some clients send the same command to every shard,
    and the duplicates are answered from this cache."""

    reply: bytes
    library: bytes | None  # name of the changed library; None if all changed
    shards: set[ShardId]  # shards that may still repeat the command
    until_us: int


class ClusterFunctions(Sequencer):
    """A node's service that keeps the function libraries identical on all shards."""

    subject = "functions"
    _host: FunctionsHost

    def __init__(
        self,
        host: FunctionsHost,
        shards: Sequence[ShardId],
        own: ShardId,
        first_number: int,
        versions: VersionStore,
    ) -> None:
        super().__init__(host, shards, own, first_number, versions)
        self._done: dict[bytes, _Done] = {}  # keyed by the SHA-256 of the command
        self._reviewed = False

    def set_shards(self, shards: Sequence[ShardId]) -> None:
        self._reviewed &= shards == self._shards
        super().set_shards(shards)
        self._review_if_due()

    def forget(self) -> None:
        super().forget()
        self._done.clear()
        self._reviewed = False

    def on_tick(self) -> None:
        """Resend the libraries to shards that missed a change, and review them when that is due. Call this
        about twice a second."""
        self._review_if_due()
        super().on_tick()

    # -- changing, reading and replacing the libraries

    def _execute(self, task: Task, on_reply: OnReply) -> None:
        words, edit = task.words, self._host.library_editor() or bytes

        def on_executed(reply: bytes) -> None:
            if words[1].lower() == b"restore" and reply[:1] != b"-":
                self._review(task, edit, lambda: on_reply(reply))
            else:
                on_reply(reply)

        if task.asker is None:
            self._review(task, edit, lambda: self._end_review(task))
        elif len(self._shards) > 1 and self._bytes_after(words) > STATE_BYTES_MAX:
            limit = f"{STATE_BYTES_MAX >> 20} MB"
            on_reply(Err(f"The function libraries would take more than {limit}: delete some").resp())
        elif words[1].lower() == b"load":
            self._host.execute((*words[:-1], edit(words[-1])), on_executed)
        else:
            self._host.execute(words, on_executed)

    def _bytes_after(self, words: Sequence[bytes]) -> int:
        """Estimate the size of all libraries after a command that adds some. Returns 0 for any other."""
        if words[1].lower() not in (b"load", b"restore"):
            return 0
        return sum(map(len, words)) + (0 if words[-1].lower() == b"flush" else self._state_bytes)

    def _dump(self, on_reply: OnReply) -> None:
        self._host.execute((b"FUNCTION", b"DUMP"), on_reply)

    def _words_of(self, dump: bytes) -> tuple[bytes, ...]:
        return b"FUNCTION", b"RESTORE", dump, b"FLUSH"

    def _is_empty(self, words: Sequence[bytes]) -> bool:
        return len(words) < 3 or len(words[2]) <= DUMP_FOOTER_BYTES

    def _replace(self, change: FunctionsChange, on_reply: OnReply) -> None:
        def on_dumped(dump: bytes) -> None:
            if self._change is not change:
                return
            if dump[:1] == b"$" and bulk_content(dump) == change.words[2]:
                on_reply(b"+OK\r\n")  # nothing to write to the log
            else:  # this may be the same libraries in another order, which is harmless
                self._host.execute(change.words, on_reply)

        self._dump(on_dumped)

    # -- reviews

    def review(self) -> None:
        """Review the libraries after a transaction has changed them directly in this node's engine. Restored
        libraries may lack their edits, and a shard that was added meanwhile needs the change."""
        is_queued = any(task.asker is None for task in islice(self._tasks, 1, None))
        if self._own == self._shards[0] and not is_queued:
            self._queue(Task(None, self._own, 0, _LIST, self._host.now_us()))

    def _review_if_due(self) -> None:
        if self._reviewed or self._own != self._shards[0] or self._host.served_term() is None:
            return
        if (
            self._host.library_editor() is not None
            and not self._must_collect
            and all(task.asker for task in self._tasks)
        ):
            self._queue(Task(None, self._own, 0, _LIST, self._host.now_us()))

    def _end_review(self, task: Task) -> None:
        self._end(task, b"")
        self._propagate_in_background()

    def _review(self, task: Task, edit: Callable[[bytes], bytes], on_done: Callable[[], None]) -> None:
        """Apply `edit` to the source of every function library, reload the libraries that change, and then
        call `on_done`.

        One library is handled per turn of the event loop, so that the node can send heartbeats in between.
        """
        shards, self._reviewed = self._shards, False
        libraries: list[bytes] = []

        def step(reply: bytes = b"") -> None:
            if not self._is_first(task):
                return
            libraries.extend(_libraries_in(reply))
            try_later = reply[:1] == b"-" and not reply.startswith(b"-ERR")  # BUSY, OOM
            if try_later or not libraries:
                self._reviewed = not try_later and shards == self._shards
                on_done()
            elif (edited := edit(text := libraries.pop())) == text:
                self._host.call_later(0, step)
            else:
                self._host.execute((b"FUNCTION", b"LOAD", b"REPLACE", edited), step)

        self._host.execute(_LIST, step)

    # -- commands that a client repeats on every shard

    def _repeated_reply(self, task: Task) -> bytes | None:
        done = self._done.get(_digest(task.words))
        if done is None or task.shard not in done.shards or self._host.now_us() >= done.until_us:
            return None
        done.shards.remove(task.shard)
        return done.reply

    def _on_timeout(self) -> None:
        self._done.clear()  # the stored replies may be outdated now

    def _on_applied(self, task: Task) -> None:
        """Store the reply to a completed FUNCTION command, in case the client repeats the command on other
        shards. Drop older stored replies for the same library."""
        library = _library(task.words, task.reply)
        self._done = {
            digest: done
            for digest, done in self._done.items()
            if None not in (library, done.library) and done.library != library
        }
        others = {shard for shard in self._shards if shard != task.shard}
        self._done[_digest(task.words)] = _Done(task.reply, library, others, self._host.now_us() + ROUND_US)
        limit_size(self._done)


def _libraries_in(reply: bytes) -> list[bytes]:
    """Return the source of each library in a FUNCTION LIST WITHCODE reply, or an empty list for any other
    reply."""
    if reply[:1] != b"*":
        return []
    reader = hiredis.Reader()
    reader.feed(reply)
    return [dict(zip(one[::2], one[1::2], strict=True))[b"library_code"] for one in reader.gets()]


def _library(words: Sequence[bytes], reply: bytes) -> bytes | None:
    match words[1].lower():
        case b"load":
            return reply.split(b"\r\n")[1]  # the reply is the library's name as a bulk string
        case b"delete":
            return words[2]
        case _:
            return None


def _digest(words: Sequence[bytes]) -> bytes:
    """Return the SHA-256 of a command's arguments, without the command name."""
    digest = hashlib.sha256()
    for word in words[1:]:
        digest.update(b"%d\0" % len(word) + word)
    return digest.digest()
