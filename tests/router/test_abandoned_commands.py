"""No forwarder sends a command that has had to wait after its client has gone."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.session.abandonment import WAIT_US_MAX
from azimuth.cluster.front.session.dispatcher import Dispatcher
from azimuth.cluster.front.session.pipeline import Pipeline
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of
from tests.router.forwarders import PATHS, Forwarding, every_forwarder, every_router
from tests.router.multiplexed_world import MultiplexingRouter
from tests.router.router_world import SECOND, RouterClient, WorldRouter, connected_client, unreplicated_world
from tests.support.node_world import World
from tests.support.unbound import leave_connections_unbound

pytestmark = pytest.mark.nightly

needs_native = pytest.mark.skipif(native.core is None, reason="the native path is not built")
# A router's C path sends the first pipeline. It leaves the second to Python, because of its first command.
both_senders = pytest.mark.parametrize("first", ["DEL", "ECHO"], ids=["native", "python"])


def end_input(client: RouterClient) -> None:
    if not client.connection.end_of_input():
        client.hang_up()


def delay_new_connections(monkeypatch, world, delay_us: int) -> None:
    """Delay the primary's replies on the connections that are opened from now on."""
    clients = world.primary().clients
    open_session = clients.open_session

    def open_slow_session(transport, address):
        write = transport.write
        transport.write = lambda data: world.at(world.now + delay_us, lambda: write(data))
        return open_session(transport, address)

    monkeypatch.setattr(clients, "open_session", open_slow_session)


