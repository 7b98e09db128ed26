"""Made-up updates for the console's page, which show every state at once without any node.

`serve_samples` answers the page's requests, in the formats of cluster/service/console/watch.py.
"""

import asyncio
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from azimuth.cluster.service.console.routes import PageFiles
from azimuth.cluster.service.console.watch import zones_of
from tests.service.in_process import listening

AZS = ("az-a", "az-b", "az-c")
SLOTS = ("0-5460", "5461-10922", "10923-16383")


def node(shard: int, place: int, primary_at: int, down: Sequence[str], azs: Sequence[str]) -> dict[str, Any]:
    az = azs[(shard + place) % len(azs)]
    is_down = az in down
    role = None if is_down else "primary" if place == primary_at else "replica"
    return {
        "id": f"{shard + 1:04}-{place + 1:03}",
        "az": az,
        "address": f"127.0.0.1:{7001 + 3 * shard + place}",
        "alive": not is_down,
        "state": "dead" if is_down else "running",
        "role": role,
        "term": None if is_down else 4,
        "lag": None if is_down else 0,
        "engine": None if is_down else "Valkey 9.1.2",
        "engine_trouble": None,
        "uptime_ms": None if is_down else 754_000,
        "log_bytes": None if is_down else 18_400_000,
        "installing": None,
        "isolated_from": [],
        "ops": None if is_down else 1284.0 + 37 * shard if role == "primary" else 3.0,
        "memory": None if is_down else 48_300_000,
    }


def cluster(down: Sequence[str] = (), shards: int = 3, azs: Sequence[str] = AZS) -> dict[str, Any]:
    rows = []
    for shard in range(shards):
        alive = [place for place in range(3) if azs[(shard + place) % len(azs)] not in down]
        nodes = [node(shard, place, alive[0] if alive else -1, down, azs) for place in range(3)]
        primary = next((each["id"] for each in nodes if each["role"] == "primary"), None)
        rows.append(
            {
                "id": f"{shard + 1:04}",
                "slots": [SLOTS[shard % 3]],
                "term": 4,
                "primary": primary,
                "nodes": nodes,
            }
        )
    found: dict[str, Any] = {
        "name": "azimuth",
        "verdict": "degraded" if down else "ok",
        "reason": f"{', '.join(down)} is dead" if down else "all serve: 9 nodes in 3 shards",
        "isolated": [],
        "plain": False,
        "connection_line": "redis-cli -c -p 7001",
        "shards": rows,
    }
    return {**found, "zones": zones_of(found)}


def events(count: int, text: str = "Node {} is the primary of shard {}") -> list[dict[str, Any]]:
    now = time.time()
    return [
        {
            "at": datetime.fromtimestamp(now - 7 * (count - each), UTC).isoformat(),
            "event": "failover_completed" if each % 3 else "node_lost",
            "shard": "0001",
            "node": "0001-001",
            "message": text.format(f"0001-{each % 3 + 1:03}", "0001"),
        }
        for each in range(count)
    ]


def everything(**changes: Any) -> dict[str, Any]:
    """Return a first update with two minutes of history, during which az-b was killed."""
    now = time.time()
    killed = now - 40
    writes = []
    for step in range(240):
        at = now - 120 + step / 2
        gap = 231 if killed <= at < killed + 0.5 else 31 + (7 * step) % 11
        latency = [1.1 + step % 5 / 9, 2.4 + step % 7 / 5, 4.0 + step % 11]
        gaps = {"0001": 30 + step % 9, "0002": gap, "0003": 28 + step % 13}
        writes.append({"at": at, "latency_ms": latency, "gaps_ms": gaps, "gap_ms_least": 180})
    looks = [{"at": now - 120 + step, "ops": 3800.0 + 60 * (step % 7)} for step in range(120)]
    counts = {"acked": 14_382, "in_doubt": 2, "refused": 9, "checked": 14_101}
    wrong = {"lost": 0, "duplicated": 0, "ghosts": 0, "findings": [], "trouble": ""}
    proof = {"on": True, **counts, **wrong, "last_gap": {"shard": "0002", "ms": 231, "ended_at": killed}}
    made = {"number": 1, "work": "create", "arguments": {}, "state": "done", "said": "", "begun_ms": 0}
    move = {"number": 2, "work": "move", "arguments": {"first": 0, "last": 999, "to": "0002"}}
    moving = {**move, "state": "running", "said": "612 of 1,000 slots", "begun_ms": int(1000 * now)}
    jobs = [{**made, "ended_ms": 6_200}, {**moving, "ended_ms": None}]
    return {
        "cluster": cluster(["az-b"]), "trouble": "", "looks": looks, "writes": writes, "proof": proof,
        "jobs": jobs, "events": events(14), **changes,
    }  # fmt: skip


