"""Finds the shards of a source, and the server to replicate each of them from.

A source shard is identified by its slots; a source without cluster mode is one shard with all slots. Its
address may change with every failover, so it is looked up again for each connection.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import ConfigError, clipped
from azimuth.cluster.migration.completeness import AFTER_RESHARDING
from azimuth.cluster.migration.process.config import Address, SourceConfig
from azimuth.cluster.migration.process.connection import (
    CannotFollow,
    NotListening,
    SourceConnection,
    SourceError,
    SourceRefused,
    connect,
)
from azimuth.cluster.migration.process.lineage import Lineage, TwoPrimaries, UnknownRole, choose_server
from azimuth.cluster.migration.process.sentinel import SentinelWatch
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.node.psync.replication_id import is_same_shard
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.types import SLOT_COUNT, Slot

Slots = tuple[SlotRange, ...]
ALL_SLOTS: Final[Slots] = (SlotRange(Slot(0), Slot(SLOT_COUNT - 1)),)
REPLICA_CHAIN_MAX: Final = 4
ADDRESSES_MAX: Final = 32
PRIMARY_CHECK_TIMEOUT_S: Final = 2.0  # short, because a lost server delays every check by this much


class NotPrimary(SourceError):
    """A failover of the source: the server no longer has the slots."""


@dataclass(frozen=True, slots=True)
class ClusterNode:
    """A line of CLUSTER NODES."""

    id: str
    address: Address
    is_myself: bool
    slots: Slots  # empty for a replica
    moves_slots: bool  # known only for `myself`


@dataclass(frozen=True, slots=True)
class Server:
    """An open connection to a server, with the server's state. The receiver must close it."""

    connection: SourceConnection
    info: ServerInfo
    nodes: Sequence[ClusterNode]  # its view of the cluster; empty without cluster mode

    @property
    def owners(self) -> dict[Slots, str]:
        """The id of each shard's primary, by the shard's slots."""
        return {node.slots: node.id for node in self.nodes if node.slots}

    def close(self) -> None:
        self.connection.close()


def slots_text(slots: Iterable[SlotRange]) -> str:
    return ",".join(map(str, slots))


def parse_slots(text: str) -> Slots:
    """Parse the result of `slots_text`. Raises ConfigError."""
    return tuple(map(parse_slot_range, text.split(",")))


def overlap(one: Sequence[SlotRange], other: Sequence[SlotRange]) -> bool:
    return any(a.first <= b.last and b.first <= a.last for a in one for b in other)


async def read_server(connection: SourceConnection) -> Server:
    """Ask a server for its current state. Raises SourceError."""
    try:
        info = ServerInfo(connection.address, (await connection.call("INFO")).decode(errors="replace"))
        text = (await connection.call("CLUSTER", "NODES")).decode(errors="replace") if info.is_cluster else ""
        return Server(connection, info, parse_cluster_nodes(text, connection.address))
    except AttributeError, ValueError, ConfigError:
        raise connection.protocol_error() from None


def check_owner(server: Server, slots: Slots) -> None:
    """Check that `server` holds the source shard with `slots`. Raises NotPrimary if it is in cluster mode and
    has none of them, and CannotFollow if it has more or fewer, or is moving some."""
    address = server.info.address
    if not server.info.is_cluster:
        if slots != ALL_SLOTS:
            raise CannotFollow(f"{address} no longer runs in cluster mode: start a new migration")
        return
    myself = next((node for node in server.nodes if node.is_myself and overlap(node.slots, slots)), None)
    if myself is None:
        raise NotPrimary(f"{address} is no longer the primary of slots {clipped(slots_text(slots))}")
    if myself.slots != slots or myself.moves_slots:
        raise CannotFollow(
            f"slots of {address} have moved or are moving, and keys that move between the source's shards "
            f"cannot be followed: {AFTER_RESHARDING}"
        )


def parse_cluster_nodes(text: str, asked: Address) -> list[ClusterNode]:
    """Parse the reply to CLUSTER NODES of the server at `asked`. Raises ValueError or ConfigError."""
    nodes = []
    for line in filter(None, text.splitlines()):
        node_id, endpoint, flag_text, _, _, _, _, _, *slot_words = line.split()
        flags = flag_text.split(",")
        address, _, extra = endpoint.partition(",")
        ip, _, port = address.partition("@")[0].rpartition(":")
        hostname = extra.partition(",")[0]
        # A server that has met no other one does not know its own IP address.
        reachable = Address(hostname or ip.strip("[]"), int(port)) if hostname or ip else asked
        slots = sorted(parse_slot_range(word) for word in slot_words if not word.startswith("["))
        moves_slots = len(slots) < len(slot_words)
        if "handshake" not in flags:
            nodes.append(ClusterNode(node_id, reachable, "myself" in flags, tuple(slots), moves_slots))
    return nodes


