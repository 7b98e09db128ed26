"""Runs Valkey's own tests, unchanged, against a real cluster of one shard.

    python -m tests.compat.valkey_suite ~/valkey --keep out/
    python -m tests.compat.valkey_suite ~/valkey --keep out/ --stock unit/pause

This needs `tclsh` and Valkey's source in the engine's version; the source is not built. Each file gets a new
server, because a failed test leaves its settings behind. Prints the failures and the counts.
"""

import argparse
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import wait_until

# Features that no managed service allows
TAGS: Final = "-needs:debug -needs:repl -needs:save -needs:pfdebug -ipv6"
_VERDICT: Final = re.compile(r"^\[(ok|err|exception|TIMEOUT)\]: (.*)", re.M)
_SUMMARY: Final = "The End"


@contextmanager
def a_primary() -> Iterator[int]:
    with TemporaryClusters() as temporary:
        cluster = RunningCluster(temporary.launcher())
        try:
            cluster.up()
            yield cluster.address(cluster.primary())[1]
        finally:
            cluster.close()


@contextmanager
def a_stock_valkey() -> Iterator[int]:
    port = free_base_port(1, 2, DEFAULT_AZS)
    options = f"--bind 127.0.0.1 --port {port} --cluster-enabled yes --cluster-port {port + 1}"
    with stock_engine(valkey_binary(), *options.split()) as stock, stock.connect() as connection:
        connection.call(b"CLUSTER", b"ADDSLOTSRANGE", b"0", b"16383")
        wait_until(lambda: "cluster_state:ok" in str(connection.call(b"CLUSTER", b"INFO")), "it serves")
        yield port


def run(source: Path, unit: str, port: int, more: list[str], log: Path) -> list[tuple[str, str]]:
    """Run one of Valkey's test files against `port`, and return (verdict, test name) for each test."""
    argv = [
        "tclsh", "tests/test_helper.tcl", "--host", "127.0.0.1", "--port", str(port), "--cluster-mode",
        "--singledb", "--durable", "--tags", TAGS, "--single", unit, *more,
    ]  # fmt: skip
    environment = {**os.environ, "TERM": "dumb", "VALKEY_BIN_DIR": str(Path(valkey_binary()).parent)}
    with log.open("wb") as out:
        tests = subprocess.Popen(argv, cwd=source, env=environment, stdout=out, stderr=out, process_group=0)
    try:
        tests.wait()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(tests.pid, signal.SIGKILL)
    output, ended, _ = log.read_text(encoding="utf-8", errors="replace").partition(_SUMMARY)
    return _VERDICT.findall(output) + ([] if ended else [("broken off", f"see {log}")])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.valkey_suite", description=__doc__)
    parser.add_argument("source", type=Path)
    parser.add_argument("units", nargs="*", help="default: all of unit/ and unit/type/")
    parser.add_argument("--keep", type=Path, required=True, help="directory for what the tests print")
    parser.add_argument("--stock", action="store_true", help="against a stock Valkey in cluster mode")
    parser.add_argument("--timeout", type=int, default=600, help="seconds for one test")
    parser.add_argument("--skip", default="^$", help="leave out tests whose names match this expression")
    options = parser.parse_intermixed_args()
    more = ["--timeout", str(options.timeout), "--skiptest", f"/{options.skip}"]
    options.keep.mkdir(parents=True, exist_ok=True)
    every = [
        f"{folder}/{path.stem}"
        for folder in ("unit", "unit/type")
        for path in sorted((options.source / "tests" / folder).glob("*.tcl"))
    ]
    passed = failed = 0
    for unit in options.units or every:
        with a_stock_valkey() if options.stock else a_primary() as port:
            log = options.keep / f"{unit.replace('/', '-')}.log"
            verdicts = run(options.source, unit, port, more, log)
        wrong = [f"  {verdict}: {name}" for verdict, name in verdicts if verdict != "ok"]
        print(f"{unit}: {len(verdicts) - len(wrong)} of {len(verdicts)}", *wrong, sep="\n", flush=True)
        passed, failed = passed + len(verdicts) - len(wrong), failed + len(wrong)
    print(f"{passed} passed, {failed} failed")


if __name__ == "__main__":
    main()
