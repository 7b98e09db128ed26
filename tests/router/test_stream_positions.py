"""A forwarder replaces the `$` of a blocking XREAD with an ID, so that a failover keeps its meaning.

tests/e2e/test_arrival_order.py checks the replies on real engines.
"""

import pytest

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.sim.model import connection_commands
from azimuth.cluster.sim.model import data as model_data
from azimuth.cluster.sim.model.commands import COMMAND_TABLE
from azimuth.cluster.sim.model.replies import Refused
from tests.router.forwarders import Forwarding, every_forwarder
from tests.router.router_world import MOMENT, SECOND
from tests.support.node_world import Client

pytestmark = pytest.mark.nightly


@pytest.fixture
def stream_reads(monkeypatch):
    """Teach the model engine an XREAD that blocks forever, and an XINFO STREAM that only the key `…allowed`
    may use. Return the list of the timeout and the ID of each XREAD."""
    seen = []

    def handle(engine, lane, argv):
        seen.append((int(argv[2]), argv[-1]))
        engine.block(lane, [b"never"], 0)

    def describe(engine, lane, argv):
        if not argv[2].endswith(b"allowed"):
            raise Refused("NOPERM User app has no permissions to run the 'xinfo|stream' command")
        return [b"length", 1, b"last-generated-id", b"1-7", b"last-entry", [b"1-1", [b"n", b"1"]]]

    row = [b"xread", -4, [b"readonly", b"blocking"], 4, 4, 1, [b"@read", b"@blocking"], [], [], []]
    stream_row = [b"xinfo|stream", 3, [b"readonly"], 2, 2, 1, [b"@read"], [], [], []]
    info_row = [b"xinfo", -2, [], 0, 0, 0, [b"@slow"], [], [], [stream_row]]
    monkeypatch.setitem(connection_commands.HANDLERS, b"xread", handle)
    monkeypatch.setitem(connection_commands.HANDLERS, b"xinfo", describe)
    for name, arity, flags, *_ in (row, info_row, stream_row):
        monkeypatch.setitem(model_data.ARITIES, name, arity)
        monkeypatch.setitem(model_data.FLAGS, name, frozenset(flags))
    monkeypatch.setattr(CommandTable, "_last", None)
    COMMAND_TABLE.extend([row, info_row])
    yield seen
    del COMMAND_TABLE[-2:]


@every_forwarder
@pytest.mark.parametrize(("xinfo", "last_id"), [("allowed", b"1-7"), ("denied", b"1-1")])
def test_read_of_new_stream_entries_continues_at_its_position(
    kind, xinfo, last_id, stream_reads, monkeypatch
):
    setup = Forwarding(kind, monkeypatch)
    setup.key += xinfo
    world, reader, writer = setup.world, setup.client(), setup.client()
    writer.call("XADD", setup.key, "1-1", "n", 1)
    reader.send("XREAD", "BLOCK", 0, "STREAMS", setup.key, "$")
    world.run(SECOND // 10)
    writer.call("XADD", setup.key, "2-2", "n", 2)
    setup.crash_primary()
    world.run(SECOND)
    assert stream_reads == [(0, last_id)] * 2 and not (reader.closed or reader.replies)


@every_forwarder
def test_read_behind_another_command_of_a_pipeline_gets_its_position(kind, stream_reads, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    reader = setup.client()
    reader.send_all(("GET", setup.key), ("XREAD", "BLOCK", 0, "STREAMS", setup.key + "allowed", "$"))
    setup.world.run_until(lambda: bool(stream_reads))
    assert (stream_reads, reader.replies) == ([(0, b"1-7")], [None])


@every_forwarder
def test_later_write_to_the_stream_follows_the_read(kind, stream_reads, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    key, reader, writer = setup.key + "allowed", setup.client(), setup.client()
    setup.delay_replies(MOMENT)
    reader.send("XREAD", "BLOCK", 0, "STREAMS", key, "$")
    setup.world.run(MOMENT // 10)
    writer.send("XADD", key, "2-2", "n", 2)
    setup.world.run(MOMENT // 2)
    direct = Client(setup.world, setup.world.primary())
    assert (stream_reads, direct.call("EXISTS", key)) == ([], 0)
    setup.world.run_until(lambda: bool(writer.replies))
    assert (stream_reads, writer.replies) == ([(0, b"1-7")], [b"2-2"])


@every_forwarder
@pytest.mark.parametrize("is_lost", [False, True], ids=["slow", "lost"])
def test_wait_for_the_position_counts_toward_the_timeout(kind, is_lost, stream_reads, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, reader = setup.world, setup.client()
    setup.delay_replies(4 * MOMENT)
    reader.send("XREAD", "BLOCK", 10_000, "STREAMS", setup.key + "allowed", "$")
    began_us = world.now
    world.run(3 * MOMENT)
    if is_lost:
        setup.crash_primary()
    world.run_until(lambda: bool(stream_reads))
    [(timeout_ms, last_id)] = stream_reads
    assert (round((timeout_ms * 1000 + world.now - began_us) / MOMENT), last_id) == (200, b"1-7")
    assert not (reader.closed or reader.replies)


@every_forwarder
def test_client_that_disconnects_before_the_position_is_found_runs_nothing(kind, stream_reads, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    reader = setup.client()
    setup.delay_replies(MOMENT)
    reader.send_all(("XREAD", "BLOCK", 0, "STREAMS", setup.key + "allowed", "$"), ("SET", setup.key, "late"))
    setup.world.run(MOMENT // 2)
    if not reader.connection.end_of_input():
        reader.hang_up()
    setup.world.run(SECOND)
    assert (stream_reads, reader.replies, setup.client().call("GET", setup.key)) == ([], [], None)
