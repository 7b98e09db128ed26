"""Runs a writer program and checks that all its acknowledged writes are present. writing.py describes its
log."""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from tests.clients import matrix
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
DEADLINE_S = 200.0 * slowness()
TIMEOUT_MS = round(5_000 * slowness())
ENOUGH = 20  # number of acknowledged writes that show that a shard is being served


@dataclass(slots=True)
class Seen:
    """The parsed contents of a writer's log."""

    pushed: dict[str, dict[str, int]] = field(default_factory=dict)  # key -> value -> list position
    failed: dict[str, dict[str, str]] = field(default_factory=dict)  # key -> value -> error
    misread: list[str] = field(default_factory=list)  # a read that contradicts the client's own write
    gaps_ms: dict[str, list[int]] = field(default_factory=dict)  # key -> pauses between acknowledged writes

    @classmethod
    def of(cls, log: Path, keys: Sequence[str]) -> Seen:
        seen = cls({key: {} for key in keys}, {key: {} for key in keys}, [], {key: [] for key in keys})
        last: dict[str, float] = {}
        for line in log.read_text(encoding="utf-8").splitlines(keepends=True) if log.exists() else []:
            if not line.endswith("\n"):
                break  # the last line is still being written
            match json.loads(line):
                case ["pushed", key, value, place, at]:
                    seen.pushed[key][value] = place
                    if key in last:
                        seen.gaps_ms[key].append(round(1000 * (at - last[key])))
                    last[key] = at
                case ["read", key, place, value, _]:
                    if seen.pushed[key].get(value) != place:
                        seen.misread.append(f"{key}: read {value!r} at {place}")
                case ["failed", key, value, error, _]:
                    # The push may have been acknowledged, if only the read after it failed.
                    seen.failed[key][value] = error
                case other:
                    raise AssertionError(other)
        return seen

    def counts(self) -> dict[str, int]:
        return {key: len(values) for key, values in self.pushed.items()}


class Writer:
    """A running writer process and its log."""

    def __init__(
        self,
        command: Sequence[str],
        addresses: Sequence[tuple[str, int]],
        keys: Sequence[str],
        log: Path,
        pause_ms: int = 5,
    ) -> None:
        self.keys = list(keys)
        self.log = log
        argv = [*command, "--addresses", json.dumps(list(addresses)), "--keys", json.dumps(self.keys)]
        argv += ["--log", str(log), "--timeout-ms", str(TIMEOUT_MS), "--pause-ms", str(pause_ms)]
        self._output_path = log.with_suffix(".said")
        with open(self._output_path, "wb") as output:
            self._process = subprocess.Popen(
                argv, stdin=subprocess.PIPE, stdout=output, stderr=output, cwd=ROOT
            )

    def seen(self) -> Seen:
        return Seen.of(self.log, self.keys)

    def wait_for_more(self, what: str) -> None:
        """Wait until every key has had ENOUGH more acknowledged writes."""
        before = self.seen().counts()

        def enough() -> bool:
            assert self._process.poll() is None, self.words()
            now = self.seen().counts()
            return all(now[key] >= before[key] + ENOUGH for key in self.keys)

        try:
            wait_until(enough, f"writes to all of {self.keys} are acknowledged {what}", DEADLINE_S)
        except AssertionError as error:
            failed = {key: list(errors.values())[-3:] for key, errors in self.seen().failed.items()}
            raise AssertionError(f"{error}; last errors: {failed}") from None

    def stop(self) -> None:
        """Close the writer's stdin, and assert that it exits with code 0."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        assert self._process.wait(DEADLINE_S) == 0, self.words()

    def words(self) -> str:
        return self._output_path.read_text(errors="replace") or "the client program has ended without a word"

    def close(self) -> None:
        if self._process.poll() is None:
            self._process.kill()
        self._process.wait()


def key_in(cluster: AzimuthCluster, shard: str, prefix: str = "list") -> str:
    return next(key for n in range(10_000) if cluster.shard_of(key := f"{prefix}:{n}") == shard)


def check(cluster: AzimuthCluster, seen: Seen) -> None:
    assert seen.misread == []
    client = cluster.client()
    found = {key: client.lrange(key, 0, -1) for key in seen.pushed}
    assert complaints(seen, found) == []


def complaints(seen: Seen, found: dict[str, list[str]]) -> list[str]:
    """Return a message for each lost, duplicated or unknown value in the final lists `found`."""
    words = []
    for key, pushed in seen.pushed.items():
        values = found[key]
        for value, place in pushed.items():
            if place > len(values) or values[place - 1] != value:
                words.append(f"{value} was acknowledged at {place} of {key} and is not there")
        twice = sorted(value for value, times in Counter(values).items() if times > 1)
        words += [f"{value} stands in {key} more than once" for value in twice]
        unknown = set(values) - set(pushed) - set(seen.failed[key])
        words += [f"{value} stands in {key} and no client pushed it" for value in sorted(unknown)]
    return words


def print_summary(name: str, seen: Seen) -> None:
    """Print a client's acknowledged writes, longest gaps and errors, for developers who run pytest with
    -s."""
    gaps = {key: sorted(gaps)[-2:] for key, gaps in seen.gaps_ms.items()}
    counts = seen.counts()
    errors = sorted({error[:100] for errors in seen.failed.values() for error in errors.values()})
    print(f"\n{name}: acknowledged {counts}, two longest gaps in ms {gaps}", *errors, sep="\n  ")


def ioredis_writer(directory: Path) -> list[str]:
    """Install the ioredis writer in `directory` and return its command line. Skip the test without node and
    npm."""
    modules = matrix.installed_ioredis(directory)
    if modules is None:
        pytest.skip("needs node and npm (Debian: apt-get install nodejs npm)")
    return ["node", str(modules / "writer.js")]


def python_writer(name: str) -> list[str]:
    return [sys.executable, "-m", f"tests.clients.{name}"]
