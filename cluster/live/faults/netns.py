"""Runs availability zones in network namespaces and cuts the links between them. Needs Linux, root and `ip`.

    network = NetnsNetwork(topology.azs)
    network.create()
    topology = network.place(topology)              # every node at the address of its zone
    ... network.argv(az, command) ...               # the command line that runs it inside the zone
    links = NetnsLinks(network, topology)
    undo = links.cut(pairs)
    links.close()                                   # removes everything

Every zone has its own namespace, and so do the clients. A bridge connects them. Processes outside (in the
root namespace) can always reach all of them, for status and other admin calls:

    10.211.n.1        the bridge, outside
    10.211.n.2        the clients
    10.211.n.11 …     the zones, in order

`n` is an unused subnet, and all names contain the creator's pid, so concurrent runs do not collide. No packet
leaves the machine: nothing is forwarded from or to the bridge.

**A cut** from X to Y is an entry in X's neighbour table that maps Y's address to an unused MAC. Packets are
sent and never arrive, and sockets get no error. All entries are permanent from the start, so no address is
ever resolved and a healed table equals the initial one. This needs neither netfilter nor netem. Without netem
there are no slow or lossy links, and `NetnsLinks` refuses both. The rules in `cluster/live/faults/links.py`
apply here too.

Unlike with the proxy, TCP behaves as on a real network: it retransmits with its own timeouts, also after
healing; the reverse direction stalls when acknowledgements are lost; and connection attempts time out.

**Cleanup.** `close` removes whatever exists, also after a partial `create`. A killed process leaves its
namespaces behind: `leftovers` lists everything with this module's name prefix, and `remove_leftovers` removes
what belongs to dead processes. The caller must first stop the processes inside the namespaces.
"""

import itertools
import json
import os
import random
import re
import shutil
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import psutil

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.faults.links import LinksError, Pair, Undo
from azimuth.cluster.types import Az, NodeId

CLIENTS: Final = Az("(clients)")  # no zone can have this name
_OUTSIDE: Final = Az("(outside)")
PREFIX: Final = "azl"
_NAME: Final = re.compile(PREFIX + r"(?P<pid>\d+)[a-z](?P<kind>b|v|-)\d*")  # bridge, its ports, namespaces
_NETWORK: Final = "10.211.{}.{}"
_FIRST_ZONE: Final = 11  # last octet of the first zone's address
AZS_MAX: Final = 200
_BLACKHOLE: Final = "ff:ff:ff"  # suffix of the unused MAC to which cut traffic is sent
_CAP_NET_ADMIN, _CAP_SYS_ADMIN = 12, 21
COMMAND_TIMEOUT_S = 30.0

AzPair = tuple[Az, Az]  # from, to
_counter = itertools.count()


def check_possible() -> None:
    """Raise ConfigError if this machine or this user cannot create network namespaces."""
    if sys.platform != "linux":
        raise ConfigError("--netns: network namespaces exist on Linux only")
    if os.geteuid() != 0 or not _has_capabilities():
        raise ConfigError("--netns: network namespaces need root (CAP_NET_ADMIN and CAP_SYS_ADMIN)")
    if shutil.which("ip") is None:
        raise ConfigError("--netns: the command `ip` is missing: install iproute2")


def _has_capabilities() -> bool:
    for line in Path("/proc/self/status").read_text(encoding="utf-8").splitlines():
        if line.startswith("CapEff:"):
            mask = int(line.split()[1], 16)
            return bool(mask >> _CAP_NET_ADMIN & 1 and mask >> _CAP_SYS_ADMIN & 1)
    return False


def _ip(commands: Iterable[str], namespace: str | None = None) -> None:
    """Run several `ip` commands in one batch. Raises LinksError at the first command that fails."""
    _run(
        ["ip", *(("-n", namespace) if namespace else ()), "-batch", "-"], "".join(f"{c}\n" for c in commands)
    )


def _run(argv: Sequence[str], stdin: str = "") -> str:
    try:
        done = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LinksError(f"--netns: {' '.join(argv)}: {error}") from None
    if done.returncode:
        lines = done.stderr.strip().splitlines() or [f"exit code {done.returncode}"]
        place = re.match(r"Command failed -:(\d+)", lines[-1])
        command = stdin.splitlines()[int(place[1]) - 1] if place else " ".join(argv[1:])
        raise LinksError(f"--netns: ip {command}: {lines[0].removeprefix('RTNETLINK answers: ')}")
    return done.stdout


