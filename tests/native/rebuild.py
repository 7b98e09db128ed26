"""Run tests against a C core built with other flags or with a mutation."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path

import azimuth
from azimuth.cluster.native.build import builder

COMPILER = os.environ.get("CC", "cc")


def run_built(
    place: Path,
    *tests: str,
    flags: Sequence[str] = ("-O1",),
    environment: Mapping[str, str] | None = None,
    changed: tuple[str, str, str] | None = None,
) -> subprocess.CompletedProcess[str]:
    """Build a copy of the package in `place` and run `tests` against it. `changed` is (file in
    cluster/native/c, old text, new text)."""
    package = place / "azimuth"
    shutil.copytree(
        Path(azimuth.__file__).parent, package, ignore=shutil.ignore_patterns("__pycache__", "*.so")
    )
    sources = package / "cluster" / "native"
    if changed is not None:
        name, old, new = changed
        path = sources / "c" / name if name.endswith(".c") else sources / name
        text = path.read_text()
        assert text.count(old) == 1, f"{name} has changed: {old}"
        path.write_text(text.replace(old, new))
    builder(sources).emit_c_code(str(sources / "c" / "_native.c"))
    built = sources / f"_native{sysconfig.get_config_var('EXT_SUFFIX')}"
    include = f"-I{sysconfig.get_paths()['include']}"
    options = ["-std=gnu11", "-shared", "-fPIC", "-pthread", *flags, include, f"-I{sources / 'include'}"]
    subprocess.run(
        [COMPILER, *options, *sorted(map(str, sources.glob("c/*.c"))), "-o", str(built)], check=True
    )
    chosen = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join((str(place), str(Path.cwd()))),
        "AZIMUTH_NATIVE": "1",
        **(environment or {}),
    }
    run = [sys.executable, "-P", "-m", "pytest", "-x", "-p", "no:cacheprovider", "-m", "not nightly", *tests]
    return subprocess.run(run, env=chosen, capture_output=True, text=True, timeout=1_000)


def json_of(module: str, *arguments: object, native: str) -> dict:
    """Run `module` in a subprocess with AZIMUTH_NATIVE set to `native`, and return its parsed JSON output."""
    places = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), os.getcwd()]))
    environment = {**os.environ, "AZIMUTH_NATIVE": native, "PYTHONPATH": places}
    run = [sys.executable, "-P", "-m", module, *map(str, arguments)]
    done = subprocess.run(run, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout)
