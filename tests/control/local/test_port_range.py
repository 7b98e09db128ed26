"""The range from which a process and its children choose the ports of clusters."""

import subprocess
import sys

import pytest

from azimuth.cluster.control.local.port_range import VARIABLE, client_port_range, ports_apart
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.errors import ConfigError


@pytest.mark.process
def test_child_process_has_the_range_of_its_test_worker():
    program = f"from {client_port_range.__module__} import client_port_range; print(client_port_range())"
    printed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert printed.stdout.strip() == str(client_port_range())


def test_variable_limits_the_chosen_ports(monkeypatch):
    monkeypatch.setattr("azimuth.cluster.control.local.up.port_is_free", lambda host, port: True)
    monkeypatch.setenv(VARIABLE, "12000-12009")
    assert {free_base_port(1, 2, DEFAULT_AZS) for _ in range(50)} <= set(range(12_000, 12_008))


def test_parallel_clusters_share_the_range_of_their_parent(monkeypatch):
    monkeypatch.setenv(VARIABLE, "12000-12099")
    assert ports_apart(2) == [range(12_000, 12_050), range(12_050, 12_100)]
    with pytest.raises(ConfigError, match="12000-12099 are too few for 51 clusters"):
        ports_apart(51)


@pytest.mark.parametrize("text", ["12000", "12009-12000", "0-10", "1-65536", "a-b"])
def test_invalid_range_names_the_variable(monkeypatch, text):
    monkeypatch.setenv(VARIABLE, text)
    with pytest.raises(ConfigError, match=f"AZIMUTH_PORTS: {text} is not FIRST-LAST"):
        client_port_range()
