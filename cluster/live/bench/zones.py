"""Compares the modes of `azimuth router --read-from`, from a zone that has no primary.

Latency and traffic are measured with the link proxy (cluster/live/faults/proxy.py) on every connection
between two zones, both among the nodes and from the routers. It delays the bytes and counts them. Throughput
is measured on another cluster without the proxy, which would be the bottleneck.

The clusters are not paused between rounds, because the election afterwards could move the primary.
"""

import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from itertools import permutations

from prometheus_client.parser import text_string_to_metric_families

from azimuth.cluster.control.local.launcher import NODE_COMMAND, Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions
from azimuth.cluster.live.bench.azimuth import OurCluster, our_cluster
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.latencies import percentile
from azimuth.cluster.live.bench.load import Figures, Load
from azimuth.cluster.live.bench.results import Comparison, Result, compared
from azimuth.cluster.live.bench.routing import STREAM_SETUP_S
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.throughput import ops_per_s
from azimuth.cluster.live.faults.links import ProxyLinks
from azimuth.cluster.live.faults.proxy import Listener
from azimuth.cluster.live.harness.setup import with_announced_ports
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.router.host import ReadFrom
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.types import NodeId

ZONE = DEFAULT_AZS[-1]  # of the routers; the primary starts in the first zone
DELAY_MS = 1  # in each direction
READ_PERCENT = 95  # of the workload
LOAD = Load(0, "mostly-get", value_bytes=1000, key_count=2000)
# A few connections leave the cores idle. Without a warm-up, the bytes and the operations cover the same time.
LIGHT_LOAD = replace(LOAD, connections=4, warmup_s=0)
ROUND_SHARE = 1 / 3  # of --seconds, because each round has six measurements

# The targets are ratios to the mode `primary`.
BYTES_TARGET = 0.25
LATENCY_TARGETS = {ReadFrom.ZONE: 1.3, ReadFrom.ZONE_SESSION: 0.333}
THROUGHPUT_TARGET = 0.8


@dataclass(slots=True)
class RoutedMode:
    """A cluster behind a router in ZONE with one mode. It is a `Contender` that also records the traffic."""

    mode: ReadFrom
    ours: OurCluster
    count_bytes: Callable[[], int]  # returns the bytes that the proxy, if there is one, has passed so far
    bytes_per_op: list[float] = field(default_factory=list)  # of each round
    reads: Counter[str] = field(default_factory=Counter)  # by the zone that has answered them

    @property
    def name(self) -> str:
        return f"--read-from {self.mode}"

    def fill(self, load: Load) -> None:
        self.ours.fill(load)

    def run(self, load: Load) -> Figures:
        """Measure one round, with a new router, because the polls of an idle one would count for the other
        modes. Raises BenchError if the primary is in the router's zone afterwards."""
        options = ("--zone", ZONE, "--read-from", self.mode, "--metrics-port", "0")
        with TemporaryRouter(self.ours.launcher, *options) as router:
            self.ours.wait_caught_up()
            side, before = replace(self.ours, router=router).side(), self.count_bytes()
            figures = side.run(load)
            self.bytes_per_op.append((self.count_bytes() - before) / figures.ops)
            self.reads += _reads_by_zone(router)
        if self.ours.primary().az == ZONE:
            raise BenchError(f"the primary has moved into {ZONE}; the machine may be overloaded")
        return figures

    def describe_reads(self) -> str:
        return f"the router's zone answered {self.reads[ZONE] / self.reads.total():.1%} of the reads"


def _reads_by_zone(router: TemporaryRouter) -> Counter[str]:
    url = f"http://127.0.0.1:{router.listening['metrics_port']}/metrics"
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
        families = text_string_to_metric_families(response.read().decode())
    samples = next(family.samples for family in families if family.name == "azimuth_router_reads")
    return Counter({sample.labels["zone"]: int(sample.value) for sample in samples})


def measure_zones(run: Run) -> list[Result]:
    """Measure the traffic between zones, the median read and the throughput of each mode."""
    run = replace(run, settings=replace(run.settings, seconds=ROUND_SHARE * run.settings.seconds))
    return [*_measure_with_delay(run), *_measure_throughput(run)]


