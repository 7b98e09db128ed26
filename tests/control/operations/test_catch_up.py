"""`upgrade` and `az undrain` do not wait for ever for a supervised node, even while clients write."""

from itertools import count
from unittest.mock import Mock

import pytest

from azimuth.cluster.control.local.cluster_directory import State
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.operations import drain


@pytest.mark.parametrize(
    ("state", "role", "message"),
    [("dead", None, "no answer from 0001-002"), ("running", "rebuilding", "0001-002 to catch up")],
)
def test_writes_on_the_primary_are_not_progress_of_the_awaited_node(
    monkeypatch, state, role, message
) -> None:
    offsets = count(1)

    def collect(launcher, admin):
        offset = next(offsets)
        assert offset < 50, "it keeps waiting"
        usual = {"state": "running", "lag": 0, "applied_offset": offset, "commit_offset": offset}
        stuck = {"state": state, "role": role, "lag": None, "applied_offset": None, "commit_offset": None}
        nodes = [{"id": "0001-001", "role": "primary", **usual}, {"id": "0001-002", **stuck}]
        return {"shards": [{"id": "0001", "primary": "0001-001", "nodes": nodes}]}

    monkeypatch.setattr(drain, "collect", collect)
    monkeypatch.setattr(drain, "SILENT_S" if role is None else "CATCH_UP_S", 0.0005)
    with pytest.raises(LaunchError, match=message):
        drain.await_caught_up(Mock(state=State), Mock(), ["0001-002"], lambda text: None)
