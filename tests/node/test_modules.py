"""When whole nodes load modules, and what a node does that lacks one. The engines only pretend to load."""

import random

import pytest

from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.shard import modules
from azimuth.cluster.shard.engine_version import can_apply, major_minor_of, selecting, with_modules
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.stream import major_minor_in
from tests.support.node_world import Member, World, operator_settings

pytestmark = pytest.mark.nightly

SECOND = 1_000_000
LOAD_US = 30_000
JSON = {"json": 1}


class Loader:
    """An engine's module loader that takes some time, and checks the rules of node/modules.py."""

    def __init__(self, member: Member, installed: dict[str, int]) -> None:
        self.loaded_modules: dict[str, int] = {}
        self.load_us = LOAD_US
        self._member, self.installed, self._wanted = member, installed, set()
        self._feed, member.engine.feed = member.engine.feed, self._checked_feed

    def use_modules(self, names) -> None:
        if set(names) != self._wanted:
            self._wanted = set(names)
            self._member.host.after(self.load_us, self._finish)

    def _finish(self) -> None:
        self.loaded_modules = {name: self.installed[name] for name in self._wanted}
        self.check()
        self._member.node.replica.on_feed_drained()

    def check(self) -> None:
        node = self._member.node
        if node.is_primary:
            committed = modules.needed_in(node.cluster_settings.committed.values, node.shard.id)
            assert not modules.missing(self.loaded_modules, committed), "the log must require it first"

    def _checked_feed(self, data: bytes) -> None:
        for version in (1, 2):
            if b"uses:json:%d" % version in data:
                assert self.loaded_modules.get("json", 0) >= version, "the engine would ignore this command"
        self._feed(data)


class ModuleWorld(World):
    def __init__(self, installed: dict[str, int] | None = None, **options: int) -> None:
        self.default, self.installed, self.loaders = installed or {}, {}, {}
        super().__init__(**options)

    def start(self, node_id) -> None:
        super().start(node_id)
        member, installed = self.members[node_id], self.installed.get(node_id, self.default)
        if node_id not in self.journal_only:
            self.loaders[node_id] = Loader(member, installed)
        member.node.modules.install(installed, self.loaders.get(node_id))

    def _step(self) -> None:
        super()._step()
        for node, loader in self.loaders.items():
            if self.members[node].alive:
                loader.check()

    def restart(self, node_id: str, installed: dict[str, int]) -> None:
        self.crash(node_id)
        self.installed[node_id] = installed
        self.start(node_id)

    def loaded(self) -> list[dict[str, int]]:
        return [loader.loaded_modules for loader in self.loaders.values()]

    def wait_loaded(self, versions: dict[str, int]) -> None:
        self.run_until(lambda: all(loaded == versions for loaded in self.loaded()))

    def use_json(self, primary: Member) -> object:
        """Write a key that stands for a command of the module version that `primary` has loaded."""
        return self.client(primary).call(
            "SET", f"uses:json:{self.loaders[primary.id].loaded_modules['json']}", 1
        )


def followers_of(world: World, primary: Member) -> list[str]:
    return [node for node in world.members if node != primary.id]


def test_cluster_without_modules_records_nothing_about_them() -> None:
    world = ModuleWorld()
    primary = world.primary()
    world.client(primary).call("SET", "a", 1)
    world.run(SECOND)
    assert (
        operator_settings(primary.node.cluster_settings.values) == {}
        and primary.node.modules.for_gossip() == b""
    )
    assert primary.node.replica.batcher.major_minor == major_minor_of(primary.node.replica.engine_version)


def test_module_is_loaded_only_once_every_node_of_every_shard_has_it() -> None:
    world = ModuleWorld(shards=2, replicas=1)
    *others, last = sorted(world.members, key=lambda node: node in world.journal_only)
    for node in others:
        world.restart(node, JSON)
    world.run(5 * SECOND)
    assert not any(world.loaded())
    assert world.primary("0001") and world.primary("0002")
    world.restart(last, JSON)
    world.wait_loaded(JSON)