@dataclass
class Samples:
    """The data that the page receives, and the requests that it has sent."""

    first: dict[str, Any] = field(default_factory=everything)
    clusters: list[dict[str, Any]] = field(default_factory=list)
    answers: dict[str, Any] = field(default_factory=lambda: tables())  # by last path segment
    sent: list[tuple[str, Any]] = field(default_factory=list)
    url: str = ""


def listed(name: str, running: int = 9) -> dict[str, Any]:
    return {"name": name, "status": "available", "trouble": "", "directory": f"/data/{name}", "nodes": 9,
            "running": running, "shards": 3}  # fmt: skip


@contextmanager
def serve_samples(samples: Samples) -> Iterator[Samples]:
    samples.clusters = samples.clusters or [listed("shop", 6), listed("sessions"), listed("reports", 0)]

    async def stream(request: Request) -> Response:
        async def updates() -> Any:
            yield f"data: {json.dumps(samples.first)}\n\n"
            while not await request.is_disconnected():
                yield ": still here\n\n"
                await asyncio.sleep(0.5)

        return StreamingResponse(updates(), media_type="text/event-stream")

    async def answer(request: Request) -> Response:
        # An empty object only signals user activity
        is_asking_for_user = request.url.path.endswith("/data/user")  # every page does so when it loads
        if request.method == "POST" and await request.body() != b"{}" and not is_asking_for_user:
            samples.sent.append((request.url.path, json.loads(await request.body())))
        if request.url.path == "/console/clusters":
            return JSONResponse({"clusters": samples.clusters})
        return JSONResponse(samples.answers.get(request.url.path.rsplit("/", 1)[-1], {}))

    files = PageFiles("a token")
    app = Starlette(
        routes=[
            *files.routes(),
            Route("/console/clusters/{cluster}/stream", stream),
            Route("/console/{rest:path}", answer, methods=["GET", "POST"]),
        ]
    )
    with listening(app) as url:
        samples.url = f"{url}/"
        yield samples


def tables() -> dict[str, Any]:
    """Return the data for the tables below the cluster map."""
    now_ms = int(1000 * time.time())
    nodes = {
        "what": "9 nodes, db.t4g.small",
        "quantity": 6570.0,
        "unit": "node hours",
        "price": 0.0378,
        "month": 248.35,
    }
    stored = {"what": "data stored", "quantity": 219.0, "unit": "GB hours", "price": 0.101, "month": 22.12}
    snapshot = {
        "name": "before-upgrade",
        "created_ms": now_ms,
        "bytes": 48_000_000,
        "shards": 3,
        "cluster": "shop",
    }
    run = {
        "run": "1",
        "scenario": "az_loss",
        "begun_ms": now_ms,
        "state": "done",
        "ok": True,
        "acked": 18_233,
        "checked_writes": 9_120,
    }
    return {
        "snapshots": {"store": "/data/shop/snapshots", "damaged": {}, "snapshots": [snapshot]},
        "users": {
            "users": [{"name": "app", "access": "~app:* +@all", "passwords": 1, "admitted": True}],
            "acl": "all-users",
            "is_open": False,
        },
        "scenarios": {
            "scenarios": [
                {"name": "az_loss", "title": "A zone is lost and comes back", "duration_ms": 20_000}
            ],
            "runs": [{**run, "lost": 0, "gap_ms": 266, "report": "az_loss.html"}],
        },
        "cost": {
            "bills": [
                {"service": "Amazon MemoryDB", "month": 248.35, "lines": [nodes], "note": None},
                {
                    "service": "Amazon ElastiCache Serverless",
                    "month": 22.12,
                    "lines": [stored],
                    "note": "a cache",
                },
            ],
            "prices": {
                "source": "AWS Price List API",
                "region": "eu-central-1",
                "date": "2026-10-30",
                "currency": "USD",
            },
        },
    }
