"""Clients of a node with the native path and of one without it send the same bytes, and must get the same
replies: for scripts, transactions, WATCH, blocking commands, databases, users, RESP3 and subscriptions.

Input is split at random bytes, so a client can be in any state when a step ends. Between steps, both clusters
are idle and get the same event, such as a lost engine connection or a failover. Faults while commands are
in flight have no single correct outcome, so the simulator tests those.
"""

import random
import re

import pytest

from azimuth.cluster import native
from azimuth.cluster.scenario.workloads.users import ACCESS
from azimuth.cluster.sim.model.scripts import NUMBERED
from tests.native.client_streams import BROKEN, ON_PRIMARY, ON_REPLICA, ClientStream
from tests.support.node_world import Client, World
from tests.support.seeds import seeds

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

CLIENTS, STEPS = 4, 14
IDLE_US = 40_000  # longer than any blocking command with a timeout, plus a commit
PLACES = ("primary", "replica", "plain leader", "plain follower")
CLIENT_ID = re.compile(rb"(\$2\r\nid\r\n:)\d+")  # in the reply to HELLO


class Cluster(World):
    """One shard whose primary returns to `home` after each fault. Clients connect to `target`."""

    def __init__(self, seed, place, *, in_c, users, replicas=2):
        self.native, self.plain = in_c, place.startswith("plain")
        super().__init__(seed, replicas=replicas)
        self.home = self.primary()
        self.others = [member for member in self.members.values() if member is not self.home]
        self.target = self.others[0] if place in ("replica", "plain follower") else self.home
        self.login = ClientStream(self.rng, "", users=users).login()
        if users:
            self.home.node.user_log.propose(ACCESS)
        self.run(300_000)
        self.clients = []
        self.load_script()

    def send_as_operator(self, data):
        """Send `data` to the primary on a new connection, and wait until the cluster is idle."""
        operator = Client(self, self.primary())
        operator.connection.receive(self.login + data)
        self.run_until_idle()
        operator.hang_up()

    def load_script(self):
        self.send_as_operator(ClientStream(self.rng, "").command("SCRIPT LOAD", NUMBERED))

    def run_until_idle(self):
        """Run until no client has received anything for IDLE_US."""
        received = None
        while received != (received := [len(client.raw) for client in self.clients]):
            self.run(IDLE_US)

    def move_primary(self, to):
        for _ in range(5):
            if (primary := self.primary()) is to:
                self.run(200_000)
                return
            self.converge()
            primary.node.transfer(to.id)
            self.run(500_000)
        raise AssertionError("the primary did not move")

    def native_commands(self):
        return self.target.node.clients.native_path.core.counters()[0]


class Pair:
    """Two clients that send the same bytes, one to each cluster."""

    def __init__(self, clusters, stream, first):
        self.stream, self.unsent, self.sent = stream, stream.login() + first, b""
        self.clients = [Client(cluster, cluster.target) for cluster in clusters]
        for cluster, client in zip(clusters, self.clients, strict=True):
            cluster.clients.append(client)
        self.send(len(self.unsent))

    def send(self, size):
        data, self.unsent = self.unsent[:size], self.unsent[size:]
        self.sent += data
        for client in self.clients:
            if data and not client.closed:
                client.connection.receive(data)

    def assert_same(self, events):
        in_c, in_python = (CLIENT_ID.sub(rb"\1", client.raw).split(b"\r\n") for client in self.clients)
        last_input = re.sub(rb"v{100,}", b"v...", self.sent)[-1500:]
        context = f"after {events}; the last input was {last_input!r}"
        assert in_c == in_python, context
        assert self.clients[0].closed == self.clients[1].closed, context


