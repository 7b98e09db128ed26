"""`azimuth serve` on an address that other machines can reach: TLS, a console login, and API access keys.

127.0.0.2 stands for such an address, because the service does not count it as loopback.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import boto3
import pytest
import redis
from botocore.exceptions import ClientError
from playwright.sync_api import Error, expect

from azimuth.cluster.control.certificates import ensure_certificates
from azimuth.cluster.control.operations.plan_hosts import plan_hosts
from azimuth.cluster.live.faults.netns import NetnsNetwork
from azimuth.cluster.types import Az
from tests.live.faults.namespaces import needs_root
from tests.service.console.browser import chromium, in_browser
from tests.service.running import db_of, until_available, until_gone
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.process

HOST = "127.0.0.2"
PASSWORD = "let me in please"
BOX = Az("box")
AZIMUTH = [sys.executable, "-P", "-m", "azimuth"]


class Served(NamedTuple):
    url: str
    root: Path
    authority: Path


@contextmanager
def serving(root: Path, host: str, network: NetnsNetwork | None = None) -> Iterator[Served]:
    """Run `azimuth serve` on `host` with a password and a certificate like those of `azimuth certs`."""
    zones = {Az(az): [host] for az in ("az-a", "az-b", "az-c")}
    ensure_certificates(root / "certificates", plan_hosts(zones, 1, port=7001, tls=True).topology)
    certificate = next(path for path in (root / "certificates").glob("*.crt") if path.stem != "ca")
    (root / "password").write_text(f"{PASSWORD}\n", encoding="utf-8")
    command = [*AZIMUTH, "serve", "--host", host, "--port", "0", "--root", str(root / "r")]
    command += ["--certificate", str(certificate), "--key", str(certificate.with_suffix(".key"))]
    command += ["--password-file", str(root / "password")]
    if network is not None:
        command = network.argv(BOX, command)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None and server.stderr is not None
        try:
            yield Served(server.stdout.readline().split()[0], root / "r", root / "certificates" / "ca.crt")
        finally:
            server.terminate()
            server.wait(DEADLINE_S)
        assert server.stderr.read() == ""


@pytest.fixture
def served(root: Path) -> Iterator[Served]:
    with serving(root, HOST) as found:
        yield found


def client_of(served: Served, name: str, secret: str) -> Any:
    return boto3.client(
        "memorydb",
        endpoint_url=served.url,
        verify=str(served.authority),
        region_name="us-east-1",
        aws_access_key_id=name,
        aws_secret_access_key=secret,
    )


def make_key(served: Served) -> dict[str, str]:
    command = [*AZIMUTH, "iam", "key", "create", "--json", "--dir", str(served.root)]
    made: dict[str, str] = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    return made


def test_api_accepts_only_requests_signed_with_a_known_key(served: Served) -> None:
    with pytest.raises(ClientError, match="azimuth iam key create"):
        client_of(served, "any", "any").describe_clusters()
    made = make_key(served)
    with pytest.raises(ClientError, match="signature"):
        client_of(served, made["access_key_id"], "any").describe_clusters()
    client = client_of(served, made["access_key_id"], made["secret_access_key"])
    assert client.describe_clusters()["Clusters"] == []
    with pytest.raises(ClientError, match="name an ACL with users"):
        client.create_cluster(ClusterName="shop", NodeType="db.r7g.large", ACLName="open-access")


@needs_root
@pytest.mark.e2e
def test_another_host_makes_a_cluster_and_writes_to_it(root: Path) -> None:
    """The service runs in its own network namespace, and its clients are outside."""
    network = NetnsNetwork([BOX])
    try:
        network.create()
        with serving(root, network.address(BOX), network) as served:
            made = make_key(served)
            client = client_of(served, made["access_key_id"], made["secret_access_key"])
            mode = {"Type": "password", "Passwords": [PASSWORD]}
            client.create_user(UserName="app", AccessString="on ~* +@all", AuthenticationMode=mode)
            client.create_acl(ACLName="apps", UserNames=["app"])
            client.create_cluster(ClusterName="shop", NodeType="db.r7g.large", ACLName="apps")
            try:
                cluster = until_available(client, "shop")
                assert cluster["ClusterEndpoint"]["Address"] == network.address(BOX)
                tls = {"ssl": True, "ssl_ca_certs": str(served.root / "tls" / "ca.crt")}
                with db_of(cluster, username="app", password=PASSWORD, **tls) as db:
                    db.set("greeting", "hello")
                    assert db.get("greeting") == "hello"
                endpoint = cluster["ClusterEndpoint"]
                stranger = redis.Redis(endpoint["Address"], endpoint["Port"], **tls)
                with stranger, pytest.raises(redis.AuthenticationError):
                    stranger.get("greeting")
            finally:
                client.delete_cluster(ClusterName="shop")
                until_gone(client, "shop")
    finally:
        network.close()


@in_browser
def test_the_console_asks_for_the_password(served: Served) -> None:
    with chromium() as browser:
        stranger = browser.new_context(ignore_https_errors=True).new_page()
        with pytest.raises(Error, match="ERR_INVALID_AUTH_CREDENTIALS"):
            stranger.goto(served.url)
        login = {"username": "alice", "password": PASSWORD}
        page = browser.new_context(ignore_https_errors=True, http_credentials=login).new_page()
        page.goto(served.url)
        page.get_by_role("button", name="New cluster").last.click()
        page.get_by_label("Name").fill("no name")
        page.get_by_role("button", name="Create").click()
        expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("cluster name 'no name'")
    (line,) = (served.root / "audit.jsonl").read_text(encoding="utf-8").splitlines()
    assert json.loads(line)["by"] == "console, alice"
