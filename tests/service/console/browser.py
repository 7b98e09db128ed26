"""A headless Chromium for the console's tests and for its screenshot in the README."""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

import pytest
from playwright.sync_api import Browser, Error, Page, expect, sync_playwright

from azimuth.cluster.control.slowness import slowness

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
WAIT_MS = 30_000
DROPPED = re.compile("ERR_NETWORK_CHANGED|ERR_INTERNET_DISCONNECTED")

in_browser = pytest.mark.skipif(
    CHROMIUM is None, reason="chromium is not installed (apt-get install chromium)"
)


@contextmanager
def chromium() -> Iterator[Browser]:
    expect.set_options(timeout=WAIT_MS * slowness())
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        try:
            yield browser
        finally:
            browser.close()


@contextmanager
def blank_page(
    browser: Browser, width: int = 1600, height: int = 1000, *, may_be_refused: bool = False
) -> Iterator[Page]:
    """Yield a new, empty page. Fails if the page logs an error, except for status 409 if `may_be_refused`.

    Network change errors are ignored. Parallel tests add and remove network interfaces, which makes Chromium
    abort its downloads, and the page must recover from that.
    """
    complaints: list[str] = []

    def on_error(complaint: str) -> None:
        if not DROPPED.search(complaint) and not (may_be_refused and "status of 409" in complaint):
            complaints.append(complaint)

    page = browser.new_page(viewport={"width": width, "height": height})
    page.set_default_timeout(WAIT_MS * slowness())
    page.on("pageerror", lambda error: on_error(str(error)))
    page.on("console", lambda said: on_error(said.text) if said.type == "error" else None)
    try:
        yield page
        assert complaints == [], complaints
    finally:
        page.close()


@contextmanager
def opened(
    browser: Browser, url: str, width: int = 1600, height: int = 1000, *, may_be_refused: bool = False
) -> Iterator[Page]:
    """Open `url` in a `blank_page` and yield the page."""
    with blank_page(browser, width, height, may_be_refused=may_be_refused) as page:
        go(page, url)
        yield page


def go(page: Page, url: str, until: Literal["commit", "load"] = "load") -> None:
    """Navigate to `url`, and retry if a network change aborts the download."""
    while True:
        try:
            page.goto(url, wait_until=until)
            return
        except Error as error:
            if not DROPPED.search(error.message):
                raise


def count(page: Page, name: str) -> int:
    """Return the proof's count `name` as shown on the page, or 0 if there is none yet."""
    return int(re.sub(r"\D", "", page.inner_text(f"[data-count={name}]")) or 0)
