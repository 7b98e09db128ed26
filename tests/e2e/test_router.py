"""Tests of `azimuth router` on real nodes, with clients that do not support Redis Cluster."""

import hashlib
import importlib.util
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest
import redis

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.operations.replace_node import replace_node
from azimuth.cluster.shard.routing.slots import key_slot, ranges_of
from azimuth.cluster.slot_moves.operations.move_slots import move_slots
from tests.cli.in_process import azimuth as azimuth_in_process
from tests.e2e.plain_clients import plain_client
from tests.e2e.router_metrics import fetch, metric
from tests.support.load_balancer import load_balancer
from tests.support.programs import run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.selection import needs_tool
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e
PATIENT = ("--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}")

FOR_CACHES = ("--pipeline-order", "slot", "--cross-slot", "split-transactions")
CACHES_PROGRAM = Path(__file__).parents[1] / "clients" / "framework_caches.py"


def check_framework_caches(url: str) -> None:
    """Run the batch operations of the caches of Django and Flask on the server at `url`."""
    command = [sys.executable, "-P", str(CACHES_PROGRAM), url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.feature("use/router")
@pytest.mark.feature("use/failovers")
@pytest.mark.skipif(
    importlib.util.find_spec("flask_caching") is None, reason=needs_tool("the caches' libraries")
)
@pytest.mark.parametrize("plain", [True, False], ids=["plain", "sharded-tls"])
def test_client_without_retries_sees_no_error_when_the_primarys_zone_is_killed(
    make_cluster: Callable[..., RunningCluster], plain: bool
) -> None:
    cluster = make_cluster(plain=True) if plain else make_cluster(shards=3, tls=True)
    user = {"name": "app", "rules": "~* &* +@all", "passwords": [hashlib.sha256(b"secret").hexdigest()]}
    change_access(cluster.launcher, "user create", user)
    options: dict[str, object] = {"username": "app", "password": "secret", "socket_timeout": DEADLINE_S}
    if not plain:
        options |= {"ssl": True, "ssl_ca_certs": str(cluster.launcher.directory / "tls" / "ca.crt")}
    with ExitStack() as stack:
        unix_socket = f"{stack.enter_context(TemporaryDirectory())}/router"  # its path must be short
        arguments = [*PATIENT, *FOR_CACHES, "--metrics-port", "0", "--unix-socket", unix_socket]
        if not plain:  # its only seed is a load balancer
            seed = stack.enter_context(load_balancer(cluster.addresses))
            arguments += [seed, "--ca", str(options["ssl_ca_certs"])]
            arguments += ["--cluster-id", cluster.launcher.topology.cluster_id]
        router = stack.enter_context(TemporaryRouter(cluster.launcher, *arguments))
        assert fetch(router, "/ready") == "ready\n", "before any client has logged in"
        with pytest.raises(redis.AuthenticationError):
            plain_client(cluster, router.address, **options | {"password": "wrong"}).ping()
        client = plain_client(cluster, router.address, **options)
        assert client.info()["cluster_enabled"] == 0 and client.info()["tcp_port"] == router.address[1]
        if not plain:
            host, port = router.address
            check_framework_caches(
                f"rediss://app:secret@{host}:{port}?ssl_ca_certs={options['ssl_ca_certs']}"
            )
        messages = client.pubsub()
        messages.subscribe("news")
        assert messages.get_message(timeout=DEADLINE_S) is not None
        counts = dict.fromkeys("abcd", 0)  # in all shards

        def write() -> None:
            for key in counts:
                counts[key] += 1
                assert client.incr(key) == counts[key]
            assert client.mget(list(counts)) == [b"%d" % count for count in counts.values()]

        write()
        cluster.kill_az(cluster.az_of(cluster.primary()))
        wait_until(lambda: "primary_lost" in router.program.output, "the router notices")
        write()
        if not plain:
            move_slots(cluster.launcher, cluster.admin, ranges_of([key_slot(b"b")]), "0002")
            write()
        assert (client.dbsize(), set(client.scan_iter(count=1))) == (4, {b"a", b"b", b"c", b"d"})
        wait_until(lambda: client.info("keyspace")["db0"]["keys"] == 4, "the leftover key is deleted")
        commands = metric(router, "commands_total")
        with redis.Redis(unix_socket_path=unix_socket, username="app", password="secret") as local:
            assert [local.get("a") for _ in range(50)] == [b"%d" % counts["a"]] * 50
        assert metric(router, "commands_total") >= commands + 50
        assert metric(router, "primaries_found_total") > metric(router, "shard_has_primary") > 0
        wait_until(lambda: client.publish("news", "x") == 1, "the subscriber is there again")
        assert (messages.get_message(timeout=DEADLINE_S) or {}).get("data") == b"x"


def test_router_exits_if_only_another_cluster_answers(cluster: RunningCluster) -> None:
    seed = "{}:{}".format(*cluster.addresses[0])
    with pytest.raises(AzimuthError, match="start the router again"):
        TemporaryRouter(cluster.launcher, seed, "--cluster-id", "5d41402a")


@pytest.mark.extended
def test_router_finds_nodes_that_were_added_while_it_was_paused(make_cluster) -> None:
    cluster = make_cluster(plain=True)
    *replaced, last = (node.id for node in cluster.launcher.topology.nodes)
    with (
        TemporaryRouter(cluster.launcher, *PATIENT) as router,
        plain_client(cluster, router.address, socket_timeout=DEADLINE_S) as client,
    ):
        assert client.incr("k") == 1
        process = psutil.Process(router.program.pid)
        process.suspend()
        for node in replaced:
            replace_node(cluster.launcher, node, lambda *_: None)
        cluster.launcher.kill([last])
        process.resume()
        assert client.incr("k") == 2


def test_commands_of_a_real_engine_work_across_shards(cluster: RunningCluster) -> None:
    nodes = [f"{host}:{port}" for host, port in cluster.addresses[:2]]
    with TemporaryRouter(cluster.launcher, *nodes) as router, ThreadPoolExecutor() as pool:
        client = plain_client(cluster, router.address)
        script = client.register_script("return redis.call('INCR', KEYS[1])")
        assert [script(keys=[key]) for key in "abab"] == [1, 1, 2, 2]
        assert sorted(client.keys()) == [b"a", b"b"] and client.randomkey() in (b"a", b"b")
        assert client.wait(1, 0) >= 1
        for command in ("EVAL return 0", "PSUBSCRIBE *"):
            with pytest.raises(redis.ResponseError, match="refused by a router with several shards"):
                client.execute_command(*command.split())

        tracking = redis.Connection(host=router.address[0], port=router.address[1], protocol=3)
        tracking.send_command("CLIENT", "TRACKING", "ON", "BCAST")
        assert tracking.read_response() == b"OK"
        invalidated: list[object] = []
        tracking._parser.set_invalidation_push_handler(invalidated.append)
        for key in (b"a", b"b"):
            client.delete(key)
            tracking.read_response(push_request=True)
            assert invalidated.pop() == [b"invalidate", [key]]

        popped = pool.submit(client.brpop, ["queue"], 3)
        wait_until(lambda: client.info("clients")["blocked_clients"] == 1, "the client is blocked")
        psutil.Process(router.program.pid).send_signal(signal.SIGTERM)
        cluster.raw_client().call("queue", "LPUSH", "queue", "job")
        assert popped.result() == (b"queue", b"job")
        assert router.program.finish(DEADLINE_S).code == 0


def test_split_write_that_the_engine_refuses_in_part_is_in_doubt(
    make_cluster: Callable[..., RunningCluster],
) -> None:
    cluster, password = make_cluster(shards=2), hashlib.sha256(b"secret").hexdigest()
    for name, rules in {"admin": "~* &* +@all", "app": "~a ~b +@all"}.items():
        change_access(
            cluster.launcher, "user create", {"name": name, "rules": rules, "passwords": [password]}
        )
    with TemporaryRouter(cluster.launcher, *PATIENT, "--cross-slot", "split") as router:
        admin = plain_client(cluster, router.address, username="admin", password="secret")
        app = plain_client(cluster, router.address, username="app", password="secret", protocol=3)
        assert app.mset({"a": 1, "b": 1}) and app.touch("a", "b", "a") == 3
        with pytest.raises(redis.ResponseError, match=r"^INDOUBT .* NOPERM "):
            app.mset({"a": 2, "c": 2})
        with pytest.raises(redis.exceptions.NoPermissionError):
            app.mget("a", "c")
        with pytest.raises(redis.exceptions.NoPermissionError):
            app.delete("c", "d")
        with pytest.raises(redis.ResponseError, match="same slot"):
            app.msetnx({"a": 3, "b": 3})
        assert admin.mget("a", "b", "c") == [b"2", b"1", None]
        wait_until(lambda: '"command": "msetnx"' in router.program.output, "the refusal is logged")


@pytest.mark.parametrize("order", ["total", "slot"])
def test_pipeline_is_read_while_its_replies_are_not(cluster: RunningCluster, order: str) -> None:
    """Both the commands and the replies exceed all sockets' buffers, and redis-py sends before it reads."""
    keys, value = [name * 4000 for name in "abcd"], b"x" * 4000
    with TemporaryRouter(cluster.launcher, *PATIENT, "--pipeline-order", order) as router:
        client = plain_client(cluster, router.address, socket_timeout=DEADLINE_S)
        assert all(client.set(key, value) for key in keys)
        pipeline = client.pipeline(transaction=False)
        for key in keys:
            for _ in range(2000):
                pipeline.get(key)
        assert pipeline.execute() == [value] * 8000


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "no cluster in"),
        ("127.0.0.1:1", "either --dir or"),
        ("--cluster-id 5d41402a", "a directory has its own id"),
        ("--unix-socket-mode 999", "not a file mode"),
        ("--read-from zone", "--read-from zone needs --zone, or AZIMUTH_ZONE"),
        ("--read-from ZONE-SESSION --zone=", "--read-from zone-session needs --zone"),
        ("--read-from replica --zone az-a", "'primary', 'zone', 'zone-session'"),
        ("--host 0.0.0.0", "give --certificate and --key"),
        ("redis://app:secret@localhost:7001", "not as a URL"),
    ],
)
def test_wrong_arguments_are_explained(tmp_path, arguments: str, message: str) -> None:
    done = run_azimuth(tmp_path, "router", *arguments.split())
    assert done.returncode and message in done.stderr and "secret" not in done.stderr


def test_router_without_a_ca_names_the_missing_option(make_cluster, tmp_path) -> None:
    node = make_cluster(shards=1, tls=True).launcher.topology.nodes[0]
    done = azimuth_in_process("router", f"{node.host}:{node.port}", "--port", "0", cwd=tmp_path)
    assert done.returncode == 1 and "uses TLS: give the cluster's ca.crt with --ca" in done.stderr
