"""A forwarder does not repeat a module's command that was in flight when an engine crashed."""

import pytest

from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.model.scripts import SCRIPTS
from tests.router.forwarders import Forwarding, every_forwarder
from tests.router.router_world import SECOND, RouterClient
from tests.support.node_world import text_code

SCRIPT = b"return redis.call('GET', KEYS[1])"  # stands for a script that calls the module
STAND_INS = {b"BF.CARD": b"GET", b"BF.ADD": b"INCRBY"}  # the model engine has no modules
FORMS = {
    "read": lambda key: [("BF.CARD", key)],
    "write": lambda key: [("BF.ADD", key, 1)],
    "transaction": lambda key: [("MULTI",), ("BF.CARD", key), ("EXEC",)],
    "script": lambda key: [("EVAL", SCRIPT, 1, key)],
    "read-only script": lambda key: [("EVAL_RO", SCRIPT, 1, key)],
}


class Module:
    """A module with one read and one write. These and scripts crash the engine `crashes_left` times."""

    def __init__(self, monkeypatch, *, is_loaded=True):
        self.crashes_left = 0
        table, execute = ModelEngine.command_table.fget, ModelEngine.execute

        def with_module(engine):
            rows = {row[0].upper(): row for row in table(engine)}
            return [*rows.values(), *([name.lower(), *rows[like][1:]] for name, like in STAND_INS.items())]

        def execute_or_crash(engine, lane, argv):
            is_script = argv[0].upper().startswith(b"EVAL")
            if (argv[0] in STAND_INS or is_script) and self.crashes_left:
                self.crashes_left -= 1
                return engine.crash("a segmentation fault")
            return execute(engine, lane, [STAND_INS.get(argv[0], argv[0]), *argv[1:]])

        monkeypatch.setitem(SCRIPTS, SCRIPT, lambda call, keys, args: call([b"GET", keys[0]]))
        if is_loaded:
            monkeypatch.setattr(ModelEngine, "command_table", property(with_module))
        monkeypatch.setattr(ModelEngine, "execute", execute_or_crash)


@every_forwarder
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_command_of_a_module_crashes_only_one_engine(kind, monkeypatch, form, is_new):
    module, cluster = Module(monkeypatch), Forwarding(kind, monkeypatch)
    client, key = cluster.client(), cluster.key
    assert client.call("SET", key, 7) == b"OK"
    client = RouterClient(cluster.world, cluster.acceptor) if is_new else client
    client.replies.clear()
    module.crashes_left = 3
    commands = FORMS[form](key)
    client.send_all(*commands, ("GET", key))
    cluster.world.run_until(lambda: len(client.replies) == len(commands) + 1)
    assert text_code(client.replies[-2]) == "REFUSED" and "the engine crashed" in str(client.replies[-2])
    assert client.replies[-1] == b"7"
    assert module.crashes_left == 2


@every_forwarder
def test_read_of_a_module_is_repeated_after_the_loss_of_a_node(kind, monkeypatch):
    Module(monkeypatch)
    cluster = Forwarding(kind, monkeypatch)
    client = cluster.client()
    assert client.call("SET", cluster.key, 7) == b"OK"
    cluster.world.pause(cluster.world.primary().id)
    client.send("BF.CARD", cluster.key)
    cluster.world.run_until(lambda: len(client.replies) == 2, 5 * SECOND)
    assert client.replies[1] == b"7"


@every_forwarder
@pytest.mark.parametrize("form", ["script", "read-only script"])
def test_script_is_repeated_after_the_crash_of_an_engine_without_modules(kind, monkeypatch, form):
    module, cluster = Module(monkeypatch, is_loaded=False), Forwarding(kind, monkeypatch)
    client = cluster.client()
    assert client.call("SET", cluster.key, 7) == b"OK"
    module.crashes_left = 1
    assert client.call(*FORMS[form](cluster.key)[0]) == b"7"
    assert module.crashes_left == 0
