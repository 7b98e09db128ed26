"""A batch that a lane refuses while the engine is busy leaves no state for the next batch."""

import pytest

from azimuth.cluster.front.lanes.lane import Queued, ScriptReply
from tests.front.lanes.fakes import ROLE_100, FakeGate, Receiver, make

ROLE = b"*1\r\n$4\r\nROLE\r\n"


def submit_script(lane, text):
    lane.submit(ScriptReply(Receiver(), lambda *span: None, apart=False), text)


def submit_transaction(lane, text):
    lane.submit_block(Receiver(), text, 1, Queued())


@pytest.mark.parametrize("submit", [submit_script, submit_transaction])
def test_script_or_transaction_after_a_refused_one_still_gets_its_start_offset(submit):
    lane, engine, _ = make(FakeGate())
    lane.submit(Receiver(), b"slow")
    lane.flush()
    submit(lane, b"refused")
    lane.refuse_gathered(b"-BUSY\r\n")
    lane.on_data(b"+OK\r\n" + ROLE_100)
    submit(lane, b"next")
    lane.flush()
    assert engine.sent == b"slow" + ROLE + ROLE + b"next" + ROLE
