"""The interface of a Redis engine, as a Protocol. Valkey and the model engine both implement it.

An engine's methods return immediately, and it reports results later through its `EngineEvents`. It is in one
of these states:

    stopped ──boot──> booting ──on_booted──> replica ──promote──> primary ──demote──> replica
       ^                                                                                 |
       └──────────────────────────── kill / on_died (from any state) ────────────────────┘

* As a **replica** the engine requests the effect stream (`on_feed_requested`). The node answers with
  `feed_full` or `feed_continue`, and then writes committed effects with `feed`. A replica never expires or
  evicts keys on its own.
* As a **primary** it executes the commands from its lanes and reports every effect, in order, through
  `on_effects` (the tap).
* A **lane** is one client connection to the engine, with replies strictly in command order. Lanes can be
  opened on a replica or a primary. `demote`, `kill` and the engine's death close all of them.

Offsets are Valkey's replication offsets and equal positions in the shard's effect stream.

A **snapshot** is a file with an engine's whole data set, in the engine's own format. The engine gets the
snapshot directory in its constructor, so this interface uses bare file names.
"""

from collections.abc import Callable
from typing import Final, Protocol

from azimuth.cluster.errors import EngineError
from azimuth.cluster.types import Offset

EMPTY_STREAM = Offset(0)
# The number of databases in every engine, even where clients see only the first. The effect stream may select
# any of them, and an engine with fewer would apply effects to the wrong database.
DATABASES: Final = 16


def checked_name(name: str) -> str:
    """Return the snapshot `name` unchanged. Raises EngineError if it is empty or could refer to a path
    outside the directory."""
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        raise EngineError(f"{name!r} is not a valid snapshot name")
    return name


class Lane(Protocol):
    """One connection to the engine. It starts in RESP2."""

    def write(self, data: bytes) -> None:
        """Send RESP commands. Does nothing once the lane is closed."""
        ...

    def close(self) -> None:
        """Close the connection. No callback is called afterwards. Idempotent."""
        ...


class OpensLanes(Protocol):
    """A target on which lanes can be opened: an engine, or a proxy for one."""

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        """Open a connection. Writes are buffered until it is established."""
        ...


class EngineEvents(Protocol):
    """The callbacks through which an engine reports. They run from the event loop, never inside an `Engine`
    method."""

    def on_booted(self, version: str, command_table: object) -> None:
        """Handle the engine having started. `command_table` is its COMMAND reply as hiredis parses it (lists,
        bytes, ints)."""
        ...

    def on_feed_requested(self, offset: Offset | None) -> None:
        """Handle a replica engine's request for the effect stream. The engine has exactly `offset` bytes of
        the stream, or nothing usable if that is None."""
        ...

    def on_feed_drained(self) -> None:
        """Resume feeding: the feed has space again after `feed_full_up()` returned True."""
        ...

    def on_feed_lost(self) -> None:
        """Handle a broken feed connection. The engine reconnects by itself and calls `on_feed_requested`."""
        ...

    def on_offset(self, offset: Offset) -> None:
        """Handle the answer to `ask_offset`: the engine has applied everything before `offset`."""
        ...

    def on_promoted(self, offset: Offset) -> None:
        """Handle a completed promotion: the engine is a primary at `offset`, and the tap is open from
        there."""
        ...

    def on_effects(self, data: bytes) -> None:
        """Handle the next bytes of the effect stream. They arrive in order without gaps, but may be split
        anywhere."""
        ...

    def on_tap_lost(self) -> None:
        """Handle a tap that broke and could not be resumed without a gap. This engine can no longer be
        primary."""
        ...

    def on_died(self, reason: str) -> None:
        """Handle the engine's exit, kill, failed start or hang. All lanes are closed without further
        events."""
        ...


class Engine(OpensLanes, Protocol):
    """One engine. All methods return immediately, and results arrive through `EngineEvents`.

    `busy_reply` is the RESP error that clients get while a script blocks the engine, and is empty otherwise.
    `run_id` is the value from INFO, set once the engine has booted.
    """

    busy_reply: bytes
    run_id: str

    def boot(self) -> None:
        """Start the engine empty, as a replica of this node. It reports `on_booted` and then
        `on_feed_requested(None)`, or `on_died`."""
        ...

    def feed_full(self, offset: Offset, snapshot: str | None) -> None:
        """Answer `on_feed_requested` with a full sync: discard all data, load `snapshot` (None for an empty
        data set) and continue at `offset`.

        Data fed during the load is applied after it. If the snapshot is unreadable or rejected, the engine
        reports `on_died`. Raises EngineError if the name is invalid (`checked_name`) or there is no snapshot
        directory.

        If the feed is lost before this call or during the load, the old data still counts as discarded: the
        next request has the offset None.
        """
        ...

    def feed_continue(self, offset: Offset) -> None:
        """Answer `on_feed_requested(offset)` with a partial sync: keep the data and continue at `offset`. If
        the feed is already lost, the call is ignored and the next request repeats the offset."""
        ...

    def feed(self, data: bytes) -> None:
        """Send the next committed effects to the engine. Allowed only after `feed_full` or
        `feed_continue`."""
        ...

    def feed_full_up(self) -> bool:
        """Return whether more than a few MB, or a snapshot, are waiting in the feed. If so, stop feeding
        until `on_feed_drained` or, if the feed is lost, until the next request."""
        ...

    def ask_offset(self) -> None:
        """Request the applied offset, which `on_offset` reports once the engine is following the stream.

        Poll until the offset is high enough. Several requests may share one answer, for example while the
        engine loads or the feed is down.
        """
        ...

    def promote(self) -> None:
        """Make the engine a primary at its current offset and open the tap. It reports `on_promoted` or
        `on_died`.

        Effects that were fed but not yet applied are lost, so wait for `on_offset` first.
        """
        ...

    def demote(self) -> None:
        """Make the engine a replica again: close all lanes and stop accepting writes. It reports
        `on_feed_requested` with its current offset."""
        ...

    def ask_digest(self, on_digest: Callable[[Offset, str], None]) -> None:
        """Request a 40-digit hex digest of the data set, with the offset at which it was taken. Equal offsets
        give equal digests.

        `on_digest` is called once the engine is following the stream, and never if it dies first. Expired
        hash fields are not included.
        """
        ...

    def ask_last_digest(self, on_digest: Callable[[Offset, str], None]) -> None:
        """Request a final digest like `ask_digest`, but including expired data that was not deleted, so that
        the result does not depend on the time.

        This ends the feed without an event. Only further calls of this method, `dump` and `kill` may follow.
        """
        ...

    def dump(self, name: str, on_dumped: Callable[[str], None]) -> None:
        """Write the whole data set to the snapshot `name`, replacing any existing file.

        On success `on_dumped("")` is called, and the file is complete but not synced. On failure
        `on_dumped(reason)` is called, and there is no new file. Neither happens if the engine dies first.
        Raises EngineError like `feed_full`.

        The engine may block meanwhile, so it must have no clients, and only one dump may run at a time. The
        dump starts once the engine is following the stream. Effects fed before it completes may or may not be
        included.
        """
        ...

    def kill(self) -> None:
        """Stop the engine immediately. No event follows. Idempotent."""
        ...
