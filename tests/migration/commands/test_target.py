"""Requests to the primary of a shard whose host stops answering."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.migration.commands import target as target_module
from azimuth.cluster.migration.commands.target import ELECTION_S, Target
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.pb import admin_pb2
from tests.support.statuses import node_status


def change(monkeypatch, *primaries):
    """Send a request while `primaries` take turns. A request to the node `lost` outlasts the timeout."""
    elapsed, statuses = [], iter(primaries)
    clock = SimpleNamespace(monotonic=lambda: sum(elapsed), sleep=elapsed.append)
    monkeypatch.setattr(
        target_module, "Waiter", lambda *args, **options: Waiter(*args, **options | {"clock": clock})
    )

    def replication(node, request):
        if node == "lost":
            clock.sleep(2 * ELECTION_S * slowness())
            raise Unreachable("node lost does not answer")
        return admin_pb2.ReplicationReply(accepted=True)

    target = Target(None, SimpleNamespace(replication=replication))
    target.primaries = lambda: {"0001": next(statuses)}
    return target.change("0001", admin_pb2.ReplicationRequest(action="promote"))


def test_request_that_has_timed_out_is_sent_to_the_next_primary(monkeypatch):
    lost, elected = node_status(node="lost", term=1), node_status(node="elected", term=2)
    assert change(monkeypatch, lost, None, elected).accepted


def test_primary_that_never_answers_ends_the_wait(monkeypatch):
    with pytest.raises(AzimuthError, match="node lost does not answer"):
        change(monkeypatch, *[node_status(node="lost", term=1)] * 3)
