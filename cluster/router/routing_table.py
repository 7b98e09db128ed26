"""A router's knowledge of the cluster, derived from the latest report of each node that it reaches.

1. A shard's primary is the node that reports to serve in the highest term that any member reports. So a
   primary that is paused or isolated is replaced as soon as another member has begun a newer term. That
   member may itself be cut off from its peers, so a primary that keeps reporting to serve is used again.
2. The slots come from the layout with the highest epoch, and never go back to an older one.

Outdated knowledge delays a command but never gives a wrong answer, because only the primary of the owning
shard executes it.
"""

from typing import Final

from azimuth.cluster.forwarder.resumption import Primary
from azimuth.cluster.front.commands.routes import Address, Layout, NodeReport
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.shard.routing.slots import bitmap_of
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId, Slot

HOLDS_SHARED_STATE = True

CONFIRMING_REPORTS: Final = 20  # of a primary behind a newer term; at least 200 ms, while commands wait


class RoutingTable:
    """The primaries, the slots' owners and the nodes' addresses."""

    def __init__(self) -> None:
        self.reports: dict[NodeId, NodeReport] = {}  # each with its layout
        self.primaries: dict[ShardId, Primary] = {}
        self.shards: list[ShardId] = []  # those that own slots, sorted; empty until a node has reported
        self.layouts_seen = 0  # grows when slots move
        self.shards_seen = 0  # the sum of the numbers of shards of all earlier layouts
        self.announced: dict[NodeId, list[Address]] = {}  # the last known members
        self.identities: dict[NodeId, NodeIdentity] = {}  # of all nodes that have ever reported
        self.lost_us: dict[NodeId, int] = {}  # when each node last stopped answering
        self._reached_at: dict[NodeId, Address] = {}
        self._asked_us: dict[NodeId, int] = {}  # when the request for each report was sent
        self._commit_indexes: dict[ShardId, int] = {}
        # For each shard whose primary is behind a member's term: these two, and the primary's reports since
        self._doubts: dict[ShardId, tuple[Primary, int, int]] = {}
        self.layout = Layout("", -1, {}, {})  # the one from which the slots come
        self.owners: list[ShardId] = []  # by slot
        self.bitmaps: dict[ShardId, int] = {}  # the slots of each shard

    @property
    def lacks_primary(self) -> bool:
        """Whether a shard that owns slots has no known primary."""
        return any(shard not in self.primaries for shard in self.shards)

    @property
    def first_primary(self) -> NodeId | None:
        """The primary of the first shard, which commits the users and the parameters, or None."""
        primary = self.primaries.get(self.shards[0]) if self.shards else None
        return None if primary is None else primary.node

    @property
    def users_version(self) -> int | None:
        """The version of the users that the first shard's primary reports, or None if it is unknown."""
        return None if (node := self.first_primary) is None else self.reports[node].users_version

    @property
    def login_lease_end_us(self) -> int:
        """The time on the router's real clock until which it may repeat the logins of `users_version`."""
        node = self.first_primary
        return 0 if node is None else self._asked_us[node] + self.reports[node].login_lease_us

    @property
    def primaries_read_several_slots(self) -> bool:
        """Whether each known primary accepts an MGET with keys in several of its slots."""
        return all(self.reports[primary.node].reads_several_slots for primary in self.primaries.values())

    def can_bind(self, node: NodeId) -> bool:
        """Return whether `node` has reported that it binds new connections, so that they can be settled."""
        return node in self.reports and self.reports[node].opening_epoch is not None

    def owner(self, slot: Slot | None) -> ShardId:
        """Return the shard of `slot`, or the first shard for None. A node must have reported."""
        return self.shards[0] if slot is None else self.owners[slot]

    def commit_index(self, shard: ShardId) -> int:
        """Return a log index that the shard has committed, or 0."""
        return self._commit_indexes.get(shard, 0)

    def address_of(self, node: NodeId) -> Address:
        """Return the address at which `node` has last reported. Another node may answer there too. Raises
        KeyError if `node` has never reported."""
        return self._reached_at[node]

    def identity_of(self, node: NodeId) -> NodeIdentity:
        """Return the identity that `node` has last reported. Raises KeyError if it never has."""
        return self.identities[node]

    def add_report(self, address: Address, report: NodeReport, asked_us: int = 0) -> None:
        """Record the report of the node at `address`, which was requested at `asked_us`. Without a layout,
        its previous layout still holds."""
        if report.layout is None:
            self.reports[report.node] = report._replace(layout=self.reports[report.node].layout)
        else:
            self.reports[report.node] = report
            self._update_members()
            self._update_slots(report.layout)
        self._reached_at[report.node], self._asked_us[report.node] = address, asked_us
        self.identities[report.node] = NodeIdentity.of(report)
        self._update_primary(report.shard, report.node)

    def remove_report(self, node: NodeId, now_us: int) -> None:
        """Forget the report of a node that no longer answers."""
        self.lost_us[node] = now_us
        self._update_primary(self.reports.pop(node).shard)

    def _update_primary(self, shard: ShardId, reporter: NodeId | None = None) -> None:
        """Choose the shard's primary again, after a new report of `reporter` or the loss of a report."""
        members = [report for report in self.reports.values() if report.shard == shard]
        # Not the highest ever seen: a new shard may get the id of a removed one.
        self._commit_indexes[shard] = max((report.commit_index for report in members), default=0)
        doubt = self._doubts.pop(shard, None)
        serving = [Primary(report.node, report.term) for report in members if report.is_primary]
        primary = max(serving, key=lambda one: one.term, default=None)
        term = max((report.term for report in members), default=0)
        if primary is not None and primary.term < term:
            reports = doubt[2] + (reporter == primary.node) if doubt and doubt[:2] == (primary, term) else 0
            self._doubts[shard] = primary, term, reports
            primary = primary if reports >= CONFIRMING_REPORTS else None
        if primary is not None:
            self.primaries[shard] = primary
        else:
            self.primaries.pop(shard, None)

    def _update_members(self) -> None:
        """Collect the nodes that any report lists. A node knows its own address best. For a node that has
        not reported, all listed addresses count, because a node that is behind lists an old one."""
        layouts = [(report.node, report.layout) for report in self.reports.values() if report.layout]
        self.announced = {}
        for node, at in dict.fromkeys(pair for _, layout in layouts for pair in layout.addresses.items()):
            self.announced.setdefault(node, []).append(at)
        self.announced |= {node: [one.addresses[node]] for node, one in layouts if node in one.addresses}

    def _update_slots(self, layout: Layout) -> None:
        if layout.epoch <= self.layout.epoch:
            return
        ranges = sorted(
            (first, last, shard) for shard, owned in layout.slots.items() for first, last in owned
        )
        if sum(last - first + 1 for first, last, _ in ranges) != SLOT_COUNT:
            return  # a node may hear of moved slots before it hears of their new shard
        self.layout = layout
        self.bitmaps = {shard: bitmap_of(owned) for shard, owned in layout.slots.items()}
        self.layouts_seen += 1
        self.shards_seen += len(self.shards)
        self.shards = sorted({shard for *_, shard in ranges})
        self.owners = [shard for first, last, shard in ranges for _ in range(first, last + 1)]
