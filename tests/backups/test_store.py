"""Contract tests for both stores: a directory, and a bucket on moto's server."""

import errno
import io
import os
import stat
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from azimuth.cluster.backups.commands import s3, store
from azimuth.cluster.backups.commands.catalog import list_sets, no_report
from azimuth.cluster.backups.commands.locations import file_from, open_repository
from azimuth.cluster.backups.commands.s3 import S3Repository
from azimuth.cluster.backups.commands.store import (
    DirectoryRepository,
    ObjectChanged,
    ObjectExists,
    ObjectMissing,
    SnapshotRepository,
    StoredObject,
    StoreError,
)
from azimuth.cluster.errors import ConfigError
from tests.support.unreadable import make_unreadable

pytestmark = pytest.mark.nightly


def nothing(count: int) -> None:
    pass


def test_put_and_get_round_trip(place: SnapshotRepository, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.write_bytes(os.urandom(9 << 20))  # more than one part of an upload
    counted: list[int] = []
    lock = threading.Lock()

    def on_bytes(count: int) -> None:
        with lock:
            counted.append(count)

    place.put("a/b/data.rdb", source, on_bytes)
    assert sum(counted) == 9 << 20
    assert place.list("") == [StoredObject("a/b/data.rdb", 9 << 20)]
    local = place.local("a/b/data.rdb")
    assert local is None or local.read_bytes() == source.read_bytes()
    place.get("a/b/data.rdb", target, nothing)
    assert target.read_bytes() == source.read_bytes()
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    source.write_bytes(b"other")
    place.put("a/b/data.rdb", source, nothing)
    assert place.read("a/b/data.rdb") == b"other"


def test_create_never_replaces(place: SnapshotRepository) -> None:
    place.create("a/manifest.json", b"one")
    with pytest.raises(ObjectExists):
        place.create("a/manifest.json", b"two")
    assert place.read("a/manifest.json") == b"one"
    assert place.list("a/") == [StoredObject("a/manifest.json", 3)]


def test_a_prefix_ends_with_its_slash(place: SnapshotRepository) -> None:
    for key in ("a/x/1", "a/y/2", "ab/3", "b/4"):
        place.create(key, b".")
    assert [each.key for each in place.list("a/")] == ["a/x/1", "a/y/2"]
    place.delete_prefix("a/x/")
    assert [each.key for each in place.list("")] == ["a/y/2", "ab/3", "b/4"]
    place.delete("a/y/2")
    place.delete("a/y/2")
    place.delete_prefix("a/")
    place.delete_prefix("nothing/there/")
    assert [each.key for each in place.list("")] == ["ab/3", "b/4"]


def test_missing_object_raises_object_missing(place: SnapshotRepository, tmp_path: Path) -> None:
    for call in (
        lambda: place.read("no/thing"),
        lambda: place.get("no/thing", tmp_path / "out", nothing),
    ):
        with pytest.raises(ObjectMissing, match="no/thing is missing"):
            call()
    assert not (tmp_path / "out").exists()
    assert place.list("") == []


def test_oversized_object_is_not_read(place: SnapshotRepository, monkeypatch: pytest.MonkeyPatch) -> None:
    from azimuth.cluster.backups.commands import s3

    monkeypatch.setattr(store, "OBJECT_BYTES_MAX", 10)
    monkeypatch.setattr(s3, "OBJECT_BYTES_MAX", 10)
    place.create("a/b", b"x" * 11)
    with pytest.raises(StoreError, match="no manifest"):
        place.read("a/b")


# -- a directory -------------------------------------------------------------------------------------------


def test_a_full_disk_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = DirectoryRepository(tmp_path / "store")
    source = tmp_path / "source"
    source.write_bytes(b"x" * (3 << 20))
    written = 0

    def full(descriptor: int, data: bytes) -> None:
        nonlocal written
        written += len(data)
        if written > 2 << 20:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(store, "write_all", full)
    with pytest.raises(StoreError, match="no space left on device"):
        place.put("a/b/0001.rdb", source, nothing)
    assert place.list("") == []


def test_files_are_private(tmp_path: Path) -> None:
    place = DirectoryRepository(tmp_path / "store")
    place.create("a/b", b"x")
    assert stat.S_IMODE((tmp_path / "store" / "a" / "b").stat().st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "store").stat().st_mode) == 0o700


