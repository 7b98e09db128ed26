"""Runs an `azimuth` restore or import that is killed with SIGKILL at a chosen step."""

import os
import signal
import subprocess
import sys


def kill_restore(directory, step, *words):
    """Run `azimuth snapshot WORDS` for the cluster in `directory`, and kill it once it has written its first
    batch of keys (`step` is "keys") or its shards have loaded their files ("files")."""
    command = [sys.executable, "-P", __file__, step, "snapshot", *map(str, words), "--dir", str(directory)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == -signal.SIGKILL, done.stdout + done.stderr


def _run_until_killed(step):
    from azimuth.cli.main import main
    from azimuth.cluster.backups.commands.restore import bulk_load, key_writer

    owner, name = (key_writer.Target, "_write") if step == "keys" else (bulk_load.Loading, "_await")
    original = getattr(owner, name)

    def run_and_die(*arguments):
        original(*arguments)
        os.kill(os.getpid(), signal.SIGKILL)

    setattr(owner, name, run_and_die)
    if step == "files":
        bulk_load.LOAD_BYTES_MIN = 0
    main()


if __name__ == "__main__":
    _run_until_killed(sys.argv.pop(1))
