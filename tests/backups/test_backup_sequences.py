"""Random sequences of backup commands and cluster changes, which are killed, paused and overlapped.

There is one oracle: whatever was reported as saved, and was not deleted on purpose, restores to the right
data with only the newest master key. A daily snapshot, an archived time or a standby's copy is replaced on
purpose only by a later one of the same history.

While a snapshot is taken, a client writes across shards, slots move and primaries change. The snapshot must
have each key once, and with each of that client's writes all earlier ones.
"""

import os
import random
import shutil
import threading
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import pytest

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.commands.keys import open_keys
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.plan import plan_restore
from azimuth.cluster.archive.replay import ReplayReader
from azimuth.cluster.backups.commands import create
from azimuth.cluster.backups.commands.automatic import automatic_name, create_automatic
from azimuth.cluster.backups.commands.catalog import copy_set, delete_set, no_report
from azimuth.cluster.backups.commands.create import create_set
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.rdb_records import Reader
from azimuth.cluster.backups.commands.restore.new_cluster import Destination, Seeding
from azimuth.cluster.backups.commands.restore.run import inspect_file, snapshot_sources
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.control.operations.keys import rotate
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.shard.routing.slots import key_slot, parse_slot_range, slots_in
from azimuth.cluster.sim.model.replay import replayed
from azimuth.cluster.system.valkey.binary import find_engine
from tests.backups.backup_world import (
    ORDERED_KEYS,
    SHARDS,
    BackupWorld,
    OrderedWriter,
    key_record,
    library_record,
)
from tests.backups.fake_nodes import NOW
from tests.node.sharded_world import SECOND, move
from tests.support.seeds import seeds

pytestmark = pytest.mark.process

KEYS = [b"key%d" % number for number in range(8)]
PLACES = [(store, name) for store in ("main", "other") for name in ("a", "b")]
COMMANDS = ("create", "create", "copy", "delete", "take_daily", "rotate")
CHANGES = ("write", "flush", "load_function", "move_slot", "sync_standby", "complete_archive", "lose_volumes")
OVERLAPS = (*COMMANDS, "delete", "write", "flush", "load_function", "load_function", "move_slot")
CUT_EVENTS = {"none": 84, "move": 10, "failover": 3, "partition": 1, "pause": 2}  # with their weights
ROUNDS = 2  # each has every command twice and every change once, in a random order
REQUESTS_MAX = 14  # about as many as a command sends to its stores


class Killed(BaseException):
    """The end of a command's process. None of its later requests reaches a store."""


class State(NamedTuple):
    data: dict
    library_version: int


