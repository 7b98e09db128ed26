"""The console's HTTP responses, including those to requests that the page never sends."""

import http.client
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from azimuth.cluster.service.console import scenarios
from azimuth.cluster.service.console.routes import PLACE
from azimuth.cluster.service.console.scenarios import Scenarios
from azimuth.cluster.service.service import Service
from azimuth.cluster.system.config import NEW_KEY_FILE
from tests.service.console.http_requests import ask
from tests.service.in_process import serving
from tests.support.waiting import wait_until, written_text

pytestmark = pytest.mark.process

SHOP = "/console/clusters/shop"
SESSION = "0123456789abcdef" * 2
Lay = Callable[..., Path]


def test_the_page_runs_no_script_but_its_own(idle_service: Service) -> None:
    with serving(idle_service) as url:
        status, text, headers = ask(url, "/")
        assert (status, idle_service.token in text) == (200, True)
        assert "default-src 'none'; script-src 'self' 'sha256-" in headers["content-security-policy"]
        assert "unsafe" not in headers["content-security-policy"]
        assert text.count("<script>") == 1 and "style=" not in text
        assert "https://" not in text  # nothing comes from elsewhere


@pytest.mark.parametrize(
    "name", ["..%2Froutes.py", "routes.py", "%2Fetc%2Fpasswd", "nothing.js", ".", "%00.js"]
)
def test_only_the_static_files_of_the_page_are_served(idle_service: Service, name: str) -> None:
    with serving(idle_service) as url:
        assert ask(url, PLACE + name)[0] == 404
        assert ask(url, PLACE + "app.js")[0] == 200


def test_clusters_are_listed_without_asking_a_node(idle_service: Service, lay: Lay) -> None:
    idle_service.adopt(lay(idle_service.root / "clusters" / "shop", shards=2))
    with serving(idle_service) as url:
        (row,) = json.loads(ask(url, "/console/clusters")[1])["clusters"]
        assert (row["name"], row["shards"], row["running"]) == ("shop", 2, 0)
        assert row["nodes"] == 6


@pytest.mark.parametrize(
    ("path", "body", "status", "trouble"),
    [
        (f"{SHOP}/work", {"work": "rm -rf"}, 409, "there is no job 'rm -rf'"),
        (f"{SHOP}/work", ["balance"], 409, "the request is not a JSON object"),
        (f"{SHOP}/work", {"work": "shards", "count": -1}, 409, "count: must be a number from 1 to 100"),
        (f"{SHOP}/work", {"work": "move"}, 409, "move: needs first"),
        (f"{SHOP}/fault", {"what": "kill"}, 409, "cannot 'kill' that"),
        (f"{SHOP}/fault", {"what": "kill", "az": "az-z"}, 409, "no availability zone 'az-z'"),
        (f"{SHOP}/fault", {"what": "melt", "az": "az-a"}, 409, "cannot 'melt' that"),
        (f"{SHOP}/users/create", {"name": "a", "password": "short"}, 409, "16 to 128 characters"),
        (f"{SHOP}/data/command", {"line": "ping"}, 409, "session: must be 32"),
        (f"{SHOP}/data/command", {"session": SESSION, "line": ["ping"]}, 409, "line: must be a string"),
        (f"{SHOP}/data/command", {"session": SESSION, "line": 'get "a'}, 409, "a quote must be closed"),
        (f"{SHOP}/data/command", {"session": SESSION, "line": "ping"}, 409, "no node of the cluster serves"),
        (f"{SHOP}/data/keys", {"session": SESSION, "database": 1}, 409, "database: must be a number from 0"),
        (f"{SHOP}/data/value", {"session": SESSION, "key": "#gone"}, 409, "search for it again"),
        (f"{SHOP}/parameters", {"name": "hz", "value": "often"}, 409, "hz: 'often'"),
        ("/console/clusters", {"name": "x", "shards": 2, "plain": True}, 409, "plain cluster has one shard"),
        ("/console/clusters/nobody/work", {"work": "balance"}, 404, "there is no cluster 'nobody'"),
        ("/console/clusters", {"name": "x", "shards": 0}, 409, "shards: must be a number from 1 to 100"),
        ("/console/clusters", {"name": "x", "shards": "3"}, 409, "shards: must be a number from 1 to 100"),
        ("/console/clusters", {"name": "<b>"}, 409, "cluster name '<b>'"),
        (
            "/console/snapshots/restore",
            {"to": "shop", "snapshot": "s"},
            409,
            "no snapshot s in",
        ),
    ],
)
def test_invalid_request_is_refused_in_one_line(
    idle_service: Service, lay: Lay, path: str, body: Any, status: int, trouble: str
) -> None:
    idle_service.adopt(lay(idle_service.root / "clusters" / "shop"))
    with serving(idle_service) as url:
        assert ask(url, path, json.dumps(body).encode())[0] == 403  # without the page's token
        got, text, _ = ask(url, path, json.dumps(body).encode(), idle_service.token)
        assert got == status
        said = json.loads(text)["error"]
        assert trouble in said and "\n" not in said


