"""A real cluster as the target of a live migration."""

import redis

from azimuth.cluster.migration.commands.report import describe
from azimuth.cluster.migration.commands.target import Target
from tests.support.programs import azimuth_json, run_azimuth
from tests.support.running_cluster import NO_RETRY
from tests.support.source_servers import assert_equal_data
from tests.support.waiting import DEADLINE_S, wait_until


class Migration:
    """The target cluster of a test, and its `azimuth replication` commands."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.directory = cluster.launcher.directory

    def run(self, *words, stdin=""):
        return run_azimuth(self.directory, "replication", *words, stdin=stdin)

    def succeed(self, *words, stdin=""):
        return azimuth_json(self.directory, "replication", *words, stdin=stdin)

    def fail(self, *words, stdin=""):
        done = self.run(*words, stdin=stdin)
        assert done.returncode == 1, (done.stdout, done.stderr)
        assert "this is a bug" not in done.stderr
        return done.stderr

    def report(self):
        return describe(Target(self.cluster.launcher, self.cluster.admin).primaries())

    def wait_for(self, state):
        wait_until(lambda: self.report()["state"] == state, f"the migration's state is {state}")
        return self.report()

    def sources(self):
        return [source for shard in self.report()["shards"] for source in shard["sources"]]

    def primary_client(self, shard="0001", **options):
        host, port = self.cluster.address(self.cluster.primary(shard))
        return redis.Redis(host, port, socket_timeout=DEADLINE_S, retry=NO_RETRY, **options)

    def primary_clients(self, **options):
        return [self.primary_client(shard.id, **options) for shard in self.cluster.launcher.topology.shards]

    def kill_primary_zone(self):
        zone = self.cluster.az_of(self.cluster.primary())
        self.cluster.kill_az(zone)
        return zone

    def promote_and_compare(self, *servers):
        assert self.succeed("promote")["verified"]
        assert_equal_data([server.client for server in servers], self.primary_clients())

    def events(self):
        return run_azimuth(self.directory, "events").stdout
