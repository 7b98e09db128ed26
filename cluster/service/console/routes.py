"""The console's HTTP routes: the page, its static files, and the JSON endpoints under /console/.

Reads use GET. Changes use POST with JSON and need the page's token (guards.py). The content security policy
(`POLICY`) lets the page load and run only its own files. Names of clusters, keys and users reach the page
only as JSON.
"""

import asyncio
import base64
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from hashlib import sha256
from html import escape
from pathlib import Path
from typing import Any, Final

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response, StreamingResponse
from starlette.routing import BaseRoute, Route

from azimuth import __version__
from azimuth.cluster.az.topology import REPLICAS_MAX
from azimuth.cluster.control.audit import act, on_behalf
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.rejoin import resume, start
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.service.audit import by_login, without_passwords
from azimuth.cluster.service.console.data_requests import DATA_REQUESTS, DataRequest
from azimuth.cluster.service.console.database import Login, LoginRequired
from azimuth.cluster.service.console.details import (
    change_parameter,
    change_user,
    cost,
    delete_snapshot,
    parameters,
    restore,
    snapshot_source,
    snapshots,
    users,
)
from azimuth.cluster.service.console.key_browser import KeyIds
from azimuth.cluster.service.console.scenarios import Scenarios
from azimuth.cluster.service.console.sessions import Sessions
from azimuth.cluster.service.console.watch import Watch, nodes_of
from azimuth.cluster.service.registry import Cluster
from azimuth.cluster.service.service import Service
from azimuth.cluster.system.config import NEW_KEY_FILE
from azimuth.cluster.types import SLOT_COUNT, NodeId

FILES: Final = Path(__file__).parent / "static"
LIBRARY: Final = FILES / "uplot"  # the chart library, unmodified
# The URL contains a hash of the files, so browsers may cache them forever.
_STAMP: Final = sha256(b"".join(path.read_bytes() for path in sorted(FILES.rglob("*.*")))).hexdigest()[:12]
PLACE: Final = f"/console/files/{_STAMP}/"
# Preload the modules that app.js imports, which saves a round trip.
PRELOADS: Final = [
    f'<link rel="modulepreload" href="/console/files/{path.relative_to(FILES)}">'
    for path in sorted(FILES.rglob("*.js"))
    if path.name not in ("app.js", "first.js")
]
KINDS: Final = {".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
)
HEADERS: Final = {
    "content-security-policy": POLICY,
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-cache",
}
BODY_BYTES_MAX: Final = 1 << 20
HEARTBEAT_S: Final = 10.0
SHARDS_MAX: Final = 100
COMMAND_NAME: Final = re.compile(r"""\s*["']?(\w{1,30})""")
Body = dict[str, Any]


class PageFiles:
    """The HTTP routes for the web console's page and static files. The page embeds a CSRF token, which it
    sends with every request that changes something."""

    def __init__(self, token: str) -> None:
        self._token = token

    def routes(self) -> list[BaseRoute]:
        return [Route("/", self.page), Route(PLACE + "{name:path}", self.file)]

    async def page(self, request: Request) -> Response:
        first, text = ((FILES / name).read_text(encoding="utf-8") for name in ("first.js", "index.html"))
        text = text.replace("{{token}}", escape(self._token)).replace("{{version}}", __version__)
        text = text.replace("{{modules}}", "\n".join(PRELOADS)).replace("/console/files/", PLACE)
        script_hash = base64.b64encode(sha256(first.encode()).digest()).decode()
        policy = POLICY.replace("script-src 'self'", f"script-src 'self' 'sha256-{script_hash}'")
        return HTMLResponse(
            text.replace("{{first}}", first), headers={**HEADERS, "content-security-policy": policy}
        )

    async def file(self, request: Request) -> Response:
        path = FILES / request.path_params["name"]
        if path.suffix not in KINDS or path.parent not in (FILES, LIBRARY) or not path.is_file():
            return Response("there is no such file\n", 404)
        headers = {**HEADERS, "cache-control": "private, max-age=31536000, immutable"}
        return Response(path.read_bytes(), media_type=KINDS[path.suffix], headers=headers)


