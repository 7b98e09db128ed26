"""The interface of a Redis engine, as a Protocol. Valkey and the model engine both implement it.

An engine's methods return immediately, and it reports results later through its `EngineEvents`. It is in one
of these states:

    stopped ──boot──> booting ──on_booted──> replica ──promote──> primary ──demote──> replica
       ^                                                                                 |
       └──────────────────────────── kill / on_died (from any state) ────────────────────┘

* As a **replica** the engine requests the effect stream (`on_feed_requested`). The node answers with
  `feed_full` or `feed_continue`, and then writes committed effects with `feed`. A replica never expires or
  evicts keys on its own. If it rejects an effect, it dies before it reports a later offset (`REJECTED`).
* As a **primary** it executes the commands from its lanes and reports every effect, in order, through
  `on_effects` (the tap).
* A **lane** is one client connection to the engine, with replies strictly in command order. Lanes can be
  opened on a replica or a primary. `demote`, `kill` and the engine's death close all of them.

Offsets are Valkey's replication offsets and equal positions in the shard's effect stream.

A **snapshot** is a file with an engine's whole data set, in the engine's own format. The engine gets the
snapshot directory in its constructor, so this interface uses bare file names.
"""

from collections.abc import Callable
from typing import Final, Protocol, runtime_checkable

from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.engine_format import EngineFormat
from azimuth.cluster.types import Offset

EMPTY_STREAM = Offset(0)
REJECTED: Final = "rejected a logged write"  # the first words of the reason for every such death
# The number of databases in every engine, even where clients see only the first. The effect stream may select
# any of them, and an engine with fewer would apply effects to the wrong database.
DATABASES: Final = 16
# A replica runs this script with each read for a router. It returns the keys, or nil if one of them expires
# by the time in its argument, or is hidden by the replica's clock. MEMORY USAGE finds a hidden key, but may
# visit the whole value, so it is called only for keys that seem absent.
EXPIRY_PROBE: Final = (
    b"for _, key in ipairs(KEYS) do local at = redis.call('PEXPIRETIME', key) "
    b"if at == -2 and redis.call('MEMORY', 'USAGE', key) or at >= 0 and at <= tonumber(ARGV[1]) "
    b"then return end end return KEYS"
)


def checked_name(name: str) -> str:
    """Return the snapshot `name` unchanged. Raises EngineError if it is empty or could refer to a path
    outside the directory."""
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        raise EngineError(f"{name!r} is not a valid snapshot name")
    return name


class Lane(Protocol):
    """One client connection to the engine. It uses RESP2 at first."""

    def write(self, data: bytes) -> None:
        """Send RESP commands to the engine. Does nothing once the connection is closed."""
        ...

    def close(self) -> None:
        """Close the connection. No callback is called afterwards. Idempotent."""
        ...


@runtime_checkable
class DetachableLane(Lane, Protocol):
    """A connection whose socket can be given to another reader."""

    @property
    def is_connected(self) -> bool: ...

    def detach(self) -> int:
        """Stop using the connection without closing it, and return a descriptor that the caller owns. Returns
        -1, and closes the connection, if no descriptor is free. No callback is called afterwards."""
        ...


@runtime_checkable
class PausableLane(Lane, Protocol):
    """A connection whose reader can apply backpressure."""

    def set_reading(self, is_reading: bool) -> None:
        """Pause or resume the calls of `on_data`."""
        ...


class OpensLanes(Protocol):
    """An object to which client connections can be opened: an engine, or a proxy for one."""

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        """Open a connection. Writes are buffered until it is established."""
        ...


class EngineEvents(Protocol):
    """The callbacks through which an engine reports events to its node. They run from the event loop, never
    inside an `Engine` method."""

    def on_booted(self, version: str, command_table: object) -> None:
        """Handle the engine having started. `command_table` is its COMMAND reply as hiredis parses it (lists,
        bytes, ints)."""
        ...

    def on_feed_requested(self, offset: Offset | None) -> None:
        """Handle the PSYNC request of an engine that runs as a replica. The engine has the first `offset`
        bytes of the replication stream. None means that it needs a full sync."""
        ...

    def on_feed_drained(self) -> None:
        """Resume sending the replication stream to the engine. Called when the connection's send buffer was
        full and has space again."""
        ...

    def on_feed_lost(self) -> None:
        """Handle the loss of the replication connection into the engine (feed). The engine reconnects by
        itself, and `on_feed_requested` is then called."""
        ...

    def on_offset(self, offset: Offset) -> None:
        """Handle the replica engine's report that it has applied the replication stream up to `offset`. This
        answers `ask_offset`."""
        ...

    def on_promoted(self, offset: Offset) -> None:
        """Handle the engine's promotion to primary. From `offset` on, its replication stream is passed to
        `on_effects`."""
        ...

    def on_effects(self, data: bytes) -> None:
        """Handle the next bytes of the primary engine's replication stream. The bytes arrive in order without
        gaps, but may be split in the middle of a command."""
        ...

    def on_tap_lost(self) -> None:
        """Handle the permanent loss of the connection on which the primary engine sends its replication
        stream. Reconnecting would skip part of the stream, so this engine can no longer be primary."""
        ...

    def on_died(self, reason: str) -> None:
        """Handle the engine's exit, kill, failed start or hang. All client connections to the engine are
        closed, and no event is reported for them."""
        ...


