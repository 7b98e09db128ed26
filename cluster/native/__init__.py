"""The native path: clients' data commands and the log's steady state in C, if the extension was built.

`core` is the `binding` module, or None if there was no compiler at installation or AZIMUTH_NATIVE=0 selects
pure Python. AZIMUTH_NATIVE=1 makes a missing extension an error. Both paths give the same replies, and
`azimuth status` shows which one a node uses.
"""

import os
from types import ModuleType
from typing import Final

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.native.core import Core

SWITCH: Final = "AZIMUTH_NATIVE"


def _load() -> ModuleType | None:
    wanted = os.environ.get(SWITCH, "")
    if wanted not in ("", "0", "1"):
        raise ConfigError(f"{SWITCH} is 0 or 1, not {wanted!r}")
    if wanted == "0":
        return None
    try:
        from azimuth.cluster.native import binding
    except ImportError as error:
        if wanted == "1":
            raise ConfigError(
                f"{SWITCH}=1, but the native path is not installed ({error}); with a C compiler, install "
                "azimuth again, or unset it"
            ) from None
        return None
    return binding


core: Final = _load()
HAS_TLS: Final = bool(core and core.HAS_TLS)  # C can take over a TLS connection after Python's handshake


def make_core(command_bytes_max: int = 1 << 30) -> Core:
    """Create the C state of one node, for the operating system's sockets. `command_bytes_max` limits a
    command, and also a transaction."""
    assert core is not None, "the caller has checked that there is one"
    front: Core = core.Front(command_bytes_max)
    return front
