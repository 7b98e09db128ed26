"""Runs redis-py's own published tests against a real cluster.

    make compat
    python -m tests.compat.redis_py --keep out/ --json

The tests come from the source distribution of the installed redis-py version. They are downloaded and run in
their own virtual environment with `RedisCluster`, as redis-py's authors run them against a cluster. A failure
that matches one of REASONS counts as not applicable, under that reason. Exits with 1 if any other test fails.
"""

import argparse
import json
import re
import subprocess
import sys
import tarfile
import venv
from collections import Counter
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final
from xml.etree import ElementTree

from rich.console import Console
from rich.table import Table

from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere

SHARDS, REPLICAS = 3, 1  # the topology that the tests expect
FILES: Final = (
    "commands",
    "cluster",
    "cluster_transaction",
    "scripting",
    "function",
    "hash",
    "pipeline",
    "pubsub",
    "encoding",
    "lock",
)
MARKS: Final = "not onlynoncluster and not redismod and not fixed_client and not ssl and not asyncio"
NEEDS: Final = (
    "pytest", "pytest-asyncio", "pytest-timeout", "pytest-cov", "numpy", "xxhash", "cryptography",
    "pybreaker", "aiohttp", "requests", "opentelemetry-api", "opentelemetry-sdk", "PyJWT", "hiredis",
)  # fmt: skip
TIMEOUT_S: Final = 3600

# Patterns for a failure message or test name, each with the reason why the test does not apply. The first
# match wins.
REASONS: Final[tuple[tuple[str, str], ...]] = (
    (r"'acl\|.*' is refused", "refused as with MemoryDB: users belong to the cluster"),
    (r"is refused: the node configures its engine", "refused as with MemoryDB: CONFIG, MODULE, DEBUG"),
    (r"is refused: every acknowledged write", "refused as with MemoryDB: SAVE, BGSAVE"),
    (r"is refused: (replication|`azimuth` changes)", "refused: the layout is the cluster's own"),
    (r"is refused: clients share", "refused: MONITOR"),
    (r"is refused: not supported", "not supported yet"),
    (
        r"Error 111 connecting to localhost|get_node\(host, 16379\)|^test_address_remap",
        "needs a server at an address of the authors'",
    ),
    (r"REDIRECT is not supported", "CLIENT TRACKING REDIRECT to another connection"),
    (r"'lag': -6|b'availability-zone' in \[", "Valkey's answer differs from Redis'"),
    (r"must specify at least one filter", "needs the server's address in CLIENT LIST"),
)


def prepare(directory: Path) -> tuple[Path, Path]:
    """Download redis-py's source and create a virtual environment for its tests. Return the source directory
    and the interpreter."""
    wanted = f"redis=={version('redis')}"
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", ":all:"]
    subprocess.run([*command, "--dest", str(directory), wanted], check=True, stderr=subprocess.DEVNULL)
    with tarfile.open(next(directory.glob("redis-*.tar.gz"))) as archive:
        archive.extractall(directory)
    source = next(path for path in directory.glob("redis-*") if path.is_dir())
    (source / "redis").rename(source / "redis-as-source")  # the installed package is tested, not this copy
    environment = directory / "venv"
    venv.create(environment, with_pip=True)
    python = environment / "bin" / "python"
    subprocess.run([str(python), "-m", "pip", "install", "--quiet", *NEEDS, wanted], check=True)
    return source, python


def run_tests(source: Path, python: Path, port: int) -> list[dict[str, str]]:
    """Run redis-py's tests and return `{name, result, said}` for each, plus `why` if redis-py skipped it."""
    there = [name for name in (f"tests/test_{name}.py" for name in FILES) if (source / name).exists()]
    report = source / "report.xml"
    command = [
        str(python), "-m", "pytest", "-q", "-p", "no:cacheprovider", "-o", "addopts=", "-W", "ignore",
        "--timeout", "60", "-m", MARKS, "--tb", "short", f"--junitxml={report}", "--redis-url", f"redis://127.0.0.1:{port}/0",
        "--redis-cluster-nodes", str(SHARDS * (REPLICAS + 1)), *there,
    ]  # fmt: skip
    subprocess.run(command, cwd=source, timeout=TIMEOUT_S, stdout=subprocess.DEVNULL)
    found: dict[str, dict[str, str]] = {}
    for case in ElementTree.parse(report).iter("testcase"):
        name = f"{case.get('classname', '').rpartition('.')[2]}.{case.get('name')}"
        problems = [part for part in case if part.tag in ("failure", "error")]
        if problems:
            found[name] = {
                "name": name,
                "result": "failed",
                "said": f"{problems[0].get('message')}\n{problems[0].text}",
            }
        elif (skipped := case.find("skipped")) is None:
            found.setdefault(name, {"name": name, "result": "passed", "said": ""})
        else:
            message = str(skipped.get("message"))
            for_others = "for other versions of Redis" if "version required" in message else message
            why = f"skipped by redis-py: {for_others}"
            found.setdefault(name, {"name": name, "result": "not applicable", "said": "", "why": why})
    return list(found.values())


def judge(results: Sequence[dict[str, str]]) -> None:
    """Mark the failures that match REASONS as `not applicable`, with the reason in `why`."""
    for each in results:
        if each["result"] == "failed":
            short = each["name"].partition(".")[2]
            for pattern, why in REASONS:
                if re.search(pattern, short) or re.search(pattern, each["said"]):
                    each["result"], each["why"] = "not applicable", why
                    break


def summary(results: Sequence[dict[str, str]]) -> dict[str, Any]:
    counts = Counter(each["result"] for each in results)
    reasons = Counter(each["why"] for each in results if "why" in each)
    return {
        "client": f"redis-py {version('redis')}",
        "passed": counts["passed"],
        "failed": [each["name"] for each in results if each["result"] == "failed"],
        "not_applicable": dict(reasons.most_common()),
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.redis_py", description=__doc__)
    parser.add_argument("--keep", type=Path, help="a directory for what the tests printed")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with TemporaryClusters() as temporary:
        source, python = prepare(temporary.directory)
        launcher = temporary.launcher()
        make_anywhere(launcher, UpOptions(shards=SHARDS, replicas=REPLICAS))
        results = run_tests(source, python, launcher.topology.nodes[0].port)
    judge(results)
    if options.keep:
        options.keep.mkdir(parents=True, exist_ok=True)
        (options.keep / "redis-py.json").write_text(json.dumps(results, indent=1), encoding="utf-8")
    totals = summary(results)
    if options.json:
        print(json.dumps(totals))
    else:
        show(totals)
    return 1 if totals["failed"] else 0


def show(totals: dict[str, Any]) -> None:
    table = Table(title=f"{totals['client']}, its own tests", show_header=False)
    table.add_row("passed", str(totals["passed"]))
    table.add_row("failed", str(len(totals["failed"])))
    for why, count in totals["not_applicable"].items():
        table.add_row(f"not applicable: {why}", str(count))
    Console().print(table)
    for name in totals["failed"]:
        print(f"failed: {name}")


if __name__ == "__main__":
    sys.exit(main())
