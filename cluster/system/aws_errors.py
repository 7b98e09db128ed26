"""The rule that tells a passing failure of an AWS service from a refused request."""

from http import HTTPStatus
from typing import Final

# The codes of errors that pass by themselves although their HTTP status is 400.
_TRANSIENT_CODES: Final = (
    "Throttl",
    "LimitExceeded",
    "TooManyRequests",
    "SlowDown",
    "RequestTimeout",
    "KeyUnavailable",
    "ServiceUnavailable",
    "OperationAborted",
)


def is_transient(error: Exception) -> bool:
    """Return whether the botocore `error` is a network failure, throttling or a fault of the server, so that
    the same request can succeed later."""
    from botocore import exceptions, parsers

    if isinstance(error, exceptions.ClientError):
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        code = error.response.get("Error", {}).get("Code") or ""
        return (
            status >= HTTPStatus.INTERNAL_SERVER_ERROR
            or status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.REQUEST_TIMEOUT)
            or any(part in code for part in _TRANSIENT_CODES)
        )
    failures = (
        exceptions.ConnectionError,
        exceptions.HTTPClientError,
        exceptions.IncompleteReadError,
        parsers.ResponseParserError,
    )
    return isinstance(error, failures)
