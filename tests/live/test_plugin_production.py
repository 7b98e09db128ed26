"""The pytest plugin with a router, TLS and the tests' own access string, as a user runs it."""

import pytest

from tests.live.inner_pytest import CONFTEST, assert_nothing_left, run

pytestmark = pytest.mark.e2e

pytest_plugins = ["pytester"]

SECURE = ("--azimuth-shards=2", "--azimuth-tls", "--azimuth-access=~app:* +@all -@dangerous")
TESTS = """
import pytest
import redis

def test_only_the_access_string_applies(azimuth_cluster):
    db = azimuth_cluster.client()
    assert azimuth_cluster.url.startswith("rediss://app:") and db.set("app:left", 1)
    with pytest.raises(redis.exceptions.NoPermissionError):
        db.get("other")

def test_data_of_the_earlier_test_is_gone(azimuth_cluster):
    assert azimuth_cluster.client().get("app:left") is None
    azimuth_cluster.flush()
"""
WITH_ROUTER = """
def test_client_without_cluster_support_uses_all_shards(azimuth_cluster, az_failure):
    with redis.from_url(azimuth_cluster.url, ssl_ca_certs=azimuth_cluster.ca_file, socket_timeout=60) as db:
        assert db.set("app:{a}", 1) and db.set("app:{b}", 2)
        with az_failure(of="app:{a}"):
            azimuth_cluster.az_of("app:{a}"), azimuth_cluster.az_of("app:{b}")
            assert db.mget("app:{a}", "app:{b}") == [b"1", b"2"]

def test_router_returns_at_its_address(azimuth_cluster, azimuth_fault):
    db = azimuth_cluster.client()
    db.set("app:a", 1)
    with azimuth_fault("kill", "router"), pytest.raises(redis.ConnectionError):
        db.get("app:a")
    assert db.get("app:a") == "1"
    db.close()

def test_unmet_router(azimuth_cluster, azimuth_fault):
    for db in azimuth_cluster._clients:
        db.close()
    with azimuth_fault("restart", "router"):
        pass

def test_unmet_zone(az_failure):
    with az_failure(of="app:a"):
        pass
"""


def test_cluster_client_has_tls_and_the_access_string(pytester):
    pytester.makeconftest(CONFTEST)
    pytester.makepyfile(TESTS)
    run(pytester, *SECURE).assert_outcomes(passed=2)
    assert_nothing_left(pytester.path)


def test_router_serves_all_shards_and_can_be_killed(pytester):
    pytester.makeconftest(CONFTEST)
    pytester.makepyfile(TESTS + WITH_ROUTER)
    result = run(pytester, "--azimuth-router", *SECURE)
    result.assert_outcomes(passed=6, warnings=2)
    result.stdout.fnmatch_lines(["*restart of router: no client was connected*", "*read and wrote nothing*"])
    assert_nothing_left(pytester.path)
