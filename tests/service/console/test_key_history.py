"""A key's recent changes in the console, on real nodes without an archive."""

from pathlib import Path

import pytest
import redis
from playwright.sync_api import expect

from azimuth.cluster.service.console.database import Database, Login, LoginRequired, Refused
from azimuth.cluster.service.console.key_history import CHANGES_MAX, read_history
from tests.service.console.browser import chromium, in_browser, opened
from tests.service.console.live_console import client_of, make_cluster, served
from tests.service.console.page_checks import HOSTILE, check_layout
from tests.support import cluster_fixtures
from tests.support.programs import azimuth

pytestmark = pytest.mark.e2e
start_cluster = cluster_fixtures.make_cluster
PASSWORD = "correct horse battery"


def test_history_shows_only_what_the_user_may_read(start_cluster) -> None:
    cluster = start_cluster(plain=True)
    with redis.Redis(*cluster.addresses[0]) as client, redis.Redis(*cluster.addresses[0], db=1) as other:
        client.set("mine", "flushed")
        client.flushall()
        other.set("mine", "another database")
        client.mset({"secret": "classified", "mine": "shared"})
        client.rename("secret", "mine")
        client.copy("mine", "mine too")
        client.rename("mine too", "mine")
        client.delete("mine")
        client.msetnx({"secret": "classified", "mine": 1})
        client.sadd("secret set", "member")
        client.sunionstore("mine", ["secret set"])
        client.sadd("mine", "x" * 1000)
        for number in range(2 * CHANGES_MAX):
            client.set("busy", number)
    users = {"all": "~* +@all", "own": "~mine* +@read", "hashes": "~mine* +@hash", "writer": "%W~* +@all"}
    for user, access in users.items():
        azimuth(cluster, "user", "create", user, "--access", access, "--password-file", "-", stdin=PASSWORD)

    def history(user: str | None, key: bytes = b"mine") -> list[str]:
        database = Database(cluster.launcher, cluster.overview(), user and Login(user, PASSWORD))
        return [each["text"] for each in read_history(cluster.launcher, database, 0, key)["changes"]][::-1]

    assert history("own") == [
        "SET mine flushed", "FLUSHALL", "MSET mine shared", "RENAME", 'RENAME "mine too" mine', "DEL mine",
        "MSET mine 1", "SUNIONSTORE", f'SADD mine "{"x" * 200}…"',
    ]  # fmt: skip
    assert {"RENAME secret mine", 'SUNIONSTORE mine "secret set"'} < set(history("all"))
    assert history("hashes") == [line.split()[0] for line in history("own")]
    assert history("all", b"busy") == [f"SET busy {number}" for number in range(CHANGES_MAX, 2 * CHANGES_MAX)]
    for user, key in (("own", b"secret"), ("writer", b"mine")):
        with pytest.raises(Refused, match="NOPERM"):
            history(user, key)
    with pytest.raises(LoginRequired):
        history(None)


@pytest.mark.nightly
@in_browser
def test_changes_appear_beside_the_value_as_text(root: Path) -> None:
    with served(root) as url, chromium() as browser, opened(browser, url, may_be_refused=True) as page:
        make_cluster(page, "shop", shards=1)
        with client_of(page) as client:
            client.hset("cart", "item", HOSTILE)
            client.hset("cart", "data", b"\xff")
            page.get_by_role("tab", name="Keys").click()
            page.get_by_role("button", name="cart").click()
            commands = page.get_by_role("region", name="Recent changes").locator("td:last-child")
            expect(commands).to_have_count(2)
            expect(commands.first).to_have_text(r'HSET cart data "\xff"')
            expect(commands.last).to_contain_text("<img")
            assert page.locator("img").count() == 1  # the logo
            check_layout(page, "key-changes", page.locator(".tables"))
            client.delete("cart")
        page.get_by_role("button", name="Refresh").click()
        expect(commands.first).to_have_text("DEL cart")
        expect(page.locator(".value")).to_have_text("this key no longer exists")
