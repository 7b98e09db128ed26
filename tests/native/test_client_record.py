"""A client has one record for its whole life, which C and its session both read and write."""

from dataclasses import fields

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.connection_record import ConnectionRecord

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

VALUES = {
    "id": 1 << 62,
    "address": "test:1",
    "since_us": 2,
    "state": ClientRecord("app", (b"app", b"secret"), 3, 4, b"name", {b"lib-ver": b""}, (b"on",), True),
    "commands": 5,
    "rejected": 6,
    "last_command": "client|list",
    "bytes_in": 7,
    "bytes_out": 8,
    "received_us": 9,
    "session_key": bytes(range(16)),
}


@pytest.mark.parametrize("name", [field.name for field in fields(ConnectionRecord)])
def test_each_field_of_the_plain_record_is_stored_in_c_and_outlasts_the_client(name):
    core, value = native.make_core(), VALUES.get(name, True)
    client = core.adopt()
    record = core.record(client)
    assert getattr(record, name) == getattr(ConnectionRecord(), name)
    setattr(record, name, value)
    assert name not in vars(record) and getattr(record, name) == value
    core.close(client)
    assert getattr(record, name) == value