def test_report_of_a_node_that_has_been_silent_for_long_does_not_count() -> None:
    world = ModuleWorld()
    world.restart("0001-001", JSON)
    world.restart("0001-002", JSON)
    world.crash("0001-003")
    leader = world.primary()
    leader.node.modules.on_gossip("0001-003", b"not JSON")
    world.run(SECOND)
    other = next(node for node in followers_of(world, leader) if node != "0001-003")
    world.installed["0001-003"] = {}
    world.start("0001-003")
    world.run(SECOND)
    world.crash(other)
    world.run(4 * SECOND)
    world.restart("0001-003", JSON)
    world.run(SECOND)
    assert not any(world.loaded())


def test_node_without_a_required_module_stops_its_engine_but_keeps_the_log() -> None:
    world = ModuleWorld(JSON)
    world.wait_loaded(JSON)
    primary = world.primary()
    assert world.use_json(primary) == b"OK"
    lacking, other = followers_of(world, primary)
    world.restart(lacking, {})
    replica = world.members[lacking].node.replica
    world.run_until(lambda: bool(replica.outdated))
    assert "lacks the module json 1" in replica.outdated
    world.crash(other)
    assert world.use_json(world.primary()) == b"OK"
    world.run(2 * SECOND)
    assert replica.serving is Serving.BOOTING


def test_newer_module_is_required_once_it_is_on_a_primary() -> None:
    world = ModuleWorld(JSON)
    world.wait_loaded(JSON)
    old = world.primary()
    for node in followers_of(world, old):
        world.restart(node, {"json": 2})
        world.run(SECOND)
    assert world.primary() is old and world.use_json(old) == b"OK"
    world.crash(old.id)
    assert world.use_json(world.primary()) == b"OK"
    world.start(old.id)
    world.run_until(lambda: bool(old.node.replica.outdated))
    assert "json 2 (found: 1)" in old.node.replica.outdated


def test_effects_of_an_engine_with_modules_look_too_new_to_release_0_2() -> None:
    world = ModuleWorld(JSON)
    world.wait_loaded(JSON)
    primary = world.primary()
    world.use_json(primary)
    raft, engine = primary.node.raft, major_minor_of(primary.node.replica.engine_version)
    effects = [it for it in raft.entries(1, raft.last_index, 1 << 20) if it.kind is EntryKind.EFFECTS]
    label = major_minor_in(effects[-1].payload)
    assert label[1] & 0x7F > engine[1]  # that release knows only the highest bit as a flag
    assert can_apply(engine, label) and can_apply(engine, with_modules(selecting(engine)))


@pytest.mark.parametrize("seed", range(2))
def test_no_engine_is_fed_a_command_of_a_module_that_it_lacks(seed: int) -> None:
    rng, world = random.Random(seed), ModuleWorld(JSON, seed=seed)
    world.drop_percent = 5
    for _ in range(25):
        world.run(rng.randint(1_000, 400_000))
        for member in world.members.values():
            if member.node.is_primary and (loaded := world.loaders[member.id].loaded_modules):
                world.client(member).send("SET", f"uses:json:{loaded['json']}", 1)
        if rng.random() < 0.3:
            world.restart(rng.choice(sorted(world.members)), rng.choice([{}, JSON, JSON, {"json": 2}]))
    world.drop_percent = 0
    for node in world.members:
        world.restart(node, {"json": 2})
    world.wait_loaded({"json": 2})
    assert world.use_json(world.primary()) == b"OK"


def test_restarted_engine_is_fed_only_after_it_has_loaded_the_module() -> None:
    world = ModuleWorld(JSON)
    world.wait_loaded(JSON)
    primary = world.primary()
    world.use_json(primary)
    follower = world.members[followers_of(world, primary)[0]]
    world.restart(follower.id, JSON)
    world.loaders[follower.id].load_us = SECOND
    world.run_until(lambda: follower.node.replica.serving is Serving.REPLICA)
    assert follower.node.replica.applied_offset == primary.node.replica.commit_offset


def test_primary_loads_a_module_only_after_its_shard_has_committed_the_requirement() -> None:
    world = ModuleWorld()
    primary = world.primary()
    world.slow_disks = set(world.members)
    for node, member in world.members.items():
        world.loaders[node].installed = JSON
        member.node.modules.install(JSON, world.loaders[node])
    world.run_until(lambda: bool(primary.node.modules.needed))
    assert primary.node.is_primary
    world.run(2 * LOAD_US)
    assert world.loaders[primary.id].loaded_modules == {}
    world.wait_loaded(JSON)
