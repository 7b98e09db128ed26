"""Runs one `azimuth` command on the cluster of `azimuth chaos --operations`.

    python -P -m azimuth.cli.testing.chaos_command NODE_COMMAND KILL_AFTER_S WORDS

The command is the real one, except that it starts nodes with NODE_COMMAND, a JSON list, so that faults reach
them too. The process kills itself when its standard input closes, and after KILL_AFTER_S unless that is 0.
"""

import json
import os
import select
import signal
import sys
import threading
from functools import partialmethod

from azimuth.cli.commands import cli
from azimuth.cli.main import main as run_command
from azimuth.cluster.control.local.launcher import Launcher


def kill_after(timeout_s: float | None) -> None:
    select.select([0], [], [], timeout_s)
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    _, node_command, kill_after_s, *words = sys.argv
    sys.argv[1:] = words
    Launcher.__init__ = partialmethod(Launcher.__init__, node_command=json.loads(node_command))  # type: ignore[method-assign, assignment]
    cli.commands.get(words[0])  # a kill during imports tests nothing
    threading.Thread(target=kill_after, args=[float(kill_after_s) or None], daemon=True).start()
    run_command()


if __name__ == "__main__":
    main()
