"""The console's page in a browser, on made-up updates: what it shows, and what its buttons send."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect

from tests.service.console.browser import blank_page, chromium, go, in_browser, opened
from tests.service.console.samples import Samples, cluster, events, everything, listed, serve_samples
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, in_browser]
HOSTILE = "<img src=x onerror=document.title='hacked'>&amp;\"'"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as found:
        yield found


def test_lost_zone_write_gap_and_counts_are_shown(browser: Browser) -> None:
    with serve_samples(Samples()) as samples, opened(browser, samples.url) as page:
        expect(page.locator("[data-zone=az-b]")).to_have_attribute("data-state", "down")
        expect(page.locator(".health")).to_have_text("az-b is dead")
        expect(page.locator("[data-count=lost]")).to_have_text("0")
        expect(page.locator("[data-count=acked]")).to_have_text("14,382")
        expect(page.locator("[data-count=gap]")).to_have_text("231 ms")
        expect(page.locator(".proof .pinned .gap")).to_have_text("231 ms")
        expect(page.locator("[data-node='0001-002'] .role")).to_have_text("Down")
        expect(page.locator("progress").first).to_have_js_property("value", 0.612)


def test_lost_writes_are_shown_prominently(browser: Browser) -> None:
    proof = {**everything()["proof"], "lost": 2, "findings": [f"lost: {HOSTILE}"]}
    with serve_samples(Samples(everything(proof=proof))) as samples, opened(browser, samples.url) as page:
        expect(page.locator(".verdict")).to_have_text("Broken: 2 writes not as promised")
        expect(page.locator(".findings")).to_have_text(f"lost: {HOSTILE}")


@pytest.mark.nightly
@pytest.mark.parametrize("file", ["plot.js", "uPlot.esm.js", "panels.css"])
def test_page_reloads_after_a_failed_file_download(browser: Browser, file: str) -> None:
    requests = []

    def fail_first_request(route):
        requests.append(route.request.url)
        if len(requests) == 1:
            route.abort("internetdisconnected")
        else:
            route.continue_()

    # The test navigates only once, because a later navigation could be aborted by the page's own reload.
    with serve_samples(Samples()) as samples, blank_page(browser) as page:
        page.route(f"**/{file}", fail_first_request)
        with page.expect_response(f"**/{file}"):
            go(page, samples.url, until="commit")
        expect(page.locator(".verdict")).to_have_text("Every write that was read back is there, once")
        expect(page.locator("canvas")).to_have_count(3)
        expect(page.locator(".top")).to_have_css("display", "flex")
        assert len(requests) > 1


def test_charts_are_read_by_keyboard_and_follow_the_colour_scheme(browser: Browser) -> None:
    first = everything()
    first["looks"] = [{**look, "ops": float(place)} for place, look in enumerate(first["looks"], 100)]
    with serve_samples(Samples(first)) as samples, opened(browser, samples.url) as page:
        throughput = page.get_by_role("img", name="Throughput")
        reading = page.locator("figure", has=throughput).locator("output")
        expect(reading).to_have_text("219")
        throughput.focus()
        page.keyboard.press("ArrowLeft")
        for _ in range(60):
            page.keyboard.press("ArrowLeft")
        expect(reading).not_to_have_text("219")
        throughput.blur()
        expect(reading).to_have_text("219")

        def drawn() -> str:
            return str(page.locator("figure canvas").first.evaluate("canvas => canvas.toDataURL()"))

        page.get_by_role("button", name="Theme").click()  # switches to light, which looks the same
        light = drawn()
        page.get_by_role("button", name="Theme").click()
        wait_until(lambda: drawn() != light, "the chart has other colours")


def test_names_and_messages_are_not_interpreted_as_html(browser: Browser) -> None:
    first = everything(events=events(3, HOSTILE), cluster={**cluster(), "reason": HOSTILE}, trouble="")
    with (
        serve_samples(Samples(first, [listed(HOSTILE)])) as samples,
        opened(browser, samples.url) as page,
    ):
        expect(page.locator(".events li span").first).to_have_text(HOSTILE)
        expect(page.locator(".health")).to_have_text(HOSTILE)
        expect(page.locator("h1")).to_have_text(HOSTILE)
        assert page.title() == f"{HOSTILE} · Azimuth"
        assert page.locator("img").count() == 1  # the logo


def test_a_zone_is_killed_by_keyboard(browser: Browser) -> None:
    with (
        serve_samples(Samples(everything(cluster=cluster()))) as samples,
        opened(browser, samples.url) as page,
    ):
        expect(page.locator("[data-zone=az-b]")).to_have_attribute("data-state", "up")
        page.keyboard.press("2")
        with page.expect_response("**/fault"):
            page.keyboard.press("Enter")
        assert samples.sent == [("/console/clusters/shop/fault", {"what": "kill", "az": "az-b"})]


def test_action_that_would_stop_writes_needs_confirmation(browser: Browser) -> None:
    with serve_samples(Samples()) as samples, opened(browser, samples.url) as page:
        page.get_by_role("button", name="Kill az-a").click()
        dialog = page.get_by_role("dialog")
        expect(dialog).to_contain_text("3 shards would have no majority left")
        page.keyboard.press("Escape")
        expect(dialog).to_have_count(0)
        assert samples.sent == []


def test_node_that_holds_a_majority_is_killed_only_after_confirmation(browser: Browser) -> None:
    with serve_samples(Samples()) as samples, opened(browser, samples.url) as page:
        page.locator("[data-node='0001-001']").click()
        page.get_by_role("menuitem", name="Kill").click()
        expect(page.get_by_role("dialog")).to_contain_text("1 shard would have no majority left")
        assert samples.sent == []


@pytest.mark.parametrize(
    ("unread", "primary", "text"),
    [([], None, "shard 0002 cannot be read"), (["0003"], "0002-002", "waiting to read shard 0003 back")],
)
def test_proof_is_not_green_while_a_shard_is_not_read_back(browser: Browser, unread, primary, text) -> None:
    first = everything()
    first["proof"]["unread_shards"], first["cluster"]["shards"][1]["primary"] = unread, primary
    with serve_samples(Samples(first)) as samples, opened(browser, samples.url) as page:
        expect(page.locator(".verdict[data-kind=wait]")).to_contain_text(text)
        expect(page.locator("[data-good]")).to_have_count(0)


def test_long_gap_has_one_label_and_runs_show_their_verdict(browser: Browser) -> None:
    samples = Samples()
    for number, write in enumerate(samples.first["writes"][10:66], 1):
        write["gaps_ms"]["0001"] = 500 * number
    samples.answers["scenarios"]["runs"][0] |= {"ok": False, "result": "not_verified", "reason": "no write"}
    with serve_samples(samples), opened(browser, samples.url) as page:
        expect(page.locator(".proof .pinned .gap")).to_have_text(["28 s", "231 ms"])
        page.get_by_role("tab", name="Scenarios").click()
        expect(page.locator(".scenarios .badge")).to_have_text("not verified: no write")
        expect(page.locator(".scenarios").first).to_contain_text("0 lost of 9,120 checked")


def test_menus_and_dialogs_send_the_expected_request(browser: Browser) -> None:
    with serve_samples(Samples()) as samples, opened(browser, samples.url) as page:
        page.get_by_role("button", name="More for shard 0001").click()
        page.get_by_role("menuitem", name="Move slots").click()
        page.get_by_label("To slot").fill("99")
        with page.expect_response("**/work"):
            page.get_by_role("button", name="Move", exact=True).click()
        wanted = {"work": "move", "first": 0, "last": 99, "to": "0002"}
        assert samples.sent == [("/console/clusters/shop/work", wanted)]


def test_twenty_clusters_and_a_thousand_events_are_rendered(browser: Browser) -> None:
    clusters = [listed(f"shop-{number:02}") for number in range(20)]
    with (
        serve_samples(Samples(everything(events=events(1_000)), clusters)) as samples,
        opened(browser, samples.url) as page,
    ):
        expect(page.locator(".events li")).to_have_count(1_000)
        expect(page.locator("#clusters li")).to_have_count(20)


def test_url_fragment_and_keyboard_navigation_work(browser: Browser) -> None:
    clusters = [{**listed("shop"), "trouble": "its last snapshot failed"}, listed("sessions")]
    with serve_samples(Samples(clusters=clusters)) as samples, opened(browser, f"{samples.url}#shop") as page:
        expect(page.locator("#clusters small")).to_have_text(["9 nodes", "9 nodes"])
        page.get_by_role("link", name="sessions").click()
        page.get_by_role("link", name="Skip").press("Enter")
        expect(page.locator("main")).to_be_focused()
        assert page.url.endswith("#sessions")
        page.go_back()
        expect(page.locator("h1")).to_have_text("shop")
        page.keyboard.type("nx")
        expect(page.get_by_label("Name")).to_have_value("x")


def test_page_does_not_overflow_at_any_width(browser: Browser) -> None:
    first = everything(cluster={**cluster(), "connection_line": "redis-cli --cacert " + "/a/long/way" * 15})
    with serve_samples(Samples(first)) as samples, opened(browser, samples.url) as page:
        for tab in ("Snapshots", "Users", "Scenarios", "Cost"):
            page.get_by_role("tab", name=tab).click()
            expect(page.locator("#table table").first).to_be_visible()
            for width in (400, 900, 1600):
                page.set_viewport_size({"width": width, "height": 1000})
                assert page.locator("html").evaluate("element => element.scrollWidth") <= width, tab
                assert page.locator("h1").evaluate("element => element.clientHeight") < 40  # one line
