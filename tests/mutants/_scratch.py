"""Scratch copies of the repository with a mutant applied, and the processes that run in them."""

import os
import resource
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from azimuth.cluster.control.local import port_range
from tests.mutants import Mutant
from tests.mutations.operators import Mutation
from tests.native.rebuild import build_extension

ROOT = Path(__file__).resolve().parents[2]
NOT_COPIED = shutil.ignore_patterns(".*", "build", "dist", "node_modules", "site")


class ScratchCopies:
    """The copies and child processes of one run. Threads may share it."""

    def __init__(self) -> None:
        self._objects = tempfile.TemporaryDirectory(prefix="azimuth-objects-")  # of unchanged C sources
        self._lock, self._building = threading.Lock(), threading.Lock()
        self._children: list[subprocess.Popen[str]] = []
        self._is_stopped = False

    @contextmanager
    def make(self, mutant: Mutant | Mutation | None) -> Iterator[Path]:
        """Yields a temporary copy of the repository, with the mutant applied if there is one."""
        with tempfile.TemporaryDirectory(prefix="azimuth-mutant-") as parent:
            tree = Path(parent) / "tree"
            shutil.copytree(ROOT, tree, symlinks=True, ignore=NOT_COPIED)
            if mutant is not None:
                target = tree / mutant.file
                target.write_text(mutant.apply(target.read_text(encoding="utf-8")), encoding="utf-8")
                if mutant.changes_c:
                    with self._building:
                        build_extension(tree / "cluster" / "native", Path(self._objects.name))
            yield tree

    def run_module(
        self, tree: Path, arguments: Sequence[str], memory_bytes_max: int = 0, ports: range | None = None
    ) -> tuple[int, str]:
        """Runs `python -m` with these arguments in a copy, and returns its exit code and output. Its clusters
        take their ports from `ports`."""
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(tree / "src"), str(tree)))}
        if ports is not None:
            environment[port_range.VARIABLE] = port_range.format_port_range(ports)
        with self._lock:
            if self._is_stopped:
                raise KeyboardInterrupt
            child = subprocess.Popen(
                [sys.executable, "-m", *arguments],
                cwd=tree,
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            self._children.append(child)
            if memory_bytes_max:
                resource.prlimit(child.pid, resource.RLIMIT_DATA, (memory_bytes_max, memory_bytes_max))
        try:
            output, _ = child.communicate()
        except KeyboardInterrupt:
            child.terminate()
            child.communicate()
            raise
        return child.returncode, output

    def stop_processes(self) -> None:
        """Ends the running children, and refuses to start more."""
        with self._lock:
            self._is_stopped = True
            for child in self._children:
                child.terminate()  # not kill: pytest's fixtures must stop the nodes that they started

    def close(self) -> None:
        self._objects.cleanup()
