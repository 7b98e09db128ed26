"""Random faults for a `Cluster`. Each kind is one method and every choice is an integer, so both hypothesis
and a seed can drive them.

Packets are reordered, dropped and duplicated. Disks delay writes. Machines crash (losing unwritten data),
restart, pause and resume. Links break in one direction, and clocks run up to 5 % off. After `heal`, the group
must work again within a bounded time.
"""

import random
from collections.abc import Callable
from contextlib import suppress

from azimuth.cluster.errors import NotLeader
from azimuth.cluster.raft import AppendEntries, AppendResponse, EntryKind, Membership, RaftConfig, RaftNode
from azimuth.cluster.types import Index, NodeId
from tests.raft.harness import Cluster, Member, Packet
from tests.support.memory_storage import MemoryStorage

PACKETS_MAX = 300  # older ones are lost
RECOVERY_MS = 3000


class Chaos:
    def __init__(self, rng: random.Random, voters: int, learners: int = 0) -> None:
        """Start a cluster with tiny limits, so that windows fill and caches overflow constantly."""
        ids = [NodeId(str(number)) for number in range(1, voters + learners + 1)]
        config = RaftConfig(
            inflight_messages_max=rng.choice([1, 2, 8]),
            message_bytes_max=rng.choice([8, 64, 1 << 20]),
            cache_bytes_max=rng.choice([1, 600, 1 << 20]),
            apply_bytes_max=rng.choice([1, 64, 1 << 20]),
        )
        members = [Member(name, MemoryStorage(), config, random.Random(rng.random())) for name in ids]
        for member in members:
            member.clock_offset_us = rng.randrange(10**9)
            member.clock_percent = rng.randint(95, 105)
        self.cluster = Cluster(members, learners=ids[voters:])
        self.ids = ids
        self.proposed = self.changes = 0
        self.loses_disks = True
        self.stuck: list[Packet] = []
        for name in ids:
            self.cluster.start(name)

    # ── faults; `pick` selects the target ───────────────────────────────────────────────────────────────────

    def advance(self, ms: int) -> None:
        self.cluster.advance(ms)
        del self.cluster.packets[:-PACKETS_MAX]

    def deliver(self, pick: int) -> None:
        packet = self._take(pick)
        if packet is not None:
            self.cluster.deliver(packet)
            self.cluster.check_leases()

    def deliver_oldest(self, count: int) -> None:
        for _ in range(count):
            self.deliver(0)

    def linger(self, ms: int) -> None:
        """Run for `ms` without new faults, so that earlier faults can take effect."""
        for _ in range(ms // 10):
            self.advance(10)
            self.deliver_oldest(len(self.cluster.packets))

    def delay(self, pick: int) -> None:
        """Hold back one packet until `undelay`, preferring rare message types."""
        packets = self.cluster.packets
        rare = [p for p in packets if not isinstance(p.message, AppendEntries | AppendResponse)] or packets
        if rare:
            packet = rare[pick % len(rare)]
            packets.remove(packet)
            self.stuck.append(packet)

    def undelay(self) -> None:
        self.cluster.packets[:0] = self.stuck
        self.stuck.clear()

    def deliver_twice(self, pick: int) -> None:
        packet = self._take(pick)
        if packet is not None:
            self.cluster.packets.append(packet)
            self.cluster.deliver(packet)

    def drop(self, pick: int) -> None:
        if self.cluster.packets:
            del self.cluster.packets[pick % len(self.cluster.packets)]

    def propose(self, pick: int, count: int) -> None:
        leaders = [node for node in self.cluster.leaders() if node in self.cluster.running()]
        if leaders:
            node = leaders[pick % len(leaders)]
            self.cluster.act(node.node_id, lambda node: self._propose(node, count))

    def transfer(self, pick: int) -> None:
        def ask(node: RaftNode) -> None:
            try:
                node.transfer(self.ids[pick % len(self.ids)], self.cluster.clock(node.node_id))
            except ValueError:
                pass

        self._each_leader(ask)

    def change(self, pick: int) -> None:
        """Start a change to a random set of members. New voters catch up as learners first, and at least
        three voters remain if disks can be lost. A leader with a joint membership reverts it instead."""
        least = min(3 if self.loses_disks else 1, len(self.ids))
        wanted = frozenset(name for place, name in enumerate(self.ids) if pick >> place & 1)

        def ask(node: RaftNode) -> None:
            if node.membership.outgoing:
                with suppress(ValueError):
                    node.revert_membership()
                return
            ready = node.membership.voters | {name for name in wanted if node.has_caught_up(name)}
            voters = wanted & ready if len(wanted & ready) >= least else node.membership.voters
            learners = wanted - voters
            if (voters, learners) == (node.membership.voters, node.membership.learners):
                return
            with suppress(ValueError, NotLeader):
                node.change_membership(Membership(voters, learners=learners))
                self.changes += 1

        self._each_leader(ask)

    def read(self) -> None:
        self._each_leader(self.cluster.safety.begin_read)

    def crash(self, pick: int, kept: int) -> None:
        """Crash a member, preferring one with pending writes."""
        up = [name for name in self.ids if self.cluster.members[name].node is not None]
        writing = [name for name in up if self.cluster.members[name].disk.waiting]
        if up:
            names = writing or up
            self.cluster.crash(names[pick % len(names)], kept)

    def wipe(self, pick: int) -> None:
        """Erase one voter's disk, within the guarantee: only one at a time, and only with at least three
        voters."""
        voters = sorted(self.cluster.membership.voters)
        if self.loses_disks and len(voters) > 2 and not self.cluster.safety.wiped:
            self.cluster.wipe(voters[pick % len(voters)])

    def restart(self, pick: int) -> None:
        down = [name for name in self.ids if self.cluster.members[name].node is None]
        if down:
            self.cluster.start(down[pick % len(down)])

    def pause(self, pick: int) -> None:
        self.cluster.members[self.ids[pick % len(self.ids)]].paused = True

    def resume(self, pick: int) -> None:
        self.cluster.members[self.ids[pick % len(self.ids)]].paused = False

    def hold_disk(self, pick: int) -> None:
        self.cluster.members[self.ids[pick % len(self.ids)]].disk.held = True

    def write_one(self, pick: int) -> None:
        self.cluster.write_one(self.ids[pick % len(self.ids)])

    def release_disk(self, pick: int) -> None:
        self.cluster.release_disk(self.ids[pick % len(self.ids)])

    def cut(self, pick: int) -> None:
        self.cluster.cut.add((self.ids[pick % len(self.ids)], self.ids[pick // 8 % len(self.ids)]))

    def cut_pair(self, pick: int) -> None:
        self.cut(pick)
        a, b = self.ids[pick % len(self.ids)], self.ids[pick // 8 % len(self.ids)]
        self.cluster.cut.add((b, a))

    def repair_links(self) -> None:
        self.cluster.cut.clear()

    # ── healing ─────────────────────────────────────────────────────────────────────────────────────────────

    def heal(self) -> None:
        self.cluster.cut.clear()
        for name, member in self.cluster.members.items():
            member.paused = False
            if member.node is None:
                self.cluster.start(name)
            self.cluster.release_disk(name)

    def check_recovery(self) -> None:
        """Check liveness: after healing, the group elects a leader and commits a new entry, and all members
        apply the same log."""
        self.heal()
        self.cluster.deliver_all()
        floor: Index | None = None
        for _ in range(RECOVERY_MS // 50):
            self.cluster.run(50)
            leaders = self.cluster.leaders()
            if floor is None and len(leaders) == 1 and leaders[0].transferring_to is None:
                self.propose(0, 1)
                floor = leaders[0].last_index
            members = leaders[0].membership if leaders else self.cluster.membership
            nodes = [node for node in self.cluster.running() if node.node_id in members.members]
            if (
                floor is not None
                and not members.outgoing
                and all(node.commit_index >= max(floor, node.membership_index) for node in nodes)
            ):
                break
        else:
            raise AssertionError("the healed group did not recover")
        logs = [self.cluster.members[name].applied for name in sorted(members.members)]
        assert all(log == logs[0] for log in logs), "replicas differ"

    def _take(self, pick: int) -> Packet | None:
        ready = [p for p in self.cluster.packets if not self.cluster.members[p.to].paused]
        if not ready:
            return None
        packet = ready[pick % len(ready)]
        self.cluster.packets.remove(packet)
        return packet

    def _propose(self, node: RaftNode, count: int) -> None:
        for _ in range(count):
            self.proposed += 1
            try:
                node.propose(EntryKind.EFFECTS, b"%d" % self.proposed)
            except NotLeader:
                return

    def _each_leader(self, act: Callable[[RaftNode], object]) -> None:
        for node in self.cluster.leaders():
            if node in self.cluster.running():
                self.cluster.act(node.node_id, act)


def run_seed(seed: int, steps: int, *, changes: bool = False) -> Chaos:
    """Run one random test. `seed` determines every choice, including which faults occur and how often (swarm
    testing). With `changes`, the membership also changes."""
    rng = random.Random(seed)
    voters, learners = rng.choice([1, 2, 3, 3, 3, 5]), rng.choice([0, 0, 1])
    chaos = Chaos(rng, voters, rng.choice([1, 2, 3]) if changes else learners)
    large = 1 << 16
    usual: list[Callable[[], None]] = [
        lambda: chaos.advance(rng.randint(1, 15)),
        lambda: chaos.deliver_oldest(rng.randint(1, 8)),
        lambda: chaos.propose(rng.randrange(large), rng.randint(1, 3)),
        lambda: chaos.write_one(rng.randrange(large)),
        lambda: chaos.read(),
    ]
    faults: list[Callable[[], None]] = [
        lambda: chaos.deliver(rng.randrange(large)),
        lambda: chaos.deliver_twice(rng.randrange(large)),
        lambda: chaos.drop(rng.randrange(large)),
        lambda: chaos.transfer(rng.randrange(large)),
        lambda: chaos.crash(rng.randrange(large), rng.randint(0, 3)),
        lambda: chaos.pause(rng.randrange(large)),
        lambda: chaos.hold_disk(rng.randrange(large)),
        lambda: chaos.cut(rng.randrange(large)),
        lambda: chaos.advance(rng.randint(50, 500)),
        lambda: chaos.cut_pair(rng.randrange(large)),
        lambda: chaos.delay(rng.randrange(large)),
        lambda: chaos.linger(rng.randrange(20, 350)),
        lambda: chaos.linger(rng.randrange(20, 150)),
    ]
    cures: list[Callable[[], None]] = [
        lambda: chaos.restart(rng.randrange(large)),
        lambda: chaos.resume(rng.randrange(large)),
        lambda: chaos.release_disk(rng.randrange(large)),
        lambda: chaos.repair_links(),
        lambda: chaos.undelay(),
    ]
    weights: list[float] = [rng.choice([0, 1, 1, 4]) for _ in faults]
    faults.append(lambda: chaos.wipe(rng.randrange(large)))
    weights.append(rng.choice([0, 0, 0.05, 0.3]))  # rare, because little happens while a member cannot vote
    if changes:
        chaos.loses_disks = weights[-1] > 0
        faults.append(lambda: chaos.change(rng.randrange(large)))
        weights.append(rng.choice([0.3, 1, 4]))
    actions = usual + faults + cures
    scale = rng.choice([0.3, 1.0, 3.0])
    chances = (
        [30.0, 40.0, 10.0, 5.0, 3.0] + [weight * scale for weight in weights] + [2.0 * scale] * len(cures)
    )
    for _ in range(steps):
        rng.choices(actions, chances)[0]()
    chaos.check_recovery()
    return chaos
