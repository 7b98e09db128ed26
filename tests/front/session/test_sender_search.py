"""An entry names a client only if no other one can have sent its command."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.front.clients.connection_record import ConnectionRecord
from azimuth.cluster.front.session.sender_search import _sender

DENIED_US = 10_000_000


class Client(SimpleNamespace):
    __hash__ = object.__hash__


def client(name, received_ms, last_command, since_us=0):
    record = ConnectionRecord(received_us=DENIED_US + 1000 * received_ms, last_command=last_command)
    return Client(name=name, since_us=since_us, connection_record=record)


STOPPED, CONTINUED = client("stopped", -1, "get"), client("continued", 500, "set")
IDLE, LATER = client("idle", -5_000, "get"), client("later", 900, "get", since_us=DENIED_US + 800_000)


@pytest.mark.parametrize(
    ("clients", "has_closed", "name"),
    [
        ([STOPPED, IDLE, LATER, client("other command", -1, "ping")], True, "stopped"),
        ([CONTINUED, IDLE, LATER], False, "continued"),
        ([CONTINUED], True, None),
        ([STOPPED, CONTINUED], False, None),
        ([IDLE, LATER], False, None),
    ],
)
def test_sender_is_the_only_possible_client(clients, has_closed, name):
    sender = _sender(clients, "get", DENIED_US, DENIED_US + (1 if has_closed else -1))
    assert (sender and sender.name) == name
