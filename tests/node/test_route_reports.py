"""What a node offers to routers: its report, its commands, and an introduction that needs no node's token."""

import pytest

from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.front.commands.routes import decode_report
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.shard.routing.slots import key_slot
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move, with_shards
from tests.support.node_world import text

CLIENT_ID = ROUTER_CLIENT_IDS[5]


@pytest.fixture
def world():
    return with_shards(2)


def test_report_has_the_layout_only_when_it_has_changed(world):
    client = world.client(world.primary())
    report = decode_report(client.call("AZIMUTH.ROUTES", "-"))
    assert (report.is_primary, report.shard, report.needs_login) == (True, FIRST, False)
    assert decode_report(client.call("AZIMUTH.ROUTES", report.layout.id)).layout is None

    key = key_of(world, FIRST)
    move(world, key, FIRST, SECOND_SHARD)
    layout = decode_report(client.call("AZIMUTH.ROUTES", report.layout.id)).layout
    assert layout.epoch > report.layout.epoch
    assert (key_slot(key.encode()),) * 2 in layout.slots[SECOND_SHARD]


def test_check_returns_the_report_only_after_a_move_or_while_the_node_awaits_slots(world, monkeypatch):
    client, moves = world.client(world.primary()), world.primary().node.moves
    old = decode_report(client.call("AZIMUTH.ROUTES", "-")).layout
    assert client.call("AZIMUTH.ROUTES", f"{old.id} check") == b"OK"

    with monkeypatch.context() as patch:
        patch.setattr(moves, "_claim", lambda: None)
        world.primary(SECOND_SHARD).node.moves.start({key_slot(key_of(world, SECOND_SHARD).encode())}, FIRST)
        world.run_until(lambda: moves.unclaimed)
        new = decode_report(client.call("AZIMUTH.ROUTES", f"{old.id} check")).layout
        assert decode_report(client.call("AZIMUTH.ROUTES", f"{new.id} check")).awaits_slots
    world.run_until(lambda: not moves.unclaimed)
    assert client.call("AZIMUTH.ROUTES", f"{new.id} check") == b"OK"
    assert decode_report(client.call("AZIMUTH.ROUTES", f"{old.id} check")).layout.id == new.id


def test_commands_give_the_same_table_as_the_node_has(world):
    primary = world.primary()
    table = CommandTable.from_engine(world.client(primary).call("AZIMUTH.COMMANDS"))
    assert [(spec.full_name, spec.key_specs, spec.flags) for spec in table.all_specs()] == [
        (spec.full_name, spec.key_specs, spec.flags) for spec in primary.node.clients.table.all_specs()
    ]


def test_router_can_choose_neither_the_host_nor_the_id_of_another_client(world):
    def introduce(token, client_id):
        client = world.client(world.primary())
        return client.call("AZIMUTH.CLIENT", token, client_id, "10.0.0.1:5", "", "", ""), client.session

    reply, session = introduce("router-a", CLIENT_ID)
    assert (reply, session.client_id, session.address) == (b"OK", CLIENT_ID, "test:5")  # only the port
    assert introduce("router-a", CLIENT_ID)[0] == b"OK"
    assert text(introduce("router-b", CLIENT_ID)[0]).startswith("ERR unknown command")
    assert text(introduce("router-b", 7)[0]).startswith("ERR unknown command")
