"""Primaries that bind no connection, like one of release 0.7.0 that lacks the handshake of a member."""

import pytest

from azimuth.cluster.front.settlement.protocol import UNBOUND
from azimuth.cluster.node.clients.route_reports import RouteReports
from azimuth.cluster.node.settlement.service import SettlementService


def leave_connections_unbound(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all nodes answer AZIMUTH.SESSION with `unbound`, and report that they cannot bind."""
    report = RouteReports.report
    monkeypatch.setattr(SettlementService, "bind", lambda self, session, key: UNBOUND)
    monkeypatch.setattr(SettlementService, "awaits_promotion", False)
    monkeypatch.setattr(
        RouteReports, "report", lambda *args, **named: report(*args, **named)._replace(opening_epoch=None)
    )
