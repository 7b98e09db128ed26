"""Runs kubectl and Helm against the cluster of one kubeconfig file, whatever the environment says."""

import json
import os
import shlex
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.deploy.kubernetes.tools import program
from tests.support.waiting import DEADLINE_S, wait_until

POLL_S = 1.5  # each call of kubectl costs CPU time


class Cluster:
    """A Kubernetes cluster. `enter` turns a command into one that can reach its API server."""

    application_labels: Mapping[str, str] = {}  # of the machines on which the application may run

    def __init__(
        self, kubeconfig: Path, scratch: Path, enter: Callable[[Sequence[str]], list[str]] = list
    ) -> None:
        self.kubeconfig, self._enter = kubeconfig, enter
        # Helm has variables that override the server and the context of a kubeconfig.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("HELM_")}
        caches = {"KUBECACHEDIR": str(scratch / "kubectl"), "HELM_CACHE_HOME": str(scratch / "helm")}
        self._environment = inherited | caches

    def start(self, name: str, *words: str | Path, **options: Any) -> subprocess.Popen[str]:
        """Start `kubectl` or `helm`, with the `options` of `subprocess.Popen`."""
        argv = self._enter([program(name), f"--kubeconfig={self.kubeconfig}", *map(str, words)])
        return subprocess.Popen(argv, env=self._environment, text=True, **options)

    def run(self, name: str, *words: str | Path, stdin: str = "") -> str:
        """Run `kubectl` or `helm`, assert that it succeeds, and return its standard output."""
        pipe = subprocess.PIPE
        with self.start(name, *words, stdin=pipe, stdout=pipe, stderr=pipe) as process:
            try:
                output, errors = process.communicate(stdin)
            finally:
                process.kill()
        assert process.returncode == 0, f"{name} {shlex.join(map(str, words))}:\n{output}{errors}"
        return output

    def kubectl(self, *words: str | Path, stdin: str = "") -> str:
        return self.run("kubectl", *words, stdin=stdin)

    def create(self, *resources: dict[str, Any]) -> None:
        document = {"apiVersion": "v1", "kind": "List", "items": resources}
        self.kubectl("create", "--filename=-", stdin=json.dumps(document))

    def get(self, kind: str, *options: str) -> dict[str, Any]:
        """Return the resources of a `kind` by name."""
        items = json.loads(self.kubectl("get", kind, "--output=json", *options))["items"]
        return {item["metadata"]["name"]: item for item in items}

    @staticmethod
    def wait_until(condition: Callable[[], bool], what: str) -> None:
        """Poll `condition` slowly, and for long enough to outlast a kubelet's backoff."""
        wait_until(lambda: condition() or bool(time.sleep(POLL_S)), what, 4 * DEADLINE_S)
