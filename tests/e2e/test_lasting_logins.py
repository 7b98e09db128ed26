"""On real nodes with TLS, a login behind a forwarder outlasts its token or password."""

import hashlib
import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from unittest.mock import patch

import pytest
import redis

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.access.process.iam import TOKEN_AGE_MAX_S
from azimuth.cluster.access.tickets.keys import SETTING
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.shard.settings import decode_local
from tests.e2e.plain_clients import plain_client
from tests.e2e.secrets_on_disk import files_below
from tests.support.programs import AZIMUTH, azimuth, json_output
from tests.support.releases import previous_release
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until
from tests.system.security.iam_tokens import token

pytestmark = pytest.mark.e2e

PATIENT = ("--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}")
REGION = "eu-west-1"
TOKEN_LEFT_S = 8
KEYS = ("{a}count", "{b}count")  # one in each of two shards


def connect(cluster, address, password):
    """Return a client with one connection, which is logged in as `app` and never retries."""
    tls = {"ssl": True, "ssl_ca_certs": str(cluster.launcher.directory / "tls" / "ca.crt")}
    login = {"username": "app", "password": password, "socket_timeout": DEADLINE_S}
    return plain_client(cluster, address, single_connection_client=True, **login, **tls)


def is_refused(cluster, address, password):
    try:
        connect(cluster, address, password).close()
    except redis.AuthenticationError:
        return True
    return False


def set_password(cluster, action, password):
    user = {
        "name": "app",
        "rules": "~* &* +@all",
        "passwords": [hashlib.sha256(password.encode()).hexdigest()],
    }
    change_access(cluster.launcher, f"user {action}", user)


def all_serve(cluster):
    nodes = [node for shard in cluster.overview()["shards"] for node in shard["nodes"]]
    return all(node["role"] in ("primary", "replica") for node in nodes)


def count_while(client, counts, action):
    """Increment all counters without a pause while `action` runs. Each reply must be the next number."""
    with ThreadPoolExecutor(1) as pool:
        running, is_last = pool.submit(action), False
        while not is_last:
            is_last = running.done()
            for key in counts:
                counts[key] += 1
                assert client.incr(key) == counts[key]
        running.result()


@pytest.mark.parametrize("kills", [2, 10])
def test_client_whose_token_has_expired_works_through_zone_kills(make_cluster, kills):
    cluster = make_cluster(shards=2, tls=True)
    azimuth(cluster, "user", "create", "app", "--iam")
    key = json.loads(azimuth(cluster, "iam", "key", "create", "--region", REGION, "--json"))
    with TemporaryRouter(cluster.launcher, *PATIENT) as router:
        signed_at = datetime.now(UTC) - timedelta(seconds=TOKEN_AGE_MAX_S - TOKEN_LEFT_S)
        with patch("botocore.auth.get_current_datetime", return_value=signed_at):
            name = cluster.launcher.topology.name
            password = token(key["access_key_id"], key["secret_access_key"], name, region=REGION)
        with connect(cluster, router.address, password) as client:
            client_id, counts = client.client_id(), dict.fromkeys(KEYS, 0)
            wait_until(lambda: is_refused(cluster, router.address, password), "the token has expired")

            def kill_zones():
                for _ in range(kills):
                    old = cluster.primary()
                    cluster.kill_az(cluster.az_of(old))
                    cluster.primary(but=old)
                    cluster.start_az(cluster.az_of(old))
                    wait_until(lambda: all_serve(cluster), "the zone serves again")

            count_while(client, counts, kill_zones)
            assert (client.client_id(), [int(client.get(key)) for key in KEYS]) == (
                client_id,
                [*counts.values()],
            )
        assert router.bugs() == []


