"""The console on real nodes, in a real browser: a zone is killed by a click, and nothing is lost."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.service.console.browser import chromium, count, in_browser, opened
from tests.service.console.live_console import choose, client_of, expect_done, make_cluster, served
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, in_browser]


def kill_and_heal(page: Page, az: str) -> None:
    """Kill a zone and start it again. Check that the page shows the outage, a write gap, and no lost
    write."""
    wait_until(lambda: count(page, "checked") > 0, "writes are read back")
    page.get_by_role("button", name=f"Kill {az}").click()
    expect(page.locator(f"[data-zone={az}]")).to_have_attribute("data-state", "down")
    expect(page.locator(".node[data-role=primary]")).to_have_count(page.locator(".shard").count())
    before = count(page, "checked")
    wait_until(lambda: count(page, "checked") > before, "writes are read back without the zone")
    expect(page.locator("[data-count=gap]")).to_have_text(re.compile(r"\d+(\.\d)? m?s"))
    page.get_by_role("button", name=f"Start {az}").click()
    expect(page.locator(f"[data-zone={az}]")).to_have_attribute("data-state", "up")
    expect(page.locator("[data-count=lost]")).to_have_text("0")
    expect(page.locator("[data-count=duplicated]")).to_have_text("0")
    expect(page.locator(".verdict")).to_have_text("Every write that was read back is there, once")


@pytest.mark.feature("use/console")
def test_a_user_who_kills_a_zone_sees_that_nothing_is_lost(root: Path) -> None:
    with served(root) as url, chromium() as browser, opened(browser, url) as page:
        make_cluster(page, "shop", shards=1)
        primary = page.locator(".place:has(.node[data-role=primary])").get_attribute("data-az")
        assert primary is not None
        kill_and_heal(page, primary)
        expect(page.locator(".events li", has_text="Failover from primary node").first).to_be_visible()


def test_buttons_do_what_the_commands_do(root: Path) -> None:
    with served(root) as url, chromium() as browser, opened(browser, url) as page:
        make_cluster(page, "shop", shards=1)

        choose(page, "Cluster", "Add a shard")
        expect_done(page, "Change to 2 shards")
        expect(page.locator(".slots")).to_have_text(["8,192 slots", "8,192 slots"])

        page.get_by_role("button", name="More for az-c").click()
        page.get_by_role("menuitem", name="Drain").click()
        expect_done(page, "Drain az-c")
        expect(page.locator("[data-zone=az-c]")).to_have_attribute("data-state", "down")
        page.get_by_role("button", name="More for az-c").click()
        page.get_by_role("menuitem", name="Undrain").click()
        expect_done(page, "Bring az-c back")

        page.get_by_role("tab", name="Cost").click()
        expect(page.get_by_role("heading", name="Amazon MemoryDB")).to_be_visible()
        expect(page.get_by_text("6 nodes, db.t4g.small")).to_be_visible()

        wait_until(lambda: count(page, "checked") > 0, "writes are read back")
        expect(page.locator("[data-count=lost]")).to_have_text("0")


def test_snapshot_restores_to_a_new_cluster_and_a_scenario_writes_a_report(root: Path) -> None:
    with served(root) as url, chromium() as browser, opened(browser, url) as page:
        make_cluster(page, "shop", shards=1)
        with client_of(page) as client:
            client.set("greeting", "hello")
        page.get_by_role("tab", name="Snapshots").click()
        page.get_by_role("button", name="Make a snapshot").click()
        page.get_by_label("Name").fill("first")
        page.get_by_role("button", name="Make", exact=True).click()
        expect_done(page, "Make snapshot first")
        page.get_by_role("button", name="Restore").click()
        page.get_by_role("dialog").get_by_label("Name").fill("again")
        page.get_by_role("dialog").get_by_role("button", name="Restore").click()
        expect(page.get_by_role("heading", name="again")).to_be_visible()
        expect_done(page, "Restore first")
        expect(page.locator(".node[data-role=primary]")).to_have_count(1)
        with client_of(page) as client:
            assert client.get("greeting") == b"hello"

        page.get_by_role("tab", name="Scenarios").click()
        page.get_by_role("button", name="Run az_loss", exact=True).click()
        expect(page.locator(".badge.wait")).to_be_visible()
        expect(page.locator(".badge.good")).to_contain_text("held")
        with page.expect_popup() as popup:
            page.get_by_role("link", name="Report").click()
        expect(popup.value.locator(".verdict")).to_be_visible()


def test_proof_can_log_in_to_a_cluster_with_users(root: Path) -> None:
    password = "correct horse battery"
    with served(root) as url, chromium() as browser, opened(browser, url) as page:
        make_cluster(page, "shop", shards=1)
        page.get_by_role("tab", name="Users").click()
        page.get_by_role("button", name="New user").click()
        page.get_by_label("Name").fill("prover")
        page.get_by_label("Password").fill(password)
        page.get_by_role("button", name="Create").click()
        expect(page.get_by_role("rowheader", name="prover")).to_be_visible()
        page.get_by_role("button", name="Log in").click()
        page.get_by_label("User", exact=True).fill("prover")
        page.get_by_label("Password").fill(password)
        page.get_by_role("dialog").get_by_role("button", name="Log in").click()
        expect(page.locator(".verdict")).to_have_text("Every write that was read back is there, once")