@every_forwarder
def test_write_behind_a_slow_read_is_dropped_with_its_client(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key = setup.world, setup.key
    # Each client closes its connection after this time, which is before or after its wait has become long.
    leaving = {after_us: setup.client() for after_us in (1_000, WAIT_US_MAX + 50_000)}
    quitting, staying = setup.client(), setup.client()
    setup.delay_replies(2 * WAIT_US_MAX)
    for after_us, client in leaving.items():
        client.send_all(("GET", key), ("SET", key, f"left after {after_us}"))
        world.at(world.now + after_us, lambda client=client: end_input(client))
    quitting.send_all(("GET", key), ("SET", key, "quit"), ("QUIT",))
    world.at(world.now + 1_000, lambda: end_input(quitting))
    assert staying.pipeline(("GET", key), ("INCR", key + "n")) == [None, 1]
    assert staying.call("GET", key) is None


@every_forwarder
def test_end_is_noticed_behind_input_that_waits_for_the_native_path(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client, other = setup.world, setup.key, setup.client(), setup.client()
    setup.delay_replies(WAIT_US_MAX + 150_000)
    client.connection.receive(f"GET {key}\r\n".encode())  # the native path leaves it to Python
    world.run(WAIT_US_MAX - 50_000)
    client.send("SET", key, "old")
    world.run(100_000)
    end_input(client)
    world.run(SECOND)
    assert other.call("GET", key) is None


@every_forwarder
def test_command_that_waits_for_its_connection_is_dropped_with_its_client(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world = setup.world
    with monkeypatch.context() as slow:
        delay_new_connections(slow, world, 2 * WAIT_US_MAX)
        client = RouterClient(world, setup.acceptor)
        client.send("SET", setup.key, "old")
        end_input(client)
        world.run(SECOND)
    assert client.closed and setup.client().call("GET", setup.key) is None


@every_forwarder
def test_retried_read_and_its_write_are_dropped_if_the_client_goes_while_connecting(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client, primary = setup.world, setup.key, setup.client(), setup.world.primary()
    setup.delay_replies(10 * SECOND)
    client.send_all(("GET", key), ("SET", key, "old"))
    world.run(10_000)
    with monkeypatch.context() as slow:
        delay_new_connections(slow, world, 50_000)
        for session in [one for one in primary.node.clients.sessions.values() if one.farewell]:
            session.disconnect()
        world.run(25_000)
        end_input(client)
        world.run(SECOND)
    assert setup.client().call("GET", key) is None


@every_forwarder
def test_commands_of_a_client_that_has_gone_do_not_reach_the_next_primary(kind, monkeypatch):
    monkeypatch.setattr("azimuth.cluster.front.session.abandonment.WAIT_US_MAX", 60 * SECOND)
    setup = Forwarding(kind, monkeypatch)
    world, key, client, held = setup.world, setup.key, setup.client(), setup.client()
    old = world.primary().id
    world.pause(old)
    client.send_all(("GET", key), ("SET", key, "old"))
    held.send_all(("GET", key), ("HELLO", 2), ("SET", key, "held"))  # only the read is in flight
    end_input(client)
    end_input(held)
    world.run(1_000)
    world.crash(old)
    world.primary(but=old)
    world.run(SECOND)
    assert client.closed and held.closed and setup.client().call("GET", key) is None


@pytest.mark.parametrize("kind", [f"plain_router-{path}" for path in PATHS])
@pytest.mark.parametrize("has_gone", [True, False])
def test_former_primary_passes_on_an_unbound_write_only_if_its_client_is_still_there(
    kind, has_gone, monkeypatch
):
    leave_connections_unbound(monkeypatch)
    setup = Forwarding(kind, monkeypatch)
    world, client, old = setup.world, setup.client(), setup.world.primary()
    assert world.client(old).call("CLIENT", "PAUSE", 600, "WRITE") == b"OK"
    world.isolate(old.id)
    client.send("INCR", setup.key)
    world.run(1_000)
    if has_gone:
        end_input(client)
    world.primary(but=old.id)
    world.run(WAIT_US_MAX)
    world.heal()
    world.run(SECOND)
    assert setup.client().call("GET", setup.key) == (None if has_gone else b"1")


@pytest.mark.parametrize("kind", [f"sharded_router-{path}" for path in PATHS])
def test_write_for_a_healthy_shard_is_dropped_behind_a_read_for_a_hung_one(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, state = setup.world, key_of(setup.world, SECOND_SHARD)
    client, other = setup.client(), setup.client()
    client.call("GET", state)
    world.pause(world.primary().id)
    client.send_all(("GET", setup.key), ("SET", state, "old"))
    world.run(10_000)
    end_input(client)
    assert other.pipeline(("SET", state, "new"), ("GET", setup.key)) == [b"OK", None]
    world.run(SECOND // 2)
    assert other.call("GET", state) == b"new"


@every_forwarder
def test_end_is_noticed_behind_a_long_pipeline(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client, other = setup.world, setup.key, setup.client(), setup.client()
    setup.delay_replies(2 * WAIT_US_MAX)
    client.send_all(("GET", key), ("SET", key, "old"), *[("SET", key + "large", "x" * 50_000)] * 16)
    world.run(10_000)
    end_input(client)
    world.run(SECOND)
    assert other.call("GET", key) is None


class StalledPipeline:
    """A router's client whose last write is unsent, because the writes before it fill the stream's window."""

    def __init__(self, first_command: str, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(World, "native", True)
        self.world = world = unreplicated_world()
        self.router, self.key = MultiplexingRouter(world), key_of(world, FIRST)
        self.client = connected_client(self.router, [self.key])
        large = [("SET", self.key, "x" * 50_000)] * 14
        self.commands = [(first_command, self.key), *large, ("SET", self.key, "last")]

    def send(self, stall_us: int) -> None:
        """Send the pipeline, and delay the primary's replies and credits until `stall_us` have passed."""
        world, until_us = self.world, self.world.now + stall_us
        for lane in self.router.dialed:
            lane._on_data = lambda data, put=lane._on_data: world.at(
                max(until_us, world.now), lambda: put(data)
            )
        self.client.send_all(*self.commands)
        world.run(10_000)

    def has_run_last_write(self) -> bool:
        self.world.run(2 * SECOND)
        return self.router.client().call("GET", self.key) == b"last"


@needs_native
@both_senders
@pytest.mark.parametrize("stall_us", [WAIT_US_MAX // 2, 2 * WAIT_US_MAX])
def test_write_behind_flow_control_is_dropped_with_its_client_after_a_long_wait(first, stall_us, monkeypatch):
    pipeline = StalledPipeline(first, monkeypatch)
    pipeline.send(stall_us)
    end_input(pipeline.client)
    assert pipeline.has_run_last_write() == (stall_us < WAIT_US_MAX)


@needs_native
def test_credit_for_the_stream_does_not_end_the_wait_of_a_client_that_has_gone(monkeypatch):
    pipeline = StalledPipeline("DEL", monkeypatch)
    world, key = pipeline.world, pipeline.key
    for lane in pipeline.router.dialed:  # each window of the stream then takes most of the allowed wait
        lane._on_data = lambda data, put=lane._on_data: world.at(
            world.now + WAIT_US_MAX * 3 // 4, lambda: put(data)
        )
    large = "x" * (2 << 20)
    pipeline.client.send("SET", key, large)
    world.run(10_000)
    end_input(pipeline.client)
    world.run(4 * SECOND)
    assert pipeline.router.client().call("STRLEN", key) < len(large)


@needs_native
@both_senders
@pytest.mark.parametrize("has_gone", [True, False])
def test_resumed_router_sends_its_unsent_write_only_if_the_client_is_still_there(
    first, has_gone, monkeypatch
):
    pipeline = StalledPipeline(first, monkeypatch)
    world = pipeline.world
    pipeline.send(stall_us=20_000)
    pipeline.router.paused_until_us = world.now + SECOND
    if has_gone:  # the router reads the end of the input after the primary's replies
        world.at(world.now + SECOND + 20_000, lambda: end_input(pipeline.client))
    assert pipeline.has_run_last_write() != has_gone
    assert has_gone or len(pipeline.client.replies) == len(pipeline.commands)


@needs_native
def test_write_that_waits_for_a_congested_connection_is_dropped_with_its_client(monkeypatch):
    pipeline = StalledPipeline("DEL", monkeypatch)
    world, router, key = pipeline.world, pipeline.router, pipeline.key
    others = [connected_client(router, [key]) for _ in range(4)]
    core = router.router.native_path.core
    shared = [
        one for one in core._sockets.values() if any(one.on_data == lane.write for lane in router.dialed)
    ]
    for one in shared:
        one.set_reading(False)
    for other in others:
        other.send_all(*[("SET", f"{{{key}}}other", "x" * 50_000)] * 9)
    world.run(10_000)
    pipeline.client.send("SET", key, "last")
    world.run(2 * WAIT_US_MAX)
    end_input(pipeline.client)
    world.run(10_000)
    for one in shared:
        one.set_reading(True)
    assert not pipeline.has_run_last_write()
    assert [other.replies for other in others] == [[b"OK"] * 9] * 4


@every_forwarder
@pytest.mark.parametrize("pause_us", [WAIT_US_MAX, WAIT_US_MAX + 100_000, 3 * SECOND])
@pytest.mark.parametrize("has_gone", [True, False])
def test_write_that_arrived_during_a_pause_runs_only_if_its_client_is_still_there(
    kind, pause_us, has_gone, monkeypatch
):
    setup = Forwarding(kind, monkeypatch)
    world, key, client = setup.world, setup.key, setup.client()
    setup.pause_forwarder(pause_us)
    client.send("INCR", key)
    world.run(1_000)
    if has_gone:
        end_input(client)
    world.run(SECOND)
    assert setup.client().call("GET", key) == (None if has_gone else b"1")


@every_forwarder
def test_forwarder_that_is_paused_again_and_again_makes_progress(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = setup.client()
    for count in range(1, 5):
        setup.pause_forwarder(WAIT_US_MAX + 20_000)
        client.send("INCR", setup.key)
        setup.world.run(180_000)
        assert client.replies[-1:] == [count]


@every_router
@pytest.mark.parametrize("has_gone", [True, False])
def test_command_whose_dispatch_takes_as_long_as_a_pause_runs_if_its_client_is_still_there(
    kind, has_gone, monkeypatch
):
    delays, at_primary = [], []
    monkeypatch.setattr(WorldRouter, "now_us", lambda router: router.world.now + sum(delays))
    setup = Forwarding(kind, monkeypatch)
    client, dispatch = setup.client(), Dispatcher.dispatch

    def dispatch_slowly(dispatcher, command):
        if command.args[0] == b"EVAL" and dispatcher._host is setup.acceptor.router:
            delays.append(2 * WAIT_US_MAX)
        elif command.args[0] == b"EVAL":
            at_primary.append(command)
        dispatch(dispatcher, command)

    monkeypatch.setattr(Dispatcher, "dispatch", dispatch_slowly)
    client.send("EVAL", "return redis.call('INCR', KEYS[1])", 1, setup.key)
    setup.world.run(1_000)
    assert delays
    if has_gone:
        end_input(client)
    setup.world.run(SECOND)
    assert len(at_primary) == (0 if has_gone else 1)


@every_forwarder
def test_overloaded_forwarder_settles_its_writes_and_resends_none_for_a_client_that_has_gone(
    kind, monkeypatch
):
    setup = Forwarding(kind, monkeypatch)
    world, key = setup.world, setup.key
    committed, lost, gone = setup.client(), setup.client(), setup.client()
    setup.delay_replies(60 * SECOND)
    committed.send("INCR", key + "committed")
    world.run(20_000)
    lost.send("INCR", key + "lost")
    gone.send("INCR", key + "gone")
    world.run(40)  # both commands are on their way to the primary
    for session in [one for one in world.primary().node.clients.sessions.values() if one.farewell]:
        session.disconnect()
    for _ in range(20):  # for longer than any wait for a primary, and too often for forwarding to resume
        setup.pause_forwarder(WAIT_US_MAX + 20_000)
        world.run(10_000)
    end_input(gone)
    world.run(SECOND)
    assert (committed.replies, lost.replies) == ([1], [1])
    assert setup.client().call("MGET", key + "committed", key + "lost", key + "gone") == [b"1", b"1", None]


@needs_native
@pytest.mark.parametrize("kind", ["follower-native", "plain_router-native"])
def test_bulk_load_returns_to_the_native_path_after_a_pause(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client, commands = setup.client(), [("SET", setup.key, "x" * 2_000)] * 3_000
    forwarded = []
    start = Pipeline._start
    monkeypatch.setattr(Pipeline, "_start", lambda self, one: (forwarded.append(one), start(self, one)))
    setup.delay_replies(20_000)
    setup.pause_forwarder(SECOND)
    client.send_all(*commands)
    setup.world.run_until(lambda: len(client.replies) == len(commands))
    assert len(forwarded) < len(commands) // 2


@pytest.mark.parametrize("has_gone", [True, False])
def test_resumed_follower_reads_a_large_pipeline_to_see_whether_its_client_has_gone(has_gone, monkeypatch):
    setup = Forwarding("follower-python", monkeypatch)
    world, key, client = setup.world, setup.key, setup.client()
    setup.pause_forwarder(3 * SECOND)
    client.send_all(("INCR", key), *[("SET", key + "large", "x" * 300_000)] * 5)
    assert not client.paused
    if has_gone:
        end_input(client)
    world.run(SECOND)
    assert setup.client().call("GET", key) == (None if has_gone else b"1")
    assert has_gone or len(client.replies) == 6


@pytest.mark.parametrize("cause", ["blocked", "late reply", "pause"])
def test_input_is_not_delayed_if_its_end_would_cancel_a_command(cause, monkeypatch):
    setup = Forwarding("follower-python", monkeypatch)
    world, client = setup.world, setup.client()
    client.call("GET", setup.key)
    assert client.session.may_delay_input
    if cause == "blocked":
        client.send("BLPOP", setup.key + "list", 0)
        world.run(WAIT_US_MAX // 10)
    elif cause == "late reply":
        world.pause(world.primary().id)
        client.send("GET", setup.key)
        world.run(WAIT_US_MAX)
    else:
        world.pause(setup.follower.id)
        world.run(SECOND)
        world.resume(setup.follower.id)
        client.send("PING")
    assert not client.session.may_delay_input


def test_resumed_follower_slows_down_large_pipelines_that_exceed_its_budget(monkeypatch):
    setup = Forwarding("follower-python", monkeypatch)
    world, budget = setup.world, setup.follower.clients.memory_budget
    budget.bytes_max = budget.ceiling_bytes = 8 << 20
    unsent = {setup.client(): 40 for _ in range(3)}
    world.pause(setup.follower.id)
    world.run(3 * SECOND)
    world.resume(setup.follower.id)
    for _ in range(300):
        while readable := [one for one in unsent if unsent[one] and not (one.paused or one.closed)]:
            for client in readable:
                client.send("SET", setup.key, "x" * 100_000)
                unsent[client] -= 1
        world.run(10_000)
    assert [client.replies for client in unsent] == [[b"OK"] * 40] * 3


@every_forwarder
def test_half_closed_client_gets_all_replies_unless_it_has_had_to_wait(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key = setup.world, setup.key
    new, idle, slow = RouterClient(world, setup.acceptor), setup.client(), setup.client()
    world.run(2 * WAIT_US_MAX)
    for number, client in enumerate([new, idle]):
        client.send_all(*[("GET", f"{key}{number}"), ("INCR", f"{key}{number}")] * 3)
        end_input(client)
        world.run_until(lambda client=client: client.closed)
        assert client.replies == [None, 1, b"1", 2, b"2", 3]
    setup.delay_replies(2 * WAIT_US_MAX)
    slow.send("INCR", key)  # it is sent at once, so only its reply is late
    end_input(slow)
    world.run_until(lambda: bool(slow.replies))
    assert slow.replies == [1]


@every_forwarder
@pytest.mark.parametrize("first", [b"PING\r\n", b"*2\r\n$4\r\nECHO\r\n$1\r\na\r\n"], ids=["inline", "ECHO"])
def test_idle_time_is_no_wait_for_a_half_closed_client_whose_commands_change_paths(kind, first, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client = setup.world, setup.key, setup.client()
    assert client.call("INCR", key) == 1
    world.run(2 * WAIT_US_MAX)
    client.connection.receive(first)
    client.send_all(*[("GET", key), ("INCR", key)] * 2)
    end_input(client)
    world.run_until(lambda: client.closed)
    assert client.replies[-4:] == [b"1", 2, b"2", 3]


@every_router
@pytest.mark.parametrize(
    ("login_us", "is_pipelined", "expected"),
    [(WAIT_US_MAX, True, None), (WAIT_US_MAX, False, b"v"), (WAIT_US_MAX // 2, True, b"v")],
    ids=["behind a slow login", "after a slow login", "behind a quick login"],
)
def test_write_is_dropped_only_if_it_has_waited_for_a_slow_login(
    kind, login_us, is_pipelined, expected, monkeypatch
):
    setup = Forwarding(kind, monkeypatch)
    world, observer, checks = setup.world, setup.client(), []
    client, write = RouterClient(world, setup.acceptor), ("SET", setup.key, "v")
    monkeypatch.setattr(setup.acceptor.router.tickets, "check", lambda *args, **_: checks.append(args[-1]))
    client.send_all(("AUTH", "default", "any"), *[write] * is_pipelined)
    world.run(login_us + 1_000)
    (on_checked,) = checks
    on_checked(b"+OK\r\n")
    if not is_pipelined:
        client.send(*write)
    end_input(client)
    world.run(SECOND)
    assert observer.call("GET", setup.key) == expected


@every_forwarder
@pytest.mark.parametrize("has_gone", [True, False])
def test_reply_after_a_pause_releases_the_next_write_only_if_its_client_is_still_there(
    kind, has_gone, monkeypatch
):
    setup = Forwarding(kind, monkeypatch)
    world, key, client = setup.world, setup.key, setup.client()
    setup.delay_replies(SECOND + 10_000)
    client.send_all(("GET", key), ("INCR", key))
    world.run(10_000)
    setup.pause_forwarder(SECOND)
    world.run(5_000)
    assert client.replies == [None]
    if has_gone:  # the forwarder reads the end of the input after the primary's reply
        end_input(client)
    world.run(SECOND // 2)
    assert setup.client().call("GET", key) == (None if has_gone else b"1")


@every_forwarder
@pytest.mark.parametrize("sends_more", [False, True])
def test_slow_reply_just_before_the_end_of_input_releases_no_write(kind, sends_more, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client, other = setup.world, setup.key, setup.client(), setup.client()
    client.send_all(("BLPOP", key + "none", "0.3"), ("GET", key), ("INCR", key))
    world.run_until(lambda: bool(client.replies))
    if sends_more:
        client.send("GET", key)
    end_input(client)
    world.run(SECOND // 10)
    assert other.call("GET", key) == (b"1" if sends_more else None)
