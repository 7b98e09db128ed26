"""The common path of clients' commands in C, where it was built; everything else, and elsewhere, is Python.

`core` is `binding.py`, or None: there was no compiler when the package was installed, or AZIMUTH_NATIVE=0
says that nodes shall run as plain Python. AZIMUTH_NATIVE=1 insists on it. Both ways give the same answers;
`azimuth status` says which one a node runs.
"""

import os
from types import ModuleType
from typing import Final

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.engine.native_path import COMMON_BYTES_MAX, NativePath, NativePathHost, ThreadCore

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
HAS_TLS: Final = bool(core and core.HAS_TLS)  # it can go on where Python has shaken hands


def make_core(command_bytes_max: int = COMMON_BYTES_MAX) -> ThreadCore:
    assert core is not None, "the caller has checked that there is one"
    front: ThreadCore = core.Front(min(command_bytes_max, COMMON_BYTES_MAX))
    return front


def native_path(host: NativePathHost) -> NativePath:
    """For a node in a simulation, or where there is no epoll."""
    return NativePath(make_core(), host)
