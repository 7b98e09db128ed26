"""Measures what an open console costs the cluster. Run `python -m tests.service.console.figures` on an
idle Linux machine; it takes 110 seconds.

The service has 20 clusters. The first one runs with three nodes and has 1,000 events. Because a machine's
speed varies, an identical control cluster that no page shows is measured at the same time.
"""

import json
import sys
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from statistics import median
from unittest.mock import patch

from playwright.sync_api import Browser, Page, expect

from azimuth.cluster.control.local.cluster_directory import STATE_NAME, State
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import family
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.service.console import watch
from azimuth.cluster.service.service import Service
from tests.service.console.browser import chromium
from tests.service.in_process import serving

# Records when each element is first painted, in milliseconds since navigation.
STOPWATCH = """
window.times = new Promise((done) => {
  const wanted = { "20 clusters": "#clusters li:nth-child(20)", "events in sight": ".events li",
                   "nodes": ".node", "1,000th event": ".events li:nth-child(1000)" }, found = {};
  (function look() {
    for (const [name, where] of Object.entries(wanted))
      if (document.querySelector(where)) setTimeout(() => { found[name] ??= performance.now(); });
    if (Object.keys(found).length < 4) requestAnimationFrame(look); else done(found);
  })();
});
"""


def fill(service: Service) -> Launcher:
    running = Launcher(service.root / "busy")
    make_anywhere(running, UpOptions(shards=1))
    node = running.node_ids()[0]
    with open(running.node_directory(node) / "events.jsonl", "a", encoding="utf-8") as file:
        for minutes in range(1_000):
            at = datetime.fromtimestamp(time.time() - 60 * minutes, UTC).isoformat()
            line = {"timestamp": at, "event": "snapshot_taken", "node": node, "shard": "0001"}
            print(json.dumps(line), file=file)
    service.adopt(running.directory)
    for number in range(19):
        stopped = Launcher(service.root / f"shop-{number}")
        stopped.create(running.config)
        State().write(stopped.directory / STATE_NAME)
        service.adopt(stopped.directory)
    return running


def load(browser: Browser, url: str) -> Page:
    """Load the page several times, print the load times, and return the page."""
    page = browser.new_page(viewport={"width": 1600, "height": 1000})
    page.add_init_script(STOPWATCH)
    loads = []
    for _ in range(6):
        page.goto("about:blank")
        time.sleep(1)
        page.goto(url)
        loads.append(page.evaluate("window.times"))
    for name, first in loads[0].items():
        print(
            f"{name}: {median(each[name] for each in loads[1:]):.0f} ms, the very first time {first:.0f} ms"
        )
    return page


def used_s(launcher: Launcher) -> float:
    """Return the average CPU seconds that a node and its engine have used."""
    nodes = launcher.running().values()
    tasks = [Path(f"/proc/{member.pid}/task") for node in nodes for member in family(node)]
    files = [file for each in tasks for file in each.glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9 / len(nodes)


def measure(what: str, clusters: list[Launcher], seconds: float) -> None:
    before = [(each, used_s(each)) for each in clusters]
    time.sleep(seconds)
    watched, other = (100 * (used_s(each) - was) / seconds for each, was in before)
    print(f"{what}: {watched:.2f} % of a core a node, its twin {other:.2f} %")


def main(seconds: float) -> None:
    print(f"slowness of this machine: {slowness():.1f}")
    with (
        TemporaryClusters() as temporary,
        closing(Service(temporary.directory)) as service,
        serving(service) as url,
        chromium() as browser,
    ):
        clusters = [fill(service), temporary.launcher("twin")]
        make_anywhere(clusters[1], UpOptions(shards=1))
        time.sleep(3)
        measure("no console", clusters, seconds / 6)
        page = load(browser, url)
        measure("console in use", clusters, seconds / 12)
        with patch.object(watch, "AWAKE_S", 1):
            expect(page.get_by_text("Resting")).to_be_visible()
            time.sleep(3)
            measure("idle console", clusters, seconds)
        service.take_leave()


if __name__ == "__main__":
    main(float(sys.argv[1]) if sys.argv[1:] else 60)