class Console:
    def __init__(self, service: Service) -> None:
        self._service = service
        # By name and creation time, because names can be reused
        self._watches: dict[tuple[str, int], Watch] = {}
        self._scenarios = Scenarios(service.root / "reports")
        self._sessions = Sessions()
        self._key_ids = KeyIds()
        service.on_shutdown.append(self.end)

    def end(self) -> None:
        for watch in self._watches.values():
            watch.end()
        self._sessions.close()

    def watch(self, name: str) -> Watch:
        """Return the poller that publishes the updates of the cluster `name` to open console pages, creating
        it if needed. Raises NoSuchCluster."""
        record = self._service.cluster(name).record
        return self._watches.setdefault((record.name, record.created_ms), Watch(self._service, record.name))

    # -- reading -------------------------------------------------------------------------------------------

    async def clusters(self, request: Request) -> Response:
        return JSONResponse({"clusters": await asyncio.to_thread(self._list)})

    def _list(self) -> list[Body]:
        """Return a summary of each cluster, taken from its files and the process table. Nodes are asked for
        their status only if a supervisor such as systemd runs them."""
        return [listed(cluster) for cluster in self._service.clusters()]

    async def stream(self, request: Request) -> Response:
        """Stream a cluster's updates (watch.py) as server-sent events."""
        watch = self.watch(request.path_params["cluster"])

        async def updates() -> AsyncIterator[str]:
            viewer = watch.join()
            try:
                while True:
                    try:
                        text = await viewer.next(HEARTBEAT_S)
                    except TimeoutError:
                        yield ": still here\n\n"
                        continue
                    if text is None:
                        return
                    yield f"data: {text}\n\n"
            finally:
                watch.leave(viewer)

        return StreamingResponse(updates(), media_type="text/event-stream", headers=HEADERS)

    async def details(self, request: Request) -> Response:
        """Return the JSON data for the console's "users", "parameters" or "cost" table of a cluster, as the
        request's path selects."""
        load_table = TABLES.get(request.path_params["table"])
        if load_table is None:
            return JSONResponse({"error": "there is no such table"}, 404)
        cluster = self._service.cluster(request.path_params["cluster"])
        proof = self.watch(cluster.name).proof

        def load() -> Body:
            with proof.suspended() if load_table is cost else nullcontext():  # its traffic is not the user's
                return load_table(cluster.launcher())

        return JSONResponse(await asyncio.to_thread(load))

    async def snapshots(self, request: Request) -> Response:
        return JSONResponse(await asyncio.to_thread(snapshots, self._service))

    async def snapshot_source(self, request: Request) -> Response:
        name = request.path_params["snapshot"]
        return JSONResponse(await asyncio.to_thread(snapshot_source, self._service, name))

    async def scenarios(self, request: Request) -> Response:
        def load_table() -> Body:
            return {"scenarios": self._scenarios.known(), "runs": self._scenarios.runs()}

        return JSONResponse(await asyncio.to_thread(load_table))

    async def report(self, request: Request) -> Response:
        """Serve the HTML report of a scenario run. The report contains its own scripts, so it is sandboxed to
        keep them from calling the console's endpoints."""
        path = self._scenarios.report(request.path_params["run"], request.path_params["file"])
        headers = {**HEADERS, "content-security-policy": "sandbox allow-scripts allow-downloads allow-popups"}
        return HTMLResponse(await asyncio.to_thread(path.read_text, "utf-8"), headers=headers)

    # -- actions -------------------------------------------------------------------------------------------

    async def _run_audited[Value](
        self, request: Request, what: str, body: Body, do: Callable[[], Value], cluster: Cluster | None = None
    ) -> Value:
        """Run the web console action `do` in a thread, record it in the audit log, and return its result.

        `what` is the action's name in the log, and `body` holds its arguments. The entry is written to the
        service's audit log. If `cluster` is given, it is also written to that cluster's audit log.
        """
        asker = by_login(request.headers.get("authorization", ""), request.client)
        given = without_passwords(body | request.path_params)
        places = [self._service.root, *([cluster.directory] if cluster is not None else [])]

        def noted() -> Value:
            with ExitStack() as stack:
                stack.enter_context(on_behalf(asker))
                for place in places:
                    stack.enter_context(act(place, what, given))
                return do()

        return await run_in_threadpool(noted)

    async def data(self, request: Request) -> Response:
        """Answer a request that acts as a database user (data_requests.py). Logins and commands are audited,
        the latter without their arguments, which may be secret."""
        what, body = request.path_params["what"], await body_of(request)
        if what not in DATA_REQUESTS:
            return JSONResponse({"error": "there is no such request"}, 404)
        cluster = self._service.cluster(request.path_params["cluster"])
        watch = self.watch(cluster.name)
        session = self._sessions.get(watch, str(body.get("session")))
        answer = partial(DATA_REQUESTS[what], DataRequest(cluster, watch, session, self._key_ids, body))
        try:
            if what == "login":
                given = {"user": body.get("username")}
            elif what == "command":
                name = COMMAND_NAME.match(str(body.get("line")))
                given = {"user": session.login and session.login.user, "command": name and name[1].upper()}
            else:
                return JSONResponse(await run_in_threadpool(answer))
            return JSONResponse(await self._run_audited(request, f"database {what}", given, answer))
        except LoginRequired as error:
            return JSONResponse({"error": str(error), "needs_login": True}, 409)

    async def parameter(self, request: Request) -> Response:
        cluster, body = self._service.cluster(request.path_params["cluster"]), await body_of(request)
        change = partial(change_parameter, cluster.launcher(), body)
        return JSONResponse(await self._run_audited(request, "parameters set", body, change, cluster))

    async def run_scenario(self, request: Request) -> Response:
        body = await body_of(request)
        name = str(body.get("name", ""))
        run = await self._run_audited(request, "scenario run", body, lambda: self._scenarios.begin(name))
        return JSONResponse({"run": run})

    async def user(self, request: Request) -> Response:
        cluster, what = self._service.cluster(request.path_params["cluster"]), request.path_params["what"]
        body = await body_of(request)

        def change() -> Body:
            return change_user(cluster.launcher(), what, body)

        changed = await self._run_audited(request, f"user {what[:20]}", body, change, cluster)
        watch = self.watch(cluster.name)
        if what == "delete" and (login := watch.proof.login) and login.user == changed["name"]:
            watch.proof.withdraw_login(login)
        watch.poll_now()
        return JSONResponse(changed)

    async def drop_snapshot(self, request: Request) -> Response:
        body = await body_of(request)
        name = str(body.get("name", ""))
        done = await self._run_audited(
            request, "snapshot delete", body, lambda: delete_snapshot(self._service, name)
        )
        return JSONResponse(done)

    async def restore(self, request: Request) -> Response:
        body = await body_of(request)
        number(body, "shards", 1, SHARDS_MAX)
        done = await self._run_audited(
            request, "snapshot restore", body, lambda: restore(self._service, body)
        )
        return JSONResponse(done)

    async def create(self, request: Request) -> Response:
        body = await body_of(request)
        options = UpOptions(
            shards=number(body, "shards", 1, SHARDS_MAX),
            replicas=number(body, "replicas", 0, REPLICAS_MAX),
            tls=True if body.get("tls") else None,
            encrypt=NEW_KEY_FILE if body.get("encrypt") else None,
            plain=True if body.get("plain") else None,
        )
        if options.plain and options.shards not in (None, 1):
            raise ConfigError("shards: a plain cluster has one shard")
        name = str(body.get("name", ""))
        made = await self._run_audited(request, "create", body, lambda: self._service.create(name, options))
        return JSONResponse({"name": made.name})

    async def fault(self, request: Request) -> Response:
        cluster = self._service.cluster(request.path_params["cluster"])
        body = await body_of(request)
        what = str(body.get("what"))

        def apply_fault() -> str:
            return strike(cluster.launcher(), what, body.get("az"), body.get("node"))

        self.watch(cluster.name).poll_now()
        try:
            summary = await self._run_audited(request, what[:20], body, apply_fault, cluster)
        finally:
            self.watch(cluster.name).poll_now()
        return JSONResponse({"said": summary})

    async def work(self, request: Request) -> Response:
        """Queue the background job that the request names, and respond at once with the job's number. The
        cluster's stream of server-sent events reports the job's progress."""
        name, body = request.path_params["cluster"], await body_of(request)
        work, arguments = str(body.pop("work", "")), body
        check_work(work, arguments)
        watch = self.watch(name)  # a deletion may be over before this request is
        job = await self._run_audited(request, work, body, lambda: self._service.begin(name, work, arguments))
        watch.poll_now()
        return JSONResponse({"job": job})

    async def dismiss(self, request: Request) -> Response:
        """Stop showing the failure of the update that the request names."""
        cluster, body = self._service.cluster(request.path_params["cluster"]), await body_of(request)
        work = str(body.get("work"))
        if work in cluster.record.failed_updates:
            dismiss = partial(self._service.records.set_dismissed, cluster.name, work, is_dismissed=True)
            await self._run_audited(request, "dismiss", body, dismiss)
        self.watch(cluster.name).poll_now()
        return JSONResponse({})

    async def proof(self, request: Request) -> Response:
        watch = self.watch(request.path_params["cluster"])
        body = await body_of(request)
        if "on" in body:
            watch.proof.choice = bool(body["on"])
        if body.get("username"):
            watch.proof.login = Login(str(body["username"]), str(body.get("password", "")))
        watch.poll_now()
        return JSONResponse({"on": watch.proof.choice is not False})


