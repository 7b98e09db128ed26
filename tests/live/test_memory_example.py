"""The example that needs modules: it survives the loss of a zone, and its check notices a lost memory."""

import json
import subprocess

import pytest

from azimuth.cluster.live.example import ADDRESS, opened
from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.programs import AZIMUTH

pytestmark = [pytest.mark.e2e, pytest.mark.nightly, needs_modules]


def test_every_memory_is_found_while_a_zone_is_lost() -> None:
    options = ["--kill-az", "--module", JSON, "--module", SEARCH, "--json"]
    done = subprocess.run([*AZIMUTH, "example", "run", "memory", *options], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert result["killed"] and result["requests"] > 0


def test_check_notices_a_lost_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = AzimuthCluster.start(shards=1, modules=(JSON, SEARCH))
    try:
        monkeypatch.setenv(ADDRESS, cluster.url)
        done = [(user, turn) for turn in range(1, 6) for user in range(2)]
        with opened("memory") as users:
            for user, turn in done:
                users.visit(user, turn)
            assert users.broken(done) == []
            assert cluster.client().delete("memory:user1:3") == 1
            lost, counted = users.broken(done)
            assert "u1n3" in lost and counted == "user1 stored 5 memories, but the index has 4"
    finally:
        cluster.close()
