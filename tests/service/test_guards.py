"""The service's access checks, tested with cross-origin style requests to a server that the test starts."""

import base64
import hashlib
from typing import Any

import pytest

from azimuth.cluster.service.guards import TOKEN_HEADER
from azimuth.cluster.service.service import Service
from tests.service.in_process import serving
from tests.service.raw_requests import SIGNED, ask

pytestmark = pytest.mark.process

CALL = {"x-amz-target": "AmazonMemoryDB.DescribeClusters", "content-type": "application/x-amz-json-1.1"}


def test_only_known_host_names_are_accepted(idle_service: Service) -> None:
    with serving(idle_service) as url:
        port = url.rpartition(":")[2]
        for name in ("localhost", "127.0.0.1", "[::1]", "LOCALHOST"):
            assert ask(url, "GET", "/healthz", host=f"{name}:{port}") == 200
        for name in ("stranger.example", "127.0.0.1.stranger.example", "", "[::1"):
            assert ask(url, "GET", "/healthz", host=f"{name}:{port}") == 403


def test_changes_need_the_same_origin_and_a_token_or_signature(idle_service: Service) -> None:
    with serving(idle_service) as url:
        token = {TOKEN_HEADER: idle_service.token}
        for origin in ("http://stranger.example", "null", url.replace("http:", "ftp:") + "0"):
            assert ask(url, "POST", "/", origin=origin, authorization=SIGNED, **CALL) == 403
            assert ask(url, "POST", "/nothing", origin=origin, **token) == 403
        assert ask(url, "POST", "/", origin=url, authorization=SIGNED, **CALL) == 200
        assert ask(url, "POST", "/nothing") == 403
        assert ask(url, "POST", "/nothing", **{TOKEN_HEADER: "wrong"}) == 403
        assert ask(url, "POST", "/nothing", **token) in (404, 405)


@pytest.mark.parametrize("authorization", ["", "Basic eDp5", "AWS4-HMAC-SHA256 Credential=x"])
def test_a_call_that_is_not_signed_is_refused(idle_service: Service, authorization: str) -> None:
    with serving(idle_service) as url:
        assert ask(url, "POST", "/", authorization=authorization, **CALL) == 403


def test_beyond_loopback_every_client_logs_in(idle_service: Service) -> None:
    entry: dict[str, Any] = {"password_sha256": hashlib.sha256(b"let me in").hexdigest()}
    with serving(idle_service, **entry) as url:
        right, wrong = (base64.b64encode(f"any:{each}".encode()).decode() for each in ("let me in", "no"))
        assert ask(url, "GET", "/healthz") == 401
        assert ask(url, "GET", "/healthz", authorization=f"Basic {wrong}") == 401
        assert ask(url, "GET", "/healthz", authorization="Basic ?") == 401
        assert ask(url, "GET", "/healthz", authorization=f"Basic {right}") == 200
        assert ask(url, "POST", "/", authorization=SIGNED, **CALL) == 403, "there are no access keys yet"
