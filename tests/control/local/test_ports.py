"""Addresses of both IP versions count as this machine's, and their ports are probed."""

import socket

import pytest

from azimuth.cluster.control.local.ports import is_here, port_is_free


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_port_of_a_local_address_is_free_unless_it_has_a_listener(family, host):
    try:
        listener = socket.create_server((host, 0), family=family)
    except OSError:
        pytest.skip(f"this machine has no address {host}")
    with listener:
        port = listener.getsockname()[1]
        assert is_here(host) and not port_is_free(host, port)
    assert port_is_free(host, port)


@pytest.mark.parametrize("host", ["198.51.100.1", "2001:db8::1"])
def test_address_of_another_machine_is_not_here(host):
    assert not is_here(host)
