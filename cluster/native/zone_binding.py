"""The part of the binding for the reads in a router's zone (include/zone_reads.h).

It implements `ZoneCore` of cluster/front/native/zone.py. Nodes are identified by their numbers, and
shards by their indexes, as in upstream_binding.py.
"""

import struct
from collections.abc import Sequence

import hiredis

from azimuth.cluster.engine.protocol import EXPIRY_PROBE
from azimuth.cluster.front.native.zone import ShardNodes, Traffic
from azimuth.cluster.native._native import ffi, lib
from azimuth.cluster.native.calls import Guarded, as_slice, clear, free, locked, size_of, take

_WANTED = struct.Struct("=QQ")  # a client's id and a shard's index
FALLBACK_REASONS = {
    value: name.removeprefix("FALLBACK_").lower()
    for value, name in ffi.typeof("Fallback").elements.items()
    if lib.FALLBACK_NONE < value < lib.FALLBACK_REASONS
}


class ZoneBinding(Guarded):
    def __init__(self, front: Guarded) -> None:
        self._share(front)
        self._zone = ffi.addressof(self._front, "zone")
        self._reads = ffi.addressof(self._front, "replica_reads")
        self._reads.expiry_probe = as_slice(EXPIRY_PROBE)

    def release(self) -> None:
        """Free all memory. The thread must have stopped."""
        free(self._zone.waiting, self._zone.running, self._zone.wanted, self._reads.waiting)
        free(self._reads.unapplied.unread, *self._reads.used.keys)

    # -- at a node -----------------------------------------------------------------------------------------

    def report_positions(self) -> None:
        """Report this node's position on the multiplexed connections that it accepts from now on."""
        self._reads.is_on = True

    def set_commit_index(self, index: int) -> None:
        """Set the position before anything shows that entry. This frequent call takes no lock."""
        self._reads.position.in_python = index

    def set_wall_clock(self, offset_ms: int) -> None:
        """Set how far the wall clock is ahead of the monotonic one. This frequent call takes no lock."""
        self._reads.wall_offset_ms = offset_ms

    def set_grants_leases(self, grants: bool) -> None:
        """Set whether a primary grants read leases. This frequent call takes no lock."""
        self._reads.grants_leases = grants

    @locked
    def take_granted_lease(self) -> bool:
        """Return whether this node has granted a read lease since the last call. Because of the lock, every
        later lease follows the calls of `set_commit_index` and `set_grants_leases` that precede this one."""
        has_granted, self._reads.has_granted_lease = self._reads.has_granted_lease, False
        return bool(has_granted)

    def set_side_effects(self, *, counts_uses: bool, notifies_misses: bool) -> None:
        """Set whether every use of a key matters or only the latest, and whether a read of an absent key
        causes a notification. This frequent call takes no lock."""
        self._reads.counts_uses, self._reads.notifies_misses = counts_uses, notifies_misses

    def take_used_keys(self) -> dict[int, list[bytes]]:
        """Remove and return the keys that this replica has read for routers, by their database."""
        return self._take_used_keys() if self._reads.used.size else {}  # without the lock

    @locked
    def _take_used_keys(self) -> dict[int, list[bytes]]:
        used, reader, keys = self._reads.used, hiredis.Reader(), {}
        for database, buffer in enumerate(used.keys):
            if size_of(buffer):
                reader.feed(take(buffer))
                keys[database] = list(iter(reader.gets, False))
        free(*used.keys)
        clear(ffi.addressof(used))
        return keys

    def set_applied(self, index: int, offset: int) -> None:
        """Record that a replica's state covers the entry `index`, whose effects end at `offset`. This also
        lets the reads that wait for an entry time out."""
        if index != self._reads.committed_index or size_of(self._reads.waiting):  # without the lock
            self._set_applied(index, offset)

    @locked
    def _set_applied(self, index: int, offset: int) -> None:
        self._reads.committed_index, self._reads.committed_offset = index, offset
        if size_of(self._reads.waiting):
            lib.replica_reads_wake(self._front)

    # -- at a router ---------------------------------------------------------------------------------------

    @locked
    def enable(self, lease_us: int) -> None:
        """Send reads to replicas from now on. Unless `lease_us` is 0, ask the primaries for read leases, and
        use each for that long."""
        self._zone.is_on, self._zone.lease_us = True, lease_us

    @locked
    def set_shard(self, index: int, nodes: ShardNodes, members: Sequence[int]) -> None:
        """Set a shard's nodes. After a change of its primary, C forgets the shard's position, which a shard
        with the id of a removed one would never reach."""
        if index >= lib.ROUTED_SHARDS_MAX:
            return
        zone, shard = self._zone, self._zone.shards[index]
        zone.shards_count = max(zone.shards_count, index + 1)
        for node in members:
            if node < lib.ZONE_NODES_MAX:
                zone.nodes[node].shard_plus_one = index + 1
        if nodes.primary != shard.primary:
            shard.position, shard.confirmed, shard.leased, shard.requested = 0, 0, 0, 0
            shard.unknown_until, shard.is_unconfirmed = zone.last_request, True
        fits = nodes.replica_link < lib.ROUTED_SHARDS_MAX and nodes.replica < lib.ZONE_NODES_MAX
        shard.primary, shard.is_primary_local = nodes.primary, nodes.is_primary_local
        shard.replica, shard.replica_link = (nodes.replica, nodes.replica_link) if fits else (0, lib.NO_SHARD)

    def take_failure(self, index: int) -> int | None:
        """Return the shard's position if C has stopped using its replica since the last call, or None."""
        if index >= lib.ROUTED_SHARDS_MAX or not self._zone.shards[index].has_failed:
            return None
        self._zone.shards[index].has_failed = False
        return int(self._zone.shards[index].position)

    @locked
    def forget_positions(self) -> None:
        """Record that a node has sent data that C has not seen."""
        lib.zone_forget_positions(self._zone, ffi.NULL)

    @locked
    def on_tick(self) -> None:
        if lib.zone_on_tick(self._front):
            lib.thread_wake(self._thread)

    def take_wanted(self) -> list[tuple[int, int]]:
        """Remove and return the clients that need a connection to a replica, each with the shard."""
        return self._take_wanted() if size_of(self._zone.wanted) else []  # without the lock

    @locked
    def _take_wanted(self) -> list[tuple[int, int]]:
        return list(_WANTED.iter_unpack(take(self._zone.wanted)))

    @locked
    def on_connected(self, upstream: int, protocol: int) -> None:
        """Let C send reads on an upstream that has logged in at a replica."""
        if found := lib.upstream_find(self._front, upstream):
            lib.zone_on_connected(self._front, found, protocol)

    @locked
    def set_excluded(self, client: int, is_excluded: bool) -> None:
        """Set whether all reads of the client must go to the primaries."""
        if found := lib.client_find(self._front, client):
            found.zone.is_excluded = is_excluded

    def traffic(self, node: int) -> Traffic:
        """Return what C has received from `node`. The figures may be slightly stale."""
        counts = self._zone.nodes[min(node, lib.ZONE_NODES_MAX - 1)]
        return Traffic(counts.reads, counts.bytes) if node < lib.ZONE_NODES_MAX else Traffic()

    def fallbacks(self) -> dict[str, int]:
        """Return how many reads have gone to a primary in another zone, for each reason."""
        return {reason: self._zone.fallbacks[value] for value, reason in FALLBACK_REASONS.items()}
