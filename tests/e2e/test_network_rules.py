"""Network rules on three supervised hosts, each a network namespace, with TLS and users."""

import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from tests.deploy.simulated_hosts import AZIMUTH, Hosts
from tests.live.faults.namespaces import AZS, needs_root
from tests.support.running_cluster import NO_RETRY
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, needs_root]

PORT = 7001


def is_admitted(host: str, context: ssl.SSLContext) -> bool:
    """Return whether the node on `host` completes a TLS handshake with this process."""
    with suppress(OSError), socket.create_connection((host, PORT), DEADLINE_S) as connection:
        context.wrap_socket(connection, server_hostname=host).close()
        return True
    return False


@pytest.mark.feature("operate/access")
def test_rule_applies_to_the_first_client_of_a_node_that_missed_it(bare_hosts: Hosts) -> None:
    hosts = bare_hosts
    hosts.install("--plain")
    addresses = [hosts.network.address(az) for az in AZS]
    context = ssl.create_default_context(cafile=hosts.directory / "tls" / "ca.crt")
    files = [hosts.directory / "cluster.toml", *hosts.directory.glob("*/etc/cluster.toml")]
    written = [path.read_bytes() for path in files]
    assert all(is_admitted(address, context) for address in addresses)

    away = addresses[2]
    hosts.type(f"ssh root@{away} systemctl stop azimuth-0001-003")
    lock_out = [AZIMUTH, "network", "allow", "192.0.2.1", "--dir", hosts.directory]
    ended = subprocess.run(lock_out, capture_output=True, text=True)
    assert ended.returncode == 3 and "0001-003" in ended.stderr
    assert not any(is_admitted(address, context) for address in addresses[:2])

    def restart() -> None:
        hosts.type(f"ssh root@{away} systemctl start azimuth-0001-003")
        hosts.azimuth("status", "--wait")

    with ThreadPoolExecutor(1) as pool:
        restarted = pool.submit(restart)
        while not restarted.done():
            assert not is_admitted(away, context)
            with suppress(TimeoutError):
                restarted.result(0.002)
    assert hosts.azimuth("network", "list")["pending"] == {}

    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((away, PORT))
        hosts.azimuth("network", "allow", probe.getsockname()[0])
    for address in addresses:  # followers forward to the leader, although no rule names their hosts
        with redis.Redis(address, PORT, socket_timeout=DEADLINE_S, retry=NO_RETRY, **hosts.login()) as client:

            def writes(client: redis.Redis = client) -> bool:
                with suppress(redis.RedisError):
                    return client.set("key", "value")
                return False

            wait_until(writes, f"a write through {address}")
    assert [path.read_bytes() for path in files] == written
