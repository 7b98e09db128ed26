"""A client of a router or a follower gets the replies and pushes of one stock Valkey, while it changes its
connection's state and the cluster changes too (tests/compat/connection_machine.py)."""

from collections import Counter
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.compat.connection_machine import ConnectionMachine, start_servers

pytestmark = pytest.mark.e2e
IN_CI = pytest.mark.feature("reference/router")
PLAIN = ("failover", "password")
SHARDED = (*PLAIN, "move", "empty or refill")


@pytest.mark.parametrize(
    ("is_plain", "changes", "runs"),
    [
        pytest.param(False, SHARDED, 8, marks=IN_CI, id="sharded-short"),
        pytest.param(True, PLAIN, 8, id="plain-short"),
        pytest.param(False, (*SHARDED, "kill", "add or remove"), 30, id="sharded-long"),
        pytest.param(True, (*PLAIN, "kill"), 30, id="plain-long"),
    ],
)
def test_connection_behaves_like_one_to_a_stock_valkey(
    tmp_path: Path, is_plain: bool, changes: tuple[str, ...], runs: int
) -> None:
    counts = Counter[str]()
    # A run cannot be shrunk, because it leaves the cluster changed.
    options = settings(
        max_examples=runs,
        stateful_step_count=30,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    with start_servers(tmp_path / "c", is_plain=is_plain) as servers:
        run_state_machine_as_test(lambda: ConnectionMachine(servers, changes, counts), settings=options)
    print(counts)
    assert all(counts[name] for name in (*changes, "replies", "pushes")), counts
