"""Random operator actions on real servers: whenever a command exits with 0, the data are what it claimed.

Every write overwrites, deletes and adds keys in one transaction, and leaves their count unchanged. The model
knows the data after each write, and the writes that came before it. The seed fixes the actions.
"""

import json
import random
import shutil
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import pytest
import redis

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from tests.support.killed_restore import kill_restore
from tests.support.migration import Migration
from tests.support.programs import azimuth, azimuth_json, refusal, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.source_servers import source_server, wait_for_replica
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]
ROUNDS, FAULTS_PER_ROUND = 2, 2
KEYS = [b"key:%d" % number for number in range(12)]
VERSION = b"version"  # the key that names the last write


class State(NamedTuple):
    """The data of a server, and the names of all writes that have led to them."""

    data: dict
    history: frozenset


def read_data(client):
    """Return every key with its value, as of one moment."""
    names = [VERSION, *KEYS]
    keys, values = client.pipeline().keys().mget(names).execute()
    data = {name: value for name, value in zip(names, values, strict=True) if value is not None}
    assert set(keys) == data.keys()
    return data


class Operator:
    """A source of two servers, the cluster that follows it, and the expected content of each backup."""

    def __init__(self, rng, servers, make_cluster, directory):
        self.rng, (self.primary, self.other) = rng, servers
        self.make_cluster, self.directory, self.store = make_cluster, directory, str(directory / "store")
        self.written = State(dict.fromkeys(KEYS[::2], b"first"), frozenset())  # on the source's primary
        self.primary.client.mset(self.written.data)
        self.copied = self.written  # the newest state that the cluster is known to have had
        self.states = {}  # by the name of their last write
        self.snapshots, self.archives = {}, {}  # the data, by name and by cluster id
        self.count = 0

    def new_name(self):
        self.count += 1
        return f"n{self.count}"

    def write_to(self, client, old):
        """Change the data of a server that is in the state `old`, and return its new state."""
        name = self.new_name().encode()
        overwritten, deleted = self.rng.sample([key for key in KEYS if key in old.data], 2)
        added = self.rng.choice([key for key in KEYS if key not in old.data])
        changes = dict.fromkeys((VERSION, overwritten, added), name)
        client.pipeline().mset(changes).delete(deleted).execute()
        data = {key: value for key, value in (old.data | changes).items() if key != deleted}
        self.states[name] = State(data, old.history | {name})
        return self.states[name]

    def write(self):
        self.written = self.write_to(self.primary.client, self.written)

    def cluster_data(self):
        return read_data(self.migration.primary_client())

    def check_not_older(self, data):
        """Check that the cluster's `data` are those after some write, and have lost no copied write."""
        state = self.states[data[VERSION]]
        assert data == state.data
        assert state.history >= self.copied.history, "newer data were replaced"
        self.copied = state

    def save_primary_files(self):
        """Make the primary's files current, and return a function that reverts them to this moment."""
        client = self.primary.client
        if not client.info()["aof_enabled"]:
            client.save()
            return lambda: None
        rewrite = ("aof_rewrite_in_progress", "aof_rewrite_scheduled")
        wait_until(lambda: not any(map(client.info().get, rewrite)), "the append-only file is rewritten")
        files = Path(client.config_get("dir")["dir"]) / "appendonlydir"
        saved = shutil.copytree(files, self.directory / self.new_name())
        return lambda: shutil.copytree(saved, files, dirs_exist_ok=True)

    def repair_source(self):
        self.other.call("REPLICAOF", "127.0.0.1", self.primary.port)
        wait_for_replica(self.other)
        wait_until(lambda: read_data(self.other.client) == self.written.data, "the replica has every write")

    def start_new_cluster(self):
        for server in (self.primary, self.other):
            server.client.config_set("min-replicas-to-write", 0)
        self.repair_source()
        self.migration = Migration(self.make_cluster(plain=True, archive_days=1, store=self.store))
        self.migration.succeed("start", self.primary.url, "--wait")
        assert self.cluster_data() == self.written.data
        self.copied = self.written

    def plan_failover(self):
        self.repair_source()
        self.primary.call("FAILOVER")
        wait_until(lambda: self.other.client.info()["role"] == "master", "the replica has taken over")
        self.primary, self.other = self.other, self.primary

    def fail_over_and_restart_old_primary(self):
        revert_files = self.save_primary_files()
        self.write()
        self.repair_source()
        self.primary.kill()
        revert_files()
        self.other.call("REPLICAOF", "NO", "ONE")
        self.primary, self.other = self.other, self.primary
        self.other.start()

    def restart_from_older_file(self):
        self.repair_source()
        revert_files, saved = self.save_primary_files(), self.written
        self.write()
        self.check_status()
        self.primary.kill()
        revert_files()
        self.primary.start()
        self.written = saved

    def fail_over_cluster(self):
        run_azimuth(self.migration.directory, "failover", "0001")

    def check_status(self):
        has_caught_up = self.migration.run("status", "--wait", "--timeout", "3").returncode == 0
        try:
            (before,), data, (after,) = (
                self.migration.sources(),
                self.cluster_data(),
                self.migration.sources(),
            )
        except redis.BusyLoadingError:  # a new copy is replacing the keys
            assert not has_caught_up
            return
        assert not has_caught_up or data == self.written.data
        if before["offset"] is not None and before["copies"] == after["copies"]:  # no copy was running
            self.check_not_older(data)

    def promote(self):
        """End the migration. Returns whether the cluster has complete data."""
        if self.rng.random() < 0.5:
            self.repair_source()
        if self.migration.run("promote", "--timeout", "3").returncode == 0:
            assert self.other.client.info()["role"] == "slave"
            assert self.cluster_data() == self.written.data
        elif (forced := self.migration.run("promote", "--force")).returncode:
            assert "is incomplete" in forced.stderr or "complete copy" in forced.stderr, forced.stderr
            if self.migration.succeed("cancel")["incomplete_data"]:
                return False
        self.check_not_older(self.cluster_data())
        return True

    def back_up_and_stop(self):
        name, launcher = self.new_name(), self.migration.cluster.launcher
        run_azimuth(launcher.directory, "snapshot", "create", name).check_returncode()
        self.snapshots[name] = self.copied.data
        last = self.write_to(self.migration.primary_client(), self.copied)
        assert "archive is complete" in run_azimuth(launcher.directory, "down").stdout
        self.archives[launcher.topology.cluster_id] = last.data

    def restore(self, *words):
        """Restore into a new cluster, and return its data and the command's result. If the command fails,
        return None and its message."""
        cluster = RunningCluster(Launcher(self.directory / self.new_name()))
        options = ("--store", self.store, "--plain", "--port", str(free_base_port(1, 2, DEFAULT_AZS)))
        try:
            done = run_azimuth(cluster.launcher.directory, "snapshot", "restore", *words, *options, "--json")
            assert "this is a bug" not in done.stderr
            if done.returncode:
                return None, done.stderr
            return read_data(Migration(cluster).primary_client()), json.loads(done.stdout)
        finally:
            cluster.close()

    def kill_and_repeat_a_restore(self):
        """Kill the restore of a snapshot into a running cluster. Its backups must not pass as complete until
        the restore is repeated."""
        name = self.rng.choice(sorted(self.snapshots))
        restore, step = ("restore", name, "--store", self.store), self.rng.choice(["keys", "files"])
        with closing(self.make_cluster(plain=True)) as cluster:
            cluster.wait_caught_up()
            kill_restore(cluster.launcher.directory, step, *restore)
            azimuth(cluster, "snapshot", "create", "killed")
            assert "incomplete data" in refusal(cluster, "snapshot", "verify", "killed")
            client = Migration(cluster).primary_client()
            client.flushall()
            azimuth(cluster, "snapshot", *restore)
            assert read_data(client) == self.snapshots[name]
            assert azimuth_json(cluster, "snapshot", "create", "repeated")["incomplete_data"] is None

    def check_a_backup(self):
        if len(self.archives) > 1:
            data, message = self.restore("--to-time", "latest")
            assert data is None and f"{len(self.archives)} histories" in message, message
            assert all(cluster_id in message for cluster_id in self.archives)
        if self.rng.random() < 0.5:
            name = self.rng.choice(sorted(self.snapshots))
            assert self.restore(name)[0] == self.snapshots[name]
            return
        cluster_id = self.rng.choice(list(self.archives))
        data, result = self.restore("--to-time", "latest", "--cluster", cluster_id)
        assert data == self.archives[cluster_id], result
        assert result["cluster_id"] == cluster_id


FAULTS = (
    Operator.plan_failover,
    Operator.fail_over_and_restart_old_primary,
    Operator.restart_from_older_file,
    Operator.fail_over_cluster,
)


@pytest.mark.parametrize("seed", range(6))
def test_every_command_that_succeeds_has_the_data_that_it_claims(seed, make_cluster, short_path):
    rng = random.Random(seed)
    with ExitStack() as stack:
        persistence = ("--appendonly", "yes" if seed % 2 else "no")
        servers = [stack.enter_context(source_server(valkey_binary(), *persistence)) for _ in range(2)]
        operator = Operator(rng, servers, make_cluster, short_path)
        operator.write()
        for _ in range(ROUNDS):
            operator.start_new_cluster()
            for fault in rng.choices(FAULTS, k=FAULTS_PER_ROUND):
                print(fault.__name__)
                fault(operator)
                operator.write()
                operator.check_status()
            if operator.promote():
                operator.back_up_and_stop()
                operator.check_a_backup()
        if operator.snapshots:
            operator.kill_and_repeat_a_restore()