def test_location_that_is_not_a_directory_gives_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StoreError, match="file/a: cannot be made: not a directory"):
        DirectoryRepository(tmp_path / "file").create("a/b", b"x")


# -- addresses ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("url", ["", "s3://", "s3://Bucket", "s3://b/../x?y", "http://x", "gs://x/y"])
def test_a_wrong_address_is_refused(url: str) -> None:
    with pytest.raises(ConfigError, match=r"must be .*s3://BUCKET/PREFIX"):
        open_repository(url)


def test_without_boto3_only_s3_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import sys

    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(ConfigError, match=r"needs boto3; pip install 'azimuth-db\[s3\]'"):
        open_repository("s3://bucket/prefix")
    assert open_repository(str(tmp_path)).list("") == []


def test_empty_folder_in_a_bucket_is_not_listed(bucket: str) -> None:
    import boto3

    boto3.client("s3").put_object(Bucket=bucket, Key="some/folder/", Body=b"")
    assert open_repository(f"s3://{bucket}/some").list("") == []


def test_missing_bucket_gives_a_one_line_error(place: SnapshotRepository, monkeypatch: Any) -> None:
    if isinstance(place, DirectoryRepository):
        return
    other = open_repository("s3://no-such-bucket/x")
    for call in (lambda: other.list(""), lambda: other.create("a", b"")):
        with pytest.raises(StoreError, match="s3://no-such-bucket/x: ") as caught:
            call()
        assert "\n" not in str(caught.value)


def test_unreachable_server_raises_store_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    with pytest.raises(StoreError, match="Could not connect"):
        open_repository("s3://bucket/x").list("")


# -- quirks of file systems and servers --


def test_create_works_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*paths: Path) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    place = DirectoryRepository(tmp_path / "store")
    place.create("a/manifest.json", b"one")
    with pytest.raises(ObjectExists):
        place.create("a/manifest.json", b"two")
    assert place.read("a/manifest.json") == b"one"
    assert [each.key for each in place.list("")] == ["a/manifest.json"]


def test_conflicting_s3_request_is_retried(bucket: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from botocore.awsrequest import AWSResponse

    monkeypatch.setattr(s3, "BUSY_RETRY_S", 0.0)
    place = open_repository(f"s3://{bucket}")
    assert isinstance(place, s3.S3Repository)
    busy = [b"ConditionalRequestConflict", b"OperationAborted"]

    def answer(request: Any, **more: Any) -> AWSResponse | None:
        if not busy:
            return None
        body = io.BytesIO(b"<Error><Code>%s</Code></Error>" % busy.pop())
        body.stream = lambda **options: iter(body.read, b"")  # type: ignore[attr-defined]
        return AWSResponse(request.url, 409, {}, body)

    place._client.meta.events.register("before-send.s3.PutObject", answer)
    place.create("a/manifest.json", b"one")
    assert busy == []
    assert place.read("a/manifest.json") == b"one"


def test_unfinished_multipart_upload_is_listed_and_aborted(bucket: str) -> None:
    import boto3

    client, place = boto3.client("s3"), open_repository(f"s3://{bucket}/some")
    for key in ("some/a/1", "some/a/10", "some/b/2"):
        client.create_multipart_upload(Bucket=bucket, Key=key)
    assert place.list("") == [StoredObject(key, 0) for key in ("a/1", "a/10", "b/2")]
    place.delete("a/1")
    assert [each.key for each in place.list("")] == ["a/10", "b/2"]
    place.delete_prefix("b/")
    place.delete_prefix("a/")
    assert client.list_multipart_uploads(Bucket=bucket).get("Uploads") is None


def test_a_file_in_a_bucket_is_fetched_to_be_imported(bucket: str) -> None:
    import boto3

    boto3.client("s3").put_object(Bucket=bucket, Key="old dumps/a.rdb", Body=b"REDIS")
    said: list[int] = []
    with file_from(f"s3://{bucket}/old dumps/a.rdb", lambda what, done, total: said.append(done)) as path:
        assert (path.name, path.read_bytes()) == ("a.rdb", b"REDIS")
    assert said == [5]
    assert not path.exists()
    for wrong in (f"s3://{bucket}/a.rdb", f"s3://{bucket}"):
        with pytest.raises(ConfigError, match="no such file"), file_from(wrong, no_report):
            pass


def test_unreadable_folder_is_an_error_and_not_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = DirectoryRepository(tmp_path)
    place.write("a/1/old", b"")
    place.write("a/2/new", b"")
    make_unreadable(tmp_path / "a/2", monkeypatch)
    for call, prefix in ((place.list, "a/"), (place.folders, "a/2/"), (place.delete_prefix, "a/2/")):
        with pytest.raises(StoreError, match="a/2: permission denied"):
            call(prefix)
    assert place.list("missing/") == place.folders("missing/") == place.list("a/1/old/") == []


def test_unreadable_folder_does_not_fail_the_list_of_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "foreign").mkdir()
    make_unreadable(tmp_path / "foreign", monkeypatch)
    assert list_sets(DirectoryRepository(tmp_path)).sets == []


