"""Polls a cluster and publishes updates to the open console pages. Without an open page, nothing is polled.

One thread polls once a second, or more often while the cluster is changing, and sends the changes to all
pages. After a minute without user actions or cluster events, the watch becomes idle: it polls the nodes, and
the proof writes, only every 30 s. Files and processes are still checked every second, which costs the nodes
nothing, and any change there ends the idle state.

A new page first receives the full state, including the last few minutes. An update is a dict with some of:

    cluster   as `azimuth status --json`, with `zones` and `connection_line`; nodes have `ops` (per second)
              and `memory` (bytes). planned_work.py changes the verdict while a job starts or stops nodes
    access    {"needs_login", "users"}: whether clients must log in, and the first users that can
    looks     [{"at", "ops"}]: commands per second of all clients, one entry per poll
    writes    [{"at", "latency_ms": [p50, p95, p99], "gaps_ms": {shard: ms}, "gap_ms_least"}]: measured by the
              proof's client; gaps below `gap_ms_least` are attributed to the machine's slowness
    proof     the proof's counts (proof_worker.py), whether it is `on`, and what it `waits_for`
    events    [{"at", "event", "shard", "node", "message"}]
    jobs      background jobs, the newest last
    failures  the reason for each kind of update that has failed and was not dismissed
    resting   whether the watch is idle
    trouble   why the cluster cannot be polled
"""

import asyncio
import json
import logging
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from azimuth.cluster.access.acl import Access, decode
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import PolledStatus, describe, poll_status
from azimuth.cluster.control.monitoring.events import Event, merge_events, parsed, read_history
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.node_status import SERVING_ROLES, ServingState
from azimuth.cluster.runtime.logs.events import HISTORY_NAMES, read_events
from azimuth.cluster.service.console.database import authority_of, connection_line
from azimuth.cluster.service.console.planned_work import allow_for_planned_work
from azimuth.cluster.service.console.proof import PAUSE_MS
from azimuth.cluster.service.console.proof_control import ProofControl
from azimuth.cluster.service.records import Job
from azimuth.cluster.service.registry import NoSuchCluster
from azimuth.cluster.service.service import Service
from azimuth.cluster.types import NodeId

POLL_S: Final = 1.0
BUSY_POLL_S: Final = 0.4  # while a job runs or the cluster is unhealthy
AWAKE_S: Final = 60.0
IDLE_POLL_S: Final = 30  # while idle: the interval between polls, and between the proof's writes
RATE_S: Final = 3.0
MEMORY_POLL_EVERY: Final = 5  # engine memory is fetched on every n-th poll
REMOTE_EVENTS_S: Final = 10.0
LINGER_S: Final = 8.0  # keep polling this long after the last page closes, so a reload loses nothing
SAMPLES: Final = 600
EVENTS: Final = 1_000
JOBS: Final = 30
USERS: Final = 20
BEHIND_MAX: Final = 500  # a page with this many unfetched updates is closed or suspended
Update = dict[str, Any]
log = logging.getLogger(__name__)


class Viewer:
    """The queue of updates for one web console page that is open in a browser."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._queue: asyncio.Queue[str | None] = asyncio.Queue()

    def give(self, text: str | None) -> None:
        """Queue the update `text` for this browser page. None ends the page's stream of updates. May be
        called from any thread."""
        with suppress(RuntimeError):  # the event loop has closed, and the page's connection with it
            self._loop.call_soon_threadsafe(self._put, text)

    def _put(self, text: str | None) -> None:
        """Add the update `text` to the browser page's queue. If the queue is full, end the page's stream
        instead; the page then reconnects and gets the full state."""
        if self._queue.qsize() <= BEHIND_MAX:
            self._queue.put_nowait(text if self._queue.qsize() < BEHIND_MAX else None)

    async def next(self, timeout_s: float) -> str | None:
        """Return the next update, or None at the end of the stream. Raises TimeoutError after `timeout_s`."""
        return await asyncio.wait_for(self._queue.get(), timeout_s)


class Rates:
    """Each node's commands per second over the last few seconds, computed from its cumulative counter."""

    def __init__(self) -> None:
        self._seen: dict[NodeId, deque[tuple[float, int]]] = {}

    def of(self, node: NodeId, count: int, now: float) -> float:
        seen = self._seen.setdefault(node, deque())
        if seen and count < seen[-1][1]:
            seen.clear()  # the node has restarted
        while len(seen) > 1 and now - seen[1][0] >= RATE_S:
            seen.popleft()
        seen.append((now, count))
        then, before = seen[0]
        return (count - before) / (now - then) if now > then else 0.0


