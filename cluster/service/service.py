"""The registry of clusters, and the jobs that change them."""

from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from azimuth.cluster.control.audit import Asker, act, asker, on_behalf
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.service.audit import ASKED, without_passwords
from azimuth.cluster.service.jobs import Jobs, Progress
from azimuth.cluster.service.operations import SNAPSHOTS, WORK, Task
from azimuth.cluster.service.records import ClusterRecord, Job
from azimuth.cluster.service.registry import Cluster, Registry, check_name


class Busy(AzimuthError):
    """Another job is running on the cluster."""


class NameTaken(AzimuthError):
    """There is a cluster of that name."""


class Service(Registry):
    def __init__(self, root: Path, adopted: list[Path] | None = None, host: str = "") -> None:
        super().__init__(root, adopted, host)
        self.on_shutdown: list[Callable[[], None]] = []  # shutdown callbacks that stop the console's watches
        self.jobs = Jobs(self.records, self._do, self._on_over)
        self.jobs.go_on()

    def close(self) -> None:
        """Stop the console's updates and close the registry. Unfinished jobs resume at the next start."""
        self.take_leave()
        super().close()

    def take_leave(self) -> None:
        """Run the shutdown callbacks, which end the update streams to open web console pages."""
        while self.on_shutdown:
            self.on_shutdown.pop()()

    def create(
        self,
        name: str,
        options: UpOptions,
        details: Mapping[str, Any] | None = None,
        **begin_with: Any,
    ) -> Cluster:
        """Register a new cluster, queue the background job that creates it, and return the cluster.

        `details` holds attributes for the MemoryDB API to report. `begin_with` holds further arguments for
        the job, such as a snapshot to restore. TLS is forced on if other machines can reach the cluster.
        Raises ConfigError or NameTaken.
        """
        name = check_name(name)
        with self.records.changing():
            if self.records.cluster(name) is not None:
                raise NameTaken(f"there is a cluster {name} already")
            directory = self.root / "clusters" / name
            record = ClusterRecord(name, directory, now_ms(), "creating", details=details or {})
            self.records.put_cluster(record)
            self.records.add_event("cluster", name, "Cluster creation started")
            options = replace(options, name=name, store=str(self.snapshots))
            if self.host:
                options = replace(options, host=self.host, tls=True)
            self.begin(name, "create", {"options": asdict(options), **begin_with})
        return self._cluster(record)

    def begin(
        self, name: str, work: str, arguments: Mapping[str, Any] | None = None, *, alone: bool = False
    ) -> int:
        """Queue a background job of the kind `work` (see operations.py) for the cluster `name`, and return
        the job's number. Raises NoSuchCluster. With `alone`, raises Busy if the cluster is not available, for
        example because another job is running."""
        with self.records.changing():
            if name != SNAPSHOTS:
                cluster = self.cluster(name)
                name = cluster.name
                if alone and cluster.record.status != "available":
                    raise Busy(f"Cluster {name} is {cluster.record.status}, not available.")
            if work == "delete" or not self.records.jobs(name, unfinished=True, last=1):
                self.records.set_status(name, WORK[work].status)
            asked = {ASKED: asdict(asker())} if asker().by else {}
            return self.jobs.begin(name, work, {**(arguments or {}), **asked})

    def _do(self, job: Job, on_progress: Progress) -> None:
        record = self.records.cluster(job.cluster)
        directory = record.directory if record is not None else self.root
        given = without_passwords(job.arguments)
        try:
            with on_behalf(Asker(**job.arguments.get(ASKED, {}))), act(directory, job.work, given):
                WORK[job.work].run(Task(self, job.cluster, job.arguments, on_progress, job.begun_ms))
        finally:
            record = self.records.cluster(job.cluster)
            if record is not None:
                self._cluster(record).cache.renew()

    def _on_over(self, job: Job, trouble: str) -> None:
        """Log a service event for the finished `job`, and update its cluster's status.

        `trouble` is the job's error message, or "" on success. If more jobs are queued, the status shows the
        pending work, such as "updating". Otherwise it becomes "available", or "create-failed" if the cluster
        could not be created.
        """
        title = WORK[job.work].title
        message = f"{title} failed: {trouble}" if trouble else f"{title} completed"
        if job.cluster == SNAPSHOTS:  # the API has no snapshot events, only cluster events
            source = self.records.resource("snapshot", job.arguments["source"]) or {}
            name = source.get("configuration", {}).get("Name", job.arguments["source"])
            self.records.add_event("cluster", name, message)
            return
        if WORK[job.work].is_update:
            self.records.set_update_failure(job.cluster, job.work, message if trouble else "")
        jobs = self.records.jobs(job.cluster, last=-1)
        waiting = [each.work for each in jobs if not each.is_over]
        failed = next((each for each in jobs if (each.work, each.state) == ("create", "failed")), None)
        status = "create-failed" if failed else "available"
        if waiting:
            status = WORK["delete" if "delete" in waiting else waiting[0]].status
        self.records.set_status(job.cluster, status, failed.said if failed else trouble)
        self.records.add_event("cluster", job.cluster, message)
