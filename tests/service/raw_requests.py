"""Sends HTTP requests with arbitrary headers to a test's service."""

import http.client

SIGNED = (
    "AWS4-HMAC-SHA256 Credential=x/20260101/eu-west-1/memorydb/aws4_request, SignedHeaders=host, "
    f"Signature={'0' * 64}"
)


def ask(url: str, method: str, path: str, **headers: str) -> int:
    connection = http.client.HTTPConnection(url.partition("//")[2], timeout=30)
    given = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        connection.request(method, path, "{}", given)
        return connection.getresponse().status
    finally:
        connection.close()
