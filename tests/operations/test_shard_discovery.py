"""`shard accept-loss` finds the shards that neither its directory nor the lost nodes know at first."""

from itertools import count
from unittest.mock import Mock

import pytest

from azimuth.cluster.operations import accept_loss


@pytest.mark.parametrize(("silent_polls", "expected"), [(2, ("lost", "added")), (100, ("lost",))])
def test_command_waits_a_limited_time_for_an_added_shard_to_make_contact(silent_polls, expected, monkeypatch):
    reports = [Mock(shards=("lost",))] * silent_polls + [Mock(shards=("lost", "added"))]
    monkeypatch.setattr(accept_loss, "current_topology", Mock(side_effect=reports))
    platform = Mock(config=Mock(plain=False), clock=Mock(monotonic=count().__next__))
    assert accept_loss._find_shards(platform, Mock(), Mock()) == expected