class Sequence:
    """One run, with the expected data and everything that has been reported as saved."""

    def __init__(self, seed, home, monkeypatch):
        self.rng, self.world = random.Random(seed), BackupWorld(seed, home, monkeypatch)
        self.data, self.history, self.now = {}, 0, NOW
        self.snapshots = {}  # by place: the states at the beginning and the end of its command
        self.dailies, self.times, self.followed = {}, {}, {}  # the newest of each history
        self.standbys = []  # the PSYNC arguments and the data of each; the last one follows
        self.deleted = (
            set()
        )  # the places whose complete snapshot was deleted since a command began to write it
        self.restored = {}  # by the checksums of a snapshot's files
        self.writer, self.snapshots_running = OrderedWriter(self.world.nodes), 0
        self.cut_rng = random.Random(f"cut {seed}")
        self.world.on_request = self.disturb_cut
        self.on_request = lambda: None
        request = DirectoryRepository._translated_errors

        def intercepted(store, key):
            if threading.current_thread() is thread and not self.world.is_archiving:
                self.on_request()
            return request(store, key)

        thread = threading.current_thread()
        monkeypatch.setattr(DirectoryRepository, "_translated_errors", intercepted)

    def state(self):
        return State(dict(self.data), self.world.library_version)

    def owner(self, key):
        return self.world.node("0001").shard_map.owner(key_slot(key))

    # -- changes of the cluster

    def write(self):
        for key in self.rng.sample(KEYS, 5):
            self.data[key] = b"value %d" % self.rng.getrandbits(30)
            assert self.world.call(self.owner(key), "SET", key, self.data[key]) == b"OK"

    def flush(self):
        assert [self.world.call(shard, "FLUSHALL") for shard in SHARDS] == [b"OK", b"OK"]
        self.data.clear()
        if self.snapshots_running:
            self.writer.start()
        self.write()

    def load_function(self):
        self.world.library_version += 1

    def move_slot(self):
        key, nodes = self.rng.choice(KEYS), [self.world.node(shard) for shard in SHARDS]
        move(self.world.nodes, key.decode(), *sorted(SHARDS, key=lambda shard: shard != self.owner(key)))
        self.world.nodes.run_until(lambda: not any(node.moves.busy for node in nodes))

    def lose_volumes(self):
        self.sync_standby()
        self.complete_archive()
        self.data = {key: value for key, value in self.data.items() if self.owner(key) != "0001"}
        self.history += 1
        self.world.nodes.lose_and_accept()
        self.world.start_archiving("0001")
        self.write()
        self.sync_standby()

    def sync_standby(self):
        """Reconnect a standby of the first shard, which takes whatever it is offered, like a stock server.
        If it is refused, add another one."""
        reply = self.standbys and self.world.call("0001", "PSYNC", *self.standbys[-1][0])
        if "CONTINUE" in str(reply) or "takes no snapshots" in str(reply):  # the latter begins a full sync
            self.standbys.pop()
        node = self.world.node("0001")
        position = node.psync.info_fields()["master_replid"], node.replica.commit_offset + 1
        self.standbys.append((position, self.world.data("0001")))
        self.followed[self.history] = {key: it for key, it in self.data.items() if self.owner(key) == "0001"}

    def complete_archive(self):
        archivers = [self.world.node(shard).archiver for shard in SHARDS]
        for _ in range(2):  # the first marks follow the last write, and the second ones confirm their time
            time_ms = self.world.nodes.now // 1000 + 1
            self.world.nodes.run(2_000)
            for archiver in archivers:
                archiver.hurry()
                archiver.marker.write_unless_paused()
            self.world.nodes.run_until(
                lambda at=time_ms: all(it.marker.archived.time_ms >= at for it in archivers)
            )
        self.times[self.history] = time_ms, dict(self.data)

    def disturb_cut(self):
        """Let time pass before a request to a node. Sometimes begin a slot move or a failover, or wait until
        a hold has lapsed."""
        rng, nodes = self.cut_rng, self.world.nodes
        event, key = (
            rng.choices(*zip(*CUT_EVENTS.items(), strict=True))[0],
            rng.choice([*KEYS, *ORDERED_KEYS]),
        )
        primary = self.world.node(self.owner(key))
        with suppress(ValueError):  # another move or failover is under way
            if event == "move":
                primary.moves.start({key_slot(key)}, next(it for it in SHARDS if it != primary.shard.id))
            elif event == "failover":
                primary.transfer(None)
            elif event == "partition":
                nodes.isolate(primary.node_id)
                nodes.at(nodes.now + SECOND // 2, nodes.heal)
        nodes.run(SECOND // 2 if event == "pause" else rng.randrange(10_000))

    def settle(self):
        """Wait until no failover or slot move is under way."""
        nodes = self.world.nodes
        nodes.run_until(lambda: not nodes.cut)
        nodes.run_until(
            lambda: (
                sum(it.node.served_term() is not None for it in nodes.members.values()) == len(SHARDS)
                and all(it.node.has_applied_log() and not it.node.moves.busy for it in nodes.members.values())
            ),
            60 * SECOND,
        )

    @contextmanager
    def ordered_writes(self):
        """Run the client that writes across shards, and delete its keys after the last snapshot command."""
        self.snapshots_running += 1
        self.writer.start()
        try:
            yield
        finally:
            self.snapshots_running -= 1
            if not self.snapshots_running:
                self.writer.stop()
            self.settle()
            for key in () if self.snapshots_running else ORDERED_KEYS:
                assert self.world.call(self.owner(key), "DEL", key) == 1

    # -- commands

    def create(self, place):
        before, world = self.state(), self.world
        self.deleted.discard(place)
        with self.ordered_writes():
            create_set(world.store(place[0]), place[1], world.launcher, world, no_report, self.now)
        self.note_saved(place, [before, self.state()])

    def copy(self, place):
        if self.snapshots:
            (store, name), states = self.rng.choice(list(self.snapshots.items()))
            self.deleted.discard(place)
            copy_set(self.world.store(store), name, self.world.store(place[0]), place[1], no_report)
            self.note_saved(place, states)

    def note_saved(self, place, states):
        if place not in self.deleted:
            self.snapshots[place] = states

    def delete(self, place):
        self.snapshots.pop(place, None)
        if delete_set(self.world.store(place[0]), place[1]):  # it was complete, so this was on purpose
            self.snapshots.pop(place, None)
            self.deleted.add(place)

    def take_daily(self, _):
        self.now += timedelta(days=self.rng.choice((2, 2, 400)))
        before, world = self.state(), self.world
        place = "main", automatic_name(world.launcher.config, self.now)
        try:
            with self.ordered_writes():
                create_automatic(world.store("main"), world.launcher, world, no_report, self.now)
        finally:
            if world.home.joinpath(*place, "manifest.json").exists():  # `snapshot list` reports it
                self.snapshots.pop(self.dailies.get(self.history), None)
                self.snapshots[place], self.dailies[self.history] = [before, self.state()], place

    def rotate(self, _):
        if rotate(self.world.launcher, None, lambda text: None).is_complete:
            self.world.key_file.write_text(self.world.key_file.read_text().splitlines()[-1])

    # -- faults

    def run(self, name, place):
        print(name, place)
        if name in CHANGES:
            getattr(self, name)()
            return
        try:
            getattr(self, name)(place)
        except (AzimuthError, Killed) as error:
            print(f"  {name} failed: {error!r}")

    def run_with_fault(self, name):
        """Run a command, and disturb it before one of its requests to a store."""
        rng, home = self.rng, self.world.home
        is_likely = lambda place: (place in self.snapshots) == (name == "delete")  # noqa: E731
        place = rng.choices(PLACES, [1 + 9 * is_likely(it) for it in PLACES])[0]
        fault = rng.choice(("none", "kill", "unmount", "overlap", "overlap", "pause", "pause"))
        # A node takes one daily snapshot at a time, and a rotation locks the cluster's directory.
        other = rng.choice([it for it in OVERLAPS if it != name or it not in ("take_daily", "rotate")])
        if fault == "pause" and name in ("create", "copy") and other != "rotate":
            other = "delete"  # only these two commands revoke the claim of a paused one
        requests = iter(range(rng.randrange(REQUESTS_MAX)))

        def on_request():
            if next(requests, None) is not None:
                return
            if fault == "kill":
                raise Killed
            print(f"  {fault}")
            self.on_request = lambda: None
            if fault == "unmount":
                (home / place[0]).rename(home / "unmounted")
                (home / place[0]).mkdir()
            elif fault != "none":
                if fault == "pause":
                    self.age_claims()
                self.settle()
                self.run(other, place)

        self.on_request = on_request
        self.run(name, place)
        self.on_request = lambda: None
        self.age_claims()
        if (home / "unmounted").exists():
            shutil.rmtree(home / place[0])
            (home / "unmounted").rename(home / place[0])

    def age_claims(self):
        for path in self.world.home.glob("*/*/*/claim"):
            os.utime(path, (0, 0))

    # -- the oracle

    def check_snapshots(self):
        for place, states in self.snapshots.items():
            records, functions = self.restore(*place)
            for key in KEYS:
                assert records.get(key) in [
                    key_record(key, it.data[key]) if key in it.data else None for it in states
                ], place
            numbers = [int(records[key][len(key_record(key, b"")) :]) for key in ORDERED_KEYS]
            is_cut = numbers == sorted(numbers, reverse=True) and numbers[0] - numbers[-1] <= 1
            assert is_cut, f"{place} has a state that never existed: {numbers}"
            assert functions in [[library_record(it.library_version)] for it in states], place

    def check_archive_and_standbys(self):
        for time_ms, data in self.times.values():
            assert self.restore_to(time_ms) == data
        for data in self.followed.values():
            assert data in [kept for _, kept in self.standbys]

    def restore(self, store, name):
        """Return the key records and the libraries of the file with which a restored shard would start."""
        home = self.world.home
        sources = snapshot_sources(DirectoryRepository(home / store), name, (), no_report)
        if (checksums := tuple(it.manifest.sha256 for it in sources)) not in self.restored:
            for source in sources:
                self.check_has_only_own_keys(source)
            file, reader = DataFile(home / f"{len(self.restored)}.rdb"), Reader()
            destination = Destination(find_engine(None), (), {"0001": ("0-16383",)}, home)
            Seeding(destination, {"0001": [file]}, partial(inspect_file, plain=False)).run(
                sources, no_report, ""
            )
            records = {
                key: it for batch in reader.read(file.pieces()) for key, it in zip(*batch[1:], strict=True)
            }
            self.restored[checksums] = records, reader.functions
        return self.restored[checksums]

    def check_has_only_own_keys(self, source):
        with source.open(no_report) as file:
            found = {key_slot(key) for batch in Reader().read(file.pieces()) for key in batch.keys}
        assert found <= slots_in([*map(parse_slot_range, source.manifest.slots)]), "a key of another shard"

    def restore_to(self, time_ms):
        store, cluster_id = (
            RepositoryStore(DirectoryRepository(self.world.home / "main")),
            self.world.topology.cluster_id,
        )
        catalog, keys = Catalog(store, cluster_id), open_keys(store, cluster_id)
        return {
            row[0]: row[3]
            for replay in plan_restore(catalog, time_ms).replays
            for row in replayed(b"", b"".join(ReplayReader(catalog, replay, keys, "").effects()))
            if any(first <= key_slot(row[0]) <= last for first, last in replay.slots)
        }


@pytest.mark.parametrize("seed", seeds(1, 25))
def test_whatever_was_reported_as_saved_restores_with_the_newest_key(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    sequence, steps = Sequence(seed, tmp_path, monkeypatch), [*COMMANDS, *COMMANDS, *CHANGES]
    sequence.write()
    for _ in range(ROUNDS):
        for name in sequence.rng.sample(steps, len(steps)):
            if name in CHANGES:
                sequence.run(name, None)
            else:
                sequence.run_with_fault(name)
            sequence.check_snapshots()
        sequence.check_archive_and_standbys()
    assert sequence.restored


@pytest.mark.ci
def test_oracle_finds_a_snapshot_that_is_no_consistent_cut(tmp_path, monkeypatch):
    monkeypatch.setattr(create, "CUT_VERSION", 1000)
    sequence = Sequence(1, tmp_path, monkeypatch)
    for place in PLACES:
        sequence.run("create", place)
    with pytest.raises(AssertionError, match="a state that never existed"):
        sequence.check_snapshots()
