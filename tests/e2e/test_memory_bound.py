"""Whatever many clients do at once, a process without headroom grows by at most twice their budget."""

import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace

import psutil
import pytest
import redis

from azimuth.cluster.control.local.up import UpOptions, down
from azimuth.cluster.front.clients.memory_meter import COMMANDS_IN_BUDGET, write_bytes_max
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.runtime.memory.clients import ROUTER_BUDGET_BYTES_MIN, largest_router_budget
from azimuth.cluster.runtime.memory.limits import MemoryPool
from azimuth.cluster.system.config import Limits
from azimuth.cluster.types import NodeId
from tests.e2e import client_loads
from tests.e2e.client_loads import DOCUMENTS, KEY, LONG_ROWS, MB, SHORT_ROWS, VALUE, Load, Server, measure
from tests.e2e.small_budget import without_headroom
from tests.e2e.small_logs import NODES
from tests.support.cgroups import memory_cgroups, oom_kills, parent_cgroup, start_in_cgroup
from tests.support.modules import SEARCH, needs_modules
from tests.support.peak_memory import peak_bytes, reset_peak
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
BUDGET = 64 * MB  # the default in a pod of 512 Mi
SMALLEST_BUDGET = COMMANDS_IN_BUDGET * Limits().command_bytes_max  # of a node
SIDECAR_BUDGET = largest_router_budget([MemoryPool("sidecar", 128 * MB, 0)])
SERVED = (  # backpressure alone must handle these
    client_loads.idle_after_large_replies,
    client_loads.idle_after_large_requests,
    client_loads.slow_readers,
    client_loads.large_writers,
    client_loads.pipelining_writers,
)
EXCESSIVE = (
    client_loads.stalled_readers,
    client_loads.huge_first_replies,
    client_loads.open_transactions,
    client_loads.transactions_of_short_arguments,
    client_loads.slow_subscribers,
    client_loads.long_channel_names,
    client_loads.long_names_in_other_state,
    client_loads.large_scripts,  # last, because the cached scripts stay
)
LARGEST_COMMANDS = (client_loads.writers_of_the_largest_value, client_loads.command_with_many_arguments)
SEARCHES = (
    client_loads.large_search_results,
    client_loads.transaction_of_searches,
    client_loads.abandoned_cursors,  # last, because the cursors stay
)
CONNECTIONS = (
    client_loads.as_many_connections_as_fit,
    client_loads.many_incomplete_commands,
    client_loads.unfinished_handshakes,
)
NEVER_DISCONNECTED = (
    *SERVED,
    *SEARCHES,
    *LARGEST_COMMANDS,
    client_loads.amplifying_scripts,
    client_loads.transactions_of_the_largest_size,
    client_loads.writes_that_may_not_fit,
    client_loads.as_many_connections_as_fit,
)
MAIN_LOADS = (
    client_loads.idle_after_large_replies,
    client_loads.large_writers,
    client_loads.stalled_readers,
    client_loads.long_channel_names,
)


@contextmanager
def serving(
    place: str, *, tls: bool, small: bool, searches: bool
) -> Iterator[tuple[Server, dict[psutil.Process, int]]]:
    """Start a cluster. Yields the port at `place`, and the processes through which its commands pass, each
    with its budget. The budgets are `BUDGET`, unless they are `small`. With `searches`, the cluster has
    the indexes that the search loads need."""
    node_budget, router_budget = (SMALLEST_BUDGET, SIDECAR_BUDGET) if small else (BUDGET, BUDGET)
    if place == "smallest router":
        router_budget = ROUTER_BUDGET_BYTES_MIN
    shards = {"sharded router": 3, "one of two shards": 2}.get(place, 1)
    with without_headroom(), TemporaryClusters() as temporary, ExitStack() as stack:
        cluster = stack.enter_context(closing(RunningCluster(launcher := temporary.launcher())))
        options = UpOptions(shards=shards, plain=shards == 1, tls=tls, election_timeout_ms=(3000, 6000))
        options = replace(options, modules=(SEARCH,) if searches else ())
        # On a busy machine, a burst of hundreds of clients looks to a follower like a pause of its process.
        limits = Limits(client_memory_bytes_max=node_budget, unavailable_wait_ms=30_000)
        make_anywhere(launcher, options, adjust=lambda config: replace(config, limits=limits))
        nodes = [cluster.primary(shard.id) for shard in launcher.topology.shards]
        pids = {node["id"]: node["pid"] for shard in cluster.overview()["shards"] for node in shard["nodes"]}
        if place == "one of two shards":  # the last node must have `KEY`
            nodes.sort(key=lambda node: cluster.address(node)[1] == port_of_key(cluster))
        elif place == "primary with a stopped follower":
            stopped = psutil.Process(next(pid for node, pid in pids.items() if node not in nodes))
            stopped.suspend()
            stack.callback(stopped.resume)
        elif place == "follower":
            nodes.append(next(node for node in pids if node not in nodes))
        if place in ("all members", "primary with a stopped follower"):
            nodes = [*(node for node in pids if node not in nodes), *nodes]
        if searches:
            create_indexes(cluster, is_plain=shards == 1)
        address, budgets = (
            cluster.address(nodes[-1]),
            {psutil.Process(pids[one]): node_budget for one in nodes},
        )
        if "router" in place:
            router = TemporaryRouter(launcher, "--client-memory-bytes-max", str(router_budget))
            address = stack.enter_context(router).address
            budgets[listener_at(address)] = router_budget
        server = prepared_server(cluster, address, tls=tls)
        server.write_bytes_max = write_bytes_max(node_budget)
        if place == "all members":
            stack.enter_context(repeated_consistency_checks(cluster, nodes[-1]))
        yield server, budgets


