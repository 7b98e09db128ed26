"""The simulator's hottest modules as machine code: half the processor time of a sweep, and never needed.

mypyc, which comes with mypy, translates the very sources that are there. `azimuth compile` makes a copy of
the package in the virtual environment, compiles the modules of `HOT` there, and keeps it only if some seeds
of the simulator then run as they do without. The workers of sweeps use it afterwards. Nodes do not:
what is hot in them is cluster/native.

A build belongs to exactly the sources from which it was made: its directory is named after their checksum. So
code that was changed, or sabotaged in a scratch copy, runs as it is written, in plain Python. Nothing is ever
put beside the sources, and a seed that fails in a build is run again without it before it counts.

Left out are modules whose objects travel between processes as pickles (mypyc's classes don't), those that
mypyc refuses (classes made from `bytes`, `list` or AssertionError), and whatever hardly runs.
"""

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import azimuth
import azimuth.cluster.types
from azimuth.cluster.errors import AzimuthError

HOT: Final = (
    "cluster/types.py", "cluster/node/clients.py", "cluster/node/context.py",
    "cluster/node/cross_shard.py", "cluster/node/lanes.py", "cluster/node/node.py",
    "cluster/node/shard_host.py", "cluster/node/users.py", "cluster/sim/model/engine.py",
    "cluster/sim/model/lane.py",
    "cluster/front/commands.py", "cluster/front/lane.py", "cluster/front/resp.py", "cluster/front/session.py",
    "cluster/raft/durable_log.py", "cluster/raft/election_clock.py", "cluster/raft/invariants.py",
    "cluster/raft/elections.py", "cluster/raft/journal.py", "cluster/raft/leadership.py",
    "cluster/raft/journal_format.py", "cluster/raft/journal_index.py", "cluster/raft/journal_reader.py",
    "cluster/raft/journal_recovery.py",
    "cluster/raft/lease.py", "cluster/raft/log.py", "cluster/raft/messages.py", "cluster/raft/node.py",
    "cluster/raft/progress.py", "cluster/raft/quorum.py", "cluster/raft/ready.py", "cluster/raft/recent.py",
    "cluster/raft/recollection.py", "cluster/raft/roles.py", "cluster/raft/state.py",
    "cluster/raft/storage.py",
    "cluster/shard/cutter.py", "cluster/shard/gate.py", "cluster/shard/replica.py",
    "cluster/shard/shard_map.py", "cluster/shard/slots.py", "cluster/sim/client.py", "cluster/sim/clock.py",
    "cluster/sim/disk.py", "cluster/sim/network.py", "cluster/sim/process.py",
    "cluster/sim/process_engine.py", "cluster/sim/safety.py", "cluster/sim/cluster.py",
    "cluster/sim/environment.py",
    "cluster/sim/scenario_run.py", "cluster/sim/simulation.py", "cluster/sim/wal.py", "cluster/sim/world.py",
    "cluster/sim/subjects/azimuth.py", "cluster/sim/subjects/syncobj_files.py",
)  # fmt: skip
SOURCES: Final = Path(azimuth.cluster.types.__file__).resolve().parent
PACKAGE: Final = Path(azimuth.__file__).parent
BUILDS: Final = Path(sys.prefix) / "azimuth-compiled"


def checksum() -> str:
    """Of all that a build depends on."""
    digest = hashlib.sha256(f"{sys.version} {HOT}".encode())
    for path in sorted(SOURCES.rglob("*.py")):
        digest.update(f"{path.relative_to(SOURCES)}\0".encode() + path.read_bytes() + b"\0")
    return digest.hexdigest()[:16]


def find() -> Path | None:
    """The build of these sources; None if they were not compiled."""
    build = BUILDS / checksum()
    return build if build.is_dir() else None


def environment(build: Path | None) -> dict[str, str]:
    """For a process that is to use it."""
    found = dict(os.environ)
    if build is not None:
        found["PYTHONPATH"] = os.pathsep.join(filter(None, (str(build), found.get("PYTHONPATH"))))
    return found


def missing_tool() -> str:
    """What it would take to compile and is not here; "" if all is."""
    if shutil.which(os.environ.get("CC", "cc")) is None:
        return "a C compiler"
    try:
        import mypyc.build  # noqa: F401  # is it there?
        import setuptools  # type: ignore[import-untyped]  # noqa: F401
    except ImportError as error:
        return f"the package {error.name} (pip install 'azimuth-db[dev]')"
    return ""


def compile_into(place: Path) -> None:
    """A copy of the package with machine code in it. AzimuthError with the compiler's last words."""
    shutil.copytree(PACKAGE, place / PACKAGE.name, ignore=shutil.ignore_patterns("__pycache__"))
    command = [sys.executable, "-P", "-m", "azimuth.cli.sim_build"]
    done = subprocess.run(command, cwd=place, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode:
        raise AzimuthError("mypyc failed:\n" + "\n".join(done.stdout.splitlines()[-15:]))
    shutil.rmtree(place / "build")


def keep(place: Path, name: str) -> None:
    """From now on this is the build of the sources with that checksum. Those of other sources go."""
    for old in BUILDS.iterdir():
        if old != place:
            shutil.rmtree(old)
    place.rename(BUILDS / name)


def translate() -> None:
    """In the working directory, which holds the copy."""
    from mypyc.build import mypycify
    from mypyc.irbuild import expression
    from mypyc.primitives.str_ops import str_slice_op
    from setuptools import Distribution

    # To mypyc 2.4 a slice of bytes that begins behind its end is an error, to Python it is empty. Without an
    # operation of its own for them it asks Python.
    vars(expression)["bytes_slice_op"] = str_slice_op._replace(priority=-1)
    os.environ.setdefault("CFLAGS", "-w")
    # -O3 takes three times as long and gains nothing that could be measured.
    modules = mypycify(
        ["--ignore-missing-imports", *(f"azimuth/{path}" for path in HOT)],
        opt_level="1",
        debug_level="0",
        multi_file=True,
    )
    distribution = Distribution({"name": "azimuth-compiled", "packages": [], "ext_modules": modules})
    build = distribution.get_command_obj("build_ext")
    build.inplace = True
    build.parallel = os.cpu_count()
    distribution.run_command("build_ext")


if __name__ == "__main__":
    translate()
