"""The real `Engine`, which drives one unmodified Valkey (or Redis) process.

Each start of the engine has one process (process.py) and one `EngineInstance` (instance.py).

Rules:
1. Every connection, timer and callback belongs to one `EngineInstance`. An instance that has ended emits no
   more events, so events of a killed engine cannot surface.
2. The node chooses the replication id and offset, so Valkey's offset *is* the position in the shard's effect
   stream. An engine is trusted to hold a prefix of that stream only if it names the shard's replication id,
   or the id that it generated when *this instance* promoted it. The node decides whether that prefix is
   committed.
3. Any doubt about the process is resolved by killing it (`EngineInstance.fail`): SIGKILL first, then
   `on_died`. Nothing is repaired.
4. A process that connects to the feed port must present a secret generated for this instance. The engine
   receives the secret over the unix socket, because its command line is visible in the process list.
5. The loop that boots engines must run in the process's main thread: on Linux the engine is killed when the
   *thread* that started it ends.
6. A snapshot is never repaired, partly loaded or treated as empty. The engine is killed if it aborts the load
   LOADS_MAX times, or if the file cannot be read. After a failed load of another version's file, that
   version's files are sent in this engine's form of listpacks. That conversion is too slow for every file.
7. An engine that has rejected an effect is killed before it reports a later offset (rejections.py).

Not implemented: TLS (all connections use loopback or a 0700 directory), and resuming a broken tap more than
once per break. If the node is killed with SIGKILL, a temporary socket directory (used only for long paths)
remains until the next boot in the same directory. An engine that spins in a digest, a dump or a load is not
detected.
"""

import socket
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from azimuth.cluster.engine.protocol import Lane, checked_name
from azimuth.cluster.errors import EngineError
from azimuth.cluster.front.commands.parameters import safe_value
from azimuth.cluster.front.protocol.lua import PLACE_SETTING
from azimuth.cluster.runtime.valkey.connections import LaneLink, Tap
from azimuth.cluster.runtime.valkey.feed_pause import FeedPause
from azimuth.cluster.runtime.valkey.instance import EngineInstance
from azimuth.cluster.runtime.valkey.state import EngineState
from azimuth.cluster.types import Offset


