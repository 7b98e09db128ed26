"""Places new nodes on hosts: parses `AZ=HOST`, chooses ports, and checks the result.

A host belongs to one zone. If it ran nodes of two zones, its failure could take a majority of a shard. So
every command that creates a node calls `check_new_nodes`. Two spellings count as one host if they are, or
resolve to, the same address. Addresses in 127.0.0.0/8 count as separate hosts, so that a cluster of several
hosts can be tried on one machine.
"""

import ipaddress
import operator
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from azimuth.cluster.az.topology import (
    ADDRESS_KEYS,
    HOST_PATTERN,
    PEER_PORT_OFFSET,
    PORT_MAX,
    NodeSpec,
    Topology,
    check_placement,
)
from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.operations.options import Options
from azimuth.cluster.types import Az

HOST_KEYS: Final[Mapping[str, type[Any]]] = {"port": int, "peer_port": int, **ADDRESS_KEYS}
PORT_KEYS: Final = tuple(key for key, kind in HOST_KEYS.items() if kind is int)
_BOUND: Final = ("bind_port", "bind_peer_port")


@dataclass(frozen=True, slots=True)
class Host:
    """A host for new nodes. `settings` holds keys of a node in cluster.toml, such as `bind_host`. Its ports
    are those of the first new node, and further nodes get the following ones."""

    name: str
    settings: Mapping[str, Any] = field(default_factory=dict)


def parse_host(text: str) -> Host:
    """Parse `HOST[,KEY=VALUE…]`. Raises ConfigError."""
    name, *pairs = (part.strip() for part in text.split(","))
    settings: dict[str, Any] = {}
    for pair in pairs:
        word, _, value = (part.strip() for part in pair.partition("="))
        key = word.lower().replace("-", "_")
        if key not in HOST_KEYS or not value:
            raise ConfigError(f"{shown(pair)} is not KEY=VALUE with one of the keys {', '.join(HOST_KEYS)}")
        settings[key] = _parse_port(key, value) if key in PORT_KEYS else _parse_name(value, key)
    return Host(_parse_name(name, "host"), settings)


def _parse_port(key: str, text: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) <= 5 and 1 <= int(text) <= PORT_MAX):
        raise ConfigError(f"{key} {shown(text)} is not between 1 and {PORT_MAX}")
    return int(text)


def _parse_name(text: str, key: str) -> str:
    name = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    if name.count(":") == 1:
        host, _, port = name.partition(":")
        port_key = key.replace("host", "port")
        raise ConfigError(f"{key} {shown(text)} has a port: write {host},{port_key}={port}")
    if not HOST_PATTERN.fullmatch(name) or not name.strip(".") or name.startswith("-"):
        raise ConfigError(f"{key} {text!r} is not a host name or address")
    if key != "bind_host" and _is_unspecified(name):
        raise ConfigError(f"{key} {name} is not an address to connect to: use it as bind_host={name}")
    return name


def hosts_by_zone(places: Iterable[str]) -> dict[Az, list[str]]:
    """Group values of the form `AZ=HOST[,KEY=VALUE…]` by zone. Raises ConfigError if one is malformed."""
    hosts: dict[Az, list[str]] = {}
    for place in places:
        az, equals, host = (part.strip() for part in place.partition("="))
        if not (az and equals and host) or "," in az:
            raise ConfigError(f"{place!r} is not AZ=HOST, such as az-a=10.0.1.5")
        parse_host(host)
        hosts.setdefault(Az(az), []).append(host)
    return hosts


def _is_unspecified(name: str) -> bool:
    """Return whether `name` is a spelling of the address 0.0.0.0 or ::, such as 0 or ::ffff:0.0.0.0."""
    with suppress(ValueError):
        address = ipaddress.IPv6Address(name.partition("%")[0])
        return (address.ipv4_mapped or address).is_unspecified
    return re.fullmatch(r"(0x)?0+(\.(0x)?0+){0,3}", name.lower()) is not None


class HostProbe:
    """A source of facts about hosts. This base class compares names as text, and finds every port free."""

    def compare_hosts(self, names: Iterable[str]) -> Callable[[str, str], bool]:
        """Return a function that tests whether two of `names` mean the same host."""
        return operator.eq

    def port_checker(self, host: str) -> Callable[[str, int], bool]:
        """Return a function that tests whether a node on `host` may listen at an address and port."""
        return lambda address, port: True


# -- choosing a host and ports -----------------------------------------------------------------------------


def choose_host(az: Az, given: Sequence[str], nodes: Sequence[NodeSpec]) -> Host:
    """Return the host for a new node in the zone `az`: the one of `given` that has the fewest of `nodes`.

    If `given` is empty, chooses among the hosts that the zone has. Raises ConfigError if there is none.
    """
    hosts = [parse_host(text) for text in given]
    if not hosts:
        names = dict.fromkeys(node.host for node in nodes if node.az == az)
        shared = {node.host for node in nodes if node.az != az}
        hosts = [Host(name) for name in [name for name in names if name not in shared] or names]
    if not hosts and len({node.host for node in nodes}) == 1:
        hosts = [Host(nodes[0].host)]
    if not hosts:
        raise ConfigError(f"no host of zone {az} is known: give one with --host {az}=ADDRESS")
    return min(hosts, key=lambda host: sum(node.host == host.name for node in nodes))


