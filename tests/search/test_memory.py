"""The replies and merges of search queries stay within the memory that is counted for them."""

import tracemalloc
from functools import partial

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.protocol.resp import encode_bulk
from azimuth.cluster.search.memory import NO_MEMORY, TOO_LARGE, MeteredReply
from azimuth.cluster.search.queries import replies
from azimuth.cluster.search.queries.aggregation import plan_aggregate
from azimuth.cluster.search.queries.hits import plan_search
from tests.search.accounts import MB, search_memory

ROWS = 1_000
PACKER_BYTES = 256 << 10  # a fixed cost, for which every merge has room


def fields(number, count):
    return {b"f%d" % at: b"%d" % (100 + number) for at in range(count)}


def shard_reply(rows, protocol):
    """Encode `rows`, each of which has the parts of a RESP3 result in the order of RESP2."""
    if protocol == 2:
        parts = [
            part[b"f0"] if name == b"required_fields" else part for row in rows for name, part in row.items()
        ]
        return replies.encode([len(rows), *parts], 2)
    results = b"".join(replies.encode_result({**row, b"values": []}) for row in rows)
    return replies.encode_results(len(rows), len(rows), results, b"STRING")


def plain_row(number, count):
    return {b"extra_attributes": fields(number, count)}


def sorted_row(number, count):
    return {b"required_fields": {b"f0": b"#%d" % number}, **plain_row(number, count)}


def hit(number, count):
    return {b"id": b"doc:%d" % number, b"score": 1.5, **plain_row(number, count)}


aggregate = partial(plan_aggregate, open_cursor=None)
QUERIES = {
    "concatenated": (aggregate, "FT.AGGREGATE i * LOAD *", plain_row),
    "sorted": (aggregate, "FT.AGGREGATE i * SORTBY 1 @f0 LIMIT 0 9999", sorted_row),
    "grouped": (aggregate, "FT.AGGREGATE i * GROUPBY 1 @f0", sorted_row),
    "hits": (plan_search, "FT.SEARCH i * LIMIT 0 9999", hit),
}


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("field_count", [1, 10])
@pytest.mark.parametrize("query", QUERIES)
def test_merge_takes_no_more_memory_than_its_plan_estimates(query, field_count, protocol):
    make_plan, text, make_row = QUERIES[query]
    limits = {"row_bytes_max": MB // 8} if make_plan is aggregate else {}
    plan = make_plan(text.encode().split(), protocol, has_one_shard=False, **limits)
    halves = range(ROWS // 2), range(ROWS // 2, ROWS)
    shards = [shard_reply([make_row(number, field_count) for number in half], protocol) for half in halves]
    tracemalloc.start()
    try:
        merged = plan.reply_from(shards)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert merged.count(b"$2\r\nf0\r\n") == ROWS
    assert peak_bytes - PACKER_BYTES <= plan.memory_of(shards) < 4 * peak_bytes


def test_row_that_needs_too_much_memory_is_refused():
    plan = aggregate(b"FT.AGGREGATE i * LOAD *".split(), 2, has_one_shard=False, row_bytes_max=MB)
    with pytest.raises(Err, match="One row needs more than 1 MB"):
        plan.reply_from([shard_reply([plain_row(0, 10_000)], 2)])


def test_merge_may_use_the_free_memory_and_half_a_budget_more():
    memory = search_memory(4 * MB)
    memory.check_merge(6 * MB)
    memory.held_bytes = MB
    with pytest.raises(Err, match=r"needs 6 MB of memory.* leaves 5 MB.*client_memory_bytes_max"):
        memory.check_merge(6 * MB)


class Engine:
    """An engine connection, and the gate in which its replies wait until `commit` is called."""

    committed = tapped = 0

    def __init__(self):
        self.commit = None
        self.lane = ClientLane(
            engine=self, protocol=2, gate=self, on_boundary=id, on_lost=pytest.fail, call_soon=id
        )

    def open_lane(self, *callbacks):
        return self

    def write(self, data): ...

    def submit(self, offset, deliver, size):
        self.commit = deliver

    def answer(self, memory, *sizes):
        """Answer one query for each of `sizes`. Returns the list that gets the delivered replies."""
        delivered = []
        for _ in sizes:
            self.lane.submit(MeteredReply(memory, delivered.append), b"query")
        self.lane.flush()
        data = b"".join(encode_bulk(bytes(size)) for size in sizes) + b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n"
        self.lane._turns.spend = id
        for start in range(0, len(data), 30_000):
            self.lane.on_data(data[start : start + 30_000])
        return delivered


def test_engine_replies_are_counted_and_discarded_beyond_their_limits():
    memory, engine = search_memory(4 * MB), Engine()
    delivered = engine.answer(memory, 600_000, 600_000, 10)
    assert 550_000 < memory.held_bytes < 1.1 * MB
    engine.commit()
    assert delivered == [encode_bulk(bytes(600_000)), NO_MEMORY, encode_bulk(bytes(10))]
    delivered = engine.answer(memory, 3 * MB)
    assert memory.held_bytes < 1.1 * MB
    engine.commit()
    assert (delivered, memory.held_bytes) == ([TOO_LARGE], 0)


def test_replies_of_a_lost_lane_are_released():
    memory = search_memory(4 * MB)
    Engine().answer(memory, 600_000)
    memory.on_lanes_lost()
    assert memory.held_bytes == 0
