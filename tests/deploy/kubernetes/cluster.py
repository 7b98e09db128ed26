"""A Kubernetes cluster for one test, and the commands that an operator types into it."""

import base64
import json
import socket
import subprocess
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.live.faults.netns import NetnsNetwork
from tests.deploy.kubernetes.control_plane import CONTROL, NAMESPACE, ControlPlane
from tests.deploy.kubernetes.kubelet import DOMAIN, POD_SLOTS, Kubelet
from tests.deploy.kubernetes.tools import CHART
from tests.support.waiting import wait_until

RELEASE = "db"
SERVICE = f"{RELEASE}.{DOMAIN}"
ZONES = ("east-1", "east-2", "east-3")
IMAGES = {  # the Python code that `azimuth` runs first in each
    "azimuth:1": "",
    "azimuth:1-rebuilt": "",
    "azimuth:2": "azimuth.__version__ = '99.0.0'",
    "azimuth:too-old": "from azimuth.cluster import version\n"
    "azimuth.__version__ = version.OLDEST_RELEASE = '0.6.0'",
    "azimuth:crashes": "sys.argv[1:3] == ['node', 'run'] and sys.exit('this image cannot run a node')",
}
API_OPTIONS = (
    "--endpoint-reconciler-type=none",
    "--disable-admission-plugins=TaintNodesByCondition",  # no controller here would remove the taint
)
CONTROLLERS = (
    "statefulset,deployment,replicaset,job,disruption,garbagecollector,serviceaccount,"
    "persistentvolume-binder,pvc-protection"
)
_getaddrinfo = socket.getaddrinfo