TABLES: Final = {"users": users, "parameters": parameters, "cost": cost}
# The jobs of cluster/service/operations.py that the page offers, and their required arguments.
OFFERED: Final[dict[str, dict[str, range | type[str]]]] = {
    "balance": {},
    "delete": {},
    "drain": {"az": str},
    "failover": {"shard": str},
    "move": {"first": range(SLOT_COUNT), "last": range(SLOT_COUNT), "to": str},
    "replicas": {"count": range(REPLICAS_MAX + 1)},
    "shards": {"count": range(1, SHARDS_MAX + 1)},
    "snapshot": {"snapshot": str},
    "start": {},
    "stop": {},
    "undrain": {"az": str},
}


def check_work(work: str, arguments: Body) -> None:
    """Raise ConfigError unless the console offers the job `work` and its `arguments` are valid."""
    if work not in OFFERED:
        raise ConfigError(f"there is no job {work[:20]!r}")
    for name, kind in OFFERED[work].items():
        if not isinstance(arguments.get(name), int if isinstance(kind, range) else kind):
            raise ConfigError(f"{work}: needs {name}")
        if isinstance(kind, range):
            number(arguments, name, kind[0], kind[-1])


def listed(cluster: Cluster) -> Body:
    failures = cluster.record.shown_failures.values()
    status, trouble = cluster.record.status, cluster.record.trouble or "; ".join(failures)
    row: Body = {
        "name": cluster.name,
        "directory": str(cluster.directory),
        "nodes": 0,
        "running": 0,
        "shards": 0,
    }
    try:
        launcher = cluster.cache.launcher()
        topology, running = launcher.topology, len(launcher.running())
        status = cluster.status
        if not running and status in ("available", "update-failed"):  # under a supervisor
            running = sum(node["alive"] for node in nodes_of(cluster.overview()))
        row |= {"nodes": len(topology.nodes), "running": running, "shards": len(topology.shards)}
    except AzimuthError as error:
        trouble = trouble or ("" if status == "creating" else str(error))
    return {**row, "status": status, "trouble": trouble}


