"""Finds the logged effects that an engine has rejected. A replica only writes such an error to its own log,
and advances its offset as if it had applied the command.

An engine without modules is told to crash instead, so that nothing can follow the error. That is impossible
with modules, because some replicate a command together with its error. The log of such an engine is read
before each offset is reported, and so before a promotion, a snapshot or a read that must be current. In
between it is read every `POLL_S`.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

POLL_S: Final = 0.05
SKIP_VARIABLE: Final = "AZIMUTH_SKIP_REJECTED_WRITES"  # the last resort for a log that no engine can apply
# The errors for single items that do not fit, which the primary has returned too. They are recognized by
# their text, because the log names only the EXEC of a transaction or script.
_ITEM_ERROR: Final = re.compile(
    rb"-(?:ERR )?(?:non scaling filter is full|problem inserting into filter|CMS: INCRBY overflow|TSDB: "
    rb"|operation exceeds bloom object memory limit|bloom object reached max|false positive degrades)"
)
_ERROR: Final = re.compile(
    rb"== CRITICAL == This \w+ is sending an error to its (?:primary|master): '((?s:.*?))"
    # The engine cuts a message at 1,024 bytes, so an error that quotes a long key lacks the command.
    rb"(?:' after processing the command '([!-~]+)'|(?=\n)(?<=[^\n]{1023}))\n"
)


def skips_rejected_writes() -> bool:
    """Return whether the operator has given up the logged writes that the engine rejects."""
    return os.environ.get(SKIP_VARIABLE) == "1"


class Rejections:
    """A reader of the engine's log `path`. `position` is the first byte that it has not read."""

    def __init__(self, path: Path, position: int) -> None:
        self.position = position
        self._path = path
        self._command = ""
        self._is_paused = False

    def pause(self) -> None:
        """Ignore the lines from now until `resume`. A primary applies no effects, but its scripts can write
        any text to the log."""
        self.first_command()
        self._is_paused = True

    def resume(self) -> None:
        if self._is_paused:
            self._is_paused = False
            with suppress(OSError):
                self.position = self._path.stat().st_size

    def first_command(self) -> str:
        """Return the name of the first command that the engine has rejected, or "". The error itself is left
        out, because it may contain data."""
        with suppress(OSError):
            if not (self._command or self._is_paused) and self._path.stat().st_size > self.position:
                with self._path.open("rb") as file:
                    file.seek(self.position)
                    text = file.read()
                self.position += text.rfind(b"\n") + 1
                names = (
                    name or b"unknown" for error, name in _ERROR.findall(text) if not _ITEM_ERROR.match(error)
                )
                self._command = next(names, b"").decode().strip("<>").upper()
        return "" if skips_rejected_writes() else self._command
