"""The service logs who requested what, and refused logins. It never logs a password."""

import base64
import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.control.audit import asker
from azimuth.cluster.service.operations import WORK, Task, Work
from azimuth.cluster.service.service import Service
from tests.cli.in_process import azimuth
from tests.service.console.http_requests import ask
from tests.service.in_process import client_of, serving
from tests.service.raw_requests import ask as get
from tests.service.running import served
from tests.support.waiting import wait_until, written_text

pytestmark = pytest.mark.process

PASSWORD = "correct-horse-battery"


def lines(directory: Path, name: str = "audit.jsonl") -> list[dict[str, Any]]:
    text = (directory / name).read_text(encoding="utf-8")
    assert PASSWORD not in text
    return [json.loads(line) for line in text.splitlines()]


def test_request_is_logged_with_its_access_key_and_address(idle_service: Service) -> None:
    with serving(idle_service) as url:
        client = client_of(url, aws_access_key_id="TEAM")
        mode = {"Type": "password", "Passwords": [PASSWORD]}
        client.create_user(UserName="app", AccessString="on ~* +@all", AuthenticationMode=mode)
        client.describe_users()
        with pytest.raises(ClientError):
            client.delete_cluster(ClusterName="nobody")
    made, refused = lines(idle_service.root)
    assert (made["what"], made["by"], made["address"]) == ("CreateUser", "access key TEAM", "127.0.0.1")
    assert made["with"]["AuthenticationMode"] == {"Type": "password", "Passwords": "…"}
    assert "nobody" in refused["refused"]


def test_console_action_is_also_in_the_audit_log_of_its_cluster(
    idle_service: Service, lay: Callable[..., Path]
) -> None:
    cluster = idle_service.adopt(lay(idle_service.root / "clusters" / "shop"))
    with serving(idle_service) as url:
        body = json.dumps({"name": "bob", "password": PASSWORD}).encode()
        ask(url, "/console/clusters/shop/users/create", body, idle_service.token)
    (here,), (there,) = lines(idle_service.root), lines(cluster.directory)
    assert (here["what"], here["by"], here["with"]["cluster"]) == ("user create", "console", "shop")
    assert there["act"] == here["act"]


def test_job_keeps_its_requesting_user_across_a_restart(
    root: Path, lay: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user is also set while the job runs, so calls to nodes carry it."""
    seen: list[str] = []

    def work(task: Task) -> None:
        seen.append(asker().by)

    monkeypatch.setitem(WORK, "balance", Work("Rebalancing", work))
    directory = lay(root / "clusters" / "shop")
    with monkeypatch.context() as idle:
        idle.setattr("azimuth.cluster.service.jobs.Jobs._wake", lambda self, cluster: None)
        service = Service(root)
        with serving(service) as url:
            ask(url, "/console/clusters/shop/work", b'{"work": "balance"}', service.token)
        service.close()
    service = Service(root)
    try:
        wait_until(lambda: written_text(directory / "audit.jsonl").endswith("\n"), "the job is logged")
        (line,) = lines(directory)
    finally:
        service.close()
    assert seen == ["console"]
    assert (line["what"], line["by"], line["address"]) == ("balance", "console", "127.0.0.1")


def test_refused_login_is_logged(idle_service: Service) -> None:
    name, key = iam_keys.make("eu-west-1", ())
    iam_keys.save(idle_service.root, {name: key})
    login = base64.b64encode(f"alice\n:{PASSWORD}".encode()).decode()
    with serving(idle_service, password_sha256=hashlib.sha256(b"another").hexdigest()) as url:
        assert get(url, "GET", "/") == 401  # a browser's first request has no credentials
        assert get(url, "GET", "/", authorization=f"Basic {login}") == 401
        with pytest.raises(ClientError, match="signature"):
            client_of(url, aws_access_key_id=name, aws_secret_access_key=PASSWORD).describe_clusters()
    wrong_password, wrong_signature = lines(idle_service.root, "refused.jsonl")
    assert (wrong_password["by"], wrong_password["address"]) == ("console, alice\n", "127.0.0.1")
    assert wrong_signature["by"] == f"access key {name}"


@pytest.mark.e2e
def test_local_client_cannot_choose_the_address_that_is_logged(tmp_path: Path) -> None:
    (tmp_path / "password").write_text(PASSWORD)
    login = base64.b64encode(b"alice:wrong").decode()
    with served(tmp_path, options=["--password-file", "password"]) as url:
        headers = {"authorization": f"Basic {login}", "x-forwarded-for": "192.0.2.1"}
        assert get(url, "GET", "/", **headers) == 401
    assert [line["address"] for line in lines(tmp_path, "refused.jsonl")] == ["127.0.0.1"]


def test_the_services_log_is_shown_and_sent_like_a_clusters(idle_service: Service, tmp_path: Path) -> None:
    with serving(idle_service, password_sha256=hashlib.sha256(b"another").hexdigest()) as url:
        get(url, "GET", "/", authorization="Basic eDp5")
    iam_keys.save(idle_service.root, {})
    root, sent = str(idle_service.root), tmp_path / "sent.jsonl"
    assert azimuth("iam", "key", "create", "--dir", root).returncode == 0
    for _ in range(2):  # each line is sent only once
        assert azimuth("logs", "--audit", "--to", str(sent), "--dir", root).returncode == 0
    shown = azimuth("logs", "--audit", "--dir", root).stdout
    assert [json.loads(line)["event"] for line in shown.splitlines()] == ["login_refused", "administered"]
    assert sent.read_text(encoding="utf-8").splitlines() == shown.splitlines()
    assert "has only --audit" in azimuth("logs", "--slow", "--dir", root).stderr