class Comparison:
    """The two clusters, their clients, and the events that can happen between two steps."""

    def __init__(self, seed, place, replicas=2):
        self.rng, self.place = random.Random(f"{place} {seed}"), place
        self.users = seed % 2 == 1 and place != "replica"  # the model engine permits no user to send READONLY
        self.clusters = [
            Cluster(seed, place, in_c=in_c, users=self.users, replicas=replicas) for in_c in (True, False)
        ]
        self.weights = ON_REPLICA if place == "replica" else ON_PRIMARY | {"block_until_pushed": 0.3}
        self.events = []
        self.opened = 0
        self.pairs = [self.connect() for _ in range(CLIENTS)]

    def connect(self):
        self.opened += 1
        stream = ClientStream(self.rng, f"client{self.opened}", users=self.users)
        return Pair(self.clusters, stream, stream.command("READONLY") if self.place == "replica" else b"")

    def run(self, events):
        for _ in range(STEPS):
            self.send_input()
            self.check()
            event = self.rng.choice([self.push, self.push, self.write, self.publish, *events])
            self.events.append(event.__name__)
            event()
            self.check()
        for cluster in self.clusters:
            cluster.converge()
        in_c, in_python = ({digest for _, digest in cluster.digests()} for cluster in self.clusters)
        assert in_c == in_python, "the data differ"

    def send_input(self):
        for _ in range(self.rng.randint(2, 10)):
            pair = self.rng.choice(self.pairs)
            pair.unsent += pair.stream.fragments(self.rng.choice((1, 1, 1, 3, 10)), self.weights)
            if self.rng.random() < 0.005:
                pair.unsent += self.rng.choice(BROKEN)
            pair.send(self.rng.choice((len(pair.unsent), self.rng.randint(0, len(pair.unsent)))))
            pause_us, hands_off = self.rng.choice((0, 1, 100, 1_000, 10_000)), self.rng.random() < 0.1
            if hands_off:  # moves clients with an incomplete command to Python
                self.clusters[0].target.node.clients.native_path.sweep()
            for cluster in self.clusters:
                cluster.run(pause_us)

    def check(self):
        for cluster in self.clusters:
            cluster.run_until_idle()
        for number, pair in enumerate(self.pairs):
            pair.assert_same(self.events)
            if pair.clients[0].closed:
                for client in pair.clients:
                    client.hang_up()
                self.pairs[number] = self.connect()

    def operate(self, data):
        for cluster in self.clusters:
            cluster.send_as_operator(data)

    # -- events without a fault ------------------------------------------------------------------------------

    def push(self):
        """Serve blocked clients, and change a key that clients may be watching."""
        for database in (0, 1):
            pushes = b"".join(pair.stream.command("RPUSH Q pushed") for pair in self.pairs)
            self.operate(self.pairs[0].stream.command(f"SELECT {database}") + pushes)

    def write(self):
        """Change the clients' keys in one transaction each. A client that this unblocks sees all changes."""
        for stream in (pair.stream for pair in self.pairs):
            self.operate(stream.command("MULTI") + stream.fragments(5, {"write": 1}) + stream.command("EXEC"))

    def publish(self):
        for name in ("PUBLISH", "SPUBLISH"):
            messages = [
                pair.stream.command(name, pair.stream.channel, text) for pair in self.pairs for text in "ab"
            ]
            self.operate(b"".join(messages))

    def flush_scripts(self):
        """Flush the scripts while a single client sends input, because the clients share one script."""
        self.operate(self.pairs[0].stream.command("SCRIPT FLUSH"))
        stream = ClientStream(self.rng, "alone", users=self.users)
        alone = Pair(self.clusters, stream, stream.fragments(4, {"script": 1}))
        for cluster in self.clusters:
            cluster.run_until_idle()
            cluster.load_script()
        alone.assert_same(self.events)

    def pause_clients(self):
        """Pause writes for a short time, so that the next commands are handed to Python in any state."""
        self.operate(self.pairs[0].stream.command(f"CLIENT PAUSE {IDLE_US // 1000 + 15} WRITE"))
        self.send_input()

    # -- faults ----------------------------------------------------------------------------------------------

    def fail_over_and_back(self):
        for cluster in self.clusters:
            cluster.move_primary(cluster.others[1])
        self.check()
        self.send_input()
        self.check()
        for cluster in self.clusters:
            cluster.move_primary(cluster.home)

    def lose_engine_connections(self):
        for cluster in self.clusters:
            for lane in list(
                cluster.home.engine._lanes.values()
                if cluster.plain
                else cluster.target.engine._lanes.values()
            ):
                lane.end()
            cluster.run(300_000)

    def crash_engine(self):
        for cluster in self.clusters:
            cluster.target.engine.crash("killed by the test")
            cluster.run(1_500_000)
            cluster.converge()
            cluster.move_primary(cluster.home)

    def crash_leader(self):
        for cluster in self.clusters:
            cluster.crash(cluster.home.id)
            cluster.primary()
            cluster.run(300_000)
            cluster.start(cluster.home.id)
            cluster.move_primary(cluster.home)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1, 40))
@pytest.mark.parametrize("place", PLACES)
def test_sessions_get_the_same_replies(place, seed):
    comparison = Comparison(seed, place)
    comparison.run([comparison.flush_scripts, comparison.pause_clients])
    assert comparison.clusters[0].native_commands() > 20


@pytest.mark.parametrize("seed", seeds(0, 30))
@pytest.mark.parametrize("place", PLACES)
def test_sessions_get_the_same_replies_across_failovers_and_lost_connections(place, seed):
    comparison = Comparison(seed, place)
    events = [comparison.fail_over_and_back, comparison.lose_engine_connections]
    events += {"replica": [comparison.crash_engine], "plain follower": [comparison.crash_leader]}.get(
        place, []
    )
    comparison.run(events)


@pytest.mark.parametrize("seed", seeds(0, 30))
def test_sessions_get_the_same_replies_across_restarts_of_the_primarys_engine(seed):
    comparison = Comparison(seed, "primary", replicas=0)  # so that no other node can become primary
    comparison.run([comparison.crash_engine] * 2)
