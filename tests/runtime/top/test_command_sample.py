"""The sample of `azimuth top` is bounded, is scaled to the load, and ends with its request."""

import asyncio
from types import SimpleNamespace

import hiredis
import pytest

from azimuth.cluster.engine.protocol import EXPIRY_PROBE
from azimuth.cluster.front.native.core import SlowCommand
from azimuth.cluster.runtime.top.command_sample import RECORDS_PER_PERIOD, CommandSample
from tests.native.scripted_front import real_table
from tests.runtime.logs.watched import Watched

pytestmark = pytest.mark.process

ZONE_READ = (("MULTI",), ("EVAL_RO", EXPIRY_PROBE, 1, "hot", 5), ("GET", "hot"), ("EXEC",))


async def begin(duration_s):
    watched, info = Watched(), SimpleNamespace(total=0)
    info.data_commands = lambda: info.total
    sample = CommandSample(
        SimpleNamespace(clients=SimpleNamespace(info=info, table=real_table())), watched.watcher
    )
    task = asyncio.ensure_future(sample.collect(duration_s))
    await asyncio.sleep(0)
    return watched.clients, info, sample, task


@pytest.mark.parametrize("commands", [[("GET", "hot")], ZONE_READ], ids=["at the primary", "in the zone"])
@pytest.mark.parametrize(("recorded", "total"), [(3, 3), (100, 5_000)])
async def test_light_load_is_counted_and_heavy_load_is_estimated(commands, recorded, total):
    clients, info, sample, task = await begin(0.001)
    clients.add([SlowCommand(b"".join(map(hiredis.pack_command, commands)), b"host:1", b"web")] * recorded)
    assert (clients.slow_us() == 0) == (recorded < RECORDS_PER_PERIOD)
    info.total = total
    await task
    assert sample.sampled == min(recorded, RECORDS_PER_PERIOD)
    assert sample.by_key == {b"hot": total} and sample.by_client == {(b"host:1", b"web"): total}


async def test_cancelled_request_leaves_no_recording_behind():
    clients, _, _, task = await begin(60)
    assert clients.slow_us() == 0
    task.cancel()
    await asyncio.wait([task])
    clients.add([SlowCommand(hiredis.pack_command(("GET", "k")), b"host:1", b"web")])
    assert clients.slow_us() > 0