def _ask(*arguments: str) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = json.loads(_run(["ip", "-j", *arguments]) or "[]")
    return rows


@dataclass(frozen=True, slots=True)
class _Place:
    """The addresses and network interface of one Linux network namespace in the test network.

    There is one instance for each AZ, one for the clients, and one for the host's root namespace.
    """

    address: str
    mac: str
    namespace: str | None  # None for the root namespace
    device: str  # the interface that reaches the other endpoints
    port: str | None  # the bridge's end of the veth pair


class NetnsNetwork:
    """The virtual network of one test run: a Linux network namespace for each AZ and one for the clients,
    joined by a bridge. Links may be cut and healed from several threads."""

    def __init__(self, azs: Sequence[Az]) -> None:
        """Check that this machine can create network namespaces for `azs`, and raise ConfigError if it
        cannot. Nothing is created yet."""
        check_possible()
        if len(azs) > AZS_MAX:
            raise ConfigError(f"--netns: at most {AZS_MAX} availability zones, not {len(azs)}")
        self.azs = tuple(azs)
        self.name = ""  # the prefix of all namespace and link names; "" before `create`
        self._places: dict[Az, _Place] = {}
        self._faults: dict[int, frozenset[AzPair]] = {}
        self._fault = 0
        self._cut: frozenset[AzPair] = frozenset()  # the cuts currently in the neighbour tables
        self._lock = threading.Lock()

    # -- creation and removal ------------------------------------------------------------------------------

    def create(self) -> None:
        """Create the bridge and all namespaces. Raises LinksError, after cleaning up, on failure."""
        assert not self.name, "created twice"
        try:
            subnet = self._create_bridge()
            self._places = self._plan(subnet)
            for place in self._places.values():
                if place.namespace is not None:
                    self._create_namespace(place)
            for az, place in self._places.items():
                others = [other for other in self._places if other != az]
                _ip((self._neighbour(az, other, cut=False) for other in others), place.namespace)
        except BaseException:
            self.close()
            raise

    def _create_bridge(self) -> int:
        """Create the Linux bridge that connects the test network's namespaces.

        The bridge gets an unused name and an unused subnet 10.211.n.0/24. Returns the subnet's third octet,
        `n`.
        """
        chance = random.SystemRandom()
        for _ in range(100):
            subnet = chance.choice(sorted(set(range(256)) - set(_subnets_in_use())))
            self.name = f"{PREFIX}{os.getpid()}{chr(ord('a') + next(_counter) % 26)}"
            if any(name.startswith(self.name) for name in leftovers()):
                continue  # left by an earlier process with the same pid
            bridge, address = self._bridge, _NETWORK.format(subnet, 1)
            _ip(
                [
                    f"link add {bridge} type bridge",
                    # Without IPv6 addresses the only traffic is what the processes inside cause.
                    f"link set {bridge} address {_mac(subnet, 1)} addrgenmode none",
                    f"addr add {address}/24 dev {bridge}",
                    f"link set {bridge} up",
                ]
            )
            if _subnets_in_use().count(subnet) == 1:
                return subnet
            _ip([f"link del {bridge}"])  # another run took the same one at the same moment; both try again
        raise LinksError("--netns: no free subnet found in 10.211.0.0/16")

    @property
    def _bridge(self) -> str:
        return f"{self.name}b"

    def _plan(self, subnet: int) -> dict[Az, _Place]:
        outside = _Place(_NETWORK.format(subnet, 1), _mac(subnet, 1), None, self._bridge, None)
        inside = {CLIENTS: 2, **{az: _FIRST_ZONE + index for index, az in enumerate(self.azs)}}
        return {_OUTSIDE: outside} | {
            az: _Place(
                _NETWORK.format(subnet, host),
                _mac(subnet, host),
                f"{self.name}-{host}",
                "eth0",
                f"{self.name}v{host}",
            )
            for az, host in inside.items()
        }

    def _create_namespace(self, place: _Place) -> None:
        _ip(
            [
                f"netns add {place.namespace}",
                f"link add {place.port} type veth "
                f"peer name {place.device} address {place.mac} netns {place.namespace}",
                f"link set {place.port} addrgenmode none",
                f"link set {place.port} master {self._bridge} up",
            ]
        )
        _ip(
            [
                "link set lo up",
                f"link set {place.device} addrgenmode none",
                f"addr add {place.address}/24 dev {place.device}",
                f"link set {place.device} up",
            ],
            place.namespace,
        )

    def close(self) -> None:
        """Remove the namespaces and links of this network. Idempotent. Raises LinksError if any remains."""
        if self.name:
            _remove([name for name in leftovers() if name.startswith(self.name)])
        self.name = ""
        self._places = {}
        self._faults = {}
        self._cut = frozenset()

    # -- addresses --- --------------------------------------------------------------------------------------

    def address(self, az: Az) -> str:
        """Return the IPv4 address of the network namespace of the zone `az`. Pass CLIENTS for the clients'
        namespace."""
        return self._places[az].address

    def place(self, topology: Topology) -> Topology:
        """Return a copy of `topology` in which every node has the address of its zone."""
        shards = tuple(
            replace(shard, nodes=tuple(replace(node, host=self.address(node.az)) for node in shard.nodes))
            for shard in topology.shards
        )
        return replace(topology, shards=shards)

    def argv(self, az: Az, argv: Sequence[str]) -> list[str]:
        """Wrap the command `argv` in `ip netns exec`, so that it runs in the network namespace of the zone
        `az`.

        Pass CLIENTS as `az` for the clients' namespace. The wrapper leaves no extra process, because `ip`
        replaces itself with the command.
        """
        namespace = self._places[az].namespace
        assert namespace is not None
        return ["ip", "netns", "exec", namespace, *argv]

    # -- cuts ----------------------------------------------------------------------------------------------

    def cut(self, pairs: Collection[AzPair]) -> Undo:
        """Drop all packets from the first zone of each pair to the second, and return the undo function.
        Raises LinksError on failure."""
        assert all(a != b and {a, b} <= self._places.keys() - {_OUTSIDE} for a, b in pairs)
        with self._lock:
            self._fault += 1
            fault = self._fault
            self._faults[fault] = frozenset(pairs)
            self._apply()

        def undo() -> None:
            with self._lock:
                if self._faults.pop(fault, None) is not None:
                    self._apply()

        return undo

    def cut_clients(self, azs: Collection[Az]) -> Undo:
        """Block all traffic between the clients and the zones `azs`, and return the undo function.

        Processes in the host's root network namespace can still reach these zones.
        """
        return self.cut([pair for az in azs for pair in ((CLIENTS, az), (az, CLIENTS))])

    def heal(self, azs: Collection[Az] | None = None) -> None:
        """Restore all traffic from and to the zones `azs` (all zones if None), including their traffic with
        the clients."""
        with self._lock:
            left = {
                fault: frozenset(pair for pair in pairs if azs is not None and not {*pair} & {*azs})
                for fault, pairs in self._faults.items()
            }
            self._faults = {fault: pairs for fault, pairs in left.items() if pairs}
            self._apply()

    def _apply(self) -> None:
        """Cut or restore the links between network namespaces so that they match the active faults.

        To cut a link, the sender's ARP table maps the receiver's IP address to an unused MAC address.
        """
        wanted = frozenset(pair for pairs in self._faults.values() for pair in pairs)
        for az, place in self._places.items():
            changed = sorted(pair for pair in wanted ^ self._cut if pair[0] == az)
            if changed:
                _ip((self._neighbour(*pair, cut=pair in wanted) for pair in changed), place.namespace)
        self._cut = wanted

    def _neighbour(self, sender: Az, to: Az, *, cut: bool) -> str:
        place = self._places[to]
        mac = place.mac[: -len(_BLACKHOLE)] + _BLACKHOLE if cut else place.mac
        return f"neigh replace {place.address} lladdr {mac} nud permanent dev {self._places[sender].device}"


