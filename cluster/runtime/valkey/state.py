"""The state that survives restarts of an engine: its settings and its health."""

import asyncio
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.engine_format import DEFAULT_FORMAT, EngineFormat
from azimuth.cluster.runtime.memory.node import NodeMemory
from azimuth.cluster.system.valkey.binary import BACKLOG, GUARD, MAXCLIENTS
from azimuth.cluster.system.valkey.modules import InstalledModule, ModuleFile
from azimuth.cluster.types import Log
from azimuth.cluster.wal.encryption import FileKeys


@dataclass(kw_only=True, eq=False, repr=False)
class EngineState:
    """The settings and health of an engine across its restarts.

    * `replication_id`: 40 lower-case hex digits that never change for a shard. With a new id, the data of
      every engine would look foreign.
    * `directory`: created with mode 0700 and used only by this engine.
    * `events`: the receiver of the engine's events. A node may replace it.
    * `hung_after_s`: the process is killed if it answers nothing for this long.
    * `busy_timeout_s`: the process is killed if it answers only BUSY for this long. BUSY starts after a
      script has run for 5 s.
    * `snapshot_directory`: the location of snapshots, which must already exist.
    * `nice`: how much the process's CPU priority is lowered.
    * `crc32c_of`: returns the checksum of a snapshot file by name, or raises EngineError for an unknown name.
      If set, the node verifies a snapshot while sending it, on another core than the engine's. The engine
      then skips the RDB's own checksum, which takes 40 % of a load, and writes dumps without one.
    * `modules`: the modules that the process has, or is about to load.
    * `installed_modules`: those from which `use_modules` chooses.
    * `refused_writers`: the engine versions whose snapshots are converted. A node's engines share this set.
    * `keys`: if set, snapshots are encrypted and the engine writes no data to any disk.
    * `disk_reserve_bytes`: returns the disk space that a dump must leave free. Worker threads call it.
    """

    binary: Path
    directory: Path
    replication_id: str
    events: EngineEvents
    log: Log
    loop: asyncio.AbstractEventLoop
    modules: tuple[ModuleFile, ...] = ()
    installed_modules: tuple[InstalledModule, ...] = ()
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
    place: str = ""  # the node's details that functions can read (front/protocol/lua.py)
    refused_writers: set[str] = field(default_factory=set)
    keys: FileKeys | None = None
    disk_reserve_bytes: Callable[[], int] | None = None
    memory: NodeMemory | None = None  # the source of `maxmemory` "auto"; None: "auto" means no limit
    unconfirmed_parameters: set[str] = field(default_factory=set, init=False)  # changed, and not answered yet
    refused_parameters: dict[str, str] = field(default_factory=dict, init=False)  # with the engine's error
    loaded_modules: Mapping[str, int] = field(default_factory=dict, init=False)  # versions, by name
    # Called with the reply to COMMAND after a booted process has loaded more modules.
    on_modules_loaded: Callable[[object], None] = lambda command_table: None
    import_mode: bool | None = field(default=None, init=False)  # None: it was never turned on
    run_id: str = field(default="", init=False)
    splits_script_errors: bool = field(default=False, init=False)
    format: EngineFormat = field(default=DEFAULT_FORMAT, init=False)
    busy_reply: bytes = field(default=b"", init=False)
    trouble: str = field(default="", init=False)  # why the engine last died; "" once it has booted again
    deaths_in_a_row: int = field(default=0, init=False)  # without having booted in between
    deaths: int = field(default=0, init=False)  # since the node started
    last_death: str = field(default="", init=False)  # the reason for the most recent death

    @property
    def has_modules(self) -> bool:
        """Whether the process has modules, or may get some at any time."""
        return bool(self.modules or self.installed_modules)

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[0-9a-f]{40}", self.replication_id):
            raise EngineError("a replication id is 40 lower-case hex digits")
        self.binary = self.binary.absolute()
        self.directory = self.directory.absolute()
