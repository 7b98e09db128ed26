"""The key browser, the command line, logins and the proof's keys, on real nodes in a real browser.

With AZIMUTH_SCREENSHOTS set to a directory, the tests save a wide and a narrow screenshot of each view there.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import redis
from playwright.sync_api import Page, expect

from azimuth.cluster.proof_keys import PREFIX
from tests.service.console.browser import chromium, count, in_browser, opened
from tests.service.console.live_console import client_of, command, expect_done, make_cluster, served
from tests.service.console.page_checks import HOSTILE, check_layout
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly, in_browser]
PASSWORD = "correct horse battery"
PROVEN = "Every write that was read back is there, once"


def test_data_of_all_shards_can_be_browsed_and_a_snapshot_has_no_test_keys(root: Path) -> None:
    with served(root) as url, chromium() as browser, opened(browser, url) as page:
        make_cluster(page, "shop", shards=2)
        tabs = page.locator(".tables")
        expect(page.locator(".verdict")).to_have_text(PROVEN)
        with client_of(page) as client:
            client.mset_nonatomic({f"user:{number}": "x" for number in range(300)})
            client.hset(
                HOSTILE, mapping={HOSTILE: b"\xff\x00", "json": '{"a": "b\\n"}', "big": "y" * 100_000}
            )
            client.set(b"bin\xff", b"\x00\x01" * 50_000, ex=7200)
            client.set(f"{PREFIX}mine", 1, ex=7200)
        expect(page.locator(".verdict")).to_have_text("Off, because this cluster holds data")
        check_layout(page, "proof-off")

        page.get_by_role("button", name="Browse data").click()
        page.get_by_label("Pattern").fill("user:*")
        page.get_by_role("button", name="Search").click()
        status = page.locator(".key-list [role=status]")
        expect(status).to_contain_text("so far")
        while "so far" in status.inner_text():
            page.get_by_role("button", name="More keys").click()
            expect(status).not_to_contain_text("Searching")
        expect(status).to_have_text("300 keys")
        page.get_by_label("Pattern").fill("[^u]*")
        page.get_by_role("button", name="Search").click()
        expect(status).to_have_text("3 keys")
        page.get_by_role("button", name=HOSTILE).click()
        expect(page.locator(".value tr", has_text=HOSTILE)).to_contain_text(r"\xff\x00")
        assert page.locator("img").count() == 1  # the logo
        check_layout(page, "keys-hash", tabs)
        page.get_by_role("button", name=r"bin\xff").click()
        page.get_by_role("button", name="Next").click()
        expect(page.locator(".value")).to_contain_text("Page 2")
        check_layout(page, "keys-binary", tabs)

        page.get_by_role("tab", name="Parameters").click()
        page.get_by_role("button", name="Change slowlog-log-slower-than").click()
        page.get_by_role("dialog").get_by_label("Value").fill("1000")
        page.get_by_role("dialog").get_by_role("button", name="Change").click()
        expect(page.locator(".parameters .changed")).to_have_text("1000")
        expect(page.locator(".parameters tr", has_text="tcp-keepalive")).to_contain_text("No effect")
        check_layout(page, "parameters", tabs)

        page.get_by_role("tab", name="Command line").click()
        lines = ['set a "x y"', "set b 1", "multi", "get a", "exec", "config get slowlog-log-slower-than"]
        assert [command(page, line) for line in lines] == [
            "OK", "OK", "OK", "QUEUED", '1) "x y"', '1) "slowlog-log-slower-than"\n2) "1000"'
        ]  # fmt: skip
        assert command(page, "blpop nothing 0") == "(nil)"
        assert command(page, f"eval 'for i = 1, 3e7 do end return ARGV[1]' 0 '{HOSTILE}'") == f'"{HOSTILE}"'
        assert "WRONGTYPE" in command(page, "lpop a")
        check_layout(page, "command-line", tabs)
        page.get_by_role("tab", name="Slow log").click()
        expect(page.locator(".slow-log tr", has_text=HOSTILE).filter(has_text="eval")).to_have_count(1)
        check_layout(page, "slow-log", tabs)

        before = count(page, "checked")
        page.get_by_role("button", name="Turn on").click()
        wait_until(lambda: count(page, "checked") > before, "the proof writes again")
        page.get_by_role("tab", name="Snapshots").click()
        page.get_by_role("button", name="Make a snapshot").click()
        page.get_by_label("Name").fill("first")
        page.get_by_role("button", name="Make", exact=True).click()
        expect_done(page, "Make snapshot first")
        expect(page.locator("[data-count=lost]")).to_have_text("0")
        page.get_by_role("button", name="Restore").click()
        page.get_by_role("dialog").get_by_label("Plain mode").check()
        page.get_by_role("dialog").get_by_role("button", name="Restore").click()
        expect_done(page, "Restore first")
        expect(page.locator(".verdict")).to_have_text("Off, because this cluster holds data")
        with redis.Redis(port=int(page.inner_text(".address").split()[-1])) as restored:
            assert (restored.dbsize(), restored.keys(f"{PREFIX}*")) == (305, [f"{PREFIX}mine".encode()])


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="redis-cli is not installed")
def test_first_user_leads_to_a_login_and_the_connection_line_works(root: Path) -> None:
    def run_connection_line(page: Page) -> str:
        line = page.inner_text(".address") + " acl whoami"
        done = subprocess.run(
            ["sh", "-c", line], input=f"{PASSWORD}\n", capture_output=True, text=True, timeout=DEADLINE_S
        )
        return (done.stdout + done.stderr).split()[-1]

    with served(root / "it's $x") as url, chromium() as browser, opened(browser, url) as page:
        page.get_by_role("button", name="New cluster").last.click()
        page.get_by_label("Name").fill("shop")
        page.get_by_label("Plain mode").check()
        page.get_by_label("Encrypt all connections").check()
        check_layout(page, "new-cluster")
        page.get_by_role("button", name="Create").click()
        expect_done(page, "Create the cluster")
        expect(page.locator(".verdict")).to_have_text(PROVEN)
        assert "Recovering" not in page.inner_text(".events")
        assert run_connection_line(page) == "default"

        page.get_by_role("tab", name="Users").click()
        page.get_by_role("button", name="New user").click()
        page.get_by_label("Name").fill("app")
        page.get_by_label("Password").fill(PASSWORD)
        page.get_by_role("button", name="Create").click()
        expect(page.locator(".verdict")).to_have_text("Waiting for a login")
        assert "HELLO" not in page.inner_text("main")
        check_layout(page, "login-needed")
        page.get_by_role("button", name="Log in").click()
        page.get_by_label("Password").fill(PASSWORD)
        page.get_by_role("dialog").get_by_role("button", name="Log in").click()
        expect(page.locator(".verdict")).to_have_text(PROVEN)

        page.reload()
        page.get_by_role("tab", name="Command line").click()
        expect(page.locator(".login")).to_contain_text("Logged in as app")
        assert command(page, "acl whoami") == '"app"'
        assert command(page, "flushall") == "OK"
        assert [command(page, line) for line in ("select 3", "set third 3")] == ["OK", "OK"]
        page.get_by_role("tab", name="Keys").click()
        page.get_by_label("Database").select_option("3")
        page.get_by_role("button", name="third").click()
        expect(page.locator(".value .string")).to_have_text("3")
        check_layout(page, "keys-plain", page.locator(".tables"))
        expect(page.locator("[data-count=lost]")).to_have_text("0")
        with opened(browser, url) as other:
            other.get_by_role("tab", name="Command line").click()
            expect(other.locator("#table")).to_contain_text("This cluster requires a login")

        page.get_by_role("button", name="More for shard 0001").click()
        page.get_by_role("menuitem", name="Fail over").click()
        expect_done(page, "Fail over shard 0001")
        expect(page.locator(".events")).to_contain_text(re.compile("started: an operator's command"))
        line = page.inner_text(".address")
        zone = page.locator(".place:has(.node[data-role=primary])").get_attribute("data-az")
        page.get_by_role("button", name=f"Kill {zone}").click()
        expect(page.locator(f"[data-zone={zone}]")).to_have_attribute("data-state", "down")
        expect(page.locator(".node[data-role=primary]")).to_have_count(1)
        assert page.inner_text(".address") != line and run_connection_line(page) == "app"
        check_layout(page, "logged-in")
