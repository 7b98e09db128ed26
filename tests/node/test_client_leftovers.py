"""A node keeps no memory for a client beyond what its budget counts, even if the garbage collector never
runs."""

import gc
import tracemalloc
from collections.abc import Iterator

import hiredis
import pytest

from tests.support.node_world import Client, Member, World

pytestmark = pytest.mark.nightly

SECOND, SIZE = 1_000_000, 2 << 20
LARGE = b"x" * SIZE


class PlainWorld(World):
    plain = True


class ForgetfulClient(Client):
    """A client that does not keep its replies."""

    def write(self, data: bytes) -> None: ...


def encode(*commands: tuple[str | bytes | int, ...]) -> bytes:
    return b"".join(map(hiredis.pack_command, commands))


def allocated_bytes() -> int:
    """Return the traced memory, less the encoded commands that the model engine and network still hold."""
    senders = "*/lanes/lane.py", "*/session/transaction_commands.py", "*/cluster/native/*"
    encoders = [tracemalloc.Filter(False, pattern) for pattern in (*senders, "*/sim/model/parser.py")]
    snapshot = tracemalloc.take_snapshot().filter_traces(encoders)
    return sum(trace.size for trace in snapshot.traces)


INPUTS = {
    "incomplete command": lambda: encode(("SET", "k", LARGE))[:-5],
    "protocol error": lambda: encode(("SET", "k", LARGE))[:-2] + b"??",
    "oversized command": lambda: encode(("SET", "k", LARGE * 5)),
    "open transaction": lambda: encode(("MULTI",), ("SET", "k", LARGE)),
    "aborted transaction": lambda: encode(("MULTI",), ("SET", "k", LARGE), ("NOSUCH",), ("EXEC",)),
    "reading transaction": lambda: encode(("MULTI",), ("GET", LARGE), ("EXEC",)),
    "input behind a blocking command": lambda: encode(("BLPOP", "list", 0), ("GET", LARGE)),
    "name": lambda: encode(("CLIENT", "SETNAME", LARGE), ("CLIENT", "SETINFO", "lib-name", LARGE)),
    "failed login": lambda: encode(("AUTH", LARGE, "password")),
}


@pytest.fixture(params=["leader", "follower"])
def member(request: pytest.FixtureRequest) -> Iterator[Member]:
    """Yield a node of a plain cluster, while allocations are traced and the garbage collector is off."""
    world = PlainWorld()
    world.converge()
    leader = world.primary()
    follower = next(one for one in world.members.values() if one is not leader)
    gc.disable()
    tracemalloc.start()
    yield leader if request.param == "leader" else follower
    tracemalloc.stop()
    gc.enable()


@pytest.mark.parametrize("name", INPUTS)
def test_closed_client_leaves_no_memory_behind(member: Member, name: str) -> None:
    world = member.host.world
    client = ForgetfulClient(world, member)
    client.connection.receive(INPUTS[name]())
    world.run(SECOND // 20)
    client.hang_up()
    world.run(SECOND // 20)
    assert allocated_bytes() < SIZE // 2


@pytest.mark.parametrize("name", ["oversized command", "aborted transaction", "reading transaction"])
def test_idle_client_does_not_keep_its_answered_commands(member: Member, name: str) -> None:
    world = member.host.world
    client = ForgetfulClient(world, member)
    client.connection.receive(INPUTS[name]())
    world.run(SECOND // 20)
    member.node.clients.sweep()
    assert allocated_bytes() < SIZE // 2


def test_closed_subscriber_leaves_no_channel_names_behind(member: Member) -> None:
    def name_bytes() -> int:  # the model engine has further copies
        snapshot = tracemalloc.take_snapshot().filter_traces(
            [tracemalloc.Filter(True, "*/session/pubsub.py")]
        )
        return sum(trace.size for trace in snapshot.traces)

    world = member.host.world
    client = ForgetfulClient(world, member)
    client.connection.receive(encode(("SUBSCRIBE", LARGE)))
    world.run(SECOND // 20)
    assert name_bytes() >= SIZE
    client.hang_up()
    world.run(SECOND // 20)
    assert name_bytes() < SIZE // 2
