"""Commands apply a setting, refuse it, or say that it has no effect."""

import json
from collections.abc import Callable
from types import SimpleNamespace

import pytest
import redis

from azimuth.cluster.front.commands.parameters import PARAMETERS
from azimuth.cluster.service.operations import Task, set_parameters
from tests.support.programs import run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]


def test_parameter_is_applied_refused_or_marked(
    make_cluster: Callable[..., RunningCluster], monkeypatch
) -> None:
    monkeypatch.delenv("AZIMUTH_ENGINE", raising=False)  # the bundled engine refuses activedefrag
    cluster = make_cluster(shards=1)
    directory = cluster.launcher.directory
    run_azimuth(directory, "parameters", "set", "HASH-max-ziplist-value", "1KB").check_returncode()
    assert "has no effect" in run_azimuth(directory, "parameters", "set", "hll-sparse-max-bytes", "1").stdout
    assert run_azimuth(directory, "parameters", "set", "activedefrag", "yes").returncode == 1
    listed = json.loads(run_azimuth(directory, "parameters", "list", "--json").stdout)
    assert (
        listed["parameters"]["hll-sparse-max-bytes"] == "1" and "hll-sparse-max-bytes" in listed["no_effect"]
    )
    with redis.Redis(*cluster.address(cluster.primary()), decode_responses=True) as client:
        assert client.config_get("hash-max-listpack-value") == {"hash-max-listpack-value": "1024"}
        client.pfadd("visitors", "a")
        assert client.strlen("visitors") < 100, "the HyperLogLog is still sparse"

        # A parameter group's activedefrag does not undo its other parameters.
        events: list[tuple[str, ...]] = []
        registry = SimpleNamespace(
            cluster=lambda name: SimpleNamespace(launcher=lambda: cluster.launcher),
            records=SimpleNamespace(add_event=lambda *event: events.append(event)),
        )
        set_parameters(Task(registry, "shop", {"parameters": {"activedefrag": "yes", "hz": "20"}}, print))
        assert client.config_get("hz") == {"hz": "20"}
        assert "activedefrag has no effect" in events[0][2]


def test_up_compares_retention_with_the_value_in_effect(make_cluster: Callable[..., RunningCluster]) -> None:
    directory = make_cluster(shards=1).launcher.directory
    run_azimuth(directory, "snapshot", "schedule", "--retention-days", "3").check_returncode()
    run_azimuth(directory, "up", "--retention-days", "3").check_returncode()
    assert "has --retention-days 3, not 0" in run_azimuth(directory, "up", "--retention-days", "0").stderr


def test_config_set_takes_the_parameters_of_the_command_and_refuses_a_clamped_value(make_cluster) -> None:
    cluster = make_cluster(plain=True)
    node = cluster.launcher.node(cluster.primary("0001"))
    with redis.Redis(node.host, node.port, decode_responses=True) as client:
        client.config_set("maxmemory", "20mb", "hll-sparse-max-bytes", 1)
        assert client.config_get("hll*") == {"hll-sparse-max-bytes": "1"}
        client.pfadd("sparse", "a")
        assert client.strlen("sparse") < 3000, "the parameter has not reached the engine"
        for name, parameter in PARAMETERS.items():
            client.config_set(name, parameter.default)
        wait_until(lambda: client.info("memory")["maxmemory"] > 20 << 20, "it is auto again")
        with pytest.raises(redis.ResponseError, match="between 1 and 500"):
            client.config_set("hz", 9999)
        assert client.config_get("hz") == {"hz": "10"}
