"""User snapshots in a bucket: `--store s3://BUCKET/PREFIX`.

boto3 finds credentials, region and endpoint as it always does (`AWS_ENDPOINT_URL` for another server than
Amazon's); none of them is looked at or stored here. Needs `pip install azimuth-db[s3]`. Large files go up in
parts, which boto3 retries; S3 shows an object only when it is whole. Parts that a killed command has left are
kept, and paid for, until the upload is ended: `list` shows it as an empty object, and `delete` ends it.
`create` relies on conditional writes (`If-None-Match: *`), which Amazon S3 and MinIO have.
"""

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from azimuth.cluster.control.snapshots.store import (
    OBJECT_BYTES_MAX,
    ObjectExists,
    ObjectMissing,
    OnBytes,
    StoredObject,
    StoreError,
    checked_size,
)
from azimuth.cluster.errors import ConfigError, one_line

_URL = re.compile(r"s3://([a-z0-9][a-z0-9.-]{1,61}[a-z0-9])(?:/([A-Za-z0-9._/-]*))?")
_MISSING = {"404", "NoSuchKey", "NotFound", "NoSuchUpload"}
_EXISTS = {"412", "PreconditionFailed"}
_BUSY = {"ConditionalRequestConflict", "OperationAborted"}  # another request is at work on this key
BUSY_RETRIES, BUSY_RETRY_S = 6, 0.1  # each pause is twice as long as the one before
DELETE_BATCH = 1000


class S3Repository:
    def __init__(self, client: Any, bucket: str, prefix: str) -> None:
        self._client = client
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""

    @classmethod
    def open(cls, url: str) -> "S3Repository":
        """ConfigError if the URL is wrong, or boto3 is not there or knows no region or credentials."""
        found = _URL.fullmatch(url)
        if found is None:
            raise ConfigError(f"{url}: must be s3://BUCKET/PREFIX")
        try:
            import boto3
            import botocore.exceptions
        except ImportError:
            raise ConfigError(f"{url}: needs boto3; pip install 'azimuth-db[s3]'") from None
        try:
            client = boto3.client("s3")
        except (botocore.exceptions.BotoCoreError, ValueError) as error:
            raise ConfigError(f"{url}: {one_line(str(error))}") from None
        client.meta.events.register("needs-retry.s3", _pause_if_busy)
        return cls(client, found[1], (found[2] or "").strip("/"))

    @property
    def location(self) -> str:
        return f"s3://{self._bucket}/{self._prefix}".rstrip("/")

    def put(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        with self._told(key):
            self._client.upload_file(
                str(path), self._bucket, self._prefix + key, Callback=one_at_a_time(on_bytes)
            )

    def get(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        with self._told(key):
            try:
                self._client.download_file(
                    self._bucket, self._prefix + key, str(path), Callback=one_at_a_time(on_bytes)
                )
            except BaseException:
                path.unlink(missing_ok=True)
                raise
            path.chmod(0o600)

    def local(self, key: str) -> Path | None:
        return None

    def create(self, key: str, data: bytes) -> None:
        with self._told(key):
            self._client.put_object(Bucket=self._bucket, Key=self._prefix + key, Body=data, IfNoneMatch="*")

    def read(self, key: str) -> bytes:
        with self._told(key):
            answer = self._client.get_object(Bucket=self._bucket, Key=self._prefix + key)
            data: bytes = answer["Body"].read(OBJECT_BYTES_MAX + 1)
        return checked_size(key, data)

    def list(self, prefix: str) -> "list[StoredObject]":
        with self._told(prefix):
            pages = self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=self._prefix + prefix
            )
            sizes = {key: 0 for key, _ in self._uploads(prefix)} | {
                each["Key"][len(self._prefix) :]: each["Size"]
                for page in pages
                for each in page.get("Contents", [])
                if not each["Key"].endswith("/")  # an empty folder, as consoles make them
            }
        return [StoredObject(key, size) for key, size in sorted(sizes.items())]

    def _uploads(self, prefix: str) -> Iterator[tuple[str, str]]:
        """Key and id of unfinished ones. None where we may not see them, or a store has no such list."""
        import botocore.exceptions

        with suppress(botocore.exceptions.ClientError):
            for page in self._client.get_paginator("list_multipart_uploads").paginate(
                Bucket=self._bucket, Prefix=self._prefix + prefix
            ):
                for each in page.get("Uploads", []):
                    yield each["Key"][len(self._prefix) :], each["UploadId"]

    def _end_uploads(self, prefix: str) -> None:
        """Of one key, or of all below a prefix that ends with a slash."""
        for key, upload in self._uploads(prefix):
            if key != prefix and not prefix.endswith("/"):
                continue
            with suppress(ObjectMissing), self._told(key):
                self._client.abort_multipart_upload(
                    Bucket=self._bucket, Key=self._prefix + key, UploadId=upload
                )

    def delete(self, key: str) -> None:
        with self._told(key):
            self._client.delete_object(Bucket=self._bucket, Key=self._prefix + key)
        self._end_uploads(key)

    def delete_prefix(self, prefix: str) -> None:
        assert prefix.endswith("/")
        self._end_uploads(prefix)
        keys = [{"Key": self._prefix + each.key} for each in self.list(prefix)]
        with self._told(prefix):
            for first in range(0, len(keys), DELETE_BATCH):
                answer = self._client.delete_objects(
                    Bucket=self._bucket,
                    Delete={"Objects": keys[first : first + DELETE_BATCH], "Quiet": True},
                )
                for failed in answer.get("Errors", [])[:1]:
                    raise StoreError(f"{self.location}: cannot delete {failed['Key']}: {failed['Code']}")

    @contextmanager
    def _told(self, key: str) -> Iterator[None]:
        """boto3's errors as a StoreError."""
        import boto3.exceptions
        import botocore.exceptions

        try:
            try:
                yield
            except boto3.exceptions.S3UploadFailedError as error:
                raise error.__context__ or error from None  # which says what it was
        except botocore.exceptions.ClientError as error:
            code = str(error.response.get("Error", {}).get("Code", ""))
            if code in _MISSING:
                raise ObjectMissing(f"{self.location}: {key} is missing") from None
            if code in _EXISTS:
                raise ObjectExists(f"{self.location}: {key} is there already") from None
            raise StoreError(f"{self.location}: {key}: {one_line(str(error))}") from None
        except (botocore.exceptions.BotoCoreError, boto3.exceptions.Boto3Error) as error:
            raise StoreError(f"{self.location}: {key}: {one_line(str(error))}") from None
        except OSError as error:  # of the file on this side
            raise StoreError(f"{self.location}: {key}: {(error.strerror or str(error)).lower()}") from None


def _pause_if_busy(response: Any, attempts: int, **_: object) -> float | None:
    """For botocore: after how many seconds it asks again, None if it is not for us to say."""
    code = response[1].get("Error", {}).get("Code") if response else None
    return BUSY_RETRY_S * 2**attempts if code in _BUSY and attempts <= BUSY_RETRIES else None


def one_at_a_time(on_bytes: OnBytes) -> OnBytes:
    """boto3 calls back from several threads."""
    lock = threading.Lock()

    def locked(count: int) -> None:
        with lock:
            on_bytes(count)

    return locked
