"""Stores user snapshots in an S3 bucket: `--store s3://BUCKET/PREFIX`. Needs `pip install azimuth-db[s3]`.

boto3 finds the credentials, region and endpoint in its usual way (`AWS_ENDPOINT_URL` for a server other than
Amazon's). This module neither reads nor stores them. Large files are uploaded in parts, which boto3 retries,
and S3 shows an object only when it is complete. The parts left by a killed command are kept, and billed,
until the upload is aborted: `list` shows such an upload as an empty object, and `delete` aborts it. `create`
relies on conditional writes (`If-None-Match: *`), which Amazon S3 and MinIO support.

A directory bucket (S3 Express) lists only whole folders, in no order, and has no `StartAfter`.
"""

import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from email.utils import mktime_tz, parsedate_tz
from pathlib import Path
from typing import Any

from azimuth.cluster.backups.commands.store import (
    OBJECT_BYTES_MAX,
    ObjectChanged,
    ObjectExists,
    ObjectMissing,
    OnBytes,
    StoreAbsent,
    StoredObject,
    StoreError,
    checked_size,
)
from azimuth.cluster.errors import ConfigError, one_line
from azimuth.cluster.system.aws_client import AwsClient
from azimuth.cluster.system.store_identity import IDENTITY_NAME, describe_absent, new_identity

_URL = re.compile(r"s3://([a-z0-9][a-z0-9.-]{1,61}[a-z0-9])(?:/([A-Za-z0-9._/-]*))?")
_MISSING = {"404", "NoSuchKey", "NotFound", "NoSuchUpload"}
_EXISTS = {"412", "PreconditionFailed"}
_UNSUPPORTED = {"501", "NotImplemented", "InvalidArgument", "InvalidRequest"}
_BUSY = {"ConditionalRequestConflict", "OperationAborted"}  # a concurrent request on the same key
BUSY_RETRIES, BUSY_RETRY_S = 6, 0.1  # the delay doubles with each retry
DELETE_BATCH = 1000
SINGLE_DELETES = 20  # for one call of `delete_many`, if the store refuses batches
# boto3 waits a minute for each, which would hide a store that is unreachable for five minutes.
CONNECT_TIMEOUT_S, READ_TIMEOUT_S = 5, 20


