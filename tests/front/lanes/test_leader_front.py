"""The handshake with which a forwarder opens a client's connection to a leader."""

from unittest.mock import Mock

import pytest

from azimuth.cluster.forwarder.handshake import Greeting, LeaderFront
from azimuth.cluster.front.forwarding.identity import NodeIdentity


@pytest.mark.parametrize("reply", [b"-CLUSTERDOWN This node was removed", b"-REFUSED The new leader refuses"])
def test_client_stays_connected_if_its_former_leader_was_removed_or_forwards(reply):
    connect, guest, on_unreached, on_closed = Mock(), Mock(), Mock(), Mock()
    identity, greeting = NodeIdentity("cluster"), lambda: Greeting([b"AUTH", b"secret"], [])
    front = LeaderFront(
        "0001-001",
        connect,
        guest,
        greeting,
        on_unreached,
        b"-bye\r\n",
        list,
        lambda _: identity,
        on_refused=guest.on_refused,
        on_farewell=guest.on_farewell,
    )
    front.open_lane(Mock(), on_closed)
    _, on_data, _ = connect.call_args.args
    on_data(b"+CONFIRMED\r\n" + reply + b"\r\n")
    assert (guest.mock_calls, on_unreached.call_count, on_closed.call_count) == ([], 1, 1)


@pytest.mark.parametrize("reply", [b"-NOAUTH Authentication required.", b"+OK", b"HTTP/1.1 400 Bad Request"])
def test_server_that_does_not_know_the_opening_counts_as_unreached(reply):
    connect, guest, on_unreached = Mock(), Mock(), Mock()
    greeting = Greeting([], [b"AZIMUTH.CLIENT", b"token"])
    front = LeaderFront(
        "0001-001",
        connect,
        guest,
        lambda: greeting,
        on_unreached,
        b"-bye\r\n",
        list,
        lambda _: NodeIdentity("cluster"),
        on_refused=guest.on_refused,
        on_farewell=guest.on_farewell,
    )
    front.open_lane(Mock(), Mock())
    _, on_data, _ = connect.call_args.args
    on_data(reply + b"\r\n")
    assert (guest.mock_calls, on_unreached.call_count) == ([], 1)
