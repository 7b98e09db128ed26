"""Applies FUNCTION LOAD, DELETE, FLUSH and RESTORE to the whole cluster.

In Redis Cluster a library exists only on the shards that it was sent to. Some clients send the command to
every primary (redis-py, valkey-glide), others don't (redis-cli, ioredis). Here any node accepts the command,
and it is applied on all shards before it is answered.

1. The primary of the first shard orders the changes (sequencer.py). It sends the other shards the complete
   set of functions: FUNCTION DUMP, then RESTORE … FLUSH.
2. A client that sends the command to every primary repeats a change that has already been applied everywhere.
   An error would be wrong, so within a minute each other shard may repeat the command once and gets the same
   reply.
3. A library gets its run-time checks (front/protocol/lua.py) before LOAD or RESTORE reaches an engine. Stored
   libraries may lack some, so each primary *reviews* its own when it starts to serve, and when the shards or
   the engine's commands change. It reloads those that lack an edit, and FCALL waits meanwhile. If the engine
   rejects the edited code, the library is disabled. A reload is exempt from `maxmemory`.
4. In a cluster of one shard, a change inside MULTI is executed by the engine as part of the transaction,
   and a review follows. With several shards it is requested after the transaction has been executed.
"""

import hashlib
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol

import hiredis

from azimuth.cluster.errors import Err
from azimuth.cluster.rdb.payload import libraries_in, with_libraries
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
_REJECTED: Final = re.compile(rb"-ERR Error (?:compiling|registering) function(?!.*LOAD timeout)")


