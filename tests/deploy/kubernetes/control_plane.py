"""A real Kubernetes control plane in a network namespace: etcd, API server, controller manager and
scheduler."""

import json
import os
import secrets
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import requests
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from azimuth.cluster.types import Az
from tests.deploy.kubernetes.tools import program
from tests.support.waiting import wait_until

CONTROL = Az("control-plane")  # the name of its network namespace
PORT = 6443
NAMESPACE = "shop"
SERVICE_NETWORK = "10.96.0.0/24"


class ControlPlane:
    """The control plane's processes, and an administrator's `kubectl`, `helm` and API session."""

    def __init__(self, directory: Path, host: str, enter: Callable[[Sequence[str]], list[str]]) -> None:
        """Prepare a control plane at the IP address `host`. `enter` turns a command into one that runs in the
        network namespace with that address."""
        self.directory, self.host, self._enter = directory, host, enter
        self.certificate = directory / "certs" / "apiserver.crt"  # self-signed
        self._token = secrets.token_hex(16)
        self._processes: list[subprocess.Popen] = []
        self._sessions = threading.local()
        self.environment = {"HOME": str(directory), "KUBECONFIG": str(directory / "kubeconfig")}

    def start(self, api_options: Sequence[str] = (), controller_options: Sequence[str] = ()) -> None:
        """Start the processes, with further options for the API server and the controller manager."""
        directory, etcd = self.directory, "http://127.0.0.1:2379"
        key = rsa.generate_private_key(65537, 2048).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        (directory / "account.key").write_bytes(key)
        (directory / "tokens").write_text(f"{self._token},admin,1,system:masters\n")
        self._write_kubeconfig()
        self.spawn(
            program("etcd"),
            f"--data-dir={directory}/etcd",
            f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}",
        )
        self.spawn(
            program("kube-apiserver"),
            f"--etcd-servers={etcd}",
            f"--bind-address={self.host}",
            f"--advertise-address={self.host}",
            f"--secure-port={PORT}",
            f"--cert-dir={directory}/certs",
            f"--token-auth-file={directory}/tokens",
            "--authorization-mode=RBAC",
            f"--service-account-issuer=https://{self.host}",
            f"--service-account-key-file={directory}/account.key",
            f"--service-account-signing-key-file={directory}/account.key",
            f"--service-cluster-ip-range={SERVICE_NETWORK}",
            "--kubelet-preferred-address-types=InternalIP",
            *api_options,
        )
        wait_until(self._is_ready, "the API server is ready")
        common = (f"--kubeconfig={directory}/kubeconfig", "--secure-port=0", "--leader-elect=false")
        self.spawn(
            program("kube-controller-manager"),
            *common,
            f"--flex-volume-plugin-dir={directory}/flex",
            *controller_options,
        )
        self.spawn(program("kube-scheduler"), *common)

    def _write_kubeconfig(self) -> None:
        cluster = {"server": f"https://{self.host}:{PORT}", "certificate-authority": str(self.certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "contexts": [
                {"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": NAMESPACE}}
            ],
        }
        (self.directory / "kubeconfig").write_text(json.dumps(config))
        (self.directory / "kubeconfig").chmod(0o600)

    def spawn(self, *argv: str) -> None:
        """Start a server in the control plane's network namespace. `close` stops it."""
        environment = {**self.environment, "PATH": os.environ["PATH"]}
        with open(self.directory / f"{Path(argv[0]).name}.log", "ab") as log:
            self._processes.append(
                subprocess.Popen(self._enter(argv), stdout=log, stderr=log, env=environment)
            )

    def _is_ready(self) -> bool:
        self.check_running()
        time.sleep(1)
        command = self._enter([program("kubectl"), "get", "--raw", "/readyz"])
        environment = {**self.environment, "PATH": os.environ["PATH"]}
        return subprocess.run(command, env=environment, capture_output=True).returncode == 0

    def check_running(self) -> None:
        assert all(process.poll() is None for process in self._processes), f"see the logs in {self.directory}"

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Call the API, and return the decoded response. Returns None if the object is gone or has changed.

        A relative `path` is within the tests' namespace. A PATCH is a strategic merge patch.
        """
        response = self._send(method, path, body)
        if response.status_code in (404, 409):
            return None
        if not response.ok:
            raise OSError(f"{method} {path}: {response.text}")
        return response.json()

    def _send(self, method: str, path: str, body: Any = None) -> requests.Response:
        if not hasattr(self._sessions, "session"):
            self._sessions.session = requests.Session()
            self._sessions.session.trust_env = False
        path = path if path.startswith("/") else f"/api/v1/namespaces/{NAMESPACE}/{path}"
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        return self._sessions.session.request(
            method,
            f"https://{self.host}:{PORT}{path}",
            json=body,
            headers={"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"},
            verify=str(self.certificate),
            timeout=120,
        )

    def find(self, kind: str, selector: str = "") -> dict[str, Any]:
        """Return the objects of a core `kind`, such as "pods", by name."""
        items = self.request("GET", f"{kind}?labelSelector={selector}")["items"]
        return {item["metadata"]["name"]: item for item in items}

    def begin(self, name: str, *words: str | Path) -> subprocess.Popen[str]:
        """Start `kubectl` or `helm`, with stdout and stderr in one pipe."""
        return subprocess.Popen(
            [program(name), *words],
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, name: str, *words: str | Path, succeeds: bool = True) -> str:
        """Run `kubectl` or `helm`, check whether it `succeeds`, and return its output."""
        with self.begin(name, *words) as process:
            try:
                output = None
                while output is None:
                    self.check_running()
                    with suppress(subprocess.TimeoutExpired):
                        output = process.communicate(timeout=5)[0]
            finally:
                process.kill()
        assert (process.returncode == 0) == succeeds, output
        return output
