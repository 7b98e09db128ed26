"""Runs the writer of ../to_stream/ with a real feed and a real connection."""

import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.changes.commands.feed import Feed
from azimuth.cluster.changes.commands.json_lines import json_line
from azimuth.cluster.changes.commands.slot_connection import SlotConnection
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.reader import NOW, FeedGone, Now
from azimuth.cluster.changes.to_stream.dialogue import TryLater
from azimuth.cluster.changes.to_stream.position import stream_key
from azimuth.cluster.changes.to_stream.trimming import Trimmer
from azimuth.cluster.changes.to_stream.writer import Progress, Settings, StreamWriter
from azimuth.cluster.changes.tokens import Token, decode_token
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import now_ms

ENTRY_BYTES_MAX: Final = 1 << 20
PAUSE_S: Final = 0.02  # while the writer waits for its next attempt
PROBLEM_MS: Final = 5_000  # a shorter failure, such as a failover, is not reported


class StreamOptions(NamedTuple):
    """The user's description of a feed into a stream."""

    name: str
    key_filter: KeyFilter
    start: Now | int | Token | None  # used only if the stream has no position
    until: Now | int | None
    length_max: int
    bytes_max: int


def entry_value(bytes_max: int, change: Change) -> bytes:
    """Return `change` as JSON. Above `bytes_max`, the size of `args` replaces them, and if necessary the size
    of `keys` replaces those."""
    line = json_line(change)
    if len(line) > bytes_max and change.keys:
        size = f'"args_bytes":{sum(map(len, change.arguments))},"last":'
        line = json_line(change._replace(arguments=())).replace('"args":[],"last":', size)
    if len(line) > bytes_max and change.keys:
        short = json_line(change._replace(arguments=(), keys=[b""]))
        line = short.replace(
            '"keys":[""],"args":[],"last":', f'"keys_bytes":{sum(map(len, change.keys))},{size}'
        )
    return line.encode()


def _as_options(key_filter: KeyFilter) -> str:
    """Return the options that select the filter's keys, in the same form however they were given."""
    options = {("--keys", it) for it in key_filter.patterns} | {("--key", it) for it in key_filter.names}
    words = (
        word for option, key in sorted(options) for word in (option, key.decode(errors="surrogateescape"))
    )
    return "" if key_filter.matches_all else shlex.join(words)


class _Batch(NamedTuple):
    changes: list[Change] | None  # None after the last batch
    values: list[bytes]
    progress: Progress | None  # None if the reader has not found its start


class StreamFeed:
    """One process's feed into a stream. Other threads may read its public attributes."""

    def __init__(self, launcher: Launcher, login: Login | None, options: StreamOptions) -> None:
        self.cluster_id, self.key = launcher.topology.cluster_id, stream_key(options.name)
        self.problem = ""  # why the stream has been out of reach for some time
        self.trimmer = Trimmer(self.key.encode(), options.length_max, options.bytes_max)
        # The other half of a transaction is left for the position.
        bytes_max = min(ENTRY_BYTES_MAX, launcher.config.limits.command_bytes_max // 2)
        settings = Settings(options.name, _as_options(options.key_filter), options.start is not None)
        settings = settings._replace(
            append_entries_max=min(settings.append_entries_max, max(1, options.length_max // 2)),
            append_bytes_max=bytes_max,
        )
        self._encode = partial(entry_value, bytes_max)
        self.writer = StreamWriter(settings, self._encode, self._restart, self.trimmer)
        self._launcher, self._login, self._options = launcher, login, options
        self._batches: Iterator[list[Change]] | None = None  # None after the reader's last batch
        self._next: _Batch | Exception | None = None  # read while the cluster commits the batch before it
        self._is_created_here = False
        self._failing_since_ms = 0

    def run(self, report: Callable[[str], None]) -> None:
        """Append changes, forever or up to `until`, and report each change of state. Raises AzimuthError."""
        options, writer, reported = self._options, self.writer, ""
        until_ms = now_ms() if options.until is NOW else options.until
        with (
            Feed(self._launcher, self._login, options.key_filter, options.start or NOW) as self._feed,
            closing(SlotConnection(self._launcher, self._login, self._read_ahead)) as connection,
        ):
            writer.has_begun = self._feed.has_begun_stream(options.name)
            while True:
                at_ms = now_ms()
                if writer.is_due(at_ms):
                    self._exchange(connection, at_ms)
                    if writer.position is not None and not writer.has_begun:
                        self._feed.record_stream(options.name)
                        writer.has_begun = True
                    if (state := self._describe_state()) not in ("", reported):
                        report(reported := state)
                elif writer.wants_changes and self._read():
                    continue
                elif until_ms is not None and self._has_ended(at_ms, until_ms):
                    return
                else:
                    time.sleep(PAUSE_S)

    def _has_ended(self, at_ms: int, until_ms: int) -> bool:
        if self.writer.is_reading:
            return self._feed.reader.is_finished and not self.writer.has_to_append(at_ms)
        return self.writer.time_ms > until_ms

    def _restart(self, token: str | None) -> None:
        self._is_created_here |= token is None
        self._feed.restart(decode_token(token) if token else self._options.start or NOW)
        self._batches, self._next = self._feed.batches(self._options.until), None

    def _read(self) -> bool:
        """Give the reader's next batch to the writer. Returns False if that was done for the last one."""
        if self._batches is None:
            return False
        batch, self._next = self._next or self._next_batch(self._batches), None
        if isinstance(batch, Exception):
            raise batch
        changes, values, progress = batch
        if progress is not None:
            self.writer.add(changes or (), progress, values)
        if changes is None:
            self._batches = None
            self.writer.store_token()
        return True

    def _read_ahead(self) -> None:
        if self._batches is not None and self._next is None and self.writer.is_appending_rest:
            try:
                self._next = self._next_batch(self._batches)
            except Exception as error:  # the connection must not take it for one of its own
                self._next = error

    def _next_batch(self, batches: Iterator[list[Change]]) -> _Batch:
        try:
            changes = next(batches, None)
        except FeedGone as gone:
            if self.writer.position is not None:
                gone.add_note(self.writer.way_to_begin_again)
            raise
        reader, progress = self._feed.reader, None
        if (token := reader.token()) is not None:
            progress = Progress(token.encode(), reader.time_ms, sum(reader.offsets().values()))
        return _Batch(changes, list(map(self._encode, changes or ())), progress)

    def _exchange(self, connection: SlotConnection, at_ms: int) -> None:
        try:
            connection.run(self.writer.exchange(at_ms))
        except TryLater as error:
            self._failing_since_ms = self._failing_since_ms or at_ms
            # The redirects of an outage alternate with its real error.
            if now_ms() - self._failing_since_ms > PROBLEM_MS and not str(error).startswith("MOVED"):
                self.problem = self.problem or f"cannot append to {self.key}, and keeps trying: {error}"
        else:
            self.problem, self._failing_since_ms = "", 0

    def _describe_state(self) -> str:
        """Describe what the writer is doing, or return "" while it starts."""
        if self.problem or self.writer.position is None:
            return self.problem
        if group := self.trimmer.slowest_group:
            return f"{self.key} is full: waiting until the group {group} acknowledges entries"
        if not self.writer.is_reading:
            return f"standing by while another reader appends to {self.key}"
        is_ignored = self._options.start is not None and not self._is_created_here
        return f"appending to {self.key}" + " after its stored position, so --from is not used" * is_ignored
