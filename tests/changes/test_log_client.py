"""The decisions of the feed's client: which member it asks, and when it gives up."""

from dataclasses import replace

import pytest

from azimuth.cluster.changes.log_client import RETRY_US, SHARDS_INTERVAL_US, LogClient
from azimuth.cluster.changes.log_protocol import (
    Answer,
    Kind,
    Request,
    Status,
    decode_answer,
    decode_request,
    run_body,
    start_body,
)
from azimuth.cluster.changes.logs import LogRun, LogStart
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.shard.log_reader import LOG_START, LogPositionGone
from azimuth.cluster.shard.routing.members import GONE_VERSION, members_of
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.simulation import Simulation

SHARD = "0001"
LEADER, SECOND, THIRD = NODES = ["0001-001", "0001-002", "0001-003"]
TOPOLOGY = Simulation(SimConfig(0, shards=2)).topology
RUN = Answer(Status.OK, run_body(LogRun(LOG_START, LOG_START, b"", [], [])), is_current=True)
DOWN = Answer(Status.UNREACHABLE, "it is down")
COMPACTED = Answer(Status.COMPACTED, "it was compacted", is_current=True)
REFUSED = Answer(Status.REFUSED, "it is too old")


class Nodes:
    """A transport whose nodes always give the same answers."""

    def __init__(self, *answers):
        self.answers = dict(zip(NODES, answers, strict=True))
        self.shards = {it.id: (0, members_of(it.nodes).encode()) for it in TOPOLOGY.shards}
        self.asked, self.now_us, self._due = [], 0, []
        self.client = LogClient(TOPOLOGY, self, lambda: self.now_us)
        self.repeat(lambda: self.client.shards() and (self.client.has_shards or None))

    def send(self, channel, node, request, on_answer):
        assert decode_request(request.encode()) == request
        if request.kind is Kind.SHARDS:
            rows = [(shard, *row, f"{shard}-001") for shard, row in self.shards.items()]
            answer = Answer(Status.OK, rows, is_current=True)
        else:
            self.asked.append(node.id)
            answer = self.answers.get(node.id, DOWN)._replace(is_leader=node.id == LEADER)
        self._due.append(lambda: on_answer(decode_answer(answer.encode())))

    def repeat(self, call):
        for _ in range(20):
            if (result := call()) is not None:
                return result
            while self._due:
                self._due.pop(0)()
            self.now_us += RETRY_US
        return None

    def read(self, shard=SHARD):
        return self.repeat(lambda: self.client.read(shard, LOG_START, 0))


def test_replica_is_preferred_and_left_when_it_is_down_or_cut_off():
    nodes = Nodes(RUN, RUN, RUN)
    assert nodes.read() and nodes.read() and set(nodes.asked) == {SECOND}
    for answer, node, following in ((DOWN, SECOND, THIRD), (RUN._replace(is_current=False), THIRD, LEADER)):
        nodes.answers[node] = answer
        assert nodes.read() and nodes.read() and nodes.read() and nodes.asked[-1] == following


@pytest.mark.parametrize("answers", [(RUN, COMPACTED, COMPACTED), (COMPACTED, REFUSED, RUN)])
def test_one_member_with_the_position_is_enough(answers):
    assert Nodes(*answers).read()


@pytest.mark.parametrize("answers", [(DOWN, DOWN, DOWN), (DOWN, COMPACTED, DOWN), (DOWN, REFUSED, DOWN)])
def test_members_that_are_down_are_waited_for(answers):
    nodes = Nodes(*answers)
    assert nodes.read() is None
    nodes.answers[THIRD] = RUN
    assert nodes.read()


@pytest.mark.parametrize(
    ("answers", "error"),
    [
        ((COMPACTED, DOWN, DOWN), LogPositionGone),
        ((DOWN, COMPACTED, COMPACTED), LogPositionGone),
        ((REFUSED, REFUSED, DOWN), ConfigError),
    ],
)
def test_request_fails_when_the_leader_or_most_members_report_it(answers, error):
    with pytest.raises(error):
        Nodes(*answers).read()


def test_first_place_is_the_earliest_of_all_members():
    starts = (LogStart(replace(LOG_START, index=index), 0, SlotRecord(), []) for index in (5, 9))
    nodes = Nodes(*(Answer(Status.OK, start_body(start), is_current=True) for start in starts), DOWN)
    assert nodes.repeat(lambda: nodes.client.first(SHARD)).point.index == 5


def test_unknown_shard_is_waited_for_and_a_removed_one_is_gone():
    nodes = Nodes(RUN, RUN, RUN)
    assert nodes.read("0003") is None
    new = replace(TOPOLOGY.nodes[0], id="0003-001", shard="0003")
    nodes.shards |= {"0002": (GONE_VERSION, b""), "0003": (1, members_of([new]).encode())}
    nodes.answers[new.id] = RUN
    nodes.now_us += SHARDS_INTERVAL_US
    assert nodes.read("0003") and nodes.client.shards() == ["0001", "0003"]
    with pytest.raises(LogPositionGone, match="removed"):
        nodes.read("0002")


@pytest.mark.parametrize(
    "data",
    [b"", b"\xc1", b"\x01", b"\x90", Request(9, "c", "n").encode()]
    + [Request(Kind.READ, "c", "n", replace(LOG_START, index=it)).encode() for it in (-1, "1", None, 1.5)],
)
def test_malformed_request_is_refused(data):
    with pytest.raises(ValueError, match="not a request"):
        decode_request(data)


def test_client_whose_members_were_all_replaced_continues_with_those_of_a_newer_layout():
    new = replace(TOPOLOGY.shards[0].nodes[0], id="0001-009")
    newer = replace(TOPOLOGY, shards=(replace(TOPOLOGY.shards[0], nodes=(new,)), *TOPOLOGY.shards[1:]))
    nodes = Nodes(DOWN, DOWN, DOWN)
    nodes.answers[new.id] = RUN
    assert nodes.read() is None
    nodes.client.add_members(newer)
    assert nodes.read() is not None
