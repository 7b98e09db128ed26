"""JSON documents and the other types of modules in the key browser."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from playwright.sync_api import expect

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.live.harness.temporary import make_anywhere
from azimuth.cluster.service.console import key_browser
from azimuth.cluster.service.console.key_browser import KeyIds, read_value, scan
from azimuth.cluster.system.valkey.binary import find_engine
from tests.service.console.browser import chromium, in_browser, opened
from tests.service.console.data_access import all_keys, all_pages, database_at
from tests.service.console.live_console import served
from tests.service.console.page_checks import HOSTILE, check_layout
from tests.service.console.servers import answers
from tests.support.modules import BLOOM, JSON, needs_modules
from tests.support.programs import free_port
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, needs_modules]
DOCUMENT = {HOSTILE: ["Zoë\n", "\u202egnp.exe"], "id": 9007199254740993, "address": {"city": "Köln"}}


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    port = free_port()
    options = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(tmp_path)]
    options += ["--loadmodule", JSON, "--loadmodule", BLOOM]
    with subprocess.Popen([find_engine(None), *options], stdout=subprocess.DEVNULL) as server:
        try:
            with redis.Redis(port=port) as client:
                wait_until(lambda: answers(client), "the server answers")
            yield port
        finally:
            server.kill()


def test_documents_are_paged_completely_and_other_types_are_named(port: int, monkeypatch) -> None:
    database, long = database_at(port), {**DOCUMENT, "text": "ü" * 20_000}
    with redis.Redis(port=port) as client:
        client.json().set("doc", "$", long)
        client.bf().add("bloom", 1)
        client.cf().add("cuckoo", 1)
        client.cms().initbydim("sketch", 10, 2)
    names = sorted(key["type_name"] for key in all_keys(database))
    assert names == ["Bloom filter", "JSON", "count-min sketch", "cuckoo filter"]
    assert len(scan(database, KeyIds(), 0, "", key_browser.JSON, "")["keys"]) == 1
    pages = all_pages(database, b"doc")
    text = "".join(page[0][0] for page in pages)
    assert len(pages) == 3 and json.loads(text) == long
    assert '\n  "address": {\n    "city": "Köln"' in text and "\u202e" not in text
    assert "belongs to a module" in read_value(database, 0, b"bloom", "")["note"]
    monkeypatch.setattr(key_browser, "JSON_BYTES_MAX", 1000)
    assert "too large" in read_value(database, 0, b"doc", "")["note"]


@pytest.mark.e2e
@pytest.mark.nightly
@in_browser
def test_page_shows_a_document_as_text(root: Path) -> None:
    cluster = RunningCluster(Launcher(root / "adopted"))
    adopt = ("--adopt", str(cluster.launcher.directory))
    try:
        make_anywhere(cluster.launcher, UpOptions(shards=1, modules=(JSON, BLOOM)))
        with cluster.client() as client:
            client.json().set("user:1", "$", DOCUMENT)
            client.execute_command("BF.ADD", "seen", 1)
        with served(root, *adopt) as url, chromium() as browser, opened(browser, url) as page:
            page.get_by_role("button", name="Browse data").click()
            page.get_by_role("button", name="seen").click()
            expect(page.locator(".value")).to_contain_text("Bloom filter · memory")
            check_layout(page, "keys-bloom", page.locator(".tables"))
            page.get_by_label("Type").select_option(label="JSON")
            expect(page.locator(".key-list [role=status]")).to_have_text("1 key")
            page.get_by_role("button", name="user:1").click()
            for text in (HOSTILE, "9007199254740993"):
                expect(page.locator(".value .string")).to_contain_text(text)
            assert page.locator("img").count() == 1  # the logo
            check_layout(page, "keys-json", page.locator(".tables"))
    finally:
        cluster.close()
