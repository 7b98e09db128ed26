"""Simulated replication connections from a node to modelled sources (`Links` and `Link`).

Data arrives in order, in pieces of random size and with random delays. A partition of the cluster does not
affect these links, so a deposed primary keeps receiving its source's stream.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from azimuth.cluster.migration.link import CopyCommand, LinkEvents
from azimuth.cluster.migration.record import Definition, Position, Source
from azimuth.cluster.sim.migration.source import SimSource

SPOOL_DELAY_US = 500
After = Callable[[int, Callable[[], None]], None]  # schedules a callback in the node's process


class SimLinks:
    def __init__(self, sources: Sequence[SimSource], after: After, rng: random.Random) -> None:
        self._sources = {source.spec: source for source in sources}
        self._after = after
        self._rng = rng

    def open(self, definition: Definition, source: Source, position: Position, events: LinkEvents) -> SimLink:
        return SimLink(self._sources[source], position, events, self._after, self._rng)

    def new_spool_file(self) -> SimSpoolFile:
        return SimSpoolFile(self._after)

    def convert_restore(self, words: Sequence[bytes]) -> Sequence[Sequence[bytes]]:
        return [words]

    def libraries_in(self, payload: bytes) -> Sequence[bytes]:
        raise ValueError("the model has no functions")


class SimSpoolFile:
    def __init__(self, after: After) -> None:
        self._after = after
        self._batches = list[Sequence[CopyCommand]]()

    def append(self, commands: Sequence[CopyCommand], on_done: Callable[[OSError | None], None]) -> None:
        self._batches.append(commands)
        self._after(SPOOL_DELAY_US, partial(on_done, None))

    def read(self, number: int, on_done: Callable[[Sequence[CopyCommand] | OSError], None]) -> None:
        self._after(SPOOL_DELAY_US, partial(on_done, self._batches[number]))

    def close(self) -> None:
        self._batches.clear()


class SimLink:
    def __init__(
        self, source: SimSource, position: Position, events: LinkEvents, after: After, rng: random.Random
    ) -> None:
        self._source = source
        self._events = events
        self._after = after
        self._rng = rng
        self._delay_max_us = rng.choice((200, 2_000, 30_000))
        self._connection_number = source.connection_number
        self._is_closed = self._is_paused = self._is_scheduled = False
        self._steps = self._replicate(position)
        source.on_changed.append(self._schedule)
        self._schedule()

    def pause(self) -> None:
        self._is_paused = True

    def resume(self) -> None:
        self._is_paused = False
        self._schedule()

    def acknowledge(self, offset: int) -> None: ...

    def ask_offset(self, on_offset: Callable[[str, int], None]) -> None:
        def answer(replication_id: str, offset: int) -> None:
            if not self._is_closed:
                on_offset(replication_id, offset)

        source = self._source
        self._after(self._rng.randrange(2_000), partial(answer, source.replication_id, len(source.stream)))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._source.on_changed.remove(self._schedule)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._after(self._rng.randrange(self._delay_max_us), self._step)

    def _step(self) -> None:
        self._is_scheduled = False
        if self._is_closed or self._is_paused:
            return
        if self._connection_number != self._source.connection_number:
            self._events.on_broken("the source closed the connection")
        elif next(self._steps):
            self._schedule()

    def _replicate(self, position: Position) -> Iterator[bool]:
        """Deliver one event for each step, and yield whether more are waiting."""
        source, events, offset = self._source, self._events, position.offset
        if source.can_continue(position.replication_id, offset):
            events.on_continued(source.replication_id)
        else:
            (commands, database), offset = source.copy(), len(source.stream)
            events.on_copy_started(source.replication_id, offset, len(commands))
            yield True
            size = self._rng.choice((2, 8, 1_000))
            for at in range(0, len(commands), size):
                events.on_copy_commands(
                    [one for one in commands[at : at + size] if events.wants(one.key)], at
                )
                yield True
            events.on_copy_finished([], database, has_keys=bool(commands))
        while True:
            yield offset < len(source.stream)
            piece = bytes(source.stream[offset : offset + self._rng.choice((20, 200, 10_000, 10_000))])
            offset += len(piece)
            if piece:
                events.on_stream(piece)
