"""Runs every family of commands through every stock client that is available on this machine."""

from pathlib import Path

import pytest

from tests.clients.matrix import FAMILIES, ask_all
from tests.support.running_cluster import Cluster

pytestmark = pytest.mark.e2e


@pytest.mark.feature("reference/commands")
def test_every_client_gets_the_documented_replies(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", shards=3, replicas=1) as cluster:
        found = ask_all(cluster, tmp_path)
    assert found.keys() >= {"redis-py", "valkey-glide"}
    assert found == {name: dict.fromkeys(FAMILIES, "") for name in found}
