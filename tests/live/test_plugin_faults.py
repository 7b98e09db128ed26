"""The pytest plugin's fixture `azimuth_fault`, as a user runs it."""

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.fault_cluster import FAULTS, fault_step

pytest_plugins = ["pytester"]
DEADLINE_S = 800.0

COMMON = """
import time, pytest, redis
from azimuth.cluster.live.fixture_cluster import wait_until

def write(cluster, value):
    def is_written():
        try:
            with cluster.client(socket_timeout=1) if cluster.plain else cluster.client() as db:
                return db.set("key", value)
        except (redis.RedisError, redis.exceptions.RedisClusterException):
            return False
    wait_until(is_written, "the write is acknowledged")
"""

QUICK = """
def test_faults(azimuth_cluster, azimuth_fault):
    write(azimuth_cluster, "before")
    old = azimuth_cluster.primary()
    with azimuth_fault("isolate", of="key") as nodes:
        assert nodes == [old]
        wait_until(lambda: azimuth_cluster.primary() != old, "the primary has moved")
        write(azimuth_cluster, "during")
    with azimuth_fault("power_cut", "all"):
        with pytest.raises(Exception, match="had no effect: its nodes were already down"):
            with azimuth_fault("kill", "az-a"):
                pass
    assert azimuth_cluster.client().get("key") == "during"
"""

# The arguments of each fault, and whether it makes the primary change.
EVERY_FAULT = {
    "kill": ({"of": "key"}, True),
    "power_cut": ({"of": "key"}, True),
    "restart": ({"of": "key", "down_ms": 300}, False),
    "pause": ({"of": "key"}, True),
    "isolate": ({"of": "key", "direction": "out"}, True),
    "cut": ({"from_": "az-a", "to": "az-b"}, False),
    "slow": ({"of": "key", "delay_ms": 20}, False),
    "lossy": ({"of": "key", "drop_percent": 5}, False),
    "disk_full": ({"target": "replica:0001"}, False),
    "disk_stall": ({"of": "key", "stall_ms": 300}, False),
    "disk_slow": ({"of": "key", "delay_ms": 20}, False),
    "lose_disk": ({"of": "key"}, True),
    "corrupt": ({"of": "key"}, True),
    "clock_jump": ({"of": "key", "jump_ms": 200}, False),
    "clock_drift": ({"of": "key", "percent": 5}, False),
    "engine_kill": ({"of": "key"}, False),
    "engine_hang": ({"of": "key"}, True),
    "engine_slow": ({"of": "key", "delay_ms": 50}, False),
    "transfer": ({"of": "key"}, True),
    "drain": ({"of": "key"}, True),
    "upgrade": ({"target": "all"}, False),
}

EACH = f"""
@pytest.mark.parametrize(("action", "case"), {list(EVERY_FAULT.items())!r})
def test_fault(azimuth_cluster, azimuth_fault, action, case):
    options, moves = case
    old = azimuth_cluster.primary()
    with azimuth_fault(action, **options):
        if moves:
            wait_until(lambda: azimuth_cluster.primary() != old, "the primary has moved")
        write(azimuth_cluster, action)
    assert azimuth_cluster.client().get("key") == action

def test_a_silent_power_cut_makes_connections_hang(azimuth_cluster, azimuth_fault):
    address, = azimuth_cluster.addresses_in(azimuth_cluster.az_of("key"))
    with azimuth_fault("power_cut", "primary:key=key", silent=True):
        with pytest.raises(redis.TimeoutError):
            redis.Redis(*address, socket_timeout=0.3, retry=None).get("key")
        write(azimuth_cluster, "silent")
    assert redis.Redis(*address).get("key") == b"silent"

def test_a_slow_link_delays_writes_also_with_a_zone_down(azimuth_cluster, azimuth_fault, az_failure):
    with az_failure("az-a"), azimuth_fault("slow", "az-b", delay_ms=50):
        began = time.monotonic()
        write(azimuth_cluster, "slow")
        assert time.monotonic() - began >= 0.1  # the injected delay; a busy machine only adds to it
"""


def run(pytester, tests, *options):
    pytester.makepyfile(COMMON + tests)
    plugins = ("--disable-plugin-autoload", "-p", "azimuth", "-p", "no:cacheprovider")
    return pytester.runpytest_subprocess(*plugins, "--durations=0", *options, timeout=DEADLINE_S)


@pytest.mark.e2e
@pytest.mark.feature("use/testing-your-app")
def test_a_partition_and_a_power_cut_lose_nothing(pytester):
    run(pytester, QUICK, "--azimuth", "--azimuth-shards", "1").assert_outcomes(passed=1)


@pytest.mark.e2e
def test_every_fault_can_be_injected_and_ends_with_its_block(pytester):
    run(pytester, EACH, "--azimuth-plain").assert_outcomes(passed=len(EVERY_FAULT) + 2)


def test_the_tests_above_cover_every_fault():
    assert set(EVERY_FAULT) == set(FAULTS)


@pytest.mark.parametrize(
    ("action", "target", "options", "message"),
    [
        ("explode", "az-a", {}, "no fault 'explode'; there are kill"),
        ("replicas", "shard:0001", {"count": 1}, "no fault 'replicas'"),
        ("kill", "az-x", {}, "^target: 'az-x' is not a target"),
        ("kill", "primary:0002", {}, "there is no shard '0002'"),
        ("slow", "az-a", {}, "delay_ms"),
        ("kill", "az-a", {"for_ms": 100}, "lasts for its `with` block"),
        ("isolate", "az-a", {"clients": True}, "--netns"),
        ("isolate", "az-a", {"silent": True}, "only kill and power_cut can be silent"),
        ("kill", "primary:app", {}, "give key=KEY"),
    ],
)
def test_an_invalid_fault_names_its_cause(action, target, options, message):
    with pytest.raises(ConfigError, match=message):
        fault_step(1, action, target, options)
