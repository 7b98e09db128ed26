"""Commands that change something append a line to the audit log next to cluster.toml. Other commands do
not."""

import json
import socket
import threading
import time
from concurrent import futures
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

from azimuth import __version__
from azimuth.cli.policies import POLICIES, Policy, Support
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, free_base_port, plan
from azimuth.cluster.runtime.logs.events import AUDIT_NAME
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.system.config import save
from azimuth.cluster.types import Az
from tests.cli.in_process import azimuth
from tests.support.topologies import make_topology


def audit_lines(directory: Path) -> list[dict[str, Any]]:
    path = directory / AUDIT_NAME
    return (
        [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()] if path.exists() else []
    )


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return the directory of a cluster that has never run."""
    save(plan(UpOptions(shards=1, port=free_base_port(1, 2, DEFAULT_AZS))), tmp_path / "cluster.toml")
    return tmp_path


@pytest.mark.process
def test_audit_event_records_options_and_outcome(directory: Path) -> None:
    assert azimuth("network", "allow", "10.1.0.0/16", "--dir", str(directory)).returncode == 0
    assert azimuth("network", "deny", "10.2.0.0/16\n{", "--dir", str(directory)).returncode == 1
    assert azimuth("network", "list", "--dir", str(directory)).returncode == 0
    allowed, denied = audit_lines(directory)
    assert (allowed["what"], allowed["with"]) == ("network allow", {"networks": ["10.1.0.0/16"]})
    assert "refused" not in allowed
    assert "@" in allowed["by"]
    assert "10.2.0.0/16" in denied["refused"]
    assert allowed["act"] != denied["act"]


@pytest.mark.process
def test_password_in_an_access_string_is_not_logged(directory: Path) -> None:
    access = "on >hunter2hunter2 ~* +@all"
    azimuth("user", "create", "bob", "--no-password", "--access", access, "--dir", str(directory))
    (line,) = audit_lines(directory)
    assert line["with"]["access"] == "on >… ~* +@all"
    assert "hunter2" not in json.dumps(line)


def test_commands_are_audited_unless_listed_as_read_only() -> None:
    names = {name for name, policy in POLICIES.items() if policy.is_audited}
    assert {"up", "down", "user create", "keys rotate", "snapshot delete", "az kill", "certs"} <= names
    assert not names & {"status", "logs", "keys status", "user list", "snapshot list", "sim run", "node run"}
    assert Policy(Support.WORKS).is_audited


class Answering(admin_pb2_grpc.AdminServicer):
    def Status(self, request: Any, context: Any) -> admin_pb2.StatusReply:
        return admin_pb2.StatusReply(node="0001-001", version=__version__)


def test_node_with_a_slow_handshake_still_answers() -> None:
    """On a busy machine, a TLS handshake takes longer than gRPC's reconnect backoff."""
    server = grpc.server(futures.ThreadPoolExecutor(1))
    admin_pb2_grpc.add_AdminServicer_to_server(Answering(), server)  # type: ignore[no-untyped-call]
    inner = server.add_insecure_port("127.0.0.1:0")
    server.start()
    with socket.create_server(("127.0.0.1", 0)) as outside:
        threading.Thread(target=relay_late, args=(outside, inner), daemon=True).start()
        azs = (Az("az-a"), Az("az-b"), Az("az-c"))
        port = outside.getsockname()[1] - 10_000
        topology = make_topology(replicas=0, azs=azs, base_port=port)
        node = topology.shards[0].nodes[0]
        with AdminClient([node]) as client:
            assert client.statuses([node.id], timeout_s=20)
    server.stop(None)


def relay_late(outside: socket.socket, inner: int) -> None:
    client, _ = outside.accept()
    time.sleep(0.4)
    server = socket.create_connection(("127.0.0.1", inner))
    for source, target in ((client, server), (server, client)):
        threading.Thread(target=pump, args=(source, target), daemon=True).start()


def pump(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