class ValkeyEngine(EngineState):
    """An `Engine` backed by a real process. Use it from one event loop, which must run in the main thread."""

    _incarnation: EngineInstance | None = None
    _last_instance: EngineInstance | None = None  # for wait_ended
    _fed = Offset(0)  # the end of what `feed` has been given
    _pause: FeedPause | None = None
    has_feed_backpressure = False

    @property
    def pid(self) -> int | None:
        """The engine's process id, or None while no process is running."""
        return None if self._incarnation is None else self._incarnation.process.pid

    def boot(self) -> None:
        assert self._incarnation is None, "boot of an engine that is running"
        self.busy_reply = b""
        self._incarnation = self._last_instance = EngineInstance(self, self._on_instance_ended)
        self._incarnation.start()

    def set_parameters(self, parameters: Mapping[str, str], *, engine_knows: bool = False) -> None:
        """Replace the parameters, and send the changed ones to the engine now or when it boots. Pass
        `engine_knows=True` if the engine has already accepted them from a client."""
        before, self.parameters = self.parameters, dict(parameters)
        for name in [name for name, value in parameters.items() if value != before.get(name)]:
            self.refused_parameters.pop(name, None)
            if engine_knows:
                self.unconfirmed_parameters.discard(name)
                continue
            self.unconfirmed_parameters.add(name)
            if self._incarnation is not None:
                self._incarnation.send_setting(name)
        if engine_knows and self._incarnation is not None:
            self._incarnation.resend_memory_limits()

    def applied_value(self, name: str, value: str) -> str:
        """Return the value that the engine gets if the parameter `name` is set to `value`."""
        is_safe = self._incarnation is not None and self._incarnation.shrinks_in_place
        return value if is_safe else safe_value(name, value)

    def use_modules(self, names: Collection[str]) -> None:
        """Load the installed modules with these `names` into the running process, and into every later
        one."""
        files = tuple(module.file for module in self.installed_modules if module.identity in names)
        if files != self.modules:
            self.modules = files
            if self._incarnation is not None:
                self._incarnation.load_modules()

    def set_place(self, place: str) -> None:
        self.place = place
        if self._incarnation is not None:
            self._incarnation.send_setting(PLACE_SETTING)

    def feed_full(self, offset: Offset, snapshot: str | None) -> None:
        path = None if snapshot is None else self.snapshot_path(snapshot)
        self._restart_feed_at(offset)
        if self._incarnation is not None:
            self._incarnation.feed_full(offset, path)

    def feed_continue(self, offset: Offset) -> None:
        self._restart_feed_at(offset)
        if self._incarnation is not None:
            self._incarnation.feed_continue(offset)

    def _restart_feed_at(self, offset: Offset) -> None:
        self._fed = offset
        if self._pause is not None:
            self._pause.discard()

    def feed(self, data: bytes | memoryview) -> None:
        self._fed = Offset(self._fed + len(data))
        if self._pause is not None and self._pause.is_active:
            self._pause.feed(data)
        elif self._incarnation is not None:
            self._incarnation.feed(data)

    @contextmanager
    def pause_feed(self, timeout_s: float) -> Iterator[FeedPause]:
        """Pause replication into the engine, and buffer the data meanwhile. The pause ends when the `with`
        block ends, another pause begins, or `timeout_s` has passed."""
        if self._pause is not None:
            self._pause.end()
        incarnation = self._incarnation
        pause = self._pause = FeedPause(
            self._fed, (lambda data: None) if incarnation is None else incarnation.feed
        )
        timer = self.loop.call_later(timeout_s, pause.end)
        try:
            yield pause
        finally:
            timer.cancel()
            pause.end()

    @property
    def loaded_bytes(self) -> int:
        return 0 if self._incarnation is None else self._incarnation.loaded_bytes

    def feed_full_up(self) -> bool:
        incarnation = self._incarnation
        return incarnation is not None and (self.has_feed_backpressure or incarnation.feed_full_up())

    def set_feed_backpressure(self, enabled: bool) -> None:
        """Make `feed_full_up` return True while `enabled`, so that the node stops feeding the engine."""
        was_enabled, self.has_feed_backpressure = self.has_feed_backpressure, enabled
        if was_enabled and not enabled and self._incarnation is not None:
            self.loop.call_soon(self._incarnation.resume_feed)

    def ask_offset(self) -> None:
        if self._incarnation is not None:
            self._incarnation.ask_offset()

    def ping(self, on_answer: Callable[[], None]) -> None:
        if self._incarnation is not None:
            self._incarnation.ping(on_answer)

    def cpu_us(self) -> int:
        return 0 if self._incarnation is None else round(self._incarnation.process.used_s() * 1e6)

    def promote(self) -> None:
        if self._incarnation is not None:
            self._incarnation.promote()

    def set_import_mode(self, enabled: bool) -> None:
        self.import_mode = enabled
        if self._incarnation is not None:
            self._incarnation.send_import_mode()

    def demote(self) -> None:
        if self._incarnation is not None:
            self._incarnation.demote()

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        if self._incarnation is not None:
            return self._incarnation.open_lane(on_data, on_closed)
        lane = LaneLink(on_data, on_closed, {})
        self.loop.call_soon(lane.end)
        return lane

    def connect(self) -> socket.socket:
        """Return a new raw socket that is connected to the engine. The caller owns it and must close it.
        Raises OSError if no engine is running."""
        if self._incarnation is None:
            raise ConnectionRefusedError("there is no engine")
        return self._incarnation.connect()

    @property
    def tap(self) -> Tap | None:
        return None if self._incarnation is None else self._incarnation.tap

    def pause_tap(self, is_paused: bool) -> None:
        if (tap := self.tap) is not None:
            tap.set_paused(is_paused)

    def ask_info(self, on_info: Callable[[bytes], None]) -> None:
        if self._incarnation is not None:
            self._incarnation.ask_info(on_info)

    def ask(self, commands: Sequence[tuple[str, ...]], on_replies: Callable[[list[Any]], None]) -> None:
        if self._incarnation is not None:
            self._incarnation.ask(commands, on_replies)

    def ask_digest(self, on_digest: Callable[[Offset, str], None]) -> None:
        if self._incarnation is not None:
            self._incarnation.ask_digest(on_digest)

    def ask_last_digest(self, on_digest: Callable[[Offset, str], None], *, as_saved: bool = False) -> None:
        if self._incarnation is not None:
            self._incarnation.ask_last_digest(on_digest, as_saved=as_saved)

    def dump(self, name: str, on_dumped: Callable[[str], None]) -> None:
        path = self.snapshot_path(name)
        if self._incarnation is not None:
            self._incarnation.dump(path, on_dumped)

    def snapshot_path(self, name: str) -> Path:
        """Return the path of the snapshot file `name`. Raises EngineError if the name is invalid or this
        engine has no snapshot directory."""
        if self.snapshot_directory is None:
            raise EngineError("this engine has no place for snapshots")
        return self.snapshot_directory / checked_name(name)

    def kill(self) -> None:
        incarnation, self._incarnation = self._incarnation, None
        if incarnation is not None:
            incarnation.end()

    async def wait_ended(self) -> None:
        """Wait until the most recently booted process has exited and been reaped. Call this after `kill` for
        an orderly shutdown."""
        if self._last_instance is not None:
            await self._last_instance.process.ended

    def _on_instance_ended(self, incarnation: EngineInstance, reason: str) -> None:
        """Record that the engine process has died for `reason`, and call the node's `on_died` handler. Does
        nothing if the process was stopped on purpose with `kill`."""
        if self._incarnation is incarnation:
            self._incarnation = None
            self.trouble = self.last_death = reason
            self.deaths += 1
            self.deaths_in_a_row += 1
            self.events.on_died(reason)