def on_host(
    node: NodeSpec, host: Host, neighbours: Sequence[NodeSpec], first_port: int, probe: HostProbe
) -> NodeSpec:
    """Return `node` with the address of `host`, and with ports that the host's `neighbours` do not use.

    The node inherits the bind and announce settings of the neighbour with the highest port. Without
    neighbours, ports start at `first_port`. Ports that `probe` finds in use are skipped.
    Raises ConfigError if no port is left.
    """
    values: dict[str, Any] = {key: kind() for key, kind in ADDRESS_KEYS.items()}
    values |= {"port": first_port, "peer_port": first_port + PEER_PORT_OFFSET}
    if neighbours:
        last = max(neighbours, key=lambda other: other.port)
        values = _next_ports({key: getattr(last, key) for key in HOST_KEYS})
    if "port" in host.settings:
        values["peer_port"] = host.settings["port"] + PEER_PORT_OFFSET
    values |= host.settings
    taken = {port for other in neighbours for port in _ports_of(other).values()}
    is_free = probe.port_checker(host.name)
    while all(values[key] <= PORT_MAX for key in PORT_KEYS):
        placed = replace(node, host=host.name, **values)
        key = next((key for key, port in _ports_of(placed).items() if port in taken), None)
        for name, (address, port) in zip(_BOUND, (placed.client_listener, placed.peer_listener), strict=True):
            if key is None and not is_free(address, port):
                key = name
        if key is None:
            return placed
        # Unless they are set separately, all ports follow `port`.
        is_separate = values[key] if key in ADDRESS_KEYS else "peer_port" in host.settings
        values = _next_ports(values, [key] if is_separate else ["port", "peer_port"])
    raise ConfigError(f"no ports up to {PORT_MAX} are free on {host.name}: write {host.name},port=NUMBER")


def host_of(node: NodeSpec, ports_skipped: int = 0) -> Host:
    """Return the host and the address settings of `node`, with each port higher by `ports_skipped`."""
    values = {key: getattr(node, key) for key in HOST_KEYS}
    for _ in range(ports_skipped):
        values = _next_ports(values)
    return Host(node.host, values)


def _next_ports(values: Mapping[str, Any], keys: Collection[str] = PORT_KEYS) -> dict[str, Any]:
    return {key: value + 1 if key in keys and value else value for key, value in values.items()}


def _ports_of(node: NodeSpec) -> dict[str, tuple[str, int]]:
    """Return the ports that `node` occupies, by the key that sets them. Each comes with the side from which
    it is seen, because only ports on the same side can conflict."""
    return {
        "port": ("peers", node.port),
        "peer_port": ("peers", node.peer_port),
        "bind_port": ("host", node.client_listener[1]),
        "bind_peer_port": ("host", node.peer_listener[1]),
        "announce_port": (f"clients of {node.client_address[0]}", node.client_address[1]),
    }


def place_node(
    probe: HostProbe, node: NodeSpec, host: Host, nodes: Sequence[NodeSpec], first_port: int
) -> NodeSpec:
    """Return `node` placed on `host`, in a cluster that already has `nodes`. Raises ConfigError."""
    are_same = probe.compare_hosts({host.name, *(other.host for other in nodes)})
    neighbours = [other for other in nodes if are_same(other.host, host.name)]
    return on_host(node, host, neighbours, first_port, probe)


# -- checks ------------------------------------------------------------------------------------------------


def check_new_nodes(
    probe: HostProbe, config: Options, staying: Sequence[NodeSpec], new: Sequence[NodeSpec]
) -> None:
    """Raise ConfigError if the `new` nodes cannot be added to the nodes that are `staying` in the cluster.

    A new node must not share its host with another zone, and clients must be able to tell it from the other
    nodes and to reach it like them.
    """
    if not config.allow_unsafe_placement:
        _check_zones_apart(probe, staying, new)
    _check_announced(staying, new, plain=config.plain)


def check_new_shard(probe: HostProbe, config: Options, topology: Topology, new: Collection[NodeSpec]) -> None:
    """Raise ConfigError if `topology`, which includes the `new` nodes of whole shards, is unsafe."""
    shards = {node.shard for node in new}
    for risk in [] if config.allow_unsafe_placement else check_placement(topology):
        if any(risk.startswith(f"shard {shard}") for shard in shards):
            raise ConfigError(risk)
    check_new_nodes(probe, config, [node for node in topology.nodes if node.shard not in shards], list(new))


def _check_zones_apart(probe: HostProbe, staying: Sequence[NodeSpec], new: Sequence[NodeSpec]) -> None:
    nodes = [*staying, *new]
    voting_hosts = {node.host for node in nodes if not node.joining}
    are_same = probe.compare_hosts({node.host for node in nodes})
    zones = {(node.host, node.az): node for node in reversed(nodes)}
    for node in {(node.host, node.az): node for node in new}.values():
        if voting_hosts == {node.host}:
            continue  # the whole cluster is on this host
        for other in zones.values():
            if other.az != node.az and are_same(node.host, other.host):
                same = "" if other.host == node.host else f" is the same host as {other.host}, which"
                raise ConfigError(
                    f"{node.host}{same} cannot be in both {other.az} and {node.az}, because its failure "
                    f"would take two zones: give another host for {node.az}"
                )


def _check_announced(staying: Sequence[NodeSpec], new: Sequence[NodeSpec], *, plain: bool) -> None:
    serving = [node for node in staying if not node.journal_only]
    all_announce = bool(serving) and all(node.announce_host for node in serving)
    announced = {node.client_address: node for node in serving}
    for node in new:
        if node.journal_only:
            continue
        if all_announce and not node.announce_host:
            raise ConfigError(
                f"the other nodes announce an address to clients, so {node.id} needs one too: write "
                f"{node.host},announce_host=ADDRESS"
            )
        other = announced.setdefault(node.client_address, node)
        if other is not node and not plain:
            host, port = node.client_address
            raise ConfigError(
                f"{other.id} and {node.id} would both announce {host}:{port}, and redirects must name one "
                f"node: write {node.host},announce_port=NUMBER"
            )
