"""Commands and transactions with keys in several slots, at a router of a sharded cluster."""

import random

import pytest

from azimuth.cluster.errors import NoPermission
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.settlement.protocol import QUERY_NUMBERS_MAX
from azimuth.cluster.router import merged_replies
from azimuth.cluster.router.host import CrossSlotMode, PipelineOrder
from azimuth.cluster.router.routing_lane import PART_BYTES
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import NullLog
from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move, with_shards
from tests.router.router_world import SECOND, WorldRouter, fail_primary, unreplicated_world
from tests.support.node_world import World, text, text_code

pytestmark = pytest.mark.nightly

TRANSACTIONS = CrossSlotMode.SPLIT_TRANSACTIONS


def transaction(*commands):
    return ("MULTI",), *commands, ("EXEC",)


def mset(names, value):
    return "MSET", *(word for name in names for word in (name, value))


def random_command(rng):
    name = rng.choice(["MGET", "MGET", "MSET", "MSET", "DEL", "UNLINK", "EXISTS", "TOUCH", "INCR"])
    keys = rng.choices(["a", "b", "c", "d", "{a}x", "{b}x", "{}", ""], k=rng.randint(1, 6))
    if name == "MSET":
        return name, *(word for key in keys for word in (key, rng.randrange(100)))
    return name, *(keys[:1] if name == "INCR" else keys)


@pytest.mark.parametrize(("order", "protocol"), [(PipelineOrder.TOTAL, 2), (PipelineOrder.SLOT, 3)])
def test_replies_are_those_of_a_single_server(world, order, protocol):
    rng, plain = random.Random(protocol), PlainWorld(seed=2)
    plain.primary()
    commands = []
    for _ in range(100):
        some = [random_command(rng) for _ in range(rng.randint(0, 3))]
        commands += transaction(*some) if rng.random() < 0.3 else some
    clients = WorldRouter(world, pipeline_order=order, cross_slot=TRANSACTIONS), WorldRouter(plain)
    outputs = []
    for client in (router.client() for router in clients):
        client.call("HELLO", protocol)
        client.raw = b""
        client.pipeline(*commands)
        outputs.append(client.raw)
    assert outputs[0] == outputs[1]


def test_mset_across_shards_is_refused_by_default_and_the_error_names_the_options(world, keys):
    log = Refusals()
    client = WorldRouter(world, log).client()
    reply = client.call(*mset(keys, 1))
    assert text_code(reply) == "CROSSSLOT"
    for text_ in text(reply), log.logged[0][1]:
        assert "--cross-slot split" in text_ and "--pipeline-order slot" in text_
    assert client.pipeline(*((name, *keys) for name in ("MGET", "DEL", "UNLINK", "EXISTS", "TOUCH"))) == [
        [None, None],
        *[0] * 4,
    ]


@pytest.mark.parametrize(
    "option", [{"pipeline_order": PipelineOrder.SLOT}, {"cross_slot": CrossSlotMode.SPLIT}]
)
def test_mset_across_shards_is_split_on_request(world, keys, option):
    client = WorldRouter(world, **option).client()
    assert client.pipeline(mset(keys, 1), ("MGET", *keys)) == [b"OK", [b"1", b"1"]]


def test_mset_within_one_shard_is_one_command_in_the_log(world):
    names = [key_of(world, FIRST, beginning) for beginning in "xyz"]
    assert WorldRouter(world).client().call(*mset(names, 1)) == b"OK"
    raft = world.primary().node.raft
    entries = raft.entries(raft.first_index, raft.last_index, 1 << 20)
    assert any(
        encode_command([str(word).encode() for word in mset(names, 1)]) in one.payload for one in entries
    )


@pytest.mark.parametrize("moved", [0, 1])
def test_whole_mset_is_refused_from_the_moment_that_one_of_its_slots_has_moved(moved):
    world = with_shards(2)
    names = [key_of(world, FIRST, beginning) for beginning in "xy"]
    router = WorldRouter(world)
    client, sent = router.client(), []

    def write():
        if len(sent) < 200:
            sent.append(b"%d" % len(sent))
            client.send_all(mset(names, sent[-1]))
            router.call_later(2_000, write)

    write()
    world.run(50_000)
    move(world, names[moved], FIRST, SECOND_SHARD)
    world.run_until(lambda: len(client.replies) == 200, 30 * SECOND)
    count = client.replies.count(b"OK")
    assert count and set(map(text_code, client.replies[count:])) == {"CROSSSLOT"}
    assert client.call("MGET", *names) == [sent[count - 1]] * 2


