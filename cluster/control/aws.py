"""Clients for AWS services, or for compatible servers, through boto3.

boto3 finds the credentials and the region in its usual way.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from azimuth.cluster.errors import AzimuthError, ConfigError, one_line
from azimuth.cluster.runtime.logs.url_logins import without_logins
from azimuth.cluster.system.aws_client import AwsClient
from azimuth.cluster.system.aws_errors import is_transient


class NotSent(AzimuthError):
    """An error raised when an external service, such as CloudWatch, did not accept metrics or log lines. The
    message is one line. `is_transient` is True for an outage or throttling, which a retry can outlast."""

    def __init__(self, message: str, *, is_transient: bool = False) -> None:
        super().__init__(without_logins(message))
        self.is_transient = is_transient


def aws_client(service: str, endpoint_url: str | None) -> Any:
    """Return a boto3 client. Raises ConfigError if boto3 is missing, no region is set, or the endpoint URL is
    invalid."""
    try:
        import boto3  # noqa: F401  # only to report that it is missing
        import botocore.exceptions
    except ImportError:
        raise ConfigError(f"{service} needs boto3: pip install 'azimuth-db[s3]'") from None
    try:
        return AwsClient(service, endpoint_url=endpoint_url)
    except (botocore.exceptions.BotoCoreError, ValueError) as error:
        raise ConfigError(f"{service}: {one_line(str(error))}") from None


@contextmanager
def as_not_sent(client: Any) -> Iterator[None]:
    """Convert boto3 errors raised in the block to `NotSent`."""
    import botocore.exceptions

    try:
        yield
    except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError) as error:
        message = f"{client.meta.endpoint_url}: {one_line(str(error))}"
        raise NotSent(message, is_transient=is_transient(error)) from None