@contextmanager
def repeated_consistency_checks(cluster: RunningCluster, primary: NodeId) -> Iterator[None]:
    """Run one consistency check after another, so that log entries arrive while the followers' feeds are
    paused. The background check causes that only now and then."""
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(0.01):
            with suppress(Unreachable):  # a load may cause a failover
                cluster.admin.check(primary, lambda reply: None)

    with ThreadPoolExecutor(1) as pool:
        checks = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
        checks.result()


def prepared_server(cluster: RunningCluster, address: tuple[str, int], *, tls: bool) -> Server:
    """Store the value that the loads read, and return the server at `address`."""
    launcher = cluster.launcher
    authority = str(launcher.config.tls_in(launcher.directory) / "ca.crt") if tls else None
    with redis.Redis(*address, socket_timeout=DEADLINE_S, ssl=tls, ssl_ca_certs=authority) as client:
        client.set(KEY, VALUE)
    return Server(address, ssl.create_default_context(cafile=authority) if tls else None)


def port_of_key(cluster: RunningCluster) -> int:
    with redis.RedisCluster(*cluster.address(cluster.primary()), socket_timeout=DEADLINE_S) as client:
        return client.get_node_from_key(KEY).port


def create_indexes(cluster: RunningCluster, *, is_plain: bool) -> None:
    address, kind = cluster.address(cluster.primary()), redis.Redis if is_plain else redis.RedisCluster
    with kind(*address, socket_timeout=DEADLINE_S) as client, redis.Redis(*address) as node:
        for name in (SHORT_ROWS, LONG_ROWS):
            node.execute_command("FT.CREATE", name, "PREFIX", 1, name, "SCHEMA", "n", "NUMERIC")
        for number in range(40):
            client.hset(f"{LONG_ROWS}:{number}", mapping={"n": number, "text": VALUE})
        pipeline = client.pipeline(transaction=False)
        for number in range(DOCUMENTS):
            pipeline.hset(f"{SHORT_ROWS}:{number}", mapping=dict.fromkeys("nopqrstuvw", f"{number:030}"))
        pipeline.execute()


def listener_at(address: tuple[str, int]) -> psutil.Process:
    """Return the descendant of this process that listens at `address`."""
    for child in psutil.Process().children(recursive=True):
        if "router" in child.cmdline() and any(one.laddr == address for one in child.net_connections()):
            return child
    raise AssertionError(f"no router listens at {address}")