def test_mset_without_its_last_value_changes_nothing(world, keys):
    client = WorldRouter(world).client()
    assert "wrong number of arguments" in text(client.call("MSET", keys[0], 1, keys[1]))
    assert client.call("DBSIZE") == 0


def test_command_can_have_more_parts_than_one_settlement_covers(world):
    by_slot = {key_slot(name): name for name in (b"%d" % number for number in range(20_000))}
    names = [name for slot, name in by_slot.items() if world.topology.shard_of_slot(slot).id == FIRST]
    names = names[: QUERY_NUMBERS_MAX + 1]
    client, node = WorldRouter(world, cross_slot=CrossSlotMode.SPLIT).client(), world.primary().id
    client.call("GET", names[0])
    world.pause(node)
    client.send_all(mset(names, 1), ("DBSIZE",))
    world.run(1_000)
    assert client.session.replies.memory_bytes > PART_BYTES * QUERY_NUMBERS_MAX
    world.crash(node)
    world.start(node)
    world.run_until(lambda: len(client.replies) == 3 or client.closed)
    assert client.replies[1:] == [b"OK", QUERY_NUMBERS_MAX + 1]


@pytest.mark.parametrize(
    ("fault", "order"),
    [
        ("crash", PipelineOrder.SLOT),
        pytest.param("crash", PipelineOrder.TOTAL, marks=pytest.mark.nightly),
        *(
            pytest.param(fault, order, marks=pytest.mark.nightly)
            for fault in ("pause", "isolate")
            for order in PipelineOrder
        ),
    ],
)
def test_each_part_takes_effect_once_in_a_failover(fault, order):
    world = with_shards(2)
    client = WorldRouter(world, pipeline_order=order, cross_slot=TRANSACTIONS).client()
    names = [key_of(world, shard, beginning) for beginning in "xy" for shard in (FIRST, SECOND_SHARD)]
    counters = [("INCR", f"{{{name}}}count") for name in names]
    for number, delay_us in enumerate([0, 4_000], 1):
        client.pipeline(mset(names, "old"))
        client.replies.clear()
        client.send_all(("MGET", *names), ("DEL", *names), *transaction(*counters), ("EXISTS", *names))
        world.run(delay_us)
        fail_primary(world, fault)
        assert client.replies == [[b"old"] * 4, 4, b"OK", *[b"QUEUED"] * 4, [number] * 4, 0]


@pytest.mark.parametrize("order", PipelineOrder)
def test_parts_follow_a_slot_move(world, keys, order):
    router = WorldRouter(world, pipeline_order=order, cross_slot=CrossSlotMode.SPLIT)
    client, sent = router.client(), []

    def write():
        if len(sent) < 60:
            sent.append(b"%d" % len(sent))
            client.send_all(mset(keys, sent[-1]), ("MGET", *keys), ("DEL", *keys))
            router.call_later(3_000, write)

    write()
    move(world, keys[0], FIRST, SECOND_SHARD)
    world.run_until(lambda: len(client.replies) == 180, 30 * SECOND)
    assert client.replies == [reply for value in sent for reply in (b"OK", [value, value], 2)]


def test_write_that_is_refused_for_some_keys_is_neither_a_success_nor_unexecuted(keys, monkeypatch):
    monkeypatch.setattr(World, "native", False)  # C would not ask for the route
    world, (allowed, denied) = unreplicated_world(), keys
    client, other = WorldRouter(world, cross_slot=TRANSACTIONS).client(), key_of(world, SECOND_SHARD, "other")
    clients = world.primary(SECOND_SHARD).node.clients

    def refuse_keys(slot, route=clients.route, **options):
        if slot is not None:
            raise NoPermission("No permissions to access a key")
        return route(slot, **options)

    monkeypatch.setattr(clients, "route", refuse_keys)
    for write in [[mset(keys, 1)], [("DEL", denied, allowed)], transaction(*(("INCR", key) for key in keys))]:
        reply = client.pipeline(*write)[-1]
        assert text_code(reply) == "INDOUBT" and "NOPERM" in text(reply)
    assert text_code(client.call("MGET", *keys)) == text_code(client.call("EXISTS", *keys)) == "NOPERM"
    assert text_code(client.call("MSET", denied, 1, other, 1)) == "NOPERM"
    aborted = client.pipeline(*transaction(("INCR", denied), ("INCR", other)))[-1]
    assert text_code(aborted) == "EXECABORT" and "NOPERM" in text(aborted)
    assert client.call("GET", allowed) == b"1"


