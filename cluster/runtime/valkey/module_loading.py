"""Loads modules into an engine that is already running. node/modules.py decides when."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import chain
from typing import Final

from azimuth.cluster.errors import EngineError
from azimuth.cluster.runtime.valkey.state import EngineState
from azimuth.cluster.system.valkey.modules import MODULE_SETTINGS, listed_modules, versions_of

RETRY_S: Final = 0.05
_TRANSIENT: Final = (": BUSY ", ": LOADING ")  # in the errors of `ask`


async def sync_modules(engine: EngineState, ask: Callable[..., Awaitable[object]]) -> object:
    """Load those of `engine.modules` that the process lacks, set `engine.loaded_modules`, and return the
    process's reply to COMMAND.

    `ask(*words)` sends a command and raises EngineError for an error reply. This function waits while the
    process runs a script or loads data, and raises EngineError if a module does not load.
    """
    while True:
        try:
            wanted = engine.modules
            listed = listed_modules(await ask("MODULE", "LIST"), wanted) if wanted else ()
            absent = [file for file in wanted if file not in {module.file for module in listed}]
            if absent:
                await ask("CONFIG", "SET", *chain.from_iterable(MODULE_SETTINGS.items()))
            for file in absent:
                await ask("MODULE", "LOAD", bytes(file.path), *file.arguments)
            commands = await ask("COMMAND")
        except EngineError as error:
            if not any(word in str(error) for word in _TRANSIENT):
                raise
            await asyncio.sleep(RETRY_S)
            continue
        if not absent and wanted == engine.modules:
            engine.loaded_modules = versions_of(listed)
            return commands
