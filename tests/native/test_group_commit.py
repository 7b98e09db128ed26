"""An entry of the native log waits only for writes that are under way, and only for a limited time."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.native.core import Flag, NativeCommand
from azimuth.cluster.front.native.log import EffectStream, PeerState
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.raft.messages import AppendResponse
from azimuth.cluster.types import Index
from tests.native.follower_core import FOLLOWER, LINK, TERM, WAL, framed
from tests.native.stepped_core import SteppedCore

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

NOW_US = 5_000
FIRST, SECOND, THIRD = (encode_command([b"SET", key, b"v"]) for key in (b"first", b"second", b"third"))


class Primary:
    """A leader core whose clients, engine and followers are played by the test."""

    def __init__(self):
        self.core = core = SteppedCore()
        core.learn(NativeCommand("set", -3, Flag.MAY_WRITE))
        core.learn(NativeCommand("get", 2, Flag.READS_A_KEY))
        core.own(b"\xff" * 2048)
        core.reset(0)
        core.serve()
        self._lane = core.take_wanted_lanes()[0].id
        core.attach(self._lane)
        raft = FOLLOWER._replace(leads=True, leader_contact_us=0, lease_us=10_000_000)
        core.hand_off_log(raft, WAL, [PeerState(LINK, match_index=10, sent_at_us=1_000)] * 2, EffectStream())
        self._offset = self._commits = 0

    def send(self, command):
        self.core.receive(self.core.adopt(), command)

    def execute(self, write):
        """Let the engine execute `write`, which must be the only command that is waiting."""
        assert self.core.turn(NOW_US).for_lanes[self._lane].startswith(write)
        self._offset += len(write)
        self.core.receive_for_log(-1, write, NOW_US)
        role = b"*3\r\n$6\r\nmaster\r\n:%d\r\n*0\r\n" % self._offset
        self.core.receive_from_engine(self._lane, b"+OK\r\n" + role, NOW_US)

    def next_entry(self, now_us=NOW_US):
        return self.core.turn_log(False, now_us).batch

    def commit(self):
        self._commits += 1
        answer = AppendResponse(TERM, True, Index(10 + self._commits), TERM, 0)
        self.core.receive_for_log(0, framed(self._commits, answer), NOW_US)
        self.core.turn_log(True, NOW_US)


def test_writes_of_mixed_sizes_from_one_client_never_wait():
    primary = Primary()
    for write in [encode_command([b"SET", b"k", bytes(1_000)]), FIRST, SECOND] * 2:
        primary.send(write)
        primary.execute(write)
        assert write in primary.next_entry()
        primary.commit()


def test_entry_does_not_wait_for_a_read():
    primary = Primary()
    primary.send(FIRST)
    primary.execute(FIRST)
    primary.send(encode_command([b"GET", b"k"]))
    assert FIRST in primary.next_entry()


def test_entry_waits_until_no_write_is_under_way():
    primary = Primary()
    primary.send(FIRST)
    for executed, following in ((FIRST, SECOND), (SECOND, THIRD)):
        primary.execute(executed)
        primary.send(following)
        assert primary.next_entry() == b""
    primary.execute(THIRD)
    assert FIRST + SECOND + THIRD in primary.next_entry()


def test_slow_write_delays_an_entry_for_a_limited_time():
    primary = Primary()
    primary.send(FIRST)
    primary.execute(FIRST)
    primary.send(SECOND)
    turn = primary.core.turn_log(False, NOW_US)
    assert (turn.batch, turn.due_us) == (b"", NOW_US + 2_000)
    assert FIRST in primary.next_entry(turn.due_us)