@pytest.mark.parametrize("error", ["CLUSTERDOWN", "TRYAGAIN", "LOADING", "MOVED", "OOM", "READONLY", "BUSY"])
def test_error_that_clients_retry_is_passed_on_only_if_no_part_has_run(error):
    refusal, in_doubt = b"-%b reason\r\n" % error.encode(), b"-INDOUBT lost\r\n"

    def merge(*replies):
        return merged_replies.merge(replies, merged_replies.total, "Only some")

    assert merge(refusal, refusal) == refusal
    assert merge(refusal, in_doubt) == in_doubt
    assert merge(refusal, b":1\r\n") == merge(b":0\r\n", refusal) == b"-INDOUBT Only some: " + refusal[1:]


@pytest.mark.parametrize("order", PipelineOrder)
def test_write_does_not_begin_while_one_of_its_shards_has_no_primary(world, keys, order):
    options = {"pipeline_order": order, "cross_slot": CrossSlotMode.SPLIT}
    client = WorldRouter(world, primary_wait_us=SECOND, **options).client()
    for node in world.topology.shard(SECOND_SHARD).nodes:
        world.crash(node.id)
    world.run(SECOND // 10)
    names = *keys, key_of(world, FIRST, "other")
    client.send_all(*[mset(names, 1), ("EXISTS", names[0], names[2])] * 3)
    world.run(3 * SECOND // 2)
    assert [text_code(reply) or reply for reply in client.replies] == ["REFUSED", 0, *["CLUSTERDOWN", 0] * 2]


def test_write_stays_in_doubt_if_one_part_does(world, keys):
    client = WorldRouter(world, primary_wait_us=SECOND, cross_slot=CrossSlotMode.SPLIT).client()
    client.call(*mset(keys, 1))
    client.replies.clear()
    for node in world.topology.shard(SECOND_SHARD).nodes:
        world.pause(node.id)
    client.send("DEL", *keys)
    world.run_until(lambda: client.closed or bool(client.replies), 10 * SECOND)
    assert list(map(text_code, client.replies)) == ["INDOUBT"] and not client.closed


class Refusals(NullLog):
    """A logger that keeps the command and the remedy of each logged CROSSSLOT."""

    def __init__(self):
        self.logged = []

    def warning(self, event, **fields):
        if event == "cross_slot_refused":
            self.logged.append((fields["command"], fields["remedy"]))


def test_option_keeps_the_refusal_which_is_logged_once_for_each_command(world, keys):
    log = Refusals()
    router = WorldRouter(world, log, cross_slot=CrossSlotMode.REFUSE)
    commands = [mset(keys, 1), *((name, *keys) for name in ("MGET", "DEL", "UNLINK", "EXISTS", "TOUCH"))]
    for client in (router.client(), router.client()):
        assert list(map(text_code, client.pipeline(*commands))) == ["CROSSSLOT"] * 6
    assert [name for name, _ in log.logged] == [command[0].lower() for command in commands]
    assert all("hash tag" in remedy and "without --cross-slot refuse" in remedy for _, remedy in log.logged)
    assert router.client().pipeline(("DBSIZE",), ("MGET", "{a}1", "{a}2")) == [0, [None, None]]


def test_transaction_needs_one_slot_by_default(world, keys):
    log = Refusals()
    client = WorldRouter(world, log).client()
    assert list(map(text_code, client.pipeline(*transaction(mset(keys, 1))))) == [
        "",
        "CROSSSLOT",
        "EXECABORT",
    ]
    assert text_code(client.pipeline(*transaction(*(("INCR", key) for key in keys)))[-1]) == "CROSSSLOT"
    assert client.call("DBSIZE") == 0
    assert [(name, "split-transactions" in remedy) for name, remedy in log.logged] == [
        ("mset", True),
        ("exec", True),
    ]


def test_transaction_under_watch_or_with_a_command_without_keys_is_never_split(world, keys):
    a, b = keys
    client = WorldRouter(world, cross_slot=TRANSACTIONS).client()
    for writes in [[mset(keys, 1)], [("INCR", a), ("INCR", b)]]:
        assert "CROSSSLOT" in map(text_code, client.pipeline(("WATCH", a), *transaction(*writes)))
        for other in [("PUBLISH", "news", "x"), ("PING",)]:
            assert text_code(client.pipeline(*transaction(*writes, other))[-1]) == "CROSSSLOT"
    assert client.call("DBSIZE") == 0
