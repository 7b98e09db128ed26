"""Everyday work in the console, on real nodes in a real browser. The tests share one service."""

import re

import pytest
import redis
from playwright.sync_api import expect

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import set_parameters
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.service.console.browser import chromium, count, in_browser, opened
from tests.service.console.live_console import choose, client_of, command, expect_done, make_cluster, served
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, in_browser]
PASSWORD = "correct horse battery"
# Collects every state of the header, the map and the newest job that the page ever shows.
RECORD_STATES = """() => {
  window.shown = new Set();
  new MutationObserver(() => {
    for (const it of document.querySelectorAll(".health[data-verdict]")) shown.add(`${it.dataset.verdict}: ${it.textContent}`);
    for (const it of document.querySelectorAll(".shard-head .note, .zone .word, .node .role, .jobs p")) shown.add(it.textContent);
  }).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""  # noqa: E501
OUTAGE = re.compile(r"^down:|is dead|No primary|^Down$|No answer|0 of 0")


@pytest.fixture(scope="module")
def root():
    with TemporaryClusters() as temporary:
        yield temporary.directory


@pytest.fixture(scope="module")
def url(root):
    with served(root) as url:
        yield url


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def plain_url(browser, url):
    """Return the address of an empty plain cluster, which each test must leave empty."""
    with opened(browser, url) as page:
        make_plain_cluster(page, "plain")
        return page.url


@pytest.fixture
def page(browser, plain_url):
    with opened(browser, plain_url, may_be_refused=True) as page:
        yield page


def make_plain_cluster(page, name, *, tls=False):
    page.get_by_role("button", name="New cluster").last.click()
    page.get_by_label("Name").fill(name)
    page.get_by_label("Plain mode").check()
    page.get_by_label("Encrypt all connections").set_checked(tls)
    confirm(page, "Create")
    expect(page.locator("h1")).to_have_text(name)
    expect_done(page, "Create the cluster")


def confirm(page, button):
    page.get_by_role("dialog").get_by_role("button", name=button, exact=True).click()
    expect(page.get_by_role("dialog")).to_have_count(0)


def open_tab(page, name):
    page.get_by_role("tab", name=name).click()


def create_user(page):
    open_tab(page, "Users")
    page.get_by_role("button", name="New user").click()
    page.get_by_label("Name").fill("app")
    page.get_by_label("Password").fill(PASSWORD)
    confirm(page, "Create")


def delete_cluster(page, name):
    choose(page, "Cluster", "Delete the cluster")
    page.get_by_label(f"Type {name}").fill(name)
    confirm(page, "Delete")
    expect(page.locator("h1")).not_to_have_text(name)


def shown_states(page):
    return page.evaluate("[...shown]")


def test_prompt_shows_the_database_and_the_transaction_after_a_reload(page):
    open_tab(page, "Command line")
    assert [command(page, line) for line in ("select 1", "multi")] == ["OK", "OK"]
    page.reload()
    open_tab(page, "Command line")
    expect(page.locator(".prompt")).to_have_text("[1](TX)>")
    assert command(page, "discard") == "OK"
    expect(page.locator(".prompt")).to_have_text("[1]>")


def test_command_is_not_sent_under_an_outdated_prompt(page):
    open_tab(page, "Command line")
    assert command(page, "multi") == "OK"
    with page.expect_popup() as popup:
        page.evaluate("void window.open(location.href)")  # a copy of the tab has the same session
    open_tab(popup.value, "Command line")
    expect(popup.value.locator(".prompt")).to_have_text("(TX)>")
    assert command(popup.value, "discard") == "OK"
    popup.value.close()
    assert "was not sent" in command(page, "set unwanted 1")
    expect(page.locator(".prompt")).to_have_text(">")
    assert command(page, "exists unwanted") == "(integer) 0"


def test_cost_of_an_idle_cluster_has_no_requests(page):
    wait_until(lambda: count(page, "acked") > 0, "the proof writes")
    open_tab(page, "Cost")
    expect(page.locator(".bills tr", has_text="requests").locator("td").first).to_have_text("0 million")


def test_keys_tab_shows_the_keys_that_were_written_meanwhile(page):
    open_tab(page, "Keys")
    expect(page.locator(".key-list [role=status]")).to_have_text("No key matches.")
    open_tab(page, "Command line")
    assert command(page, "set greeting hello") == "OK"
    open_tab(page, "Keys")
    expect(page.get_by_role("button", name="greeting")).to_be_visible()
    open_tab(page, "Command line")
    assert command(page, "del greeting") == "(integer) 1"


def test_parameter_beyond_its_range_is_refused_and_the_stored_value_is_shown(page):
    open_tab(page, "Parameters")
    page.get_by_role("button", name="Change hz").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Value").fill("9999")
    dialog.get_by_role("button", name="Change").click()
    expect(dialog.get_by_role("alert")).to_contain_text("500")
    dialog.get_by_label("Value").fill("20")
    confirm(page, "Change")
    expect(page.locator(".toast")).to_contain_text("applied hz: 20.")


def test_writes_to_a_full_memory_count_as_refused(page, root):
    launcher, note = Launcher(root / "clusters" / "plain"), page.locator(".proof > .note")
    page.evaluate(
        """() => fetch("/console/clusters/plain/proof", { method: "POST", body: '{"on": true}',
           headers: { "x-azimuth-token": document.querySelector("[name=azimuth-token]").content } })"""
    )
    expect(note).to_contain_text("A stock client writes")
    with redis.Redis(port=int(page.inner_text(".address").split()[-1])) as client:
        client.set("filling", bytes(6 << 20))
        set_parameters(launcher, {"maxmemory": "4mb"})
        try:
            expect(note).to_contain_text(re.compile(r"The cluster refused \d{3,} writes"))
            in_doubt = re.search(r"(\d+) writes? got no answer", note.inner_text())
            assert in_doubt is None or int(in_doubt[1]) < 20  # a busy machine causes a few timeouts
        finally:
            client.delete("filling")
            set_parameters(launcher, {}, reset_others=True)


def test_only_user_can_be_deleted_after_a_warning(page):
    create_user(page)
    expect(page.locator(".login")).to_contain_text("requires a login")
    page.get_by_role("button", name="Delete", exact=True).click()
    expect(page.get_by_role("dialog")).to_contain_text("every client has all rights")
    confirm(page, "Delete")
    expect(page.locator("#table")).to_contain_text("No login is required")
    open_tab(page, "Command line")
    assert command(page, "acl whoami") == '"default"'


def test_changes_of_the_layout_show_no_outage_and_repeat_no_event(browser, url):
    with opened(browser, url) as page:
        page.get_by_role("button", name="New cluster").last.wait_for()
        page.evaluate(RECORD_STATES)
        make_cluster(page, "shop", shards=1)
        with client_of(page) as client:
            client.mset_nonatomic({f"key:{number}": 1 for number in range(5)})
        choose(page, "Cluster", "Add a shard")
        expect_done(page, "Change to 2 shards")
        states = shown_states(page)
        assert [it for it in states if OUTAGE.search(it)] == []
        assert any(it.startswith("working: the cluster is starting") for it in states), states
        assert any(it.startswith("working: shards are being changed") for it in states), states

        events = page.locator(".events")
        for zone in ("az-a", "az-b"):
            page.get_by_role("button", name=f"Kill {zone}").click()
            expect(events).to_contain_text(f"Zone {zone} is lost")
            page.get_by_role("button", name=f"Start {zone}").click()
            expect(events).to_contain_text(f"Zone {zone} is back")
            expect(page.locator(".health")).to_have_attribute("data-verdict", "ok")
        zone_events = events.locator("[data-event^=zone_]").all_inner_texts()
        page.evaluate("shown.clear()")
        choose(page, "Cluster", "Remove the last shard")
        confirm(page, "Remove")
        expect_done(page, "Change to 1 shard")
        expect(page.locator(".shard")).to_have_count(1)
        assert events.locator("[data-event^=zone_]").all_inner_texts() == zone_events
        for item, replicas in (("Add a replica", 3), ("Remove a replica", 2)):
            expect(page.locator(".health")).to_have_attribute("data-verdict", "ok")
            page.get_by_role("button", name="More for shard 0001").click()
            page.get_by_role("menuitem", name=item).click()
            expect_done(page, f"Shard 0001: change to {replicas} replicas")
        assert [it for it in shown_states(page) if OUTAGE.search(it)] == []
        delete_cluster(page, "shop")


def test_snapshot_of_a_deleted_cluster_is_restored_with_its_protection(browser, root):
    own_root = root / "alone"
    with served(own_root) as url, opened(browser, url) as page:
        make_plain_cluster(page, "safe", tls=True)
        open_tab(page, "Command line")
        assert [command(page, line) for line in ("select 1", "set greeting hello")] == ["OK", "OK"]
        create_user(page)
        set_parameters(Launcher(own_root / "clusters" / "safe"), {"maxmemory-policy": "volatile-lru"})
        open_tab(page, "Snapshots")
        page.get_by_role("button", name="Make a snapshot").click()
        page.get_by_label("Name").fill("last")
        confirm(page, "Make")
        expect_done(page, "Make snapshot last")
        delete_cluster(page, "safe")

        expect(page.locator("h1")).to_have_text("No cluster yet")
        open_tab(page, "Snapshots")
        page.get_by_role("button", name="Restore").click()
        expect(page.get_by_role("dialog")).to_contain_text("1 user, TLS, 1 changed setting")
        confirm(page, "Restore")
        expect_done(page, "Restore last")
        port = Launcher(own_root / "clusters" / "safe-restored").topology.nodes[0].port
        tls = {"host": "127.0.0.1", "port": port, "ssl": True, "ssl_ca_certs": own_root / "tls" / "ca.crt"}
        with redis.Redis(**tls) as stranger, pytest.raises(redis.AuthenticationError):
            stranger.dbsize()
        with redis.Redis(**tls, username="app", password=PASSWORD, db=1, decode_responses=True) as client:
            assert client.get("greeting") == "hello"
            assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "volatile-lru"}
