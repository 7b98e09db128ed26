"""A running `azimuth serve`, and a user's steps on its page."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import redis
from playwright.sync_api import Page, expect

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import down
from azimuth.cluster.system.config import CONFIG_NAME


@contextmanager
def served(root: Path, *options: str) -> Iterator[str]:
    """Run `azimuth serve` and yield its URL. Its clusters are deleted at the end."""
    server = subprocess.Popen(
        [sys.executable, "-P", "-m", "azimuth", "serve", "--port", "0", "--root", str(root), *options],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "AZIMUTH_DIR": str(root / "none")},
    )
    try:
        assert server.stdout is not None
        yield server.stdout.readline().split()[0]
    finally:
        try:
            server.terminate()
            server.wait(60)
        finally:
            server.kill()
            for config in (root / "clusters").glob(f"*/{CONFIG_NAME}"):
                down(Launcher(config.parent), wipe=True)


def make_cluster(page: Page, name: str, shards: int) -> None:
    """Create a cluster through the page, as a first-time user would."""
    page.get_by_role("button", name="New cluster").last.click()
    page.get_by_label("Name").fill(name)
    page.get_by_role("dialog").get_by_label("Shards").fill(str(shards))
    page.get_by_role("button", name="Create").click()
    expect(page.locator("h1")).to_have_text(name)
    expect_done(page, "Create the cluster")
    expect(page.locator(".node[data-role=primary]")).to_have_count(shards)


def client_of(page: Page) -> redis.RedisCluster:
    """Return a Redis client for the address that the page shows."""
    port = re.search(r"-p (\d+)", page.locator("main").inner_text())
    assert port is not None
    return redis.RedisCluster(host="127.0.0.1", port=int(port[1]))


def expect_done(page: Page, work: str) -> None:
    row = page.locator(".jobs li", has=page.get_by_text(work, exact=True)).first
    expect(row).to_have_attribute("data-state", re.compile("done|failed"))
    assert row.get_attribute("data-state") == "done", row.inner_text()


def command(page: Page, line: str) -> str:
    """Run a command in the page's command line, and return its output."""
    before = page.locator(".entry pre").count()
    page.get_by_label("Command", exact=True).fill(line)
    page.get_by_label("Command", exact=True).press("Enter")
    if line.startswith("flush"):
        page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(page.locator(".entry pre")).to_have_count(before + 1)
    return page.locator(".entry pre").last.inner_text()


def choose(page: Page, menu: str, item: str) -> None:
    page.locator("main").get_by_role("button", name=menu, exact=True).click()
    page.get_by_role("menuitem", name=item).click()