def _measure_with_delay(run: Run) -> Iterator[Result]:
    work = f"{_describe(LIGHT_LOAD)}, {DELAY_MS} ms between zones"
    with _delayed_cluster() as (ours, count_bytes):
        sides = [RoutedMode(mode, ours, count_bytes) for mode in (*LATENCY_TARGETS, ReadFrom.PRIMARY)]
        found = run.compare("zones.delayed", work, LIGHT_LOAD, sides)
    *others, primary = sides
    for side in others:
        pairs = list(zip(side.bytes_per_op, primary.bytes_per_op, strict=True))
        yield compared(
            f"zones.{side.mode}.bytes", f"{work}: bytes between zones per operation", "B", BYTES_TARGET,
            False, primary.name, pairs, side.describe_reads(),
        )  # fmt: skip
        yield _beside_primary(found, side, primary).result(
            _median_read_ms, "ms", LATENCY_TARGETS[side.mode], at_least=False, id=f"zones.{side.mode}.p50",
            of=": the median read",
        )  # fmt: skip


def _measure_throughput(run: Run) -> Iterator[Result]:
    with our_cluster(1, plain=True) as ours:
        sides = [RoutedMode(mode, ours, lambda: 0) for mode in (*LATENCY_TARGETS, ReadFrom.PRIMARY)]
        setup_s = STREAM_SETUP_S * LOAD.connections
        found = run.compare("zones.throughput", _describe(LOAD), LOAD, sides, setup_s=setup_s)
    *others, primary = sides
    for side in others:
        note = "; ".join(filter(None, [found.note, side.describe_reads()]))
        pair = replace(_beside_primary(found, side, primary), id=f"zones.{side.mode}.throughput", note=note)
        yield pair.result(ops_per_s, "ops/s", THROUGHPUT_TARGET, at_least=True)


def _describe(load: Load) -> str:
    return f"{READ_PERCENT} % GET of 1 kB, {load.connections} connections, from a zone without the primary"


def _beside_primary(found: Comparison, side: RoutedMode, primary: RoutedMode) -> Comparison:
    return replace(found, rounds={each.name: found.rounds[each.name] for each in (side, primary)})


def _median_read_ms(figures: Figures) -> float:
    """Return the median latency of the reads. The histogram includes the writes, which are slower than that
    median because they cross zones twice as often."""
    return percentile(figures.histogram, READ_PERCENT / 2) / 1000


@contextmanager
def _delayed_cluster() -> Iterator[tuple[OurCluster, Callable[[], int]]]:
    """Start a plain cluster whose zones are DELAY_MS apart, also for clients in ZONE. Yield it with a
    function that returns the bytes that have crossed a zone, in both directions."""
    with ExitStack() as stack:
        directory = stack.enter_context(TemporaryClusters()).directory / "c"
        proxies = stack.enter_context(ExitStack())
        links: list[ProxyLinks] = []

        def start_proxy(config: ClusterConfig) -> ClusterConfig:
            proxies.close()  # `make_anywhere` calls this again if a port was taken
            topology = config.topology
            local = next(node for node in topology.nodes if node.az == ZONE)
            distant = [node for node in topology.nodes if node is not local]
            listeners = [Listener((it.host, 0), (it.host, it.port), it.id, local.id) for it in distant]
            proxy = ProxyLinks(topology, further_listeners=listeners)
            proxies.callback(proxy.close)
            proxy.start()
            links[:] = [proxy]
            proxy.set_distance(list(permutations((node.id for node in topology.nodes), 2)), DELAY_MS)
            ports = {it.id: port for it, (_, port) in zip(distant, proxy.further_addresses, strict=True)}
            announced = with_announced_ports(topology, lambda node: ports.get(node.id, node.port))
            config = replace(config, topology=announced)
            proxy.write_configs(config, directory.with_name("seen"))
            return config

        def argv_of(node: NodeId) -> list[str]:
            config, data = directory.with_name("seen") / f"{node}.toml", launcher.node_directory(node)
            return [*NODE_COMMAND, "--config", str(config), "--node", node, "--data", str(data)]

        launcher = Launcher(directory, argv_of=argv_of)
        result = make_anywhere(launcher, UpOptions(shards=1, plain=True), adjust=start_proxy)
        ours = OurCluster(launcher, stack.enter_context(launcher.admin()), result)
        yield ours, lambda: sum(passed for passed, _ in links[0].figures().values())
