"""Synthetic results of a live run, generated from a seed, for the tests of the report and the summary.

They resemble a run of az_loss: the zone of shard 0001's primary is cut off, its machines die, the other zones
keep serving, and the zone comes back. `main` writes `report_sample.json`, and a test checks that it is
current.
"""

import json
from pathlib import Path
from random import Random
from typing import Any

SAMPLE = Path(__file__).with_name("report_sample.json")
AZS = ("az-a", "az-b", "az-c")
SHARDS = ("0001", "0002", "0003")
STEP_MS = 100
DURATION_MS = 12_000
ISOLATED_MS, KILLED_MS, HEALED_MS, STARTED_MS = 3_000, 3_400, 5_730, 5_760


def nodes_of(shard: str) -> list[dict[str, str]]:
    first = SHARDS.index(shard)
    return [{"id": f"{shard}-{n + 1:03}", "az": AZS[(first + n) % len(AZS)]} for n in range(len(AZS))]


def run(subject: str, seed: int) -> dict[str, Any]:
    rng = Random(f"{subject} {seed}")
    durable = subject == "azimuth"
    moved_ms = ISOLATED_MS + (232 if durable else 1_480)
    stopped_ms = ISOLATED_MS + 118 if durable else KILLED_MS  # when the isolated primary stops acknowledging
    by_shard = {shard: rates(rng, shard, stopped_ms, moved_ms) for shard in SHARDS}
    acked = [sum(column) for column in zip(*by_shard.values(), strict=True)]
    writes = [round(count * rng.uniform(0.5, 0.7)) for count in acked]
    lost_at = [] if durable else sorted(rng.randrange(ISOLATED_MS, KILLED_MS) for _ in range(23))
    doubt_at = sorted(rng.randrange(ISOLATED_MS, moved_ms) for _ in range(9 if durable else 4))
    gap_ms = moved_ms - stopped_ms + 21
    violations = [lost(rng, at) for at in lost_at] + ([] if durable else [stale(rng)])
    return {
        "scenario": "scenarios/az_loss.toml",
        "title": "An availability zone is lost in the middle of writes, and comes back",
        "story": "The links of a zone go first and its machines a moment later. In between its "
        "primaries still hear their clients and nobody else.\nA primary that replicates asynchronously "
        "acknowledges those writes, and they die with it.",
        "on": "live",
        "seed": seed,
        "command": f"azimuth scenario run scenarios/az_loss.toml --on live --seed {seed} --compare async",
        "means": ["links: hops between the nodes", "kill: SIGKILL"],
        "versions": {"azimuth": "0.1.0", "valkey": "9.1.0", "redis-py": "8.1.0", "python": "3.11.2"},
        "cluster": {
            "shards": [{"id": shard, "nodes": nodes_of(shard)} for shard in SHARDS],
            "azs": list(AZS),
        },
        "began": "2026-11-24T18:09:19Z" if durable else "2026-11-24T18:09:52Z",
        "duration_ms": DURATION_MS,
        "steps": steps(),
        "events": events(durable, moved_ms),
        "primaries": [
            *({"at_ms": 0, "shard": shard, "node": f"{shard}-001"} for shard in SHARDS),
            {"at_ms": moved_ms, "shard": "0001", "node": "0001-002"},
            {"at_ms": 7_410, "shard": "0001", "node": "0001-001"},
        ],
        "timeline": {
            "step_ms": STEP_MS,
            "acked": acked,
            "by_shard": by_shard,
            "reads": [count - write for count, write in zip(acked, writes, strict=True)],
            "writes": writes,
        },
        "latency_ms": latency(rng, gap_ms, durable),
        "write_gap_ms": {
            "p50": 41.5 if durable else 56.25,
            "p99": gap_ms - 3,
            "max": gap_ms,
            "each": [
                {"shard": "0001", "at_ms": stopped_ms, "ms": gap_ms},
                {"shard": "0001", "at_ms": 7_371, "ms": 39},
                {"shard": "0002", "at_ms": 3_402, "ms": 62},
            ],
        },
        "read_gap_ms": {"p50": 38.75, "p99": gap_ms - 11, "max": gap_ms - 9},
        "throughput": {
            "before": sum(acked[:30]) / 3,
            "during": sum(acked[30:58]) / 2.8,
            "after": sum(acked[58:]) / 6.2,
        },
        "recovery_ms": 1_374 if durable else None,
        "acked": sum(acked),
        "failed": 31,
        "in_doubt": len(doubt_at),
        "acked_writes": sum(acked) // 2,
        "checked_writes": sum(acked) // 3,
        "lost": len(lost_at),
        "stale_reads": 0 if durable else 1,
        "linearizable": durable,
        "violations": violations,
        "in_doubt_at_ms": doubt_at,
        "lost_at_ms": lost_at,
        "digests": {shard: f"{rng.getrandbits(64):016x}" for shard in SHARDS},
        "expectations": expectations(durable),
        "ok": True,
        "report": "out/az_loss.html",
    }


