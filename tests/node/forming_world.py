"""Nodes in memory whose shards form like real ones, and can lose their disks."""

from types import SimpleNamespace

from azimuth.cluster.node import SnapshotSetup
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.shard.snapshot.manager import SnapshotPolicy
from azimuth.cluster.shard.snapshot.store import Opened
from azimuth.cluster.sim.machine.stored_state import SimHistory
from tests.support.memory_storage import MemoryStorage
from tests.support.node_world import Member, World

SECOND = 1_000_000


class FormingWorld(World):
    """A world whose shards form like real ones. Its nodes store nothing but their logs."""

    def __init__(self, *arguments, **options) -> None:
        super().__init__(*arguments, **options)
        self.request_first_start()

    def request_first_start(self) -> None:
        for member in self.members.values():
            member.node.bootstrap.request_first_start(may_start=True)

    def new_incarnation(self) -> int:
        return self.rng.getrandbits(52) + 1

    def snapshot_setup(self, member: Member) -> SnapshotSetup:
        shell = SimpleNamespace(
            files=None, wall_ms=lambda: self.now // 1000, on_recovery_finished=lambda: None
        )
        is_empty = not member.storage.last_index
        return SnapshotSetup(shell, SnapshotPolicy(), Opened([], None, False), is_empty, SimHistory())

    def nodes(self, shard: str = "0001") -> list:
        return [it.node for it in self.members.values() if it.id.startswith(shard) and it.alive]

    def restart(self, *, loses_disks: bool = False) -> None:
        """Restart the running nodes of the first shard."""
        for node in self.nodes():
            self.crash(node.node_id)
            if loses_disks:
                self.members[node.node_id].storage = MemoryStorage()
            self.start(node.node_id)

    def lose_and_accept(self) -> None:
        self.restart(loses_disks=True)
        self.run(SECOND // 2)
        for node in self.nodes():
            assert node.bootstrap.phase is BootstrapPhase.LOST
            node.bootstrap.accept_loss()

    def history_id(self, shard: str = "0001") -> int:
        self.run_until(lambda: all(node.history.record.history_id for node in self.nodes(shard)))
        (found,) = {node.history.record.history_id for node in self.nodes(shard)}
        return found
