"""The networks from which clients may connect: `[network] allow` in cluster.toml, in CIDR notation.

Loopback is always allowed. Without the key, every client that can reach the node's address is allowed.
"""

import ipaddress
from collections.abc import Iterable, Sequence
from typing import Any

from azimuth.cluster.errors import ConfigError

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


def checked_network(text: str) -> str:
    """Return a network in canonical form: `10.1.2.3` becomes `10.1.2.3/32`. Raises ConfigError if it is
    invalid."""
    try:
        return str(ipaddress.ip_network(text.strip(), strict=False))
    except ValueError:
        raise ConfigError(f"{text!r} is not a network; write 10.0.0.0/16, or a single address") from None


def sorted_networks(networks: Iterable[str]) -> tuple[str, ...]:
    """Return `networks` sorted, with overlapping and adjacent networks merged."""
    parsed = [ipaddress.ip_network(network) for network in networks]
    narrow = ipaddress.collapse_addresses(each for each in parsed if isinstance(each, ipaddress.IPv4Network))
    wide = ipaddress.collapse_addresses(each for each in parsed if isinstance(each, ipaddress.IPv6Network))
    return (*map(str, narrow), *map(str, wide))


def without_network(networks: Sequence[str], denied: str) -> tuple[str, ...]:
    """Return `networks` without the addresses in the network `denied`. A network that contains `denied` is
    split into smaller networks."""
    gone: Any = ipaddress.ip_network(denied)  # IPv4 or IPv6
    left: list[Network] = []
    for network in map(ipaddress.ip_network, networks):
        if not network.overlaps(gone):
            left.append(network)
        elif network.supernet_of(gone):
            left += network.address_exclude(gone)
    return sorted_networks(map(str, left))


class Admitted:
    """The set of hosts that may connect under the network allowlist `allow`. If `allow` is None, every host
    may connect."""

    def __init__(self, allow: Sequence[str] | None) -> None:
        self._networks = None if allow is None else [ipaddress.ip_network(network) for network in allow]

    def __contains__(self, host: object) -> bool:
        """Return whether the IP address `host`, as the socket reports it, may connect."""
        if self._networks is None:
            return True
        try:
            address = ipaddress.ip_address(str(host).partition("%")[0].strip("[]"))
        except ValueError:
            return False
        if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
            address = address.ipv4_mapped
        return address.is_loopback or any(address in network for network in self._networks)
