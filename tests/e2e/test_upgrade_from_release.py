"""A cluster of an earlier release, with TLS, encryption and users, is upgraded while a client writes."""

import subprocess

import pytest

from azimuth import __version__
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.checked_load import CheckedLoad
from tests.support.programs import AZIMUTH, json_output, run_azimuth
from tests.support.releases import install_release
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

PASSWORD = "a-long-enough-password"
LIBRARY = (
    "#!lua name=lib\nredis.register_function('add', function(keys) return redis.call('incr', keys[1]) end)"
)


@pytest.mark.parametrize(
    "release", ["0.2.0", pytest.param("0.3.0", marks=pytest.mark.feature("operate/upgrade")), "0.4.0"]
)
def test_a_cluster_of_an_earlier_release_upgrades_under_load(release, tmp_path):
    old = install_release(release, tmp_path)
    with TemporaryClusters() as temporary:
        launcher = temporary.launcher()

        def run(program, *words, stdin=""):
            command = [*program, *words, "--dir", str(launcher.directory), "--json"]
            return json_output(subprocess.run(command, input=stdin, capture_output=True, text=True))

        def versions():
            return {answer.version for answer in cluster.admin.statuses(launcher.node_ids()).values()}

        port = free_base_port(2, 2, DEFAULT_AZS)
        run(old, "up", "--shards", "2", "--port", str(port), "--tls", "--encrypt")
        run(old, "user", "create", "app", "--password-file", "-", stdin=PASSWORD)
        cluster = RunningCluster(launcher)
        login = {"username": "app", "password": PASSWORD}
        login |= {"ssl": True, "ssl_ca_certs": str(launcher.directory / "tls" / "ca.crt")}
        try:
            with cluster.client(**login) as client, CheckedLoad.through(client) as load:
                client.function_load(LIBRARY)
                assert client.fcall("add", 1, "counter") == 1
                load.wait_for_progress()
                run(old, "snapshot", "create", "before")
                assert __version__ not in versions()
                run(AZIMUTH, "upgrade")
                assert versions() == {__version__}
                load.wait_for_progress()
            run(AZIMUTH, "check")
            run(AZIMUTH, "snapshot", "verify", "before")
            assert run_azimuth(launcher.directory, "down").returncode == 0
            run(AZIMUTH, "up")
            with cluster.client(**login) as client:
                load.verify(client)
                assert client.fcall("add", 1, "counter") == 2
            if release == "0.4.0":  # it reads every format that the current release writes
                run(AZIMUTH, "snapshot", "create", "after")
                assert run_azimuth(launcher.directory, "down").returncode == 0
                run(old, "up")
                assert __version__ not in versions()
                run(old, "snapshot", "verify", "after")
                with cluster.client(**login) as client:
                    load.verify(client)
                    assert client.fcall("add", 1, "counter") == 3
        finally:
            cluster.close()
