"""SCAN, KEYS, DBSIZE and flushes through a router cover each slot once while slots move."""

import pytest

from azimuth.cluster.front.commands import cursors
from azimuth.cluster.front.commands.routes import NodeReport, encode_report, new_layout
from azimuth.cluster.front.protocol.resp import OK
from azimuth.cluster.router.keyspace import KeyspaceCommand, ScanStep
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import SLOT_COUNT
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move, with_shards
from tests.router.router_world import SECOND, WorldRouter

MARK = cursors.mark_of("5a" * 20)
REPORT = NodeReport("c", False, False, "", 0, "n", FIRST, 1, True, 0, layout=None)


def report_move(routes, shards, mark=MARK):
    """Give `routes` the primaries' reports of a newer layout, in which `shards` shards own slots."""
    slots = {f"{number:04}": [(number - 1, number - 1)] for number in range(1, shards)}
    slots[f"{shards:04}"] = [(shards - 1, SLOT_COUNT - 1)]
    layout = new_layout(routes.layout.epoch + 1, slots, {})
    for shard in slots:
        routes.add_report(("", 0), REPORT._replace(node=shard, shard=shard, layout=layout, cursor_mark=mark))
    return routes


def attempt(command, reply, report=REPORT):
    """Answer the next attempt of `command`, and return its shard and its last argument."""
    raw, _ = command.begin(shard := command.next_shard())
    command.on_reply(shard, reply)
    command.on_report(shard, encode_report(report))
    return shard, raw.split()[-1]


def scan_cursors(routes):
    """Return the cursors of a whole scan, in which each shard answers twice."""
    found, at_node = [b"0"], b"0"
    for shard in routes.shards:
        for place in (b"7", b"0"):
            page = cursors.for_client(b"*2\r\n$1\r\n%b\r\n*0\r\n" % place, MARK)
            step = ScanStep(routes, [b"SCAN", found[-1]])
            assert attempt(step, page) == (shard, at_node)
            at_node = page.split()[2]
            found.append(step.take_replies()[0].split()[2])
    assert found[-1] == b"0"
    return found[1:-1]


def assert_restart(routes, old):
    assert {attempt(ScanStep(routes, [b"SCAN", cursor]), b"") for cursor in old} == {(FIRST, b"0")}


def test_scan_starts_again_after_any_number_of_moves():
    old = scan_cursors(routes := report_move(RoutingTable(), 2))
    for _ in range(200):
        assert_restart(report_move(routes, 2), old)
        assert max(map(int, scan_cursors(routes))) < 2**53


def test_scan_starts_again_after_a_move_between_nodes_that_report_no_mark():
    routes = report_move(RoutingTable(), 3, mark=0)
    for shards in [2, 2, 1, 3, 22, 23, 22, 5, 40, 40, 4]:
        old = scan_cursors(routes)
        assert_restart(report_move(routes, shards, mark=0), old)


@pytest.mark.parametrize(("before", "after", "again"), [(1, 2, None), (2, 1, FIRST)])
def test_flush_is_repeated_only_for_slots_that_it_has_missed(before, after, again):
    routes = report_move(RoutingTable(), before)
    attempt(flush := KeyspaceCommand(routes, b"FLUSHALL", is_flush=True), OK)
    report_move(routes, after)
    assert flush.next_shard() == again


def test_reply_does_not_count_if_slots_have_left_and_returned_meanwhile():
    routes = report_move(RoutingTable(), 1)
    later = REPORT._replace(layout=new_layout(2, routes.layout.slots, {}))
    attempt(command := KeyspaceCommand(routes, b"DBSIZE"), b":0\r\n", later)
    assert command.next_shard() == FIRST and command.begin(FIRST) is None


@pytest.mark.parametrize("knows_move", [False, True])
def test_commands_are_exact_if_a_slot_moves_between_the_replies_of_two_shards(monkeypatch, knows_move):
    world = with_shards(2)
    router, key = WorldRouter(world), key_of(world, SECOND_SHARD)
    client, begin, source, target = router.client(), KeyspaceCommand.begin, SECOND_SHARD, FIRST
    client.call("SET", key, 1)
    for commands, expected in [
        ([("KEYS", "*")], [[key.encode()]]),
        ([("DBSIZE",)], [1]),
        ([("FLUSHALL",), ("INCR", key), ("GET", key)], [b"OK", 1, b"1"]),
    ]:
        client.replies.clear()
        with monkeypatch.context() as patch:
            patch.setattr(KeyspaceCommand, "begin", lambda one, at: begin(one, at) if at == FIRST else None)
            if not knows_move:
                patch.setattr(router.router.poller, "poll", lambda is_urgent: None)
            client.send_all(*commands)
            world.run(SECOND // 10)
            move(world, key, source, target)
            patch.setattr(KeyspaceCommand, "begin", begin)
            world.run(SECOND // 4)
        world.run(SECOND)
        assert client.replies == expected
        source, target = target, source


def test_scan_finds_a_key_that_has_moved_before_the_router_learns_of_it(monkeypatch):
    world = with_shards(2)
    router, key = WorldRouter(world), key_of(world, SECOND_SHARD)
    client = router.client()
    client.call("SET", key, 1)
    cursor, found = client.call("SCAN", 0)
    assert cursor != b"0" and not found, "it has passed the first shard"
    with monkeypatch.context() as without_polls:
        without_polls.setattr(router.router.poller, "poll", lambda is_urgent: None)
        world.run(SECOND // 10)
        move(world, key, SECOND_SHARD, FIRST)
        client.send("SCAN", cursor)
        world.run(SECOND // 4)
    world.run(SECOND // 2)
    assert client.replies[-1][1] == [key.encode()]


def test_count_fails_with_the_cause_while_no_shard_serves_a_moved_slot(monkeypatch):
    world = with_shards(2)
    client, key = WorldRouter(world, primary_wait_us=SECOND // 2).client(), key_of(world, SECOND_SHARD)
    client.call("SET", key, 1)
    source, target = (world.primary(shard).node.moves for shard in (SECOND_SHARD, FIRST))
    with monkeypatch.context() as patch:
        patch.setattr(target, "_claim", lambda: None)
        source.start({key_slot(key.encode())}, FIRST)
        world.run_until(lambda: target.unclaimed)
        world.run(SECOND // 4)
        assert str(client.call("DBSIZE")).startswith("TRYAGAIN Slots are moving")
    world.run_until(lambda: not source.busy)
    world.run(SECOND)
    assert client.call("DBSIZE") == 1