class S3Repository:
    def __init__(self, client: Any, bucket: str, prefix: str) -> None:
        self._client = client
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""
        self._is_directory_bucket = bucket.endswith(("--x-s3", "--xa-s3"))

    @classmethod
    def open(cls, url: str) -> S3Repository:
        """Open the repository at an `s3://` URL. Raises ConfigError if the URL is invalid, or boto3 is
        missing or cannot create a client."""
        found = _URL.fullmatch(url)
        if found is None:
            raise ConfigError(f"{url}: must be s3://BUCKET/PREFIX")
        try:
            import boto3  # noqa: F401  # only to report that it is missing
            import botocore.config
            import botocore.exceptions
        except ImportError:
            raise ConfigError(f"{url}: needs boto3; pip install 'azimuth-db[s3]'") from None
        config = botocore.config.Config(
            connect_timeout=CONNECT_TIMEOUT_S,
            read_timeout=READ_TIMEOUT_S,
            retries=None if "AWS_RETRY_MODE" in os.environ else {"mode": "standard"},
        )
        try:
            client = AwsClient("s3", {"needs-retry.s3": _pause_if_busy}, config=config)
        except (botocore.exceptions.BotoCoreError, ValueError) as error:
            raise ConfigError(f"{url}: {one_line(str(error))}") from None
        return cls(client, found[1], (found[2] or "").strip("/"))

    @property
    def location(self) -> str:
        return f"s3://{self._bucket}/{self._prefix}".rstrip("/")

    def adopt(self) -> str:
        for key, _ in self.list(f"{IDENTITY_NAME}/"):
            return key.partition("/")[2]
        self.write(f"{IDENTITY_NAME}/{(identity := new_identity())}", b"")
        return identity

    def expect(self, identity: str) -> None:
        try:
            self.read(f"{IDENTITY_NAME}/{identity}")
        except ObjectMissing:
            # A lifecycle rule deletes the identity first, because it is the oldest object.
            if not self.folders(""):
                raise StoreAbsent(describe_absent(self.location)) from None

    def put(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        with self._translated_errors(key):
            self._client.upload_file(
                str(path), self._bucket, self._prefix + key, Callback=one_at_a_time(on_bytes)
            )

    def get(self, key: str, path: Path, on_bytes: OnBytes) -> None:
        with self._translated_errors(key):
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
        with self._translated_errors(key):
            self._client.put_object(Bucket=self._bucket, Key=self._prefix + key, Body=data, IfNoneMatch="*")

    def read(self, key: str) -> bytes:
        with self._translated_errors(key):
            body = self._client.get_object(Bucket=self._bucket, Key=self._prefix + key)["Body"]
            data = bytearray()
            # botocore detects a broken download only in the read that returns nothing.
            while len(data) <= OBJECT_BYTES_MAX and (piece := body.read(OBJECT_BYTES_MAX + 1 - len(data))):
                data += piece
        return checked_size(key, bytes(data))

    def write(self, key: str, data: bytes) -> None:
        with self._translated_errors(key):
            self._client.put_object(Bucket=self._bucket, Key=self._prefix + key, Body=data)

    def replace(self, key: str, old: bytes, new: bytes) -> None:
        place = {"Bucket": self._bucket, "Key": self._prefix + key}
        with suppress(ObjectExists, ObjectMissing), self._translated_errors(key):
            answer = self._client.get_object(**place)
            if answer["Body"].read() == old:
                if not self._maybe_put_if_match(place, new, answer["ETag"]):
                    self._client.put_object(**place, Body=new)
                return
        with suppress(ObjectMissing):
            if self.read(key) == new:  # boto3 has repeated the request after a lost reply
                return
        raise ObjectChanged(self.location, key)

    def _maybe_put_if_match(self, place: dict[str, str], data: bytes, tag: str) -> bool:
        """Write an object on the condition that it has the ETag `tag`. Returns False if the store does not
        support that. Raises ClientError if the object has changed.

        Ceph and DigitalOcean Spaces accept an ETag only without its quotes.
        """
        import botocore.exceptions

        try:
            return _maybe_call(self._client.put_object, **place, Body=data, IfMatch=tag)
        except botocore.exceptions.ClientError as error:
            is_refused = error.response.get("Error", {}).get("Code") in _EXISTS
            if not is_refused or self._client.head_object(**place)["ETag"] != tag:
                raise
        return _maybe_call(self._client.put_object, **place, Body=data, IfMatch=tag.strip('"'))

    def age_s(self, key: str) -> float:
        with self._translated_errors(key):
            answer = self._client.head_object(Bucket=self._bucket, Key=self._prefix + key)
        date = parsedate_tz(answer["ResponseMetadata"]["HTTPHeaders"].get("date"))  # the store's own clock
        return (mktime_tz(date) if date else time.time()) - float(answer["LastModified"].timestamp())

    def touch(self, key: str) -> None:
        place = {"Bucket": self._bucket, "Key": self._prefix + key}
        # A failed condition means that another write has just reset the age.
        with suppress(ObjectExists), self._translated_errors(key):
            answer = self._client.get_object(**place)
            data, tag = answer["Body"].read(), answer["ETag"]
            if not self._maybe_put_if_match(place, data, tag):
                source = {"CopySource": place, "CopySourceIfMatch": tag}
                _maybe_call(self._client.copy_object, **place, **source, MetadataDirective="REPLACE")

    def read_start(self, key: str, bytes_max: int | None) -> bytes:
        wanted = {} if bytes_max is None else {"Range": f"bytes=0-{bytes_max - 1}"}
        with self._translated_errors(key):
            answer = self._client.get_object(Bucket=self._bucket, Key=self._prefix + key, **wanted)
            data: bytes = answer["Body"].read()
        return data[:bytes_max]

    def folders(self, prefix: str) -> list[str]:
        with self._translated_errors(prefix):
            pages = self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=self._prefix + prefix, Delimiter="/"
            )
            keys = [
                each["Prefix"][len(self._prefix) :]
                for page in pages
                for each in page.get("CommonPrefixes", [])
            ]
            keys += [key for key, _ in self._uploads(prefix)]
        paths = (key[len(prefix) :].partition("/") for key in keys)
        return sorted({name for name, slash, _ in paths if slash} - {IDENTITY_NAME})

    def list(self, prefix: str) -> list[StoredObject]:
        with self._translated_errors(prefix):
            pages = self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=self._listable(prefix)
            )
            sizes = {key: 0 for key, _ in self._uploads(prefix)} | {
                each["Key"][len(self._prefix) :]: each["Size"]
                for page in pages
                for each in page.get("Contents", [])
                if not each["Key"].endswith("/")  # skip the folder markers that web consoles create
            }
        return [StoredObject(key, size) for key, size in sorted(sizes.items()) if key.startswith(prefix)]

    def _listable(self, prefix: str) -> str:
        """Return the longest prefix that the bucket can list and that includes all keys with `prefix`."""
        return self._prefix + (prefix[: prefix.rfind("/") + 1] if self._is_directory_bucket else prefix)

    def keys_after(self, folder: str, after: str, count: int) -> Sequence[str]:
        if self._is_directory_bucket:
            return [key for key, _ in self.list(folder) if key > after][:count]
        keys, start = list[str](), {"StartAfter": self._prefix + after}
        while len(keys) < count:  # a page may be shorter than requested
            with self._translated_errors(folder):
                page = self._client.list_objects_v2(
                    Bucket=self._bucket, Prefix=self._prefix + folder, MaxKeys=count - len(keys), **start
                )
            keys += [each["Key"][len(self._prefix) :] for each in page.get("Contents", [])]
            if not page.get("IsTruncated"):
                break
            start = {"ContinuationToken": page["NextContinuationToken"]}
        return keys[:count]

    def _uploads(self, prefix: str) -> Iterator[tuple[str, str]]:
        """Yield the key and id of each unfinished multipart upload. Yields nothing if listing them is
        forbidden or unsupported."""
        import botocore.exceptions

        with suppress(botocore.exceptions.ClientError):
            for page in self._client.get_paginator("list_multipart_uploads").paginate(
                Bucket=self._bucket, Prefix=self._listable(prefix)
            ):
                for each in page.get("Uploads", []):
                    yield each["Key"][len(self._prefix) :], each["UploadId"]

    def _end_uploads(self, prefix: str) -> None:
        """Abort the multipart uploads of one key, or of all keys under a prefix that ends with a slash."""
        for key, upload in self._uploads(prefix):
            if key != prefix and not prefix.endswith("/"):
                continue
            with suppress(ObjectMissing), self._translated_errors(key):
                self._client.abort_multipart_upload(
                    Bucket=self._bucket, Key=self._prefix + key, UploadId=upload
                )

    def delete(self, key: str) -> None:
        self._delete_object(key)
        self._end_uploads(key)

    def _delete_object(self, key: str) -> None:
        with self._translated_errors(key):
            self._client.delete_object(Bucket=self._bucket, Key=self._prefix + key)

    def delete_many(self, keys: Sequence[str]) -> int:
        import botocore.exceptions

        if len(keys) > 1:
            objects = [{"Key": self._prefix + key} for key in keys[:DELETE_BATCH]]
            # Some compatible stores lack this request, or reject its checksum.
            with self._translated_errors(keys[0]), suppress(botocore.exceptions.ClientError):
                answer = self._client.delete_objects(
                    Bucket=self._bucket, Delete={"Objects": objects, "Quiet": True}
                )
                for failed in answer.get("Errors", [])[:1]:
                    raise StoreError(f"{self.location}: cannot delete {failed['Key']}: {failed['Code']}")
                return len(objects)
        for key in keys[:SINGLE_DELETES]:
            self._delete_object(key)
        return len(keys[:SINGLE_DELETES])

    def delete_prefix(self, prefix: str) -> None:
        assert prefix.endswith("/")
        self._end_uploads(prefix)
        keys = [each.key for each in self.list(prefix)]
        while keys:
            del keys[: self.delete_many(keys)]

    @contextmanager
    def _translated_errors(self, key: str) -> Iterator[None]:
        """Convert boto3's errors and OSError in the block to StoreError."""
        import boto3.exceptions
        import botocore.exceptions

        try:
            try:
                yield
            except boto3.exceptions.S3UploadFailedError as error:
                raise error.__context__ or error from None  # the underlying error has the error code
        except botocore.exceptions.ClientError as error:
            code = str(error.response.get("Error", {}).get("Code", ""))
            if code in _MISSING:
                raise ObjectMissing(f"{self.location}: {key} is missing") from None
            if code in _EXISTS:
                raise ObjectExists(f"{self.location}: {key} is there already") from None
            raise StoreError(f"{self.location}: {key}: {one_line(str(error))}") from None
        except (botocore.exceptions.BotoCoreError, boto3.exceptions.Boto3Error) as error:
            raise StoreError(f"{self.location}: {key}: {one_line(str(error))}") from None
        except OSError as error:  # an error of the local file
            raise StoreError(f"{self.location}: {key}: {(error.strerror or str(error)).lower()}") from None


def _maybe_call(request: Callable[..., object], **arguments: object) -> bool:
    """Send a boto3 `request`, and return False if the store does not support it or one of its arguments."""
    import botocore.exceptions

    try:
        request(**arguments)
    except botocore.exceptions.ClientError as error:
        if error.response.get("Error", {}).get("Code") not in _UNSUPPORTED:
            raise
        return False
    return True


def _pause_if_busy(response: Any, attempts: int, **_: object) -> float | None:
    """Return the seconds after which botocore should retry a conflicting request, or None to leave the
    decision to botocore."""
    code = response[1].get("Error", {}).get("Code") if response else None
    return BUSY_RETRY_S * 2**attempts if code in _BUSY and attempts <= BUSY_RETRIES else None


def one_at_a_time(on_bytes: OnBytes) -> OnBytes:
    """Wrap a progress callback in a lock, because boto3 calls it from several threads."""
    lock = threading.Lock()

    def locked(count: int) -> None:
        with lock:
            on_bytes(count)

    return locked
