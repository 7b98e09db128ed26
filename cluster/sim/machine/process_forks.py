"""Forks of a simulated node's serving engine, with their delays and failures."""

import random
from collections.abc import Callable
from functools import partial

from azimuth.cluster.errors import EngineError, SnapshotInvalid
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.machine.process_engine import SimEngine
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.types import Offset

LATE_US = 1_200_000  # longer than the node pauses for a fork
FAULTS = ("late", "refused", "abandoned", "truncated", "flipped")


class ModelDumpCheck:
    """The `DumpCheck` for the model engine's files."""

    progress = 0

    def __init__(self) -> None:
        self._data = bytearray()

    def feed(self, data: bytes) -> None:
        self._data += data

    def finish(self) -> bool:
        try:
            model_snapshot.load(
                Keyspace(lambda members, count: members[:count]), bytes(self._data), newer=True
            )
        except EngineError as error:
            raise SnapshotInvalid(str(error)) from None
        return True

    def close(self) -> None:
        self._data.clear()


class SimForks:
    """The `EngineForks` of one simulated process. The request, the report of the offset and the dump each
    take a random time. `fault` makes every fork suffer one of `FAULTS`; otherwise they are drawn."""

    def __init__(self, process: SimProcess, engine: Callable[[], SimEngine]) -> None:
        self.fault = ""
        self._process = process
        self._config = process.sim.config
        self._engine = engine
        self._rng = random.Random(process.rng.random())
        self._attempt = 0  # changes when a dump is cancelled

    def fork_dump(
        self, name: str, on_forked: Callable[[Offset], None], on_dumped: Callable[[str], None]
    ) -> None:
        rng, engine, attempt = self._rng, self._engine(), self._attempt
        is_faulty = rng.random() * 100 < self._config.fork_fault_percent
        is_faulty &= not self._process.sim.faults_are_permanent  # the liveness phase has no new faults
        fault = self.fault or (rng.choice(FAULTS) if is_faulty else "")

        def later(delay_us_max: int, step: Callable[[], None], *, extra_us: int = 0) -> None:
            delay_us = extra_us + rng.randint(0, delay_us_max)
            self._process.after(delay_us, lambda: step() if attempt == self._attempt else None)

        def report(offset: Offset, data: bytes) -> None:
            on_forked(offset)
            later(self._config.dump_us, partial(write, data))

        def write(data: bytes) -> None:
            self._process.point("snapshot")
            on_dumped(
                "copy-on-write took too much memory" if fault == "abandoned" else self._write(name, data)
            )

        def forked(offset: Offset, data: bytes) -> None:
            later(self._config.fork_us, partial(report, offset, self._damage(data, fault)))

        if fault == "refused":
            later(self._config.fork_us, partial(on_dumped, "cannot fork"))
        else:
            later(self._config.fork_us, partial(engine.fork, forked), extra_us=LATE_US * (fault == "late"))

    def _damage(self, data: bytes, fault: str) -> bytes:
        at = self._rng.randrange(len(model_snapshot.MAGIC), len(data))
        if fault == "truncated":
            return data[:at]
        return data[:-1] + bytes([data[-1] ^ 1]) if fault == "flipped" else data

    def _write(self, name: str, data: bytes) -> str:
        """Write the file `name`. Returns an error text, or "" on success."""
        self._process.watcher.on_fork_written(self._process, data)
        try:
            self._process.files.write(name, data)
        except OSError as error:
            return f"snapshot {name}: {error}"
        return ""

    def cancel_dump(self) -> None:
        self._attempt += 1

    def new_check(self, offset: Offset) -> ModelDumpCheck:
        return ModelDumpCheck()

    def has_memory_for_replay(self, snapshot_bytes: int, engines: int = 1) -> bool:
        return self._config.has_replay_memory
