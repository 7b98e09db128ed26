"""Sends HTTP requests to the console's routes."""

import http.client

from azimuth.cluster.service.guards import TOKEN_HEADER


def ask(url: str, path: str, body: bytes | None = None, token: str = "") -> tuple[int, str, dict[str, str]]:
    """Send a request and return its status, text and headers. It is a POST if there is a body."""
    connection = http.client.HTTPConnection(url.partition("//")[2], timeout=60)
    try:
        connection.request("GET" if body is None else "POST", path, body, {TOKEN_HEADER: token})
        answer = connection.getresponse()
        return answer.status, answer.read().decode(), {k.lower(): v for k, v in answer.getheaders()}
    finally:
        connection.close()
