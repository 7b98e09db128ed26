"""Looks up host names and free ports, for the placement of new nodes (cluster/operations/placement.py)."""

import ipaddress
import socket
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import psutil

from azimuth.cluster.control.local.ports import is_here, port_is_free
from azimuth.cluster.operations.placement import HostProbe

RESOLVE_S: Final = 3.0
THIS_MACHINE: Final = "127.0.0.1"


class SystemHostProbe(HostProbe):
    """A probe that uses the name server, and the ports of this machine."""

    def compare_hosts(self, names: Iterable[str]) -> Callable[[str, str], bool]:
        return HostIdentities(names).are_same

    def port_checker(self, host: str) -> Callable[[str, int], bool]:
        is_local = is_here(host)
        return lambda address, port: not (is_local and is_here(address)) or port_is_free(address, port)


class HostIdentities:
    """The addresses behind host names, looked up once, to find out which names mean the same host."""

    def __init__(self, names: Iterable[str]) -> None:
        """Resolve `names` in parallel. A name that is not resolved within RESOLVE_S is compared as text."""
        found = {name: {name.lower().rstrip(".")} for name in names}
        resolved: dict[str, list[str]] = {}
        lookups = []
        for name, addresses in found.items():
            if (address := _numeric_address(name.rstrip("."))) is not None:
                addresses.add(address)
            elif len(found) > 1:
                lookups.append(threading.Thread(target=_resolve_into, args=(resolved, name), daemon=True))
                lookups[-1].start()
        deadline = time.monotonic() + RESOLVE_S
        for lookup in lookups:
            lookup.join(max(0.0, deadline - time.monotonic()))
        own = _own_names()
        for name, addresses in found.items():
            addresses.update(_numeric_address(address) or address for address in resolved.get(name, ()))
            if addresses & own:
                addresses.add(THIS_MACHINE)
        self._addresses = found

    def are_same(self, one: str, other: str) -> bool:
        return not self._addresses[one].isdisjoint(self._addresses[other])


def resolve(name: str) -> list[str]:
    """Return the addresses of the host `name`. Raises OSError."""
    return [str(entry[4][0]) for entry in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)]


def _resolve_into(resolved: dict[str, list[str]], name: str) -> None:
    with suppress(OSError, UnicodeError):
        resolved[name] = resolve(name)


def _numeric_address(name: str) -> str | None:
    """Return the usual spelling of the IP address `name`, or None if it is a host name. Accepts all spellings
    that the C library does, such as 10.5 and ::ffff:10.0.0.5."""
    with suppress(OSError):
        return socket.inet_ntoa(socket.inet_aton(name))
    with suppress(ValueError):
        address = ipaddress.IPv6Address(name.partition("%")[0])
        return str(address.ipv4_mapped or address)
    return None


def _own_names() -> set[str]:
    """Return this machine's host name and the addresses of its network interfaces."""
    names = {"localhost", "::1", socket.gethostname().lower()}
    with suppress(OSError):
        for addresses in psutil.net_if_addrs().values():
            usual = (_numeric_address(it.address) for it in addresses if it.family != psutil.AF_LINK)
            names.update(address for address in usual if address and not address.startswith("127."))
    return names