def check(
    loads: tuple[Load, ...], place: str, *, tls: bool, small: bool = False, load_factor: float = 1
) -> None:
    """Run the loads one after another. Growth counts from the start, so memory that stays is noticed.

    A copy of a log entry can be freed between two samples. So the largest scripts are judged by the kernel's
    peak, which is read after the later loads too, because followers finish after the client.
    """
    problems = []
    uses_kernel_peak = psutil.LINUX and client_loads.largest_scripts in loads
    with serving(place, tls=tls, small=small, searches=loads is SEARCHES) as (server, budgets):
        server.load_factor = load_factor
        at_start = [process.memory_info().rss for process in budgets]
        for process in budgets if uses_kernel_peak else ():
            reset_peak(process.pid)
        for load in loads:
            peaks, disconnected = measure(load, server, list(budgets))
            if uses_kernel_peak:
                peaks = [peak_bytes(process.pid) for process in budgets]
            growth = [peak - size for peak, size in zip(peaks, at_start, strict=True)]
            growth_mb = [size // MB for size in growth]
            print(line := f"{load.__name__}: grew by {growth_mb} MB, {disconnected} clients disconnected")
            is_beyond = any(size > 2 * budget for size, budget in zip(growth, budgets.values(), strict=True))
            if is_beyond or (disconnected and load in NEVER_DISCONNECTED):
                problems.append(line)
    assert not problems


def test_slow_tls_readers_are_slowed_down_within_the_budget() -> None:
    check((client_loads.slow_readers,), "router", tls=True)


@pytest.mark.feature("operate/memory")
@pytest.mark.parametrize("place", ["primary", "router"])
def test_short_form_of_the_main_loads_stays_within_twice_the_smallest_budget(place) -> None:
    check(MAIN_LOADS, place, tls=True, small=True, load_factor=0.45)


def test_sidecar_refuses_the_connections_that_do_not_fit_and_serves_the_others() -> None:
    check((client_loads.as_many_connections_as_fit,), "router", tls=True, small=True)


def test_scripts_that_log_much_stay_within_twice_the_smallest_budget_beside_a_stopped_follower() -> None:
    check((client_loads.amplifying_scripts,), "primary with a stopped follower", tls=True, small=True)


def test_short_form_of_the_largest_scripts_stays_within_twice_the_budget_on_all_members() -> None:
    loads = client_loads.largest_scripts, client_loads.oversized_deletion
    check(loads, "all members", tls=True, load_factor=0.45)


@pytest.mark.parametrize("place", ["all members", "primary with a stopped follower"])
@pytest.mark.parametrize("small", [True, False], ids=["smallest", "pod"])
@pytest.mark.parametrize("native", ["1", "0"], ids=["native", "python"])
def test_largest_scripts_stay_within_twice_the_budget(monkeypatch, native, small, place) -> None:
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    check((client_loads.largest_scripts, client_loads.oversized_value), place, tls=True, small=small)


@pytest.mark.feature("operate/memory")
def test_sidecar_executes_transactions_of_7_mb() -> None:
    check((client_loads.transactions_of_the_largest_size,), "router", tls=True, small=True)


@pytest.mark.parametrize("place", ["smallest router", "router"])
def test_router_refuses_the_writes_that_do_not_fit_into_its_budget(place) -> None:
    check((client_loads.writes_that_may_not_fit,), place, tls=True, small=True)


@pytest.mark.parametrize("place", ["primary", "follower", "router", "sharded router"])
@pytest.mark.parametrize("native", ["1", "0"], ids=["native", "python"])
def test_connections_stay_within_twice_the_smallest_budget(monkeypatch, native, place) -> None:
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    check(CONNECTIONS, place, tls=True, small=True)


@pytest.mark.parametrize("place", ["primary", "router"])
def test_largest_commands_stay_within_twice_the_smallest_budget(place) -> None:
    check(LARGEST_COMMANDS, place, tls=True, small=True)


@needs_modules
@pytest.mark.parametrize("place", ["primary", "one of two shards"])
def test_searches_stay_within_twice_the_smallest_budget(place) -> None:
    check(SEARCHES, place, tls=False, small=True)


def test_router_merges_a_large_listing_within_twice_its_budget() -> None:
    check((client_loads.listing_of_short_keys,), "sharded router", tls=True, small=True)


@pytest.mark.skipif(parent_cgroup() is None, reason="needs a writable memory cgroup in AZIMUTH_TEST_CGROUP")
def test_primary_with_512_mb_and_no_setting_survives_all_loads() -> None:
    with memory_cgroups(NODES, 512 * MB) as cgroups, TemporaryClusters() as temporary:
        launcher = temporary.launcher()
        make_anywhere(launcher, UpOptions(shards=1, plain=True, tls=True, election_timeout_ms=(3000, 6000)))
        down(launcher)
        for node, cgroup in cgroups.items():
            start_in_cgroup(launcher, node, cgroup)
        launcher.wait_serving()
        with closing(RunningCluster(launcher)) as cluster:
            server = prepared_server(cluster, cluster.address(cluster.primary()), tls=True)
            disconnected = [measure(load, server, [])[1] for load in SERVED + EXCESSIVE]
        assert [oom_kills(cgroup) for cgroup in cgroups.values()] == [0, 0, 0]
        assert not any(disconnected[: len(SERVED)])


@pytest.mark.parametrize("place", ["primary", "follower", "router"])
@pytest.mark.parametrize("tls", [False, True], ids=["tcp", "tls"])
@pytest.mark.parametrize("native", ["1", "0"], ids=["native", "python"])
def test_process_grows_by_at_most_twice_the_budget(monkeypatch, native, tls, place) -> None:
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    check(SERVED + EXCESSIVE, place, tls=tls)


@pytest.mark.parametrize("place", ["primary", "follower", "router", "sharded router"])
def test_process_with_the_smallest_budget_grows_by_at_most_twice_that(place) -> None:
    check(SERVED + EXCESSIVE, place, tls=True, small=True)