class History:
    """An incremental reader of a cluster's event history. If all nodes are on this machine, it reads their
    event files when those change, and sends no requests to the nodes."""

    def __init__(self) -> None:
        self._seen: object = None
        self._returned: set[tuple[str, ...]] = set()
        self._newest_at = ""
        self._nodes: list[NodeId] = []  # at the last read
        self._asked_at = 0.0

    def new(self, launcher: Launcher) -> list[Event]:
        """Return the events that are new since the last call, oldest first.

        Messages and the events of zones are derived from the present layout. So a change of the layout can
        reword past events, or move those of a zone to another time, and neither makes them new.
        """
        found, fresh = self._read(launcher), list[Event]()
        if not found:
            return []
        known_until = "" if self._nodes == launcher.node_ids() else self._newest_at
        for event in found:
            identity = event.at, event.event, event.shard, event.node or event.message
            if identity not in self._returned and (event.shard or event.at > known_until):
                fresh.append(event)
            self._returned.add(identity)
        self._nodes, self._newest_at = launcher.node_ids(), found[-1].at
        return fresh

    def _read(self, launcher: Launcher) -> list[Event]:
        nodes = sorted({*launcher.node_ids(), *launcher.nodes_with_files()})
        # The cluster's own directory gets the events of a node before the node's files are deleted.
        directories = [*map(launcher.node_directory, nodes), launcher.directory]
        if not all(directory.exists() for directory in directories):
            if time.monotonic() - self._asked_at < REMOTE_EVENTS_S:
                return []
            self._asked_at = time.monotonic()
            return [event for event in read_history(launcher) if not event.is_repetition]
        stats = []
        for path in (directory / name for directory in directories for name in HISTORY_NAMES):
            with suppress(OSError):
                stat = path.stat()
                stats.append((stat.st_ino, stat.st_size))
        if stats == self._seen:
            return []
        self._seen = stats
        lines = (line for directory in directories for line in parsed(read_events(directory)))
        return [it for it in merge_events(lines, launcher.topology) if not it.is_repetition][-EVENTS:]


