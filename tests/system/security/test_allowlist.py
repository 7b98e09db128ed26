"""`[network] allow`: which clients may open a connection."""

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.security.allowlist import (
    Admitted,
    checked_network,
    sorted_networks,
    without_network,
)


def test_networks_are_normalized_and_validated() -> None:
    given = ["10.1.2.3/16", " 192.168.7.9 ", "10.1.0.0/24", "2001:DB8::/32"]
    assert sorted_networks(map(checked_network, given)) == ("10.1.0.0/16", "192.168.7.9/32", "2001:db8::/32")
    for wrong in ("10.0.0.0/33", "example.com", ""):
        with pytest.raises(ConfigError, match="is not a network"):
            checked_network(wrong)


def test_only_allowed_networks_and_loopback_may_connect() -> None:
    some = Admitted(("10.1.0.0/16", "2001:db8::/32"))
    assert all(host in some for host in ("10.1.255.1", "::ffff:10.1.0.1", "2001:db8::1", "127.0.0.1", "::1"))
    assert not any(
        host in some for host in ("10.2.0.1", "::ffff:10.2.0.1", "2001:db9::1", "fe80::1%eth0", "x")
    )
    assert "192.0.2.1" in Admitted(None)
    assert "192.0.2.1" not in Admitted(())


def test_network_can_be_denied_after_it_was_merged_with_a_neighbour() -> None:
    allowed = sorted_networks(["10.0.0.0/24", "10.0.1.0/24", "2001:db8::/32"])
    assert without_network(allowed, "10.0.1.0/24") == ("10.0.0.0/24", "2001:db8::/32")
    assert without_network(allowed, "0.0.0.0/0") == ("2001:db8::/32",)
    left = Admitted(without_network(allowed, "10.0.0.7/32"))
    assert [f"10.0.0.{last}" in left for last in (6, 7, 8)] == [True, False, True]