def rates(rng: Random, shard: str, stopped_ms: int, moved_ms: int) -> list[int]:
    """Return a shard's number of acknowledged operations in each timeline bucket."""
    counts = []
    for at in range(0, DURATION_MS, STEP_MS):
        expected = 9.0 if shard == "0001" else 7.5
        if shard == "0001" and at + STEP_MS > stopped_ms and at < moved_ms:
            expected = 0.0
        elif moved_ms <= at < moved_ms + 300 and shard == "0001":
            expected *= 1.8  # a burst from clients that were waiting
        counts.append(sum(rng.random() < expected / 16 for _ in range(16)))
    return counts


def steps() -> list[dict[str, Any]]:
    zone = [node["id"] for shard in SHARDS for node in nodes_of(shard) if node["az"] == "az-a"]
    return [
        {"at_ms": ISOLATED_MS, "until_ms": None, "action": "isolate", "nodes": zone, "line": 62},
        {"at_ms": KILLED_MS, "until_ms": None, "action": "kill", "nodes": zone, "line": 68},
        {"at_ms": HEALED_MS, "until_ms": None, "action": "heal", "nodes": [], "line": 74},
        {"at_ms": STARTED_MS, "until_ms": None, "action": "start", "nodes": zone, "line": 79},
    ]


def events(durable: bool, moved_ms: int) -> list[dict[str, Any]]:
    found = [(moved_ms, "0001-002", "became_primary"), (7_405, "0001-002", "demoted")]
    found.append((7_410, "0001-001", "became_primary"))
    if durable:
        found += [(ISOLATED_MS + 118, "0001-001", "demoted"), (moved_ms - 18, "0001-002", "became_leader")]
        found += [(7_398, "0001-002", "transfer_started"), (7_402, "0001-001", "became_leader")]
    for shard in SHARDS:
        for node in nodes_of(shard):
            if node["az"] == "az-a":
                found += [(STARTED_MS + 310, node["id"], "node_started")]
                found += [(STARTED_MS + 322, node["id"], "engine_booted")]
    return [
        {"at_ms": at, "node": node, "shard": node[:4], "az": az_of(node), "what": what}
        for at, node, what in sorted(found)
    ]


def az_of(node: str) -> str:
    return next(each["az"] for each in nodes_of(node[:4]) if each["id"] == node)


def latency(rng: Random, gap_ms: int, durable: bool) -> dict[str, dict[str, float]]:
    def each(scale: float, longest: float) -> dict[str, float]:
        p50 = round(scale * rng.uniform(0.9, 1.1), 3)
        return {
            "p50": p50,
            "p99": round(p50 * 4.1, 3),
            "p999": round(p50 * 11.7, 3),
            "max": round(longest, 3),
        }

    write = 2.6 if durable else 0.6
    return {
        "reads": each(0.7, gap_ms * 0.97),
        "writes": each(write, gap_ms + 1.625),
        "before": each(write * 0.8, 31.5),
        "during": each(write * 1.4, gap_ms + 1.625),
        "after": each(write * 0.9, 58.25),
    }


def lost(rng: Random, at_ms: int) -> dict[str, Any]:
    key = f"register:{{0001}}:{rng.randrange(6)}"
    number = rng.randrange(300, 500)
    text = f"#{number} SET v{number} was acknowledged at {at_ms} ms, and the final read does not show it"
    return {"kind": "lost_write", "key": key, "text": text, "at_ms": [at_ms]}


def stale(rng: Random) -> dict[str, Any]:
    text = "#431 GET showed v388, although #417 had shown v402 before it began"
    return {"kind": "stale_read", "key": "register:{0001}:3", "text": text, "at_ms": [3_388, 3_391]}


def expectations(durable: bool) -> list[dict[str, Any]]:
    if not durable:
        return [{"what": "lost at least 1", "met": True}]
    words = (
        "lost at most 0",
        "stale reads at most 0",
        "linearizable",
        "replicas agree",
        "acknowledged at least 500",
    )
    return [{"what": what, "met": True} for what in (*words, "serves at the end")]


def samples() -> dict[str, Any]:
    return {"azimuth": run("azimuth", 7), "async": run("async", 7)}


def main() -> None:
    SAMPLE.write_text(json.dumps(samples(), indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()


HEIGHTS = {name: {"layout": {"height": 100}} for name in ("timeline", "latency")}