class Watch:
    """A poller of one cluster that publishes updates to all web console pages that show the cluster."""

    def __init__(self, service: Service, name: str) -> None:
        self._service = service
        self._name = name
        self._lock = threading.Lock()
        self._viewers: set[Viewer] = set()
        self._thread: threading.Thread | None = None
        # Held by the polling thread; its predecessor may still be stopping the proof
        self._turns = threading.Lock()
        self._wake = threading.Event()
        self._ended = False
        self._left_at = 0.0
        self.proof = ProofControl(self._on_proof)
        self._proof_state: Update = {}
        self._proof_lock = threading.Lock()  # orders the updates of the polling and the reporting thread
        self._access_version = -1
        self._now: Update = {}  # the latest value of each key that is not a series
        self._throughput: deque[Update] = deque(maxlen=SAMPLES)
        self._writes: deque[Update] = deque(maxlen=2 * SAMPLES)
        self._events: deque[Update] = deque(maxlen=EVENTS)
        self._history = History()
        self._launcher: Launcher | None = None
        self._config_version: object = None
        self._admin: AdminClient | None = None
        self._rates = Rates()
        self._memory: dict[NodeId, int] = {}
        self._poll_count = 0
        self._polled_at = 0.0
        self._active_at = 0.0
        self._signs: object = None

    # -- pages ---------------------------------------------------------------------------------------------

    def join(self) -> Viewer:
        viewer = Viewer()
        with self._lock:
            series = {"looks": self._throughput, "writes": self._writes, "events": self._events}
            viewer.give(encoded({**self._now, **{name: list(it) for name, it in series.items()}}))
            if self._ended:
                viewer.give(None)
                return viewer
            self._viewers.add(viewer)
            self.poll_now()
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name=f"watch {self._name}", daemon=True)
                self._thread.start()
        return viewer

    def leave(self, viewer: Viewer) -> None:
        with self._lock:
            self._viewers.discard(viewer)
            self._left_at = time.monotonic()

    def poll_now(self) -> None:
        """Poll the cluster immediately, because the user has just acted on it.

        If polling had slowed down while the cluster was idle, the normal rate resumes.
        """
        self._active_at = time.monotonic()
        self._wake.set()

    def end(self) -> None:
        """Close all streams and stop polling, because the service is stopping or the cluster was deleted."""
        with self._lock:
            self._ended = True
            thread = self._thread
            for viewer in self._viewers:
                viewer.give(None)
        self._wake.set()
        if thread is not None and thread is not threading.current_thread():
            thread.join(15)

    def _publish(self, **update: Any) -> None:
        """Send the fields in `update` to all open console pages, omitting the values that have not
        changed."""
        with self._lock:
            series = {"looks": self._throughput, "writes": self._writes, "events": self._events}
            changes = {}
            for key, value in update.items():
                if key in series:
                    series[key].extend(value)
                    if value:
                        changes[key] = value
                elif self._now.get(key) != value:
                    self._now[key] = changes[key] = value
            if changes:
                text = encoded(changes)
                for viewer in self._viewers:
                    viewer.give(text)

    # -- polling -------------------------------------------------------------------------------------------

    def _run(self) -> None:
        with self._turns:
            try:
                while self._is_watched():
                    self._wake.wait(self._turn())
                    self._wake.clear()
            finally:
                self.proof.stop()
                self._forget()

    def _is_watched(self) -> bool:
        with self._lock:
            gone = not self._viewers and time.monotonic() - self._left_at > LINGER_S
            if gone or self._ended:
                self._thread = None
                return False
            return True

    def _turn(self) -> float:
        """Poll the cluster once, and return the seconds until the next poll. An error is shown on the open
        console pages instead of being raised."""
        try:
            return BUSY_POLL_S if self._keep_up() else POLL_S
        except NoSuchCluster:
            self.end()
        except AzimuthError as error:
            self._forget()
            self._publish(cluster=None, trouble=str(error))
        except Exception as error:  # show the error on the page and keep polling
            log.exception("cannot poll cluster %s", self._name)
            self._forget()
            self._publish(trouble=f"this is a bug: {type(error).__name__}: {error}")
        return POLL_S

    def _keep_up(self) -> bool:
        """Publish the cluster's current jobs, events and status to the open console pages.

        Also starts or reconfigures the console's durability test. Returns True if the next poll should come
        sooner, because a job is running or the cluster is unhealthy.
        """
        jobs = self._service.records.jobs(self._name, last=JOBS)
        failures = self._service.cluster(self._name).record.shown_failures
        self._publish(jobs=[as_job(job) for job in jobs], failures=failures)
        launcher = self._current()
        events = self._history.new(launcher)
        self._publish(events=[event.as_json() for event in events])
        work, now = {job.work for job in jobs if not job.is_over}, time.monotonic()
        signs = launcher.running(), launcher.paused(), launcher.state().isolated
        if work or events or signs != self._signs:
            self._active_at, self._signs = now, signs
        is_idle = now - self._active_at > AWAKE_S
        if is_idle and self._now.get("resting") and now - self._polled_at < IDLE_POLL_S:
            return False
        self._polled_at = now
        cluster = self._poll(launcher, next((job for job in jobs if not job.is_over), None))
        # A restore verifies that there are no other keys
        if "create" not in work and not launcher.half_restored:
            pause_ms = 1000 * IDLE_POLL_S if is_idle else PAUSE_MS
            self._publish_proof(self.proof.update(launcher, cluster, pause_ms))
        self._publish(resting=is_idle)
        return not is_idle and (bool(work) or cluster["verdict"] != "ok")

    def _poll(self, launcher: Launcher, job: Job | None) -> Update:
        if self._admin is None:
            self._admin = launcher.admin()
        seen = poll_status(launcher, self._admin)
        now = time.time()
        cluster = describe(launcher, seen)
        allow_for_planned_work(cluster, seen, job)
        self._add_figures(cluster, seen, now)
        cluster["authority"] = authority_of(launcher)
        cluster["connection_line"] = connection_line(launcher, cluster)
        self._follow_access(seen)
        ops = round(sum(node["ops"] or 0 for node in nodes_of(cluster)), 1)
        self._publish(cluster=cluster, looks=[{"at": now, "ops": ops}], trouble="")
        return cluster

    def _follow_access(self, seen: PolledStatus) -> None:
        """Publish whether clients must log in, if a node has newer users or ACLs than were last read."""
        assert self._admin is not None
        versions = {node: answer.access_version for node, answer in seen.answers.items()}
        if not versions or max(versions.values()) <= self._access_version:
            return
        node = max(versions, key=versions.__getitem__)
        with suppress(Unreachable):  # retried at the next poll
            access = decode(self._admin.access(node).record) if versions[node] else Access()
            users = access.admitted()
            is_open = access.is_open or ("default" in users and not users["default"].passwords)
            self._publish(access={"needs_login": not is_open, "users": list(users)[:USERS]})
            self._access_version = access.version

    def _current(self) -> Launcher:
        """Return the cluster's launcher, reloaded if cluster.toml has changed."""
        launcher = self._service.cluster(self._name).launcher()
        try:
            stat = launcher.config_path.stat()
            config_version: object = (stat.st_ino, stat.st_mtime_ns)
        except OSError:
            config_version = None
        if self._launcher is None or config_version != self._config_version:
            self._forget()
            self._launcher, self._config_version, self._access_version = launcher, config_version, -1
        return self._launcher

    def _forget(self) -> None:
        if self._admin is not None:
            self._admin.close()
            self._admin = None

    def _add_figures(self, cluster: Update, seen: PolledStatus, now: float) -> None:
        assert self._admin is not None
        self._poll_count += 1
        if self._poll_count % MEMORY_POLL_EVERY == 2:  # not on the first poll, for which the page is waiting
            reports = self._admin.engine_reports(sorted(seen.answers))
            self._memory = {
                node: int(parse_info(reply.info).get("used_memory", 0))
                for node, reply in reports.items()
                if reply.info
            }
        for node in nodes_of(cluster):
            answer = seen.answers.get(node["id"])
            count = answer.commands if answer is not None else None
            node["ops"] = None if count is None else round(self._rates.of(node["id"], count, now), 1)
            node["memory"] = self._memory.get(node["id"]) if answer is not None else None
        cluster["zones"] = zones_of(cluster)

    # -- the proof -----------------------------------------------------------------------------------------

    def _publish_proof(self, changes: Update) -> None:
        with self._proof_lock:
            self._proof_state = {**self._proof_state, **changes}
            self._publish(proof=self._proof_state)

    def _on_proof(self, report: Update) -> None:
        keys = ("latency_ms", "gaps_ms", "gap_ms_least")
        counts = {name: value for name, value in report.items() if name not in (*keys, "at")}
        write = {"at": report["at"], **{key: report[key] for key in keys}}
        self._publish_proof(counts)
        self._publish(writes=[write])


