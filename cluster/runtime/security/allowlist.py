"""From where clients may connect: `[network] allow` in cluster.toml, as networks in CIDR notation.

Loopback always may. Without the key the address that a node listens on decides alone.
"""

import ipaddress
from collections.abc import Iterable, Sequence
from typing import Any

from azimuth.cluster.errors import ConfigError

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


def checked_network(text: str) -> str:
    """As it is written from now on: `10.1.2.3` becomes `10.1.2.3/32`. ConfigError (one line)."""
    try:
        return str(ipaddress.ip_network(text.strip(), strict=False))
    except ValueError:
        raise ConfigError(f"{text!r} is not a network; write 10.0.0.0/16, or a single address") from None


def sorted_networks(networks: Iterable[str]) -> tuple[str, ...]:
    """Without those that another one covers."""
    parsed = [ipaddress.ip_network(network) for network in networks]
    narrow = ipaddress.collapse_addresses(each for each in parsed if isinstance(each, ipaddress.IPv4Network))
    wide = ipaddress.collapse_addresses(each for each in parsed if isinstance(each, ipaddress.IPv6Network))
    return (*map(str, narrow), *map(str, wide))


def without_network(networks: Sequence[str], denied: str) -> tuple[str, ...]:
    """What is left of them. It may be a part of one: neighbours were joined when they were allowed."""
    gone: Any = ipaddress.ip_network(denied)  # of either version
    left: list[Network] = []
    for network in map(ipaddress.ip_network, networks):
        if not network.overlaps(gone):
            left.append(network)
        elif network.supernet_of(gone):
            left += network.address_exclude(gone)
    return sorted_networks(map(str, left))


class Admitted:
    """The networks of one description; None: all networks."""

    def __init__(self, allow: Sequence[str] | None) -> None:
        self._networks = None if allow is None else [ipaddress.ip_network(network) for network in allow]

    def __contains__(self, host: object) -> bool:
        """`host` is an address, as the system tells it."""
        if self._networks is None:
            return True
        try:
            address = ipaddress.ip_address(str(host).partition("%")[0].strip("[]"))
        except ValueError:
            return False
        if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
            address = address.ipv4_mapped
        return address.is_loopback or any(address in network for network in self._networks)