async def body_of(request: Request) -> Body:
    """Return the request's body. Raises ConfigError unless it is a JSON object of at most BODY_BYTES_MAX."""
    data = b""
    async for chunk in request.stream():
        data += chunk
        if len(data) > BODY_BYTES_MAX:
            raise ConfigError("the request is too large")
    try:
        body = json.loads(data or b"{}")
    except ValueError, RecursionError:
        body = None
    if not isinstance(body, dict):
        raise ConfigError("the request is not a JSON object")
    return body


def number(body: Body, name: str, least: int, most: int) -> int | None:
    value = body.get(name)
    if value is None:
        return None
    if not isinstance(value, int) or not least <= value <= most:
        raise ConfigError(f"{name}: must be a number from {least} to {most}")
    return value


def routes(service: Service) -> list[BaseRoute]:
    console = Console(service)

    def route(path: str, answer: Callable[[Request], Awaitable[Response]], method: str = "GET") -> Route:
        return Route(path, answer, methods=[method])

    one = "/console/clusters/{cluster}"
    return [
        *PageFiles(service.token).routes(),
        route("/console/clusters", console.clusters),
        route("/console/clusters", console.create, "POST"),
        route(f"{one}/stream", console.stream),
        route(f"{one}/fault", console.fault, "POST"),
        route(f"{one}/work", console.work, "POST"),
        route(f"{one}/dismiss", console.dismiss, "POST"),
        route(f"{one}/proof", console.proof, "POST"),
        route(f"{one}/users/{{what}}", console.user, "POST"),
        route(f"{one}/data/{{what}}", console.data, "POST"),
        route(f"{one}/parameters", console.parameter, "POST"),
        route(f"{one}/{{table}}", console.details),
        route("/console/snapshots", console.snapshots),
        route("/console/snapshots/delete", console.drop_snapshot, "POST"),
        route("/console/snapshots/{snapshot}/source", console.snapshot_source),
        route("/console/snapshots/restore", console.restore, "POST"),
        route("/console/scenarios", console.scenarios),
        route("/console/scenarios", console.run_scenario, "POST"),
        route("/console/reports/{run}/{file}", console.report),
    ]