def test_broken_download_is_an_error_of_the_store() -> None:
    streaming_body = pytest.importorskip("botocore.response").StreamingBody

    def repository(sent: bytes) -> S3Repository:
        client = SimpleNamespace(get_object=lambda **_: {"Body": streaming_body(io.BytesIO(sent), 8)})
        return S3Repository(client, "bucket", "")

    assert repository(b"complete").read("a/manifest.json") == b"complete"
    with pytest.raises(StoreError, match="total bytes expected is 8"):
        repository(b"comp").read("a/manifest.json")


@pytest.mark.process
def test_touch_does_not_undo_a_write_in_a_store_without_conditional_writes(bucket: str) -> None:
    from botocore.exceptions import ClientError

    repository, other = open_repository(f"s3://{bucket}"), open_repository(f"s3://{bucket}")
    repository.write("key", b"old")

    def refuse(params, **_):
        if "IfMatch" in params:
            other.write("key", b"new")
            raise ClientError({"Error": {"Code": "NotImplemented"}}, "PutObject")

    repository._client.meta.events.register("provide-client-params.s3.PutObject", refuse)
    repository.touch("key")
    assert other.read("key") == b"new"


@pytest.mark.process
def test_store_that_compares_the_bare_etag_is_written_conditionally(bucket: str) -> None:
    from botocore.exceptions import ClientError

    repository, other = open_repository(f"s3://{bucket}"), open_repository(f"s3://{bucket}")
    repository.write("key", b"old")
    accepted, concurrent = [], []

    def like_ceph(params, **_):
        if params["IfMatch"].startswith('"'):
            for data in concurrent:
                other.write("key", data)
            raise ClientError({"Error": {"Code": "PreconditionFailed"}}, "PutObject")
        accepted.append(params["Body"])
        params["IfMatch"] = f'"{params["IfMatch"]}"'

    repository._client.meta.events.register("provide-client-params.s3.PutObject", like_ceph)
    repository.replace("key", b"old", b"new")
    repository.touch("key")
    assert accepted == [b"new", b"new"]
    concurrent.append(b"theirs")
    with pytest.raises(ObjectChanged):
        repository.replace("key", b"new", b"ours")
    assert other.read("key") == b"theirs"


def test_directory_bucket_is_listed_by_whole_folders_and_sorted() -> None:
    def pages(**request):
        assert request == {"Bucket": "b--az1--x-s3", "Prefix": "top/log/"}
        return [{"Contents": [{"Key": f"top/log/{name}", "Size": 1}]} for name in "dacb"]

    client = SimpleNamespace(get_paginator=lambda name: SimpleNamespace(paginate=pages))
    repository = S3Repository(client, "b--az1--x-s3", "top")
    assert repository.keys_after("log/", "log/a", 2) == ["log/b", "log/c"]
    assert repository.list("log/c") == [("log/c", 1)]