def _mac(subnet: int, host: int) -> str:
    return f"02:d3:{subnet:02x}:00:00:{host:02x}"


def _subnets_in_use() -> list[int]:
    """Return the third octet of every 10.211.x.x address in the root namespace. These subnets are already in
    use."""
    addresses = [info["local"] for row in _ask("-4", "addr") for info in row["addr_info"]]
    parts = [address.split(".") for address in addresses]
    return [int(part[2]) for part in parts if part[:2] == _NETWORK.split(".")[:2]]


def leftovers() -> list[str]:
    """Return the names of all network namespaces and interfaces that Azimuth tests have created on this
    machine.

    Those that belong to running tests are included.
    """
    found: list[str] = []
    for directory in ("/run/netns", "/sys/class/net"):
        if os.path.isdir(directory):
            found += [name for name in os.listdir(directory) if _NAME.fullmatch(name)]
    return sorted(found)


def remove_leftovers() -> list[str]:
    """Remove the network namespaces and interfaces left behind by test runs whose process has exited, and
    return their names. Raises LinksError on failure."""
    names = [name for name in leftovers() if not psutil.pid_exists(int(_part(name, "pid")))]
    _remove(names)
    return names


def _part(name: str, part: str) -> str:
    matched = _NAME.fullmatch(name)
    assert matched is not None
    return matched[part]


