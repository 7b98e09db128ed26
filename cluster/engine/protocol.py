"""The interface of a Redis engine, as a Protocol. Valkey and the model engine both implement it.

An engine is told what to do by methods that return at once, and answers later by calling its `EngineEvents`.
It lives in one of these states:

    stopped ──boot──> booting ──on_booted──> replica ──promote──> primary ──demote──> replica
       ^                                                                                 |
       └──────────────────────────── kill / on_died (from any state) ────────────────────┘

* As a **replica** the engine asks for the stream (`on_feed_requested`); the node answers with `feed_full` or
  `feed_continue` and from then on writes committed effect bytes with `feed`. It never expires or evicts on
  its own.
* As a **primary** it executes what lanes send it and reports every effect, in order, by `on_effects` (the
  tap).
* A **lane** is one client connection to the engine. Bytes in, reply bytes out, strictly in order. A lane
  may be opened in either state; `demote`, `kill` and death close all of them (`on_lane_closed`).

Offsets are Valkey's replication offsets and equal positions in the shard's effect stream.

A **snapshot** is a file with the whole data set of an engine, in the engine's own format. Where snapshots
are is the engine's to know (its constructor was told); here they have plain names.
"""

from collections.abc import Callable
from typing import Final, Protocol

from azimuth.cluster.errors import EngineError
from azimuth.cluster.types import Offset

EMPTY_STREAM = Offset(0)
# Of every engine, also where clients know only the first: the stream may select any of them, and an engine
# that had fewer would apply what follows in the wrong one.
DATABASES: Final = 16


def checked_name(name: str) -> str:
    """The same; EngineError if it could lead out of a directory, or is no name at all."""
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        raise EngineError(f"{name!r} is not a valid snapshot name")
    return name


class Lane(Protocol):
    """One connection to the engine, RESP2 from the start."""

    def write(self, data: bytes) -> None:
        """Send RESP commands. Ignored once closed."""
        ...

    def close(self) -> None:
        """Drop the connection; neither data nor `closed` is reported afterwards. Idempotent."""
        ...


class OpensLanes(Protocol):
    """An engine, or what stands for one."""

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        """A new connection; writes are buffered until it is up."""
        ...


class EngineEvents(Protocol):
    """What an engine reports. Called from the loop, never from inside a method of `Engine`."""

    def on_booted(self, version: str, command_table: object) -> None:
        """The process answers. `command_table` is its COMMAND reply as hiredis parses it (lists, bytes,
        ints)."""
        ...

    def on_feed_requested(self, offset: Offset | None) -> None:
        """The engine, as a replica, wants the stream: it holds exactly `offset` bytes of it, or nothing
        usable (None)."""
        ...

    def on_feed_drained(self) -> None:
        """After `feed_full_up()` was true: there is room for more."""
        ...

    def on_feed_lost(self) -> None:
        """The feed connection broke. The engine reconnects by itself (`on_feed_requested`)."""
        ...

    def on_offset(self, offset: Offset) -> None:
        """Answer to `ask_offset`: everything before `offset` has been applied."""
        ...

    def on_promoted(self, offset: Offset) -> None:
        """The engine is a primary, stands at `offset`, and the tap is open from there."""
        ...

    def on_effects(self, data: bytes) -> None:
        """The next bytes of the effect stream, in order, no gap, cut anywhere."""
        ...

    def on_tap_lost(self) -> None:
        """The tap broke and could not be resumed without a gap: this engine can no longer be primary."""
        ...

    def on_died(self, reason: str) -> None:
        """The engine is gone (exit, kill, failed start, hung). All lanes are closed without further
        events."""
        ...


class Engine(OpensLanes, Protocol):
    """One engine. All methods return at once; results come by `EngineEvents`.

    `busy_reply`: the error that all clients get while a script keeps it busy, as RESP; empty otherwise.
    `run_id`: as in INFO, once it has booted.
    """

    busy_reply: bytes
    run_id: str

    def boot(self) -> None:
        """Start empty, as a replica of this node. → on_booted, then on_feed_requested(None); or on_died."""
        ...

    def feed_full(self, offset: Offset, snapshot: str | None) -> None:
        """Answer to on_feed_requested: throw everything away, load that snapshot (None: the empty data set),
        stand at `offset`. EngineError if it is no name (`checked_name`), or there is no place for snapshots.

        What is fed meanwhile comes behind it. A snapshot that cannot be read, or that the engine does not
        take, is the end: on_died.

        It stands even if it comes too late, because the feed that asked is lost: then nothing is loaded, and
        the next request says None. The same if the feed is lost before everything is loaded.
        """
        ...

    def feed_continue(self, offset: Offset) -> None:
        """Answer to on_feed_requested(offset): keep what you have, more follows from `offset`. Too late, it
        is forgotten: the next request says the offset again."""
        ...

    def feed(self, data: bytes) -> None:
        """Committed effects, next in order. Only after feed_full / feed_continue."""
        ...

    def feed_full_up(self) -> bool:
        """True while more than a few MB wait in the feed, or a snapshot is not yet sent: stop feeding until
        on_feed_drained (after a loss, until the next request)."""
        ...

    def ask_offset(self) -> None:
        """→ on_offset, once the engine stands in the stream. Poll until it is what you need.

        Until then (loading, feed down, no answer given yet) several asks may get one answer.
        """
        ...

    def promote(self) -> None:
        """Become primary at the current offset and open the tap. → on_promoted, or on_died.

        Of what was fed, only what the engine has already applied is kept: wait for `on_offset` first.
        """
        ...

    def demote(self) -> None:
        """Stop being primary: close all lanes, stop accepting writes. → on_feed_requested(offset it stands
        at)."""
        ...

    def ask_digest(self, on_digest: Callable[[Offset, str], None]) -> None:
        """40 hex digits over the whole data set and the offset it was taken at (equal offset ⇒ equal digest).

        Answered once the engine stands in the stream; never if it dies before. Of hashes whose fields expire
        it is the digest of what has not expired yet.
        """
        ...

    def ask_last_digest(self, on_digest: Callable[[Offset, str], None]) -> None:
        """The same at any time: with all that was fed and not deleted, expired or not.

        For an engine that is fed no more: its feed ends without an event, and only more of these, `dump` and
        `kill` may follow.
        """
        ...

    def dump(self, name: str, on_dumped: Callable[[str], None]) -> None:
        """Write the whole data set as the snapshot `name`, in place of one that is there. → on_dumped(""),
        the file is complete but not synced; or on_dumped(reason), there is no new file of that name.
        EngineError as of feed_full.

        For an engine that has no clients: it may do nothing else meanwhile. One at a time. Begun once the
        engine stands in the stream; what is fed before it is answered may be in it or not. No answer if it
        dies before.
        """
        ...

    def kill(self) -> None:
        """End it now. No event follows. Idempotent."""
        ...
