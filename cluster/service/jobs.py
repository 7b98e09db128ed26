"""Long work on clusters: in the background, one piece after the other for each cluster, remembered.

A job is a row before it begins. If the service dies, the next one finds the row and does the work again from
the start. That is right because everything in operations.py can be repeated: what is done is not done twice.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.service.records import Job, Records

RETRY_S: Final = 5.0
SAY_EVERY_S: Final = 0.25  # progress comes more often than it is read
log = logging.getLogger(__name__)

Progress = Callable[[str], None]
Do = Callable[[Job, Progress], None]  # raises AzimuthError with one line
OnOver = Callable[[Job, str], None]  # with that line, or ""; what it writes down comes with the job's end


class Jobs:
    def __init__(self, records: Records, do: Do, on_over: OnOver) -> None:
        self._records = records
        self._do = do
        self._on_over = on_over
        self._busy: set[str] = set()  # clusters with a thread that works; under the lock of the records
        self._over = threading.Condition()

    def go_on(self) -> None:
        """With what an earlier service has left."""
        for cluster in sorted({job.cluster for job in self._records.jobs(unfinished=True, last=-1)}):
            self._wake(cluster)

    def begin(self, cluster: str, work: str, arguments: Mapping[str, Any]) -> int:
        """Returns its number at once."""
        number = self._records.add_job(cluster, work, arguments)
        self._wake(cluster)
        return number

    def wait(self, number: int, timeout_s: float) -> Job | None:
        """When it is over, or as it is after the time. None if its cluster is gone."""
        deadline = time.monotonic() + timeout_s
        with self._over:
            while True:
                job = self._records.job(number)
                if job is None or job.is_over or time.monotonic() >= deadline:
                    return job
                self._over.wait(deadline - time.monotonic())

    def _wake(self, cluster: str) -> None:
        with self._records.lock:
            if cluster in self._busy:
                return
            self._busy.add(cluster)
        # A daemon: the service's shutdown need not wait, since the work goes on next time.
        threading.Thread(target=self._work, args=(cluster,), name=f"work-{cluster}", daemon=True).start()

    def _work(self, cluster: str) -> None:
        while True:
            with self._records.lock:
                try:
                    waiting = self._records.jobs(cluster, unfinished=True, last=-1)
                except AzimuthError:  # the service ends, or its file cannot be read any more
                    waiting = []
                if not waiting:
                    self._busy.discard(cluster)
                    return
            if not self._run(waiting[0]):
                time.sleep(RETRY_S)

    def _run(self, job: Job) -> bool:
        """Whether it is written down how it ended. If not (a full disk), it has to be done again."""
        said_at = 0.0

        def say(text: str) -> None:
            nonlocal said_at
            if time.monotonic() - said_at >= SAY_EVERY_S:
                said_at = time.monotonic()
                with suppress(AzimuthError):  # a full disk does not stop the work
                    self._records.set_job(job.number, "running", text)

        try:
            self._records.set_job(job.number, "running", "")
            self._do(job, say)
            trouble = ""
        except AzimuthError as error:
            trouble = str(error) or type(error).__name__
        except Exception as error:  # the service goes on, and the record says what happened
            log.exception("%s of %s", job.work, job.cluster)
            trouble = f"this is a bug: {type(error).__name__}: {error}"
        try:
            with self._records.changing():
                self._records.set_job(job.number, "failed" if trouble else "done", trouble)
                self._on_over(job, trouble)
        except AzimuthError:
            log.exception("cannot write down how %s of %s ended", job.work, job.cluster)
            return False
        finally:
            with self._over:
                self._over.notify_all()
        return True