def test_router_refuses_an_old_password_as_soon_as_its_change_is_acknowledged(make_cluster):
    cluster, keys = make_cluster(shards=3, replicas=0, tls=True), [*KEYS, "{c}count"]
    passwords = [f"the-password-number-{number}" for number in range(6)]
    set_password(cluster, "create", passwords[0])
    with TemporaryRouter(cluster.launcher, *PATIENT) as router:
        for count, (old, new) in enumerate(pairwise(passwords), 1):
            with connect(cluster, router.address, old) as client:
                for _ in range(5):  # until the router repeats the login
                    assert not is_refused(cluster, router.address, old)
                set_password(cluster, "update", new)
                assert is_refused(cluster, router.address, old)
                assert [client.incr(key) for key in keys] == [count] * 3
        assert router.bugs() == []


def test_login_outlasts_a_restart_of_all_nodes_and_a_new_shard_and_no_key_is_shown(make_cluster):
    cluster = make_cluster(shards=1, replicas=0, tls=True)
    launcher = cluster.launcher
    set_password(cluster, "create", "the-first-password")
    with (
        TemporaryRouter(launcher, *PATIENT) as router,
        connect(cluster, router.address, "the-first-password") as client,
        connect(cluster, router.address, "the-first-password") as idle,
    ):
        azimuth(cluster, "snapshot", "create", "before")
        set_password(cluster, "update", "the-second-password")
        launcher.kill(launcher.node_ids())
        cluster.again()
        assert [client.incr(key) for key in KEYS] == [1, 1]
        azimuth(cluster, "shard", "add")
        assert [idle.incr(key) for key in KEYS] == [2, 2]
        assert is_refused(cluster, router.address, "the-first-password")

        azimuth(cluster, "snapshot", "create", "after")
        with connect(cluster, cluster.address(cluster.primary()), "the-second-password") as direct:
            direct.config_set("slowlog-log-slower-than", 0)
            client.execute_command("AUTH", "app", "the-second-password")
            assert client.get(KEYS[1]) == b"2"
            shown = [repr(direct.slowlog_get()).encode(), router.program.output.encode()]
        assert b"azimuth." not in shown[0].lower()
    files = files_below(launcher.directory)
    saved = next(path for path in files if path.name == "settings").read_bytes()
    keys = decode_local(saved, launcher.topology.cluster_id).record.values[SETTING].encode().split()
    holders = [path for path in files if any(key in path.read_bytes() for key in keys)]
    assert {path.name if path.name == "settings" else path.parent.name for path in holders} <= {
        "settings",
        "wal",
    }
    logs = [path.read_bytes() for path in files if path.suffix == ".log"]
    assert logs and not any(re.search(rb"app:\d{13}:", text) for text in [*shown, *logs]), "no ticket"


def test_logins_through_routers_of_both_releases_outlast_an_upgrade_and_their_password(tmp_path):
    old = previous_release(tmp_path)
    with TemporaryClusters() as temporary, ExitStack() as stack:
        launcher = temporary.launcher()

        def run(program, *words, stdin=""):
            command = [*program, *words, "--dir", str(launcher.directory), "--json"]
            return json_output(subprocess.run(command, input=stdin, capture_output=True, text=True))

        port = str(free_base_port(1, 2, DEFAULT_AZS))
        run(old, "up", "--plain", "--port", port, "--tls", "--election-timeout-ms", "1500,3000")
        run(old, "user", "create", "app", "--password-file", "-", stdin="the-first-password")
        stack.callback((cluster := RunningCluster(launcher)).close)
        routers = [
            stack.enter_context(TemporaryRouter(launcher, *PATIENT, azimuth=one)) for one in (old, AZIMUTH)
        ]
        behind_old, behind_new = (connect(cluster, one.address, "the-first-password") for one in routers)
        counts = {"a": 0}
        count_while(behind_new, counts, lambda: run(AZIMUTH, "upgrade"))
        assert behind_old.incr("b") == 1
        run(AZIMUTH, "user", "update", "app", "--password-file", "-", stdin="the-second-password")
        count_while(behind_new, counts, lambda: run(AZIMUTH, "node", "kill", cluster.primary()))
        assert behind_old.incr("b") == 2
        assert routers[1].bugs() == []
