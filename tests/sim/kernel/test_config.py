"""The configuration of a simulated run."""

import pytest

from tests.sim.regressions.stage import Stage


@pytest.mark.parametrize("read_mode", ["lease", "quorum"])
def test_reported_path_is_the_one_that_the_nodes_use(read_mode):
    sim = Stage(native=True, read_mode=read_mode).sim
    sim._boot()
    has_native_path = sim.primary_of("0001").node.inner.clients.native_path is not None
    assert sim.config.summary()["path"] == ("native" if has_native_path else "Python")