# -- faults: kill, pause, isolate and restore ----------------------------------------------------------------
# Faults bypass the cluster's job queue, because a real zone can fail at any time.


def strike(launcher: Launcher, what: str, az: str | None, node: str | None) -> str:
    """Inject or undo a fault in the zone `az` or on `node`, and return a one-line summary. `what` is kill,
    start, pause or resume; for a zone it may also be isolate or heal. Raises AzimuthError."""
    if what in LINKS and az is not None:
        changed = launcher.isolate(az, cut=LINKS[what])
        return f"{az}: {'isolated' if LINKS[what] else 'healed'}" + ("" if changed else " already")
    if what not in NODES or (az is None) == (node is None):
        raise ConfigError(f"cannot {what[:20]!r} that")
    nodes = launcher.nodes_of_az(az) if az is not None else [launcher.node(str(node)).id]
    done = NODES[what](launcher, nodes)
    return f"{az or node}: {what} {', '.join(done)}" if done else f"{az or node}: nothing to {what}"


def kill(launcher: Launcher, nodes: Sequence[NodeId]) -> list[NodeId]:
    killed = launcher.kill(nodes)
    launcher.check_unsupervised(nodes)
    return killed


def pause(launcher: Launcher, nodes: Sequence[NodeId]) -> list[NodeId]:
    paused = launcher.pause(nodes)
    launcher.check_unsupervised(nodes)
    return paused


LINKS: Final = {"isolate": True, "heal": False}
NODES: Final[dict[str, Callable[[Launcher, Sequence[NodeId]], list[NodeId]]]] = {
    "kill": kill,
    "start": start,
    "pause": pause,
    "resume": resume,
}
