"""Markup that a page must show as text, and a check of the page's layout."""

import os
from pathlib import Path

from playwright.sync_api import Locator, Page

from tests.support.waiting import wait_until

HOSTILE = "<img src=x onerror=alert(1)>"


def check_layout(page: Page, name: str, part: Locator | None = None) -> None:
    """Check that the page fits a narrow and a wide window."""
    for label, width in (("narrow", 390), ("wide", 1600)):
        page.set_viewport_size({"width": width, "height": 1000})
        if directory := os.environ.get("AZIMUTH_SCREENSHOTS"):
            (part or page.locator(".top")).evaluate("element => element.scrollIntoView()")
            page.screenshot(path=Path(directory) / f"{name}-{label}.png")
        wait_until(
            lambda it=width: page.locator("html").evaluate("it => it.scrollWidth") <= it, f"{name} fits"
        )
