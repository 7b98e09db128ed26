"""A Raft group whose members lose their disks, for the Raft tests and a regression scenario."""

from azimuth.cluster.raft import EntryKind, RaftConfig
from azimuth.cluster.types import NodeId
from tests.raft.harness import Cluster, FixedRng, Member
from tests.support.memory_storage import MemoryStorage

A, B, C, D, E = (NodeId(str(number)) for number in range(1, 6))


def make_cluster() -> Cluster:
    """Return a cluster of three in which member 1 leads and has committed one entry."""
    timeouts = {A: 150, B: 200, C: 250}
    cluster = Cluster([Member(n, MemoryStorage(), RaftConfig(), FixedRng(ms)) for n, ms in timeouts.items()])
    for name in timeouts:
        cluster.start(name)
    cluster.run(400)
    propose(cluster, A, b"x")
    cluster.run(100)
    assert cluster.node(A).is_leader
    return cluster


def propose(cluster: Cluster, leader: NodeId, payload: bytes) -> None:
    cluster.act(leader, lambda node: node.propose(EntryKind.EFFECTS, payload))


def check_deposed_leader_gets_no_majority() -> None:
    """Assert that a deposed leader cannot commit with the help of a member that has lost its disk.

    Members 2 and 3 commit in a newer term. Then 2 goes down, 3 loses its disk, and 1 still believes that
    it leads.
    """
    cluster = make_cluster()
    others = [(A, B), (B, A), (A, C), (C, A)]
    cluster.cut |= set(others)
    while not cluster.node(B).is_leader:
        cluster.run(10)
    propose(cluster, B, b"new")
    cluster.run(10)
    committed = cluster.node(B).commit_index
    assert committed == cluster.node(B).last_index
    cluster.crash(B)
    cluster.wipe(C)
    cluster.start(C)
    assert cluster.node(A).is_leader, "test setup failed"
    cluster.cut -= {(A, C), (C, A)}
    for _ in range(committed):
        propose(cluster, A, b"old")
    cluster.run(1000)
    assert cluster.node(A).commit_index < committed
    cluster.cut.clear()
    cluster.start(B)
    cluster.run(2000)
    kept = [cluster.node(name).entries(committed, committed, 1)[0].payload for name in (A, B, C)]
    assert kept == [b"new"] * 3
