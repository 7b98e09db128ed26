"""Every benchmark workload stays on the native path with TLS and ten users at once: in a cluster of several
shards, and in database 3 at the leader and a follower of a plain cluster. INFO is the evidence."""

from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.live.bench.connections import fill
from azimuth.cluster.live.bench.generator import drive
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.workloads import CORE_WORKLOADS, WORKLOADS
from tests.support.programs import run_azimuth

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.skipif(not native.HAS_TLS, reason="the native path is not built, or cannot use TLS"),
]

PASSWORD = "a-password-of-some-length"
USERS = [f"user{number}" for number in range(10)]
OPERATIONS_MIN = 1_000  # so that the logins and INFO commands of the measurement itself hardly count
RELAYED = ("publish", "subscribers")  # with several shards, Python holds their replies for the relay
SHARE_MIN = 0.95  # fails if one user in ten, or one command of a workload, leaves the native path


def native_share(load):
    """Run `load` for longer and longer until it has made enough operations, and return its native share."""
    per_publish = WORKLOADS[load.work].subscribers or 1
    while (figures := drive(load)).ops < OPERATIONS_MIN * per_publish:
        load = replace(load, seconds=2 * load.seconds)
    return figures.native_share


@pytest.mark.parametrize("plain", [False, True], ids=["two shards", "plain"])
def test_every_workload_stays_native(plain, make_cluster):
    cluster = make_cluster(
        shards=1 if plain else 2, plain=plain, tls=True, election_timeout_ms=(2_000, 4_000)
    )
    launcher = cluster.launcher
    for user in USERS:
        words = ("user", "create", user, "--access", "~* &* +@all", "--password-file", "-")
        run_azimuth(launcher.directory, *words, stdin=PASSWORD).check_returncode()
    load = Load(
        port=cluster.address(cluster.primary())[1],
        connections=20,
        seconds=0.5,
        warmup_s=0.2,
        key_count=1_000,
        node_ports=",".join(str(port) for _, port in cluster.addresses),
        tls=str(launcher.config.tls_in(launcher.directory) / "ca.crt"),
        users=" ".join(f"{user}:{PASSWORD}" for user in USERS),
        database=3 if plain else 0,  # only a plain cluster has several
    )
    fill(load)
    cluster.wait_caught_up()
    ports = {"primary": load.port}
    if plain:
        ports["follower"] = next(port for _, port in cluster.addresses if port != load.port)
    shares = {
        f"{work} at the {place}": native_share(replace(load, port=port, work=work))
        for place, port in ports.items()
        for work in CORE_WORKLOADS
        if plain or work not in RELAYED
    }
    assert {name: share for name, share in shares.items() if share < SHARE_MIN} == {}