class FunctionsHost(SequencerHost, Protocol):
    def library_editor(self) -> Callable[[bytes], bytes] | None:
        """Return a callable that patches the Lua source of a Redis function library before the engine loads
        it.

        Returns None if the engine does not support Redis functions.
        """
        ...

    def disabled_library(self, code: bytes, functions: Sequence[bytes]) -> bytes:
        """Return a library that keeps the source `code`, and whose `functions` only return an error."""
        ...

    def on_route_changed(self) -> None:
        """Handle a change of `ClusterFunctions.awaits_review`."""
        ...

    def without_memory_limit(self, send: Callable[[], None], on_error: OnReply) -> None:
        """Call `send` later, and exempt the commands that it executes from `maxmemory`."""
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
        self._reviewed = self._is_reviewing = False
        self._review_number = 0  # a review ends when this changes
        self._changes_sent = 0

    @property
    def awaits_review(self) -> bool:
        """Whether a library in the engine may lack its checks, so that FCALL must wait."""
        return not self._reviewed and self._host.library_editor() is not None

    def set_shards(self, shards: Sequence[ShardId]) -> None:
        before = self._shards
        super().set_shards(shards)
        if shards != before:
            self.restart_review()

    def forget(self) -> None:
        super().forget()
        self._done.clear()
        self._discard_review()

    def on_tick(self) -> None:
        """Resend the libraries to shards that missed a change, and review them when that is due. Call this
        about twice a second."""
        self._review_if_due()
        super().on_tick()

    # -- changing, reading and replacing the libraries

    def _execute(self, task: Task, on_reply: OnReply) -> None:
        words, edit = task.words, self._host.library_editor() or bytes
        if task.asker is None:
            self._end(task, b"")
            self._propagate_in_background()
        elif len(self._shards) > 1 and self._bytes_after(words) > STATE_BYTES_MAX:
            limit = f"{STATE_BYTES_MAX >> 20} MB"
            on_reply(Err(f"The function libraries would take more than {limit}: delete some").resp())
        elif words[1].lower() == b"load":
            self._send_change((*words[:-1], edit(words[-1])), on_reply)
        elif words[1].lower() == b"restore":
            self._restore(words, lambda: self._is_first(task), on_reply)
        else:
            self._send_change(words, on_reply)

    def _send_change(self, words: Sequence[bytes], on_reply: OnReply) -> None:
        self._changes_sent += 1
        self._host.execute(words, on_reply)

    def _restore(self, words: Sequence[bytes], is_current: Callable[[], bool], on_reply: OnReply) -> None:
        """Execute FUNCTION RESTORE with edited libraries, unless `is_current()` has become false. One library
        is edited per turn of the event loop, so that the node can send heartbeats in between."""
        edit, review_number, edited = self._host.library_editor(), self._review_number, list[bytes]()
        libraries = libraries_in(words[2])

        def step() -> None:
            if not is_current() or (review_number != self._review_number and not self._host.served_term()):
                return
            if edit and libraries and len(edited) < len(libraries):
                edited.append(edit(libraries[len(edited)]))
                self._host.call_later(0, step)
                return
            dump = with_libraries(words[2], edited) if edited and edited != libraries else words[2]
            is_too_large = len(dump) > STATE_BYTES_MAX
            self._send_change((*words[:2], words[2] if is_too_large else dump, *words[3:]), on_reply)
            if libraries is None or is_too_large or review_number != self._review_number:
                self.restart_review()

        step()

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
                self._restore(change.words, lambda: self._change is change, on_reply)

        self._dump(on_dumped)

    # -- reviews

    def review(self) -> None:
        """Review the libraries, and send them to the other shards, after they or the engine's commands have
        changed without this service."""
        self.restart_review()
        self._propagate_again()

    def _propagate_again(self) -> None:
        is_queued = any(task.asker is None for task in islice(self._tasks, 1, None))
        if self._own == self._shards[0] and not is_queued:
            self._queue(Task(None, self._own, 0, _LIST, self._host.now_us()))

    def restart_review(self) -> None:
        """Make FCALL wait until this node has reviewed the libraries again."""
        self._discard_review()
        self._review_if_due()

    def _discard_review(self) -> None:
        self._review_number += 1
        self._reviewed = self._is_reviewing = False
        if self.awaits_review:
            self._host.on_route_changed()

    def _review_if_due(self) -> None:
        """Reload the libraries that the editor changes, one per turn of the event loop."""
        edit, number, changes_sent = self._host.library_editor(), self._review_number, self._changes_sent
        if self._reviewed or self._is_reviewing or edit is None or self._host.served_term() is None:
            return
        libraries = list[dict[bytes, Any]]()

        def load(code: bytes, on_reply: OnReply, *, is_exempt: bool = False) -> None:
            def on_answered(reply: bytes) -> None:
                if reply.startswith(b"-OOM ") and not is_exempt and number == self._review_number:
                    self._host.without_memory_limit(partial(load, code, on_reply, is_exempt=True), on_reply)
                else:
                    on_reply(reply)

            if number != self._review_number:
                return
            if changes_sent != self._changes_sent or self._host.served_term() is None:
                self.restart_review()  # the library may have been replaced or deleted
            else:
                self._host.execute((b"FUNCTION", b"LOAD", b"REPLACE", code), on_answered)

        def on_loaded(library: dict[bytes, Any], reply: bytes) -> None:
            if _REJECTED.match(reply):
                names = [_as_map(function)[b"name"] for function in library[b"functions"]]
                load(self._host.disabled_library(library[b"library_code"], names), step)
            else:
                step(reply)

        def step(reply: bytes = b"") -> None:
            if number != self._review_number:
                return
            libraries.extend(listed_libraries(reply))
            if reply[:1] == b"$":  # a library has been loaded
                self._propagate_again()
            if reply[:1] == b"-" or not libraries:  # after an error such as BUSY, the next tick tries again
                self._reviewed, self._is_reviewing = reply[:1] != b"-", False
                self._host.on_route_changed()
            elif (edited := edit((library := libraries.pop())[b"library_code"])) == library[b"library_code"]:
                self._host.call_later(0, step)
            else:
                load(edited, partial(on_loaded, library))

        self._is_reviewing = True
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


def listed_libraries(reply: bytes) -> list[dict[bytes, Any]]:
    """Return the libraries in a FUNCTION LIST WITHCODE reply, or an empty list for any other reply."""
    if reply[:1] != b"*":
        return []
    reader = hiredis.Reader()
    reader.feed(reply)
    return [_as_map(library) for library in reader.gets()]


def _as_map(pairs: Sequence[Any]) -> dict[bytes, Any]:
    return dict(zip(pairs[::2], pairs[1::2], strict=True))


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
