"""People who ask for reports, and what must be true at the end."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Sequence

from .app import app, ask, db, hand_out_again, write

PROMISE = "every report that was asked for is written, and can be read afterwards"
PLAIN = True
PAUSE_S = 0.3
PATIENCE_S = 60.0


class Users:
    def __init__(self) -> None:
        self.worker = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def visit(self, user: int, turn: int) -> None:
        ask(f"report-{user}-{turn}", turn)

    def broken(self, done: Sequence[tuple[int, int]]) -> list[str]:
        lost, deadline = 0, time.monotonic() + PATIENCE_S
        while db.exists("wanted") and time.monotonic() < deadline:
            if not db.llen(app.conf.task_default_queue):
                hand_out_again()  # sooner than its timer
            time.sleep(0.2)
        for user, turn in done:
            report = app.AsyncResult(f"report-{user}-{turn}")
            lost += not report.ready() or report.result != write(turn)
        return [f"{lost} of {len(done)} reports never came"] if lost else []

    def close(self) -> None:
        self.worker.kill()
        self.worker.wait()


def end_with_parent() -> None:
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":  # `celery -A app worker`
    threading.Thread(target=end_with_parent, daemon=True).start()
    app.worker_main(["worker", "--pool=solo", "--loglevel=ERROR", "--without-mingle", "--without-gossip"])