class Engine(OpensLanes, Protocol):
    """The interface through which a node controls one Valkey process or a model of it. All methods return
    immediately, and results arrive through `EngineEvents`.

    `busy_reply` is the RESP error that clients get while a script blocks the engine, and is empty otherwise.
    `run_id` is the value from INFO. `splits_script_errors` is whether a line break in a script's error
    reaches the reply, which is then not valid RESP. `format` describes the RDB data that the engine reads.
    These three are set once the engine has booted.
    """

    busy_reply: bytes
    run_id: str
    splits_script_errors: bool
    format: EngineFormat

    def boot(self) -> None:
        """Start the engine without data, as a replica of this node. On success the engine reports
        `on_booted`, and then requests a full sync with `on_feed_requested(None)`. On failure it reports
        `on_died`."""
        ...

    @property
    def loaded_bytes(self) -> int:
        """How much of the snapshot of `feed_full` the engine has read. This shows the progress of a slow
        load, such as one that builds a search index."""
        ...

    def feed_full(self, offset: Offset, snapshot: str | None) -> None:
        """Answer the engine's PSYNC request with a full sync, which replaces all of the engine's data.

        The engine loads the file `snapshot`, or starts empty if that is None. It then continues the
        replication stream at `offset`. Commands sent with `feed` during the load are applied afterwards.

        If the replication connection breaks, the old data is still discarded, and the engine requests another
        full sync. If the snapshot cannot be loaded, the engine reports `on_died`. Raises EngineError if the
        file name is invalid or there is no snapshot directory.
        """
        ...

    def feed_continue(self, offset: Offset) -> None:
        """Answer the engine's PSYNC request with a partial sync: the engine keeps its data and continues the
        replication stream at `offset`. If the replication connection has already broken, the call is ignored,
        and the engine requests the same offset again."""
        ...

    def feed(self, data: bytes | memoryview) -> None:
        """Send the next committed bytes of the replication stream to the replica engine. Allowed only after
        its PSYNC request was answered with `feed_full` or `feed_continue`."""
        ...

    def feed_full_up(self) -> bool:
        """Return whether sending the replication stream to the engine must pause (backpressure).

        The result is True while the send buffer holds a snapshot or more than a few MB. The caller may resume
        after the next `on_feed_drained` or `on_feed_requested` event.
        """
        ...

    def ask_offset(self) -> None:
        """Ask the replica engine how far it has applied the replication stream. The answer arrives through
        `on_offset`.

        Not every request gets its own answer, because the engine is silent while it is loading or
        disconnected. To wait for an offset, the caller must poll.
        """
        ...

    def ping(self, on_answer: Callable[[], None]) -> None:
        """Send PING, and call `on_answer` on any reply. It is never called if the engine dies first. A reply
        other than BUSY clears `busy_reply` before the call."""
        ...

    def cpu_us(self) -> int:
        """Return the CPU time that the engine's process has used, or 0 if that is unknown."""
        ...

    def promote(self) -> None:
        """Make the engine a primary at its current offset, and start reading its replication stream. The
        engine reports `on_promoted` or `on_died`.

        Commands that were sent with `feed` but not yet applied are lost, so first wait until `on_offset`
        confirms them.
        """
        ...

    def pause_tap(self, is_paused: bool) -> None:
        """Pause or resume the calls of `on_effects`. The primary keeps its replication stream meanwhile. A
        demotion or a restart ends the pause."""
        ...

    def set_import_mode(self, enabled: bool) -> None:
        """Turn Valkey's `import-mode` on or off, in which a primary expires and evicts nothing. It takes
        effect soon on a primary, and before any later promotion, also after a restart of the engine."""
        ...

    def demote(self) -> None:
        """Make the engine a replica again, which closes all client connections to it and stops it from
        accepting writes. The engine then requests the replication stream from its current offset
        (`on_feed_requested`)."""
        ...

    def ask_digest(self, on_digest: Callable[[Offset, str], None]) -> None:
        """Request a 40-digit hex digest of the engine's data set. Engines at the same replication offset give
        the same digest. Expired hash fields are not included.

        `on_digest(offset, digest)` is called once the engine is replicating, and never if the engine dies
        first.
        """
        ...

    def ask_last_digest(self, on_digest: Callable[[Offset, str], None], *, as_saved: bool = False) -> None:
        """Permanently stop replication into the engine, and request a final digest of its data.

        The result is passed to `on_digest(offset, digest)`. The digest includes expired data that is still
        stored, so it does not depend on the current time. With `as_saved` it is the digest that an engine
        reports after loading this engine's `dump`; the JSON module changes some floats when it loads them.

        Stopping replication triggers no event. Afterwards the caller may use only this method, `dump` and
        `kill`.
        """
        ...

    def dump(self, name: str, on_dumped: Callable[[str], None]) -> None:
        """Write the engine's data to the snapshot file `name`, replacing any existing file.

        `on_dumped(error)` reports the result, unless the engine dies first. An empty `error` means that the
        file is complete but not yet synced. After a failure there is no new file. Raises EngineError if the
        name is invalid or there is no snapshot directory.

        The caller must ensure that the engine has no clients, because a dump may block it, and must run only
        one dump at a time. The dump waits until the engine is replicating. Commands that arrive during the
        dump may or may not be included.
        """
        ...

    def kill(self) -> None:
        """Stop the engine immediately. No event follows. Idempotent."""
        ...