def test_job_request_is_stored(idle_service: Service, lay: Lay) -> None:
    idle_service.adopt(lay(idle_service.root / "clusters" / "shop"))
    with serving(idle_service) as url:
        body = json.dumps({"work": "drain", "az": "az-b"}).encode()
        assert ask(url, f"{SHOP}/work", body, idle_service.token)[0] == 200
    (job,) = idle_service.records.jobs("shop")
    assert (job.work, job.arguments["az"]) == ("drain", "az-b")


def test_a_new_cluster_may_be_encrypted(idle_service: Service) -> None:
    with serving(idle_service) as url:
        body = json.dumps({"name": "safe", "shards": 1, "replicas": 2, "tls": True, "encrypt": True}).encode()
        assert ask(url, "/console/clusters", body, idle_service.token)[0] == 200
    (job,) = idle_service.records.jobs("safe")
    assert (job.arguments["options"]["tls"], job.arguments["options"]["encrypt"]) == (True, NEW_KEY_FILE)


def test_reports_are_served_only_from_their_directory(idle_service: Service) -> None:
    run = idle_service.root / "reports" / "1-az_loss"
    run.mkdir(parents=True)
    (run / "az_loss.html").write_text("<script>1</script>", encoding="utf-8")
    (idle_service.root / "secret.html").write_text("no", encoding="utf-8")
    with serving(idle_service) as url:
        status, text, headers = ask(url, "/console/reports/1-az_loss/az_loss.html")
        assert (status, text) == (200, "<script>1</script>")
        assert headers["content-security-policy"].startswith("sandbox ")  # it can't use our token
        for path in ("..%2Fx/secret.html", "%2E%2E/secret.html", "1-az_loss/run.json", "1-az_loss/no.html"):
            assert ask(url, f"/console/reports/{path}")[0] in (404, 409)


def test_runs_are_known_after_a_restart(tmp_path: Path) -> None:
    for name, files in {
        "2-done": {"az_loss.json": {"ok": True, "acked": 9, "lost": 0, "write_gap_ms": {"max": 231}}},
        "1-ended": {"said.txt": "azimuth: no room"},
    }.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "run.json").write_text('{"scenario": "az_loss", "begun_ms": 5}')
        for file, content in files.items():
            text = content if isinstance(content, str) else json.dumps(content)
            (tmp_path / name / file).write_text(text, encoding="utf-8")
    done, ended = Scenarios(tmp_path).runs()
    assert (done["state"], done["ok"], done["gap_ms"]) == ("done", True, 231)
    assert (ended["state"], ended["said"]) == ("failed", "azimuth: no room")


def test_run_is_done_only_after_its_report_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command writes the result before the report, and the page stops polling once a run is done."""
    steps = (
        'echo "{\\"ok\\": true}" > "$5/az_loss.json"',
        # The script also exits if the test is interrupted.
        'while [ ! -e "$5/go" ] && kill -0 $PPID; do sleep 0.05; done',
        'echo > "$5/az_loss.html"',
    )
    monkeypatch.setattr(scenarios, "COMMAND", ("sh", "-c", "; ".join(steps), "azimuth"))
    monkeypatch.setattr(Scenarios, "known", lambda self: [{"name": "az_loss"}])
    runs = Scenarios(tmp_path)
    directory = tmp_path / runs.begin("az_loss")
    wait_until(lambda: written_text(directory / "az_loss.json").endswith("\n"), "there is a result")
    assert runs.runs()[0]["state"] == "running"
    (directory / "go").touch()
    wait_until(lambda: runs.runs()[0]["state"] == "done", "it is over")
    assert runs.runs()[0]["report"] == "az_loss.html"


def test_open_page_does_not_delay_shutdown(root: Path, lay: Lay) -> None:
    """The shutdown also logs no error."""
    lay(root / "clusters" / "shop")
    command = [sys.executable, "-P", "-m", "azimuth", "serve", "--port", "0", "--root", str(root)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None and server.stderr is not None
        address = server.stdout.readline().split()[0].partition("//")[2]
        connection = http.client.HTTPConnection(address, timeout=60)
        connection.request("GET", f"{SHOP}/stream")
        stream = connection.getresponse()
        assert stream.readline().startswith(b"data: ")
        server.terminate()
        assert stream.read() is not None  # until it ends
        assert server.wait(60) == 143
        assert server.stderr.read() == ""
        connection.close()
