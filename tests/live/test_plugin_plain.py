"""The pytest plugin's plain mode, as a user runs it."""

import pytest

from tests.live.inner_pytest import CONFTEST, assert_nothing_left, run

pytestmark = pytest.mark.process

pytest_plugins = ["pytester"]

TESTS = """
import pytest
import redis

@pytest.mark.parametrize("az", ["az-a", "az-b", "az-c", None])
def test_one_address_survives_any_zone(azimuth_cluster, az_failure, az):
    azimuth_cluster.flush()
    with redis.Redis.from_url(azimuth_cluster.url + "/1") as before:
        before.mset({"a": "1", "b": "2"})  # different slots, and another database
    with az_failure(az) if az else az_failure(of="a"):
        azimuth_cluster.primary()
        for _ in range(3):  # a connection for each node
            assert azimuth_cluster.client(db=1).mget("a", "b") == ["1", "2"]
"""


def test_plain_mode_refuses_several_shards(pytester):
    result = run(pytester, "--azimuth-plain", "--azimuth-shards", "2")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*--azimuth-plain has one shard*"])


@pytest.mark.e2e
@pytest.mark.nightly
def test_a_client_without_cluster_support_survives_the_loss_of_each_zone(pytester):
    pytester.makeconftest(CONFTEST)
    pytester.makepyfile(TESTS)
    run(pytester, "--azimuth-plain").assert_outcomes(passed=4)
    assert_nothing_left(pytester.path)
