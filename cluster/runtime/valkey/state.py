"""What outlasts one start of an engine: its settings and its health."""

import asyncio
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.errors import EngineError
from azimuth.cluster.runtime.memory.node import NodeMemory
from azimuth.cluster.runtime.valkey.binary import BACKLOG, GUARD, MAXCLIENTS
from azimuth.cluster.types import Log
from azimuth.cluster.wal.encryption import FileKeys


@dataclass(kw_only=True, eq=False, repr=False)
class EngineState:
    """`replication_id` is 40 lower-case hex digits, one for the shard's whole life: a new one would make
    every engine that holds data look foreign. `directory` is made, 0700, and belongs to this engine alone.
    `hung_after_s`: a process that answers nothing for this long is killed; `busy_timeout_s`: so is one that
    answers only that a script keeps it busy, which it says after the script's first 5 s. A node may replace
    `events`.
    `snapshot_directory`: where snapshots are; it must be there before they are. `nice`: how much of its share
    of the processor the process leaves to others.
    `crc32c_of` a snapshot's file, by name: it is compared here while it is sent, on another core than the
    engine's. The engine then does not compare the RDB's own checksum, which takes it 40 % of a load, and its
    dumps have none. EngineError for a name it does not know.
    `keys`: snapshots are encrypted, and the engine writes no data to any disk.
    """

    binary: Path
    directory: Path
    replication_id: str
    events: EngineEvents
    log: Log
    loop: asyncio.AbstractEventLoop
    hung_after_s: float = 10.0
    busy_timeout_s: float = 30.0
    boot_timeout_s: float = 30.0
    ping_interval_s: float = 1.0
    maxclients: int = MAXCLIENTS
    backlog: str = BACKLOG
    guard: str = GUARD
    snapshot_directory: Path | None = None
    nice: int = 0
    crc32c_of: Callable[[str], int] | None = None
    parameters: Mapping[str, str] = field(default_factory=dict)  # as CONFIG SET takes them
    place: str = ""  # what functions read of their node (front/protocol/lua.py)
    keys: FileKeys | None = None
    memory: NodeMemory | None = None  # the source of `maxmemory` "auto"; None: "auto" means no limit
    run_id: str = field(default="", init=False)
    busy_reply: bytes = field(default=b"", init=False)
    trouble: str = field(default="", init=False)  # why it last died; "" once it has booted again
    deaths_in_a_row: int = field(default=0, init=False)  # without having booted in between
    deaths: int = field(default=0, init=False)  # since the node started
    last_death: str = field(default="", init=False)  # the reason of the last one

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[0-9a-f]{40}", self.replication_id):
            raise EngineError("a replication id is 40 lower-case hex digits")
        self.binary = self.binary.absolute()
        self.directory = self.directory.absolute()
