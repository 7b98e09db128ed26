"""The timers of the C log that decide whether a shard can elect another leader, with the real data thread."""

import socket
import sys
from contextlib import closing

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.core import LostReplies
from azimuth.cluster.front.native.log import EffectStream, PeerState
from azimuth.cluster.raft.messages import AppendResponse, RequestVote
from azimuth.cluster.runtime.process_setup import now_us
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.types import Index, Term
from tests.native.follower_core import FOLLOWER, LINK, TERM, WAL, append, framed
from tests.native.stepped_core import SteppedCore
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
    pytest.mark.skipif(sys.platform != "linux", reason="there is no epoll"),
]

GOSSIP = framed(1, Gossip(()))
PRE_VOTE = framed(1, RequestVote(Term(TERM + 1), Index(10), TERM, True, False))
WINDOW_UPDATE = b"\0\0\4\x08\0\0\0\0\0\0\0\0\1"
HEARTBEAT = framed(1, append(11, ()))


@pytest.mark.parametrize(
    ("data", "is_contact"),
    [(GOSSIP, False), (PRE_VOTE, False), (WINDOW_UPDATE + GOSSIP, False), (HEARTBEAT, True)],
    ids=["gossip", "pre-vote", "window update", "heartbeat"],
)
def test_only_an_accepted_append_is_contact_with_the_leader(data, is_contact) -> None:
    core, began_us = native.make_core(), now_us()
    core.start()
    ours, leader = socket.socketpair()
    with closing(ours), closing(leader):
        ours.setblocking(False)
        raft = FOLLOWER._replace(leader_contact_us=began_us, heartbeat_us=10**9)
        core.hand_off_log(raft, WAL, [PeerState(LINK._replace(socket=ours.fileno()))], EffectStream())
        leader.sendall(data)

        def has_read() -> bool:
            report = core.fetch_log(False, now_us())
            return bool(report.stop_reason or report.peers[0].link.frames_received)

        wait_until(has_read, "the data thread has read the message")
        assert (core.fetch_log(True, now_us()).leader_contact_us > began_us) == is_contact
        core.lose(LostReplies(b"", b""))


@pytest.mark.parametrize("python_runs", [True, False])
def test_leader_sends_heartbeats_only_while_python_runs(python_runs) -> None:
    core = SteppedCore()
    raft = FOLLOWER._replace(leads=True, lease_us=110_000, unfetched_us_max=1_000_000)
    core.hand_off_log(raft, WAL, [PeerState(LINK, match_index=10, sent_at_us=40_000)], EffectStream())
    for number, at_us in enumerate(range(40_000, 1_200_000, 40_000), 1):
        core.turn_log(False, at_us)
        core.receive_for_log(0, framed(number, AppendResponse(TERM, True, Index(10), TERM, number)), at_us)
        if python_runs and number % 12 == 0:
            core.fetch_log(False, at_us)
    assert bool(core.turn_log(False, 1_200_000).outgoing[0]) == python_runs
    reason = core.fetch_log(True, 1_200_000).stop_reason
    assert reason == (None if python_runs else "the event loop is blocked")
