"""Creates docs/console.webp, the screenshot in the README. Run `python -m tests.service.console.picture` on
an idle machine.

It shows a real cluster, a minute after a zone was killed from the console.
"""

import base64
import tempfile
from pathlib import Path

from playwright.sync_api import Page

from tests.service.console.browser import chromium, count, opened
from tests.service.console.live_console import make_cluster, served
from tests.support.waiting import wait_until

TARGET = Path(__file__).resolve().parents[3] / "docs" / "console.webp"
WIDTH, HEIGHT = 1440, 900
WRITES_BEFORE, WRITES_AFTER = 2_500, 1_200  # acknowledged writes before and after the kill


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as root,
        served(Path(root)) as url,
        chromium() as browser,
        opened(browser, url, WIDTH, HEIGHT) as page,
    ):
        make_cluster(page, "shop", shards=3)
        wait_until(lambda: count(page, "acked") > WRITES_BEFORE, "there is something to see")
        page.get_by_role("button", name="Kill az-b").click()
        killed_at = count(page, "acked")
        wait_until(lambda: count(page, "acked") > killed_at + WRITES_AFTER, "the others go on")
        save(page, TARGET)


def save(page: Page, path: Path) -> None:
    """Save a screenshot as WebP, through the DevTools protocol because playwright lacks that format."""
    session = page.context.new_cdp_session(page)
    taken = session.send("Page.captureScreenshot", {"format": "webp", "quality": 88})
    path.write_bytes(base64.b64decode(taken["data"]))


if __name__ == "__main__":
    main()
