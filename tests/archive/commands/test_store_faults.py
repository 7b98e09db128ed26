"""The archive on an S3 store that is slow, throttles, fails or lacks features."""

import pytest

from azimuth.cluster.archive import pages
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.store import StoreError
from tests.archive.support import archived, ranges
from tests.support.object_store import object_store  # noqa: F401

pytestmark = pytest.mark.nightly


@pytest.fixture
def s3(object_store, monkeypatch):  # noqa: F811
    monkeypatch.setattr("botocore.retries.standard.ExponentialBackoff.delay_amount", lambda *_: 0)
    return object_store


@pytest.fixture
def store(s3) -> RepositoryStore:
    return RepositoryStore(open_repository(s3.url))


@pytest.mark.parametrize("has_batches", [True, False])
def test_pruning_deletes_in_batches_where_the_store_can(s3, store, has_batches: bool, monkeypatch) -> None:
    monkeypatch.setattr(pages, "PAGE_NAMES", 8)
    log = archived(4, bases=(2,), store=store)
    s3.refused = {} if has_batches else {"DELETE_MANY": (501, "NotImplemented")}
    s3.latency_s = 0.002
    log.prune(3_500)
    assert s3.requests["DELETE"] == (0 if has_batches else 3)
    assert ranges(store) == [(2, 4)]


def test_a_flush_lists_nothing(s3, store) -> None:
    log = archived(1, store=store)
    s3.requests.clear()
    log.second(2)
    store.delete("archive.c1/other")
    assert s3.requests.keys() == {"GET", "PUT", "DELETE"}


def test_throttled_requests_are_retried_and_an_outage_is_an_error_until_it_ends(s3, store) -> None:
    log = archived(1, store=store)
    s3.throttled = 2
    log.second(2)
    s3.is_down = True
    with pytest.raises(StoreError, match=s3.bucket):
        log.second(3)
    s3.is_down = False
    assert log.writer.resume().time_ms == 2_000


def test_new_credentials_are_used_without_a_restart(s3, store, monkeypatch) -> None:
    s3.revoked_keys.add("test")
    with pytest.raises(StoreError, match="InvalidAccessKeyId"):
        store.write("archive.c1/cluster", b"")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "renewed")
    store.write("archive.c1/cluster", b"")


@pytest.mark.parametrize("ignores_conditions", [True, False])
def test_the_first_flush_tests_conditional_writes(s3, store, ignores_conditions: bool) -> None:
    s3.ignores_conditions = ignores_conditions
    log = archived(1, store=store)
    assert ("ignores conditional writes" in log.writer.progress().store_warning) == ignores_conditions
    assert ranges(store) == [(1, 1)]


def test_touching_an_object_does_not_undo_a_concurrent_write(s3) -> None:
    repository, other = open_repository(s3.url), open_repository(s3.url)
    repository.write("key", b"old")
    repository.touch("key")
    assert (s3.requests["PUT"], other.read("key")) == (2, b"old")
    repository._client.meta.events.register(
        "before-call.s3.PutObject", lambda **_: other.write("key", b"new")
    )
    repository.touch("key")
    assert other.read("key") == b"new"
