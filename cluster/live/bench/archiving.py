"""The cost of the log archive: the same writes with and without it."""

from azimuth.cluster.archive.operations import ArchiveIncomplete, complete_archive
from azimuth.cluster.live.bench.azimuth import our_cluster
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.results import Result
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.throughput import ops_per_s


def measure_archiving(run: Run) -> list[Result]:
    """Measure durable SET on 50 connections with and without a log archive on the nodes' own disk.

    The idle cluster is not paused, because that causes a failover, after which the new primary starts a
    process for archiving. Raises BenchError if the archive does not have all writes in the end.
    """
    work = "SET 100 B, 50 connections, log archived to a directory"
    with our_cluster(1, archive_days=1) as archiving, our_cluster(1) as without:
        found = run.compare("archiving", work, Load(port=0), [archiving, without])
        try:
            complete_archive(archiving.admin, archiving.launcher.topology.shards, run.say)
        except ArchiveIncomplete as error:
            raise BenchError(f"the archive has not kept up: {error}") from None
    return [found.result(ops_per_s, "ops/s", 0.95, at_least=True)]
