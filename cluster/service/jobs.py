"""Persistent background jobs, run one at a time for each cluster.

A job is stored before it starts. If the service dies, its next run finds the job and starts it again from the
beginning. That is safe because everything in operations.py is idempotent.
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
PROGRESS_INTERVAL_S: Final = 0.25  # minimum interval between progress writes
log = logging.getLogger(__name__)

Progress = Callable[[str], None]
Do = Callable[[Job, Progress], None]  # raises AzimuthError with a one-line message
# Gets the error or ""; its writes commit in the transaction that ends the job
OnOver = Callable[[Job, str], None]


class Jobs:
    def __init__(self, records: Records, do: Do, on_over: OnOver) -> None:
        self._records = records
        self._do = do
        self._on_over = on_over
        self._busy: set[str] = set()  # clusters that have a worker thread; guarded by the records' lock
        self._over = threading.Condition()

    def go_on(self) -> None:
        """Resume the jobs that an earlier run of the service left unfinished."""
        for cluster in sorted({job.cluster for job in self._records.jobs(unfinished=True, last=-1)}):
            self._wake(cluster)

    def begin(self, cluster: str, work: str, arguments: Mapping[str, Any]) -> int:
        """Queue a job and return its number without waiting for it."""
        number = self._records.add_job(cluster, work, arguments)
        self._wake(cluster)
        return number

    def wait(self, number: int, timeout_s: float) -> Job | None:
        """Wait up to `timeout_s` for job `number` to end, and return the job even if it is still unfinished.
        Returns None if the job's cluster was deleted."""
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
        # A daemon thread: shutdown need not wait, because the job resumes at the next start.
        threading.Thread(target=self._work, args=(cluster,), name=f"work-{cluster}", daemon=True).start()

    def _work(self, cluster: str) -> None:
        while True:
            with self._records.lock:
                try:
                    waiting = self._records.jobs(cluster, unfinished=True, last=-1)
                except AzimuthError:  # the service is stopping, or its database is unreadable
                    waiting = []
                if not waiting:
                    self._busy.discard(cluster)
                    return
            if not self._run(waiting[0]):
                time.sleep(RETRY_S)

    def _run(self, job: Job) -> bool:
        """Run `job` and store its outcome, success or failure, in the service's database.

        Returns whether the outcome was stored. If it was not, for example on a full disk, the caller must run
        the job again.
        """
        reported_at = 0.0

        def on_progress(text: str) -> None:
            nonlocal reported_at
            if time.monotonic() - reported_at >= PROGRESS_INTERVAL_S:
                reported_at = time.monotonic()
                with suppress(AzimuthError):  # a full disk does not stop the work
                    self._records.set_job(job.number, "running", text)

        try:
            self._records.set_job(job.number, "running", "")
            self._do(job, on_progress)
            failure = ""
        except AzimuthError as error:
            failure = str(error) or type(error).__name__
        except Exception as error:  # keep the service running, and record the error in the job
            log.exception("%s of %s", job.work, job.cluster)
            failure = f"this is a bug: {type(error).__name__}: {error}"
        try:
            with self._records.changing():
                self._records.set_job(job.number, "failed" if failure else "done", failure)
                self._on_over(job, failure)
        except AzimuthError:
            log.exception("cannot record the outcome of job %s on %s", job.work, job.cluster)
            return False
        finally:
            with self._over:
                self._over.notify_all()
        return True
