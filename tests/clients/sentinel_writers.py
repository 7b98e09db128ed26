"""Programs with stock Sentinel clients that append numbers to a list, and print the acknowledged ones."""

import json
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.clients import matrix
from tests.support.waiting import wait_until

STEPS = 10


def php_command(*settings: str) -> list[str] | None:
    """Return the command of the PHP writer, or None without PHP, Predis and phpredis."""
    probe = "require 'Predis/autoload.php'; exit(extension_loaded('redis') ? 0 : 1);"
    if shutil.which("php") is None or subprocess.run(["php", "-r", probe], capture_output=True).returncode:
        return None
    return ["php", "-d", "display_errors=0", *settings, str(matrix.HERE / "php" / "sentinel_writer.php")]


class Writer:
    """A running writer. Its name is also the key of its list."""

    def __init__(self, name: str, process: subprocess.Popen, directory: Path) -> None:
        self.name = name
        self._process = process
        self._directory = directory

    @property
    def acknowledged(self) -> set[int]:
        return set(map(int, (self._directory / f"{self.name}.out").read_text().split()))

    @property
    def errors(self) -> str:
        return (self._directory / f"{self.name}.err").read_text()

    def wait_for_writes(self) -> None:
        """Wait until `STEPS` more writes are acknowledged."""
        wanted = len(self.acknowledged) + STEPS

        def has_written() -> bool:
            assert self._process.poll() is None, "it has exited"
            return len(self.acknowledged) >= wanted

        try:
            wait_until(has_written, "writes are acknowledged")
        except AssertionError as error:
            raise AssertionError(f"{self.name}: {error}\n{self.errors[-1000:]}") from None


@contextmanager
def writer(
    name: str,
    command: Sequence[str],
    sentinels: Sequence[tuple[str, int]],
    options: Mapping[str, object],
    directory: Path,
) -> Iterator[Writer]:
    words = [*command, *map(json.dumps, (sentinels, name, options))]
    with (
        (directory / f"{name}.out").open("wb") as output,
        (directory / f"{name}.err").open("wb") as errors,
        subprocess.Popen(words, stdin=subprocess.PIPE, stdout=output, stderr=errors) as process,
    ):
        try:
            yield Writer(name, process, directory)
        finally:
            process.kill()
