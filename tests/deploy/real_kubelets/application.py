"""A pod with the chart's sidecar and a counting client (client.py), and the checks around each fault."""

import json
import secrets
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.router.host import PRIMARY_WAIT_US
from tests.deploy.kubernetes.rendering import sidecar_in
from tests.deploy.real_kubelets import client
from tests.deploy.real_kubelets.counting import History, Pause, longest_pause, wrong_values
from tests.deploy.real_kubelets.release import Release

POD = "application"
CLIENT = ("python", "/client/client.py")
ANY_ERROR = ("",)  # a prefix of every error
PROGRESS_ATTEMPTS = 10 * client.COUNTERS


class Application:
    """The client of one release. `report` gets a line about each fault, and `logs` a folder for each."""

    def __init__(self, release: Release, logs: Path, report: Callable[[str], None]) -> None:
        self.release, self._logs, self.report = release, logs, report
        self.password = secrets.token_hex(16)
        self.last_pause = Pause(0, 0)  # the longest in the last fault
        self._history_path = logs / f"{release.namespace}-attempts.jsonl"
        self._history = History(self._history_path)
        self._checked = 0  # the number of attempts that belong to earlier faults

    @contextmanager
    def running(self, notes: str, labels: dict[str, str] | None = None) -> Iterator[None]:
        """Create the user and the pod, with the sidecar in Helm's `notes`, and collect the pod's output."""
        release = self.release
        access = "--access=~app:* +@all -@dangerous"
        release.azimuth("user", "create", "app", access, "--password-file=-", stdin=self.password)
        release.kubectl("create", "configmap", "client", f"--from-file={client.__file__}")
        release.cluster.create(self._pod(notes, labels or {}))
        release.kubectl("wait", "--for=condition=Ready", "--timeout=10m", f"pod/{POD}")
        follow = [f"--namespace={release.namespace}", "logs", "--follow", POD, "--container=client"]
        with (
            self._history_path.open("wb") as file,
            release.cluster.start("kubectl", *follow, stdout=file) as kubectl,
        ):
            try:
                self.wait_for_progress()
                yield
            finally:
                kubectl.kill()

    def _pod(self, notes: str, labels: dict[str, str]) -> dict[str, Any]:
        spec = yaml.safe_load(sidecar_in(notes))["spec"]
        (router,) = spec["initContainers"]
        router["resources"]["limits"] = {"memory": router["resources"]["requests"]["memory"]}
        if slowness() > 1:
            router["args"].append(f"--primary-wait-ms={round(PRIMARY_WAIT_US / 1000 * slowness())}")
        spec["containers"] = [
            {
                "name": "client",
                "image": router["image"],  # it has Python and redis-py
                "command": ["tini", "--", *CLIENT, "increment_forever"],
                "env": [{"name": "PASSWORD", "value": self.password}],
                "resources": {"requests": {"cpu": "250m"}},
                "securityContext": router["securityContext"],
                "volumeMounts": [*router["volumeMounts"], {"name": "client", "mountPath": "/client"}],
            }
        ]
        spec["volumes"].append({"name": "client", "configMap": {"name": "client"}})
        spec["nodeSelector"] = dict(self.release.cluster.application_labels)
        metadata = {"name": POD, "namespace": self.release.namespace, "labels": labels}
        return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}

    def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Run a `function` of client.py in the pod, and return its result."""
        command = [*CLIENT, function.__name__, *map(str, arguments)]
        return json.loads(self.release.kubectl("exec", POD, "--container=client", "--", *command))

    def primary(self, key: str = client.LARGE_KEY) -> str:
        """Return the name of the pod that is the primary for `key`."""
        return self.call(client.find_primary, self.release.service, key).partition(".")[0]

    def wait_for_progress(self) -> None:
        """Wait until every counter has been incremented several more times, without an error in between."""
        count = len(self._history.read())

        def has_progressed() -> bool:
            latest = self._history.read()[count:][-PROGRESS_ATTEMPTS:]
            return len(latest) == PROGRESS_ATTEMPTS and not any(attempt.error for attempt in latest)

        self.release.cluster.wait_until(has_progressed, "the client counts")

    @contextmanager
    def fault(self, name: str, allowed_errors: tuple[str, ...] = ()) -> Iterator[None]:
        """Check and report what the client has seen from the previous fault until all nodes are ready again.

        No increment may be lost or doubled, and each error must start with one of `allowed_errors`. The logs
        of the router and the nodes are saved in any case.
        """
        try:
            self.release.wait_until_ready()
            yield
            self.release.wait_until_ready()
            self.wait_for_progress()
        finally:
            attempts = self._history.read()
            recent, self._checked = attempts[self._checked :], len(attempts)
            self._save_logs(self._logs / name.replace(" ", "-"))
        self.last_pause = longest_pause(recent)
        errors = Counter(attempt.error.partition(":")[0] for attempt in recent if attempt.error)
        counts = "".join(f", {count} × {error}" for error, count in errors.items())
        self.report(f"{name}: a pause of {self.last_pause.duration_s:.2f} s in {len(recent)} writes{counts}")
        assert wrong_values(attempts) == []
        assert [it for it in recent if it.error and not it.error.startswith(allowed_errors)] == []
        status = self.release.get("pods", f"--field-selector=metadata.name={POD}")[POD]["status"]
        assert not any(it["restartCount"] for it in status["initContainerStatuses"]), "the router has ended"

    def _save_logs(self, directory: Path) -> None:
        directory.mkdir()
        sources = {"router": [POD, "--container=router"], **{pod: [pod] for pod in self.release.pods()}}
        for name, words in sources.items():
            command = [f"--namespace={self.release.namespace}", "logs", "--timestamps", *words]
            with (directory / f"{name}.log").open("wb") as file:
                self.release.cluster.start("kubectl", *command, stdout=file, stderr=subprocess.STDOUT).wait()
