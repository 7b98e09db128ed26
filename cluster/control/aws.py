"""AWS' services through boto3. Any compatible server will do.

boto3 finds credentials and region as it always does.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from azimuth.cluster.errors import AzimuthError, ConfigError, one_line


class NotSent(AzimuthError):
    """The service did not take it; the text is one line."""


def aws_client(service: str, endpoint_url: str | None) -> Any:
    """ConfigError if boto3 is not there, or knows no region, or takes this for no address."""
    try:
        import boto3
        import botocore.exceptions
    except ImportError:
        raise ConfigError(f"{service} needs boto3: pip install 'azimuth-db[s3]'") from None
    try:
        return boto3.client(service, endpoint_url=endpoint_url)
    except (botocore.exceptions.BotoCoreError, ValueError) as error:
        raise ConfigError(f"{service}: {one_line(str(error))}") from None


@contextmanager
def told(client: Any) -> Iterator[None]:
    """boto3's errors as `NotSent`."""
    import botocore.exceptions

    try:
        yield
    except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError) as error:
        raise NotSent(f"{client.meta.endpoint_url}: {one_line(str(error))}") from None
