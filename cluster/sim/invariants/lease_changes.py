"""Checks a leader's lease while its members restart with other timeouts (invariant 7)."""

from collections.abc import Callable

from azimuth.cluster.node import Node
from azimuth.cluster.node.host import Handshake
from azimuth.cluster.sim.invariants.interception import intercept
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.types import NodeId


def watch_lease(process: SimProcess, node: Node) -> None:
    """Check that a handshake never extends the lease of `node`, and that no member has announced a shorter
    lease than `node` holds, or a shorter heartbeat interval than it keeps."""
    heartbeats_us: dict[NodeId, int] = {}
    announced_us: dict[NodeId, int] = {}

    def check_length() -> None:
        left_us = node.raft.lease_until_us() - process.now_us()
        for peer in node.raft.peers if left_us > 0 else ():
            assert left_us <= announced_us.get(peer, left_us), f"the lease is longer than {peer} allows (7)"

    def check_heartbeats() -> None:
        raft = node.raft
        if raft._leadership is None or raft.reclaim is not None:
            return
        if node.installing:  # this Raft state machine has stopped for good, and a follower will replace it
            return
        for peer in filter(heartbeats_us.__contains__, raft.peers):
            progress = raft._leadership.progress[peer]
            if progress.sent_at_us is not None and not progress.heartbeat_due:
                silence_us = raft.clock.now_us - progress.sent_at_us
                assert silence_us < heartbeats_us[peer], f"heartbeats are rarer than {peer} expects (7)"

    def on_handshake(receive: Callable[..., None], peer: NodeId, handshake: Handshake) -> None:
        before_us = max(node.raft.lease_until_us(), process.now_us())
        receive(peer, handshake)
        assert node.raft.lease_until_us() <= before_us, f"the handshake of {peer} extends the lease (7)"
        if handshake.timing is not None:
            announced_us[peer] = handshake.timing.lease_ms * 1000
            heartbeats_us[peer] = handshake.timing.heartbeat_ms * 1000
        check_length()

    def on_tick(tick: Callable[..., object], *arguments: object) -> object:
        check_length()
        result = tick(*arguments)
        check_heartbeats()
        return result

    intercept(node, "on_handshake", on_handshake)
    intercept(node, "on_tick", on_tick)
