"""Gossip between nodes, up to twice a second: each shard's leader, nodes that clients should avoid, and the
versions of the user, slot and member records.

Gossip also carries the side messages of the node's parts, each in an envelope. Side messages may be lost,
so one with an unknown tag is logged and dropped.

A message names the leaders of all shards only where that is its purpose: in the periodic gossip, and in the
first message to a member of the own shard that has connected, because that member may have restarted.
All other messages name the leaders of the sender's and the receiver's shard, which node/bootstrap.py needs.
Otherwise the bytes that each node receives after a zone's loss would grow with the square of the number of
shards. A cluster of up to `SMALL_CLUSTER_SHARDS_MAX` shards always names all leaders, which costs little.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from azimuth.cluster.archive.copy_ids import CopyIds
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.modules import ClusterModules
from azimuth.cluster.node.parameters import Parameters
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.script_replication import ScriptReplication
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.shard.envelope import Envelope, Tag
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import AccessRecord, Gossip
from azimuth.cluster.shard.routing.health import SilenceTracker
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId, ShardId

SMALL_CLUSTER_SHARDS_MAX: Final = 4
# Changes are sent at once, so periodic gossip only repairs losses. It slows down while nothing changes.
QUIET_AFTER_US: Final = 10_000_000
QUIET_INTERVAL_US: Final = 3_000_000


class Gossiping(Part):
    def __init__(
        self,
        context: NodeContext,
        parameters: Parameters,
        settings: ClusterSettings,
        modules: ClusterModules,
        rng: Random,
        disk_states: Callable[[], bytes],
    ) -> None:
        self._context = context
        self._parameters = parameters
        self._founder_id = 0
        self._settings = settings
        self._rng = rng
        self._modules = modules
        parameters.memory.on_own_changed.add(self._send_to_members)
        self.copy_ids = CopyIds(self.send_to_all)
        self._disk_states = disk_states  # returns the table of node/disk_states.py
        self._roll = SilenceTracker()
        self._scripts = ScriptReplication(context, self.send)
        self._newly_connected: set[NodeId] = set()  # members that got no gossip since their handshake
        self._loading = False  # as last announced
        self._silent: tuple[NodeId, ...] = ()
        self._state: object = None  # what the last periodic gossip was about
        self._quiet_from_us = self._round_us = 0
        self._handlers: dict[str, Callable[[NodeId, bytes], None]] = {
            Tag.SETTINGS: lambda sender, body: settings.on_update(sender, body),
            Tag.MEMORY: parameters.memory.on_gossip,
            Tag.MODULES: modules.on_gossip,
            Tag.SCRIPTS: self._scripts.on_update,
            Tag.COPY_IDS: self.copy_ids.on_gossip,
        }

    def on_slow_tick(self, now_us: int) -> None:
        """Send gossip to a random peer, and to a leader whose engine is loading if this node's is ready.

        Such a leader keeps leadership while it believes that all members are loading. The message that
        announced the end of loading may have been lost, and random gossip is slow in a large cluster. The
        leader also repeats to its members that it is loading, because one may have been down.
        """
        context = self._context
        if context.peers and self._maybe_begin_round(now_us):
            peer = self._rng.choice(context.peers)
            self._send(peer, 0, self._periodic_side_messages(peer), with_all_leaders=True)
        leader, is_loading = context.raft.leader, context.shard_map.health.is_loading
        if leader is not None and is_loading(leader) and not is_loading(context.node_id):
            self.send(leader)
        elif leader == context.node_id and self._loading:
            for member in context.shard.nodes:
                if member.id != leader:
                    self.send(member.id)

    def _maybe_begin_round(self, now_us: int) -> bool:
        """Return whether the periodic gossip is due, and note the time if so."""
        context, shard_map = self._context, self._context.shard_map
        versions = context.users.access.version, context.roster.versions(), self._settings.record.digest
        state = shard_map.snapshot(), shard_map.ownership, versions, self._loading, self._silent
        if state != self._state:
            self._state, self._quiet_from_us = state, now_us + QUIET_AFTER_US
        if self._quiet_from_us <= now_us < self._round_us + QUIET_INTERVAL_US:
            return False
        self._round_us = now_us
        return True

    def on_serving_changed(self, serving: Serving) -> None:
        self.update_health(self._context.host.now_us())

    def on_handshake(self, peer: NodeId) -> None:
        """Name all leaders in the next gossip to `peer`, if it is a member of this shard. Any peer may have
        missed changes, so the periodic gossip speeds up."""
        self._state = None
        if self._is_member(peer):
            self._newly_connected.add(peer)

    def add_handler(self, tag: Tag, handler: Callable[[NodeId, bytes], None]) -> None:
        """Call `handler` with the sender and the body of each side message that has `tag`."""
        self._handlers[tag] = handler

    def send_side_message(self, tag: Tag, peer: NodeId, body: bytes) -> None:
        """Send gossip with a side message to `peer`."""
        self._send(peer, 0, self._periodic_side_messages(peer) | {tag: body})

    def send(self, peer: NodeId, grace_us: int = 0) -> None:
        """Send this node's gossip to `peer`, which replies if it has newer information. A nonzero `grace_us`
        asks the peer to tolerate missed heartbeats from this node for that long."""
        self._send(peer, grace_us, self._periodic_side_messages(peer))

    def _is_member(self, peer: NodeId) -> bool:
        return shard_of(peer) == self._context.shard.id

    def _periodic_side_messages(self, peer: NodeId) -> dict[Tag, bytes]:
        optional = {Tag.COPY_IDS: self.copy_ids.for_gossip()} if self.copy_ids.known else {}
        if not self._is_member(peer):
            return {
                Tag.SETTINGS: self._settings.update(),
                Tag.MODULES: self._modules.for_gossip(),
                **optional,
            }
        if disk_states := self._disk_states():
            optional[Tag.DISK_STATES] = disk_states
        return {
            Tag.SETTINGS: self._settings.update(),
            Tag.MEMORY: self._parameters.memory.for_gossip(),
            Tag.MODULES: self._modules.for_gossip(),
            Tag.SCRIPTS: self._scripts.update_for(peer),
            **optional,
        }

    def _send(
        self, peer: NodeId, grace_us: int, bodies: dict[Tag, bytes], *, with_all_leaders: bool = False
    ) -> None:
        self._context.host.send(peer, self._build(peer, grace_us, bodies, with_all_leaders=with_all_leaders))

    def _build(
        self, peer: NodeId, grace_us: int, bodies: dict[Tag, bytes], *, with_all_leaders: bool = False
    ) -> Gossip:
        """Build the next gossip for `peer`, which the caller must send."""
        context, shard_map = self._context, self._context.shard_map
        is_small = len(context.topology.shards) <= SMALL_CLUSTER_SHARDS_MAX
        names_all = with_all_leaders or is_small or peer in self._newly_connected
        self._newly_connected.discard(peer)
        return Gossip(
            shard_map.snapshot(None if names_all else {context.shard.id, shard_of(peer)}),
            context.users.access.version,
            shard_map.ownership.digest,
            context.roster.versions(),
            self._loading,
            self._silent,
            grace_us,
            founder_id=self._founder_id,
            envelopes=tuple([Envelope(tag.value, body) for tag, body in bodies.items()]),
            crash_term=shard_map.health.crash_term,
        )

    def send_to_all(self) -> None:
        """Send this node's gossip to all peers. The nodes of another shard get the same message, which is
        built only once. It has no digest of the settings, because all of them might reply to that."""
        context = self._context
        built: dict[ShardId, Gossip] = {}
        for peer in context.peers:
            shard = shard_of(peer)
            if shard == context.shard.id:
                self.send(peer)
                continue
            if shard not in built:
                bodies = self._periodic_side_messages(peer)
                del bodies[Tag.SETTINGS]
                built[shard] = self._build(peer, 0, bodies)
            context.host.send(peer, built[shard])

    def _send_to_members(self) -> None:
        for peer in self._context.peers:
            if self._is_member(peer):
                self.send(peer)

    def announce_founder_id(self, founder_id: int) -> None:
        """Include this node's bootstrap id in all gossip from now on. `founder_id` is a random number that
        the node generated when it bootstrapped its shard. A changed value is sent to the shard's members
        immediately."""
        if founder_id != self._founder_id:
            self._founder_id = founder_id
            self._send_to_members()

    def ask_for_grace(self, grace_us: int) -> None:
        """Ask the shard's members to tolerate missed heartbeats from this node for the next `grace_us`
        microseconds.

        A leader asks all members. Any other node asks only the leader, so that the request cannot delay an
        election.
        """
        raft = self._context.raft
        raft.grant_grace(raft.node_id, grace_us, self._context.host.now_us())
        for peer in raft.peers:
            if raft.is_leader or peer == raft.leader:
                self.send(peer, grace_us)

    def receive(self, sender: NodeId, gossip: Gossip) -> None:
        """Merge a peer's gossip into this node's state. If the peer's ACL users, slot ownership or
        memberships are out of date, send it the newer versions."""
        context, shard_map = self._context, self._context.shard_map
        context.gossip_received_us[sender] = context.host.now_us()
        if gossip.grace_us:
            context.raft.grant_grace(sender, gossip.grace_us, context.host.now_us())
        for shard, term, leader in gossip.leaderships:
            is_new = shard_map.learn(shard, term, leader)
            if is_new and self._loading and shard == context.shard.id and leader != context.node_id:
                self.send(leader)  # a new leader may have missed that this node is loading
        shard_map.health.record_loading(sender, gossip.loading)
        if shard_map.health.crash_term < gossip.crash_term <= context.raft.term and self._is_member(sender):
            shard_map.health.crash_term = gossip.crash_term
        if context.primary_of(shard_of(sender)) == sender:
            shard_map.health.record_silent(shard_of(sender), gossip.silent)
            if not (gossip.loading or self._is_member(sender)):
                users = context.users
                users.version_elsewhere = max(users.version_elsewhere or 0, gossip.access_version)
        self._receive_side_messages(sender, gossip)
        context.moves.on_gossip(sender, gossip.slots_digest)
        if gossip.access_version < context.users.access.version:
            context.host.send(sender, AccessRecord(context.users.access.encode()))
        for record in context.roster.newer_than(gossip.members):
            context.host.send(sender, record)
        if context.roster.is_behind(gossip.members):  # the sender may be the only remaining member known here
            self.send(sender)

    def _receive_side_messages(self, sender: NodeId, gossip: Gossip) -> None:
        for tag, body in gossip.envelopes:
            if (handler := self._handlers.get(tag)) is not None:
                handler(sender, body)
            else:
                self._context.log.warning("side_message_not_understood", peer=sender, tag=tag)

    def update_health(self, now_us: int) -> None:
        """Update this node's health information, and gossip any change to all peers. It covers whether this
        node is loading data. On a leader it also lists the unresponsive members."""
        context, health = self._context, self._context.shard_map.health
        silent: tuple[NodeId, ...] = ()
        if context.raft.is_leader:
            members = [node.id for node in context.shard.nodes if not node.joining]
            silent = self._roll.call(now_us, members, {context.node_id, *context.raft.answering()})
            for node in sorted({*silent} ^ {*self._silent}):
                if node in silent:
                    context.log.warning("node_lost", peer=node)
                elif node in members:
                    context.log.info("node_found", peer=node)
            health.record_silent(context.shard.id, silent)
        else:
            self._roll.forget()
        loading = context.replica.is_loading
        health.record_loading(context.node_id, loading)
        if (loading, silent) != (self._loading, self._silent):
            self._loading, self._silent = loading, silent
            self.send_to_all()