class KubernetesCluster:
    """A control plane, and two machines in each of three zones."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        """Start the cluster. Closing `stack` stops it."""
        self.directory = directory
        self.network = stack.enter_context(closing(NetnsNetwork([CONTROL, *POD_SLOTS])))
        self.network.create()
        self.api = ControlPlane(directory, self.network.address(CONTROL), partial(self.network.argv, CONTROL))
        stack.callback(self.api.close)
        self.api.start(API_OPTIONS, [f"--controllers={CONTROLLERS}"])
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api.request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        self.kubelet = stack.enter_context(closing(Kubelet(directory, self.network, self.api)))
        for name, prelude in IMAGES.items():
            self.kubelet.add_image(name, prelude)
        for zone in ZONES:
            for letter in "ab":
                self.kubelet.add_machine(f"{zone}{letter}", zone)
        factor = slowness()
        self.values: dict[str, Any] = {
            "image": {"repository": "azimuth", "tag": "1"},
            "config": {
                "raft": {
                    "election_timeout_ms": [int(300 * factor), int(600 * factor)],
                    "heartbeat_ms": int(80 * factor),
                    "lease_ms": int(220 * factor),
                },
                "limits": {"unavailable_wait_ms": int(2000 * factor)},
            },
            "hooks": {"stepTimeoutSeconds": int(60 * factor)},
        }

    def resolve(self, host: Any, *arguments: Any, **options: Any) -> Any:
        """Replace `socket.getaddrinfo`, so that the test's clients find pods and Services by name."""
        if isinstance(host, str) and host.endswith(DOMAIN):
            if host not in (addresses := self.kubelet.dns.addresses):
                raise socket.gaierror(socket.EAI_NONAME, f"no address for {host}")
            host = addresses[host]
        return _getaddrinfo(host, *arguments, **options)

    # -- helm and kubectl ----------------------------------------------------------------------------------

    def helm_words(self, verb: str, *options: str) -> list[str | Path]:
        """Return the arguments of `helm install` or `helm upgrade` with `self.values`."""
        (path := self.directory / "values.json").write_text(json.dumps(self.values))
        return [verb, RELEASE, CHART, "--values", path, "--timeout", "30m", *options]

    def helm(self, verb: str, *options: str, succeeds: bool = True) -> str:
        """Run `helm install` or `helm upgrade`. After a success, check that every node serves."""
        output = self.api.run("helm", *self.helm_words(verb, *options), succeeds=succeeds)
        if succeeds:
            self.check_healthy()
        return output

    def roll_back(self, revision: int, succeeds: bool = True) -> str:
        output = self.api.run(
            "helm", "rollback", RELEASE, str(revision), "--timeout", "30m", succeeds=succeeds
        )
        if succeeds:
            self.check_healthy()
        return output

    def revision(self) -> int:
        return json.loads(self.api.run("helm", "status", RELEASE, "--output", "json"))["version"]

    def kubectl(self, *words: str | Path, succeeds: bool = True) -> str:
        return self.api.run("kubectl", *words, succeeds=succeeds)

    def evict(self, pod: str, succeeds: bool = True) -> str:
        """Request the eviction of a pod, as `kubectl drain` does."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        (path := self.directory / "eviction.json").write_text(json.dumps(eviction))
        url = f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction"
        return self.kubectl("create", "--raw", url, "--filename", path, succeeds=succeeds)

    def execute(self, *words: str, pod: str = "", stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run `azimuth` in a node's pod, by default the first that is ready."""
        pod = pod or next(name for name in self.pods() if self.is_ready(name))
        return self.kubelet.pod(pod).execute(["azimuth", *words], stdin)

    def azimuth(self, *words: str, pod: str = "", stdin: str = "") -> Any:
        """Run `azimuth` in a node's pod, check that it succeeds, and return its JSON output."""
        done = self.execute(*words, "--json", pod=pod, stdin=stdin)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    # -- observations --------------------------------------------------------------------------------------

    def pods(self) -> dict[str, Any]:
        """Return the nodes' pods by name."""
        return self.api.find("pods", "statefulset.kubernetes.io/pod-name")

    def uids(self) -> dict[str, str]:
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def images(self) -> list[str]:
        return [pod["spec"]["containers"][0]["image"] for pod in self.pods().values()]

    def is_ready(self, name: str) -> bool:
        pod = self.api.request("GET", f"pods/{name}")
        conditions = pod["status"].get("conditions", ()) if pod else ()
        is_ready = any((it["type"], it["status"]) == ("Ready", "True") for it in conditions)
        return is_ready and "deletionTimestamp" not in pod["metadata"]

    def wait_until_replaced(self, name: str, old_uid: str) -> None:
        self.wait_until(
            lambda: self.uids().get(name, old_uid) != old_uid and self.is_ready(name), f"{name} is back"
        )

    def wait_until(self, condition, what: str) -> None:
        """Poll slowly, because each look costs the API server CPU time."""
        wait_until(lambda: condition() or bool(time.sleep(0.5)), what)

    def secret(self, name: str, key: str) -> bytes:
        return base64.b64decode(self.api.request("GET", f"secrets/{name}")["data"][key])

    def hook_log(self) -> str:
        """Return the log of the newest hook Job's pod, or "" if that has not started."""
        found = [it for job in ("prepare", "finish") for it in self.directory.glob(f"logs/{RELEASE}-{job}-*")]
        logs = sorted(found, key=lambda path: path.stat().st_mtime_ns)
        return logs[-1].read_text() if logs else ""

    def check_healthy(self) -> None:
        """Assert that every pod is ready now, and that the pods of each shard are in different zones."""
        pods = self.pods()
        assert all(map(self.is_ready, pods))
        places = {
            (name.rpartition("-")[0], self.kubelet.zones[it["spec"]["nodeName"]]) for name, it in pods.items()
        }
        assert len(places) == len(pods) > 0
        assert not self.kubelet.errors

    def check_one_pod_at_a_time(self) -> None:
        """Assert that the other two pods of its shard were ready whenever a running pod was deleted, and that
        this has happened. Then forget these deletions."""
        deletions, self.kubelet.deletions = self.kubelet.deletions, []
        assert deletions and all(len(ready) == 2 for _, ready in deletions), deletions
