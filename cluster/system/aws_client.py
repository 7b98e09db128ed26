"""The client for every AWS service that Azimuth calls. It always uses the credentials that are current.

boto3 reads a credentials file once for each session, and a client that found no credentials never looks
again. A process that runs for months would keep signing with a key that has been replaced.
"""

import os
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from http import HTTPStatus
from typing import Any, Final

# AWS services answer an unknown, expired or missing key with one of these.
_REFUSED_STATUSES: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_FILE_SETTINGS: Final = ("credentials_file", "config_file")
_creating = threading.Lock()  # the sessions share one loader


class AwsClient:
    """A stand-in for a boto3 client, with the same methods. It creates the client again before a call if an
    AWS configuration file has changed, or if the last call was refused or could not be signed."""

    def __init__(
        self, service: str, handlers: Mapping[str, Callable[..., object]] | None = None, **options: Any
    ) -> None:
        """Create the client. `handlers` maps botocore's events to their handlers, and `options` are those of
        `boto3.client`. Raises BotoCoreError or ValueError if the configuration is wrong."""
        self._handlers = {
            **(handlers or {}),
            "after-call": self._on_response,
            "after-call-error": self._on_error,
        }
        self._service = service
        self._options = options
        self._create()

    def __getattr__(self, name: str) -> Any:
        from botocore.exceptions import BotoCoreError

        if self._was_refused or self._file_versions != _versions(self._files):
            with suppress(BotoCoreError, ValueError):  # a file may be half written; the next call retries
                self._create()
        return getattr(self._client, name)

    def _create(self) -> None:
        import boto3
        import botocore.session

        with _creating:
            session, loader = botocore.session.Session(), _shared_loader()
            session.register_component("data_loader", loader)
            files = [os.path.expanduser(session.get_config_variable(name)) for name in _FILE_SETTINGS]
            file_versions = _versions(files)
            boto3_session = boto3.Session(botocore_session=session)
            loader.search_paths[:] = dict.fromkeys(loader.search_paths)  # each session adds the same path
            client = boto3_session.client(self._service, **self._options)
            for event, handler in self._handlers.items():
                client.meta.events.register(event, handler)
            self._client, self._files, self._file_versions = client, files, file_versions
            self._was_refused = False

    def _on_response(self, http_response: Any, **_: object) -> None:
        self._was_refused |= http_response.status_code in _REFUSED_STATUSES

    def _on_error(self, exception: Exception, **_: object) -> None:
        from botocore.exceptions import ConnectionError as ConnectionFailed
        from botocore.exceptions import HTTPClientError

        self._was_refused |= not isinstance(exception, (ConnectionFailed, HTTPClientError))


@cache
def _shared_loader() -> Any:
    """Return the loader of botocore's service descriptions. Reading them takes most of the time of a new
    session."""
    from botocore.loaders import create_loader

    return create_loader(os.environ.get("AWS_DATA_PATH"))


def _versions(paths: list[str]) -> list[tuple[int, int, int] | None]:
    """Return a value for each file that changes when the file is written or replaced, or None if it is
    missing."""
    versions: list[tuple[int, int, int] | None] = []
    for path in paths:
        try:
            status = os.stat(path)
            versions.append((status.st_ino, status.st_size, status.st_ctime_ns))
        except OSError:
            versions.append(None)
    return versions
