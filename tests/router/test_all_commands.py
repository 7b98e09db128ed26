"""No command makes a router use a service that only a node with an engine has."""

import pytest

from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import with_shards
from tests.router.router_world import WorldRouter

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("kind", ["plain", "sharded"])
def test_every_command_is_answered(kind, in_transaction):
    world = PlainWorld(seed=2) if kind == "plain" else with_shards(2)
    world.primary()
    router = WorldRouter(world)
    for spec in router.router.table.all_specs():
        words = spec.full_name.split("|")
        words += ["1"] * (abs(spec.arity) - len(words))
        client = router.client()
        client.send_all(*([("MULTI",), tuple(words), ("EXEC",)] if in_transaction else [tuple(words)]))
        client.send("QUIT")
        world.run_until(lambda client=client: client.closed)
        assert client.replies[-1] == b"OK", words
        client.hang_up()