def nodes_of(cluster: Mapping[str, Any]) -> Iterable[Update]:
    return (node for shard in cluster["shards"] for node in shard["nodes"])


def zones_of(cluster: Mapping[str, Any]) -> list[Update]:
    """Return a summary of each zone. Its `state` is up, partly, down, paused, isolated, catching-up, starting
    or stopping."""
    zones: dict[str, list[Update]] = {}
    for node in nodes_of(cluster):
        zones.setdefault(node["az"], []).append(node)
    return [
        {
            "id": az,
            "state": zone_state(nodes, az in cluster["isolated"]),
            "serving": sum(node["role"] in SERVING_ROLES for node in nodes),
            "nodes": len(nodes),
            "primaries": sum(node["role"] == ServingState.PRIMARY for node in nodes),
        }
        for az, nodes in sorted(zones.items())
    ]


def zone_state(nodes: list[Update], is_isolated: bool) -> str:
    if all(node.get("planned") for node in nodes):
        return str(nodes[0]["planned"])
    nodes = [node for node in nodes if not node.get("planned")]
    if all(node["state"] == "dead" for node in nodes):
        return "down"
    if all(node["state"] == "paused" for node in nodes):
        return "paused"
    if is_isolated:
        return "isolated"
    if all(node["role"] in SERVING_ROLES for node in nodes):
        return "up"
    is_coming = all(node["state"] == "running" or node["alive"] for node in nodes)
    return "catching-up" if is_coming else "partly"


def as_job(job: Job) -> Update:
    return {
        "number": job.number,
        "work": job.work,
        "arguments": dict(job.arguments),
        "state": job.state,
        "said": job.said,
        "begun_ms": job.begun_ms,
        "ended_ms": job.ended_ms,
    }


def encoded(update: Update) -> str:
    return json.dumps(update, ensure_ascii=False, separators=(",", ":"))
