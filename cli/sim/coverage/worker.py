"""A worker process of a sweep with coverage: `python -m azimuth.cli.sim.coverage.worker DIRECTORY SCOPE`.

It is the ordinary worker (cli/sim/worker.py) with the instrumented extension from DIRECTORY. If SCOPE is
`all`, it also traces the pure packages. It writes its counters when SIGTERM ends it or its input closes.
"""

import ctypes
import signal
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Final

from azimuth.cli.sim.coverage.c_lines import EXTENSION_FILE
from azimuth.cli.sim.coverage.python_lines import make_tracer

EXTENSION: Final = "azimuth.cluster.native._native"


def _load_extension(file: Path) -> None:
    """Load `file` in place of the installed C extension."""
    assert EXTENSION not in sys.modules, "the installed extension was imported first"
    spec = spec_from_file_location(EXTENSION, file)
    assert spec is not None
    sys.modules[EXTENSION] = module_from_spec(spec)


def main(directory: Path, scope: str) -> None:
    tracer = make_tracer(directory) if scope == "all" else None

    def save_and_exit(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if tracer is not None:
            tracer.stop()
            tracer.save()
        # C's `exit` writes gcov's counters. SystemExit would be lost inside a callback from C.
        ctypes.CDLL(None).exit(0)

    _load_extension(directory / EXTENSION_FILE)
    if tracer is not None:
        tracer.start()  # before the imports, so that definitions count as executed
    from azimuth.cli.sim import worker

    signal.signal(signal.SIGTERM, save_and_exit)
    try:
        worker.main()
    except BrokenPipeError:
        return  # the parent is gone
    save_and_exit()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
