"""A restore keeps the users, settings, encryption and TLS of the backup's cluster."""

import shutil
from contextlib import closing

import pytest
import redis

from azimuth.cluster.access.operations import read_access
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.backups.commands.restore import run
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.system.security.pem import redis_py_options
from tests.backups.real_clusters import port_of, refusal, snapshot_json
from tests.e2e.point_in_time import pass_a_second
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import NO_RETRY, RunningCluster

pytestmark = pytest.mark.e2e
PASSWORD, LATER_PASSWORD = "0123456789abcdef", "fedcba9876543210"
SECRET = b"card-4111-1111"


def connect(launcher, **login):
    config = launcher.config
    tls = redis_py_options(config.tls_in(launcher.directory) / "ca.crt") if config.tls else {}
    return redis.Redis(*config.topology.nodes[0].client_address, retry=NO_RETRY, **tls, **login)


def read_secret(launcher, password=PASSWORD):
    with connect(launcher, username="app", password=password) as client:
        return client.get("app:card")


def assert_refuses_strangers(launcher):
    with connect(launcher) as client, pytest.raises(redis.AuthenticationError):
        client.get("app:card")


def protected(make_cluster, directory, **options):
    """Return a plain cluster with a secret, a user who may not restore, a parameter and a network rule."""
    old = make_cluster(plain=True, replicas=0, store=str(directory / "store"), **options)
    azimuth(
        old, "user", "create", "app", "--access", "~app:* +get +set", "--password-file", "-", stdin=PASSWORD
    )
    azimuth(old, "parameters", "set", "maxmemory-policy", "allkeys-lru")
    azimuth(old, "network", "allow", "10.1.0.0/16")
    with connect(old.launcher, username="app", password=PASSWORD) as client:
        client.set("app:card", SECRET)
    return old


def assert_has_taken_over(launcher):
    assert read_secret(launcher) == SECRET
    assert_refuses_strangers(launcher)
    assert list(read_access(launcher).users) == ["app"]
    config = effective_config(launcher)
    assert config.plain
    assert config.network_allow == ("10.1.0.0/16",)
    assert config.engine_parameters == {"maxmemory-policy": "allkeys-lru"}


def files_with(secret, directory):
    return [path for path in directory.rglob("*") if path.is_file() and secret in path.read_bytes()]


@pytest.mark.parametrize("can_seed", [True, False], ids=["from files", "key by key"])
def test_application_logs_in_after_the_loss_of_its_cluster(make_cluster, short_path, monkeypatch, can_seed):
    old = protected(make_cluster, short_path, tls=True, encrypt=f"file:{short_path / 'master.keys'}")
    azimuth(old, "snapshot", "create", "nightly")
    azimuth(old, "down", "--wipe")
    new, finish, checked = Launcher(short_path / "new"), run._finish, []

    def finish_after_a_strangers_attempt(*arguments):
        assert_refuses_strangers(new)
        checked.append(finish(*arguments))

    monkeypatch.setattr(run, "_finish", finish_after_a_strangers_attempt)
    monkeypatch.setattr(run, "can_seed", lambda launcher: can_seed)
    options = ("--store", short_path / "store", "--dir", new.directory, "--replicas", 0, "--port", port_of(1))
    with closing(RunningCluster(new)):
        result = snapshot_json("restore", "nightly", *options)
        assert checked
        assert result["kept"] == ["users", "network-rules", "parameters", "encryption", "tls", "plain"]
        assert new.config.tls
        assert_has_taken_over(new)
        assert not files_with(SECRET, new.directory)
        azimuth(new.directory, "down")
        azimuth(new.directory, "up")
        assert_has_taken_over(new)
        shutil.rmtree(short_path / "store")
        assert "cannot be checked" in run_azimuth(new.directory, "keys", "status").stdout


def test_restore_to_a_time_has_the_users_of_that_time(make_cluster, short_path):
    old = protected(make_cluster, short_path, archive_days=1, encrypt=f"file:{short_path / 'master.keys'}")
    pass_a_second()
    before = time_text(now_ms())
    azimuth(old, "user", "update", "app", "--password-file", "-", stdin=LATER_PASSWORD)
    pass_a_second()
    azimuth(old, "down", "--wipe")
    assert not files_with(b"allkeys-lru", short_path / "store")
    for time, password in ((before, PASSWORD), ("latest", LATER_PASSWORD)):
        new = Launcher(short_path / password[:4])
        options = ("--store", short_path / "store", "--dir", new.directory, "--replicas", 0)
        with closing(RunningCluster(new)):
            snapshot_json("restore", "--to-time", time, *options, "--port", port_of(1))
            assert read_secret(new, password) == SECRET
            assert not files_with(SECRET, new.directory)
            if time == before:
                assert_has_taken_over(new)


def test_running_cluster_gains_users_and_network_rules_before_the_data(make_cluster, short_path, monkeypatch):
    old = protected(make_cluster, short_path, tls=True, encrypt=f"file:{short_path / 'master.keys'}")
    azimuth(old, "snapshot", "create", "nightly")
    azimuth(old, "down")
    new = make_cluster(plain=True, replicas=0).launcher
    words = ("restore", "nightly", "--store", short_path / "store", "--dir", new.directory)
    assert "--without encryption" in refusal(*words)
    assert "--without tls" in refusal(*words, "--without", "encryption")
    words += ("--without", "encryption", "--without", "tls")
    own_addresses = run.Target.own_addresses

    def addresses_of_another_host(target):
        assert own_addresses(target) == {"127.0.0.1"}
        return {"192.0.2.7"}

    monkeypatch.setattr(run.Target, "own_addresses", addresses_of_another_host)

    def fail(*arguments):
        assert_refuses_strangers(new)
        assert effective_config(new).network_allow == ("10.1.0.0/16", "192.0.2.7/32")
        raise RestoreFailed("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(run, "_finish", fail)
        assert "the disk is full" in refusal(*words)
    assert not read_access(new).users
    snapshot_json(*words)
    assert_has_taken_over(new)