class Discovery:
    """The known addresses of one source, and the lookups that use and extend them.

    An address that the user did not give may belong to an unrelated server by now. It is therefore used only
    if the server there knows a replication id or a cluster node that the source has reported before.
    """

    def __init__(
        self,
        config: SourceConfig,
        own_replication_ids: Collection[str],
        save_config: Callable[[SourceConfig], None] | None = None,
    ) -> None:
        """`own_replication_ids` identifies this cluster, which must never replicate from itself.
        `save_config` is called with settings that include learned addresses, until they become `config`."""
        self.config = config
        self.known_ids = set(config.known_ids)
        # In the order in which they are tried. An address that fails moves to the end.
        self.addresses: list[Address] = []
        self.forget_learned_addresses()
        # The latest state of each server whose stream this node has committed, by the slots that it sent.
        self.followed_servers: dict[Slots, ServerInfo] = {}
        self.followed: Lineage | None = None  # without cluster mode: the committed part of that stream
        self.sentinel = SentinelWatch()
        self._own_ids = own_replication_ids
        self._save_config = save_config

    @property
    def followed_address(self) -> Address | None:
        """The address of the server that has sent the committed stream, if that has all slots."""
        followed = self.followed_servers.get(ALL_SLOTS)
        return followed.address if followed else None

    def on_committed(self, slots: Slots, server: ServerInfo, lineage: Lineage) -> None:
        """Record that the stream of `server`, which holds `slots`, is committed up to `lineage`."""
        known = self.followed_servers.get(slots)
        if known is None or not known.is_same_process(server):  # otherwise `refresh` has a newer state
            self.followed_servers[slots] = server
        self.followed = lineage

    def save_learned_addresses(self) -> None:
        """Save the addresses that the settings lack, so that the next primary of this shard knows them too.
        A full list is not saved, because its content then changes with every reply of the source."""
        config = self.config
        is_saved = {config.address, *config.other_addresses}.issuperset(self.addresses)
        if self._save_config is not None and not is_saved and len(self.addresses) < ADDRESSES_MAX:
            addresses, ids = tuple(sorted(self.addresses)), tuple(sorted(self.known_ids))
            self._save_config(replace(config, other_addresses=addresses, known_ids=ids))

    async def open(self, address: Address) -> Server:
        """Connect to the server at `address`. Raises SourceError, also if it is not part of the source."""
        if not (address.host and 0 < address.port < 65536):
            raise SourceError("the source does not know the address of its primary")
        connection = await connect(self.config, address)
        try:
            return await self.refresh(connection)
        except BaseException:
            connection.close()
            raise

    async def refresh(self, connection: SourceConnection) -> Server:
        """Read a server's state again, and learn the addresses that it reports. Raises SourceError."""
        server = await read_server(connection)
        info, address = server.info, connection.address
        if "sentinel" in (info.field("redis_mode"), info.field("server_mode")):
            raise SourceError(f"{address} is a Sentinel: give the address of the primary that it monitors")
        ids = {node.id for node in server.nodes} or info.history
        if address != self.config.address and not ids & self.known_ids:
            raise SourceError(f"{address} is not a server of the source")
        if any(is_same_shard(theirs, own) for theirs in info.history for own in self._own_ids):
            raise CannotFollow(
                f"{address} belongs to this cluster or replicates from it, and a cluster cannot follow "
                "itself: give the address of the server that has the data"
            )
        self.known_ids |= ids
        for slots, followed in self.followed_servers.items():
            if followed.is_same_process(info):
                self.followed_servers[slots] = info
        reported = [node.address for node in server.nodes] or [*filter(None, [info.primary]), *info.replicas]
        if new := [each for each in reported if each.host and each.port and each not in self.addresses]:
            order = [address, self.config.address, *new, *self.addresses]
            self.addresses = list(dict.fromkeys(order))[:ADDRESSES_MAX]
        return server

    async def layout(self) -> list[Slots]:
        """Return the slots of each source shard. Raises SourceError."""
        with closing(await self._open_first()) as server:
            return sorted(server.owners) if server.info.is_cluster else [ALL_SLOTS]

    async def open_shard(self, slots: Slots, lineage: Lineage | None = None) -> Server:
        """Connect to the server that now holds the source shard with `slots`. Without cluster mode, that is
        the one that continues `lineage`, if there is one. Raises CannotFollow if the shard's slots have
        changed, and SourceError for other failures."""
        server = await self._open_first()
        asked = server.info.address
        try:
            if server.info.is_cluster:
                server = await self._open_owner(server, slots)
            else:
                server = await self._open_continuing(server, lineage)
            check_owner(server, slots)
            return server
        except BaseException:
            server.close()
            self.try_last(asked)  # its view may be outdated
            raise

    async def _open_owner(self, asked: Server, slots: Slots) -> Server:
        """Connect to the primary of `slots` in the view of `asked`, which is closed unless it is returned.

        The primary's own address is preferred even if `asked` is that primary, because the URL may name a
        load balancer, which leads to another node next time.
        """
        owner = next((node for node in asked.nodes if overlap(node.slots, slots)), None)
        if owner is None:
            raise SourceError(f"the source has no primary for slots {clipped(slots_text(slots))}")
        if owner.is_myself and owner.address == asked.info.address:
            return asked
        try:
            server = await self.open(owner.address)
        except SourceError:
            if owner.is_myself:
                return asked
            raise
        asked.close()
        return server

    async def open_primary(self, server: Server) -> Server:
        """Return `server` if it is a primary. Otherwise close it, and connect to the primary that it
        replicates from. Raises SourceError."""
        for _ in range(REPLICA_CHAIN_MAX):
            replica, primary = server.info.address, server.info.primary
            if primary is None:
                return server
            server.close()
            try:
                server = await self.open(primary)
            except SourceError as error:
                raise SourceError(f"{replica} is a replica whose primary cannot be used: {error}") from None
        server.close()
        raise SourceError("the source is a replica, and no primary was found for it")

    def try_last(self, address: Address) -> None:
        """Make later lookups try all other addresses before `address`."""
        self.addresses.sort(key=lambda each: each == address)

    def forget_learned_addresses(self) -> None:
        """Forget the servers that are not in the settings, which `azimuth replication start` replaces."""
        self.addresses = list(dict.fromkeys([self.config.address, *self.config.other_addresses]))

    async def check_only_primary(self, primary: ServerInfo) -> list[Address]:
        """Raise TwoPrimaries if a server at another known address is a primary too, and SourceRefused if
        one may be, and refuses the login. Returns the addresses whose role is unknown, because they do not
        answer. The replication id is not checked, because a restart may have changed it."""
        silent = []

        async def read(address: Address) -> ServerInfo | None:
            try:
                async with asyncio.timeout(PRIMARY_CHECK_TIMEOUT_S):
                    with closing(await connect(self.config, address)) as connection:
                        return (await read_server(connection)).info
            except SourceRefused as error:
                if address not in primary.replicas:  # users are not replicated, so a replica may lack ours
                    raise UnknownRole(primary, address, error) from None
            except NotListening:
                pass
            except SourceError, TimeoutError:
                if address not in primary.replicas:
                    silent.append(address)
            return None

        if primary.is_cluster or primary.is_azimuth:  # these agree on one primary by themselves
            return []
        for info in await asyncio.gather(*(read(it) for it in self.addresses if it != primary.address)):
            if info is None or info.primary is not None or info.is_azimuth:
                continue
            if info.field("run_id") != primary.field("run_id"):  # one server may have several addresses
                raise TwoPrimaries(primary, info)
        return sorted(silent)

    async def _open_continuing(self, first: Server, lineage: Lineage | None) -> Server:
        """Connect to the server that continues `lineage`. If none does, return the URL's server, or else
        `first`, which is closed unless it is returned. Raises TwoPrimaries."""
        if lineage is not None and lineage.is_stream_of(first.info) and not first.info.state.problem:
            return first
        servers, chosen = {first.info.address: first}, None

        async def add(address: Address) -> None:
            with suppress(SourceError):
                servers[address] = await self.open(address)

        try:
            await asyncio.gather(*(add(address) for address in self.addresses if address not in servers))
            given = servers.get(self.config.address)
            infos = [servers[address].info for address in self.addresses if address in servers]
            found = choose_server(infos, lineage)
            is_any_server_right = lineage is None and given is not None
            chosen = (given or first) if found is None or is_any_server_right else servers[found.address]
        finally:
            for server in servers.values():
                if server is not chosen:
                    server.close()
        self.addresses.sort(key=lambda each: each != chosen.info.address)
        return chosen

    async def _open_first(self) -> Server:
        errors: dict[Address, SourceError] = {}
        for address in list(self.addresses):
            try:
                return await self.open(address)
            except CannotFollow:
                raise
            except SourceError as error:
                errors[address] = error
                self.try_last(address)
        raise errors.get(self.followed_address or self.config.address, errors[self.config.address])