def _remove(names: Sequence[str]) -> None:
    last_error = ""
    # Remove bridge ports first, so that traffic stops at once even if processes still run inside.
    for name in sorted(names, key=lambda name: "v-b".index(_part(name, "kind"))):
        try:
            _ip([f"netns del {name}" if _part(name, "kind") == "-" else f"link del {name}"])
        except LinksError as error:
            last_error = str(error)  # it may already be gone; the check below decides
    left = sorted(set(names) & set(leftovers()))
    if left:
        raise LinksError(f"{last_error}; left are {', '.join(left)}")


class NetnsLinks:
    """A network fault injector that uses Linux network namespaces to cut the links between whole zones.

    It cannot delay traffic or simulate packet loss. `start` creates the virtual network unless the caller has
    already created it. `close` always removes the network.
    """

    def __init__(self, network: NetnsNetwork, topology: Topology) -> None:
        self.network = network
        self._topology = topology

    def start(self) -> None:
        if not self.network.name:
            self.network.create()

    def close(self) -> None:
        self.network.close()

    def cut(self, pairs: Collection[Pair]) -> Undo:
        """Block the traffic between each (sender, receiver) pair of nodes, and return the undo function.

        Network namespaces can only separate whole zones. Raises ConfigError if both nodes of a pair are in
        the same zone. Also raises ConfigError if `pairs` covers only some of the links from one zone to
        another.
        """
        return self.network.cut(self._between_zones(pairs))

    def slow(self, pairs: Collection[Pair], delay_ms: int) -> Undo:
        raise ConfigError("slow: --netns can only cut links; run this scenario without it")

    def lossy(self, pairs: Collection[Pair], drop_percent: float) -> Undo:
        raise ConfigError("lossy: --netns can only cut links; run this scenario without it")

    def cut_clients(self, azs: Collection[Az]) -> Undo:
        return self.network.cut_clients(azs)

    def heal(self, nodes: Collection[NodeId] | None = None) -> None:
        """Restore all traffic from and to the zones that contain `nodes` (all zones if None). Raises
        ConfigError if `nodes` covers only part of a zone."""
        if nodes is None:
            self.network.heal()
            return
        azs = {self._topology.node(node).az for node in nodes}
        for az in sorted(azs):
            missing = [node.id for node in self._topology.nodes_in(az) if node.id not in nodes]
            if missing:
                raise ConfigError(f"heal: --netns heals whole zones, and {missing[0]} is in {az}, too")
        self.network.heal(azs)

    def _between_zones(self, pairs: Collection[Pair]) -> set[AzPair]:
        az_of = {node.id: node.az for node in self._topology.nodes}
        counts = Counter((az_of[a], az_of[b]) for a, b in set(pairs))
        size = Counter(az_of.values())
        for (sender, to), count in sorted(counts.items()):
            if sender == to:
                raise ConfigError(f"cut: --netns cuts between zones only, and this link is within {sender}")
            if count < size[sender] * size[to]:
                raise ConfigError(
                    f"cut: --netns cuts whole zones only; these are not all links from {sender} to {to}"
                )
        return set(counts)
