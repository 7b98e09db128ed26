"""Helpers for the engine tests: an event recorder, a client on a lane, and a factory for engines."""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import hiredis
import uvloop

from azimuth.cluster.engine.protocol import Engine
from azimuth.cluster.errors import EngineError
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from azimuth.cluster.types import NullLog, Offset
from tests.support.waiting import DEADLINE_S

REPLICATION_ID = "5ead" * 10


def redis_binary() -> Path | None:
    """Return the path of a sufficiently recent `redis-server` on the PATH, or None."""
    found = shutil.which("redis-server")
    try:
        return Path(found) if found and check_engine(Path(found)) else None
    except EngineError:
        return None


KINDS = ["model", "valkey"] + (["redis"] if redis_binary() else [])


class WallClock:
    def now_us(self) -> int:
        return time.time_ns() // 1000


class Recorder:
    """An `EngineEvents` that records events in `log`, such as ("feed_requested", 0), and effects in
    `effects`."""

    def __init__(self) -> None:
        self.log: list[tuple[object, ...]] = []
        self.effects = bytearray()
        self.start = 0  # the offset of effects[0]
        self.offset = 0
        self.version = ""
        self.command_table: object = None
        self._changed = asyncio.Event()

    def _note(self, *event: object) -> None:
        self.log.append(event)
        self._changed.set()

    def on_booted(self, version: str, command_table: object) -> None:
        self.version, self.command_table = version, command_table
        self._note("booted")

    def on_feed_requested(self, offset: Offset | None) -> None:
        self._note("feed_requested", offset)

    def on_feed_drained(self) -> None:
        self._note("feed_drained")

    def on_feed_lost(self) -> None:
        self._note("feed_lost")

    def on_offset(self, offset: Offset) -> None:
        self.offset = offset
        self._changed.set()

    def on_promoted(self, offset: Offset) -> None:
        self.start = offset
        self.effects.clear()
        self._note("promoted", offset)

    def on_effects(self, data: bytes) -> None:
        self.effects += data
        self._changed.set()

    def on_tap_lost(self) -> None:
        self._note("tap_lost")

    def on_died(self, reason: str) -> None:
        self._note("died", reason)

    @property
    def position(self) -> int:
        """The replication offset that the tap has reached."""
        return self.start + len(self.effects)

    async def until(self, holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while not holds():
                self._changed.clear()
                await self._changed.wait()

    async def until_event(self, *event: object) -> tuple[object, ...]:
        """Wait for the next event that starts with `event` and return it. Remove it and all earlier events
        from the log."""

        def matches(one: tuple[object, ...]) -> bool:
            return one[: len(event)] == event

        try:
            await self.until(lambda: any(matches(one) for one in self.log))
        except TimeoutError:
            raise AssertionError(f"no {event} among {self.log}") from None
        while not matches(found := self.log.pop(0)):
            pass
        return found


class Client:
    """A client that sends commands to an engine over one lane."""

    def __init__(self, engine: Engine) -> None:
        self._reader = hiredis.Reader()
        self._replies: asyncio.Queue[object] = asyncio.Queue()
        self.raw = bytearray()
        self.closed = asyncio.Event()
        self.lane = engine.open_lane(self._on_data, self.closed.set)

    def _on_data(self, data: bytes) -> None:
        self.raw += data
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self._replies.put_nowait(reply)

    async def reply(self) -> Any:
        return await asyncio.wait_for(self._replies.get(), DEADLINE_S)

    async def call(self, *words: bytes | str | int) -> Any:
        self.lane.write(pack(*words))
        return await self.reply()

    async def role_offset(self) -> int:
        role = await self.call("ROLE")
        assert role[0] == b"master", role
        return int(role[1])


def pack(*words: bytes | str | int) -> bytes:
    return bytes(hiredis.pack_command(words))  # type: ignore[arg-type]  # its stub says a 1-tuple


def run(test: Coroutine[Any, Any, None]) -> None:
    """Run a test coroutine on uvloop, the event loop that nodes use."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(test)


Maker = Callable[..., Awaitable[tuple[Engine, Recorder]]]


@asynccontextmanager
async def engines(kind: str, directory: Path) -> AsyncIterator[Maker]:
    """Yield a function that boots a new engine of `kind` on each call. Kill all these engines on exit."""
    made: list[Engine] = []

    async def make(**options: Any) -> tuple[Engine, Recorder]:
        recorder = Recorder()
        engine = new_engine(kind, directory / str(len(made)), recorder, **options)
        made.append(engine)
        engine.boot()
        await recorder.until_event("booted")
        return engine, recorder

    snapshots_beside(directory / "0").mkdir(parents=True, exist_ok=True)
    try:
        yield make
    finally:
        for engine in made:
            engine.kill()
            if isinstance(engine, ValkeyEngine):
                await asyncio.wait_for(engine.wait_ended(), DEADLINE_S)


def new_engine(kind: str, directory: Path, recorder: Recorder, **options: Any) -> Engine:
    loop = asyncio.get_running_loop()
    if kind == "model":
        files = Files(snapshots_beside(directory))
        return ModelEngine(events=recorder, clock=WallClock(), defer=loop.call_soon, files=files)
    binary = options.pop("binary", None) or (find_engine(None) if kind == "valkey" else redis_binary())
    assert binary is not None
    return ValkeyEngine(
        binary=binary,
        directory=directory,
        replication_id=REPLICATION_ID,
        events=recorder,
        log=NullLog(),
        loop=loop,
        snapshot_directory=snapshots_beside(directory),
        **options,
    )


def snapshots_beside(directory: Path) -> Path:
    """Return the snapshot directory that all engines of a test share, next to the engine's `directory`."""
    return directory.parent / "snapshots"


class Files:
    """An implementation of `SnapshotFiles` on a real directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def read(self, name: str) -> bytes:
        return (self._directory / name).read_bytes()

    def write(self, name: str, data: bytes) -> None:
        (self._directory / name).write_bytes(data)


async def feed_empty(engine: Engine, recorder: Recorder) -> None:
    """Make a newly booted engine an empty replica at offset 0."""
    await recorder.until_event("feed_requested", None)
    engine.feed_full(Offset(0), None)


async def until_offset(engine: Engine, recorder: Recorder, offset: int) -> None:
    """Poll until the engine reports that it has applied everything before `offset`."""
    async with asyncio.timeout(DEADLINE_S):
        while recorder.offset != offset:
            before = recorder.offset
            engine.ask_offset()
            await asyncio.sleep(0.001 if recorder.offset == before else 0)


async def promoted(engine: Engine, recorder: Recorder) -> None:
    engine.promote()
    await recorder.until_event("promoted")


async def new_primary(make: Maker, **options: Any) -> tuple[Engine, Recorder, Client]:
    """Boot an empty engine, promote it to primary, and return it with its recorder and a client."""
    engine, recorder = await make(**options)
    await feed_empty(engine, recorder)
    await until_loaded(engine)
    await promoted(engine, recorder)
    return engine, recorder, Client(engine)


async def until_loaded(engine: Engine) -> None:
    """Wait until the engine has finished loading, by requesting a digest, which it answers only then."""
    await digest_of(engine)


async def dumped(engine: Engine, name: str) -> str:
    """Make the engine dump its data to the snapshot `name`, and return the result of `dump`."""
    answer: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    engine.dump(name, answer.set_result)
    return await asyncio.wait_for(answer, DEADLINE_S)


async def digest_of(engine: Engine, *, last: bool = False) -> tuple[int, str]:
    answer: asyncio.Future[tuple[int, str]] = asyncio.get_running_loop().create_future()
    ask = engine.ask_last_digest if last else engine.ask_digest
    ask(lambda offset, digest: answer.set_result((offset, digest)))
    return await asyncio.wait_for(answer, DEADLINE_S)


def fake_engine(directory: Path, output: str) -> Path:
    path = directory / "fake"
    path.write_text(f"#!/bin/sh\necho '{output}'\n")
    path.chmod(0o755)
    return path
