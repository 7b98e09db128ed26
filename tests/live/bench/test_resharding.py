"""The benchmark of slot moves runs on both sides."""

import pytest

from azimuth.cluster.live.bench import resharding
from azimuth.cluster.live.bench.catalog import run_bench
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.run import BenchSettings

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]


@pytest.mark.parametrize("name", ["spread", "key"])
def test_move_has_a_time_a_slowest_write_and_the_throughput_of_other_slots(monkeypatch, name):
    monkeypatch.setattr(resharding, "SHAPES", {name: resharding.SHAPES[name]._replace(items=600)})
    try:
        rows, _ = run_bench(BenchSettings(rounds=1, seconds=0.3), ["resharding"], print)
    except BenchError as error:
        if "Valkey 9 or newer" in str(error):
            pytest.skip(str(error))
        raise
    assert [row.id.removeprefix(f"resharding.{name}") for row in rows] == ["", ".wait", ".others"]
    assert all(row.ours > 0 for row in rows) and rows[1].peer >= resharding.WAIT_FLOOR_S
