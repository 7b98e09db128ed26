"""The console in a browser, on a real service whose clusters have no running nodes."""

import sys
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from azimuth.cluster.access.acl import Access, change
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.service import source_settings
from azimuth.cluster.service.console import details, scenarios
from azimuth.cluster.service.console.scenarios import Scenarios
from azimuth.cluster.service.service import Service
from azimuth.cluster.service.status_cache import CachedStatus
from tests.service.console.browser import chromium, in_browser, opened
from tests.service.console.http_requests import ask
from tests.service.in_process import serving

pytestmark = [pytest.mark.process, in_browser]
# A scenario that runs until the file "go" is in its directory, or the test's process has ended
SCENARIO = """
import os, pathlib, sys, time
directory, parent = pathlib.Path(sys.argv[-1]), os.getppid()
while directory.exists() and not (directory / "go").exists() and os.getppid() == parent:
    time.sleep(0.05)
(directory / f"{sys.argv[2]}.json").write_text('{"ok": true}')
"""


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def snapshot(monkeypatch):
    """Put a snapshot of the cluster that `lay` creates into the service's store."""
    found = SimpleNamespace(
        name="last", cluster_name="shop", cluster_id="id-20000", created_ms=now_ms(), size=1, pieces=[1]
    )
    found.key = found.profile = None  # as in a snapshot without users
    monkeypatch.setattr(details, "load_set", lambda store, name: found)
    monkeypatch.setattr(details, "list_sets", lambda store: SimpleNamespace(sets=[found], damaged={}))
    return found


def test_address_of_an_unknown_cluster_shows_an_error(browser, idle_service, lay):
    idle_service.adopt(lay(idle_service.root / "shop"))
    with serving(idle_service) as url, opened(browser, f"{url}/#shpo") as page:
        expect(page.locator("h1")).to_have_text("There is no cluster shpo")
        page.get_by_role("link", name="shop").click()
        expect(page.locator("h1")).to_have_text("shop")


def test_failed_update_shows_its_reason_until_it_is_dismissed(browser, idle_service, lay, monkeypatch):
    monkeypatch.setattr(CachedStatus, "runs", lambda _: True)
    idle_service.adopt(lay(idle_service.root / "shop"))
    idle_service.records.set_update_failure("shop", "parameters", "Change of parameters failed: no room")
    with serving(idle_service) as url, opened(browser, url) as page:
        expect(page.locator("#clusters small")).to_have_text("update failed")
        expect(page.locator(".failures")).to_contain_text("no room")
        page.get_by_role("button", name="Dismiss").click()
        expect(page.locator(".failures")).to_be_empty()
        expect(page.locator("#clusters small")).not_to_have_text("update failed")
        assert "parameters" in idle_service.cluster("shop").record.failed_updates  # for ParameterGroupStatus
        idle_service.records.set_update_failure("shop", "parameters", "Change of parameters failed: again")
        expect(page.locator(".failures")).to_contain_text("again")


def test_deletion_that_ends_at_once_is_reported_as_a_success(idle_service, lay, monkeypatch):
    cluster = idle_service.adopt(lay(idle_service.root / "shop"))
    monkeypatch.setattr(Service, "begin", lambda service, *job: service.forget(cluster))
    with serving(idle_service) as url:
        assert ask(url, "/console/clusters/shop/work", b'{"work": "delete"}', idle_service.token)[0] == 200


def test_scenario_comes_into_view_and_keeps_running_across_a_restart(browser, root, monkeypatch):
    known = [{"name": f"case_{number}", "title": "A fault", "duration_ms": 1000} for number in range(60)]
    monkeypatch.setattr(Scenarios, "known", lambda self: known)
    monkeypatch.setattr(scenarios, "COMMAND", (sys.executable, "-c", SCENARIO))
    for is_restarted in (False, True):
        service = Service(root)
        with serving(service) as url, opened(browser, url) as page:
            page.get_by_role("tab", name="Scenarios").click()
            if not is_restarted:
                page.get_by_role("button", name="Run case_59").click()
                expect(page.locator(".badge")).to_be_in_viewport()
            expect(page.locator(".badge")).to_have_text("running")
            expect(page.get_by_role("button", name="Run case_0")).to_be_disabled()
            if is_restarted:
                (next((root / "reports").iterdir()) / "go").touch()
                expect(page.locator(".badge")).to_have_text("held")
        service.close()


def test_restore_from_an_unknown_cluster_needs_consent_to_be_open(browser, idle_service, snapshot):
    with pytest.raises(ConfigError, match="may have required a login"):
        details.restore(idle_service, {"snapshot": "last", "to": "again"})
    with serving(idle_service) as url, opened(browser, url) as page:
        page.get_by_role("tab", name="Snapshots").click()
        page.get_by_role("button", name="Restore").click()
        dialog = page.get_by_role("dialog")
        expect(dialog).to_contain_text("shop may have required a login")
        dialog.get_by_label("Admit every client").check()
        dialog.get_by_role("button", name="Restore").click()
        expect(page.locator("h1")).to_have_text("shop-restored")


def test_login_is_not_lost_because_the_record_is_old_or_the_source_was_opened(
    idle_service, lay, snapshot, monkeypatch
):
    def source_with(access):
        monkeypatch.setattr(source_settings, "read_access", lambda launcher: access)
        return source_settings.settings_of_source(idle_service, snapshot)

    idle_service.adopt(lay(idle_service.root / "shop"))
    assert not source_with(Access()).may_lose_login(snapshot)
    later = SimpleNamespace(created_ms=now_ms() + 1000, profile=None)
    assert source_settings.recorded(idle_service, snapshot.cluster_id).may_lose_login(later)
    protected = change(Access(), "user create", {"name": "app", "rules": "+@all", "passwords": ["a" * 64]})
    assert source_with(protected).access == protected
    assert source_with(Access()).access == protected  # only an outdated node answers
    assert source_with(change(protected, "acl apply", {"name": "open-access"})).may_lose_login(snapshot)
