"""A release of the chart in a namespace of its own, and the commands of docs/operate/kubernetes.md."""

import json
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.system.config import Limits
from tests.deploy.real_kubelets.cluster import Cluster
from tests.deploy.real_kubelets.images import REPOSITORY, Images

NAME = "db"
NODE_SELECTOR = "--selector=app.kubernetes.io/component=node"
MEMORY_LIMIT = "512Mi"


class Release:
    """The release `db` with two shards. Change `values` before `helm`, as a user edits db.yaml."""

    def __init__(self, cluster: Cluster, images: Images, namespace: str) -> None:
        self.cluster, self._images, self.namespace = cluster, images, namespace
        self.service = f"{NAME}.{namespace}.svc.cluster.local"
        # The default request of one core for each node would not fit on a small machine.
        resources = {"requests": {"cpu": "250m", "memory": MEMORY_LIMIT}, "limits": {"memory": MEMORY_LIMIT}}
        self.values: dict[str, Any] = {"shards": 2, "resources": resources}
        if slowness() > 1:
            self.values["config"] = _scaled_timeouts(slowness())

    def helm(self, verb: str, tag: str, *options: str) -> str:
        """Run `helm install` or `helm upgrade` with the chart and the image of `tag`, and return its
        output."""
        chart = self._images.source(tag) / "deploy" / "helm" / "azimuth"
        values = json.dumps({**self.values, "image": {"repository": REPOSITORY, "tag": tag}})
        return self.run("helm", verb, NAME, chart, "--values=-", "--timeout=30m", *options, stdin=values)

    def run(self, name: str, *words: str | Path, stdin: str = "") -> str:
        """Run `kubectl` or `helm` in the release's namespace, and return its output."""
        return self.cluster.run(name, f"--namespace={self.namespace}", *words, stdin=stdin)

    def kubectl(self, *words: str | Path, stdin: str = "") -> str:
        return self.run("kubectl", *words, stdin=stdin)

    def azimuth(self, *words: str, stdin: str = "") -> Any:
        """Run `azimuth` in the first node's pod, and return its JSON output."""
        command = ["exec", "--stdin", f"{NAME}-shard-1-0", "--", "azimuth", *words, "--json"]
        return json.loads(self.kubectl(*command, stdin=stdin))

    def get(self, kind: str, *options: str) -> dict[str, Any]:
        """Return the resources of a `kind` in the release's namespace, by name."""
        return self.cluster.get(kind, f"--namespace={self.namespace}", *options)

    def pods(self) -> dict[str, Any]:
        """Return the nodes' pods by name."""
        return self.get("pods", NODE_SELECTOR)

    def host(self, pod: str) -> str:
        return f"{pod}.{NAME}-nodes.{self.namespace}.svc.cluster.local"

    def containers(self) -> dict[str, str]:
        """Return the id of each node's container that is ready, by the name of its pod."""
        return {
            name: status["containerID"]
            for name, pod in self.pods().items()
            for status in pod["status"].get("containerStatuses", ())
            if status["ready"] and "deletionTimestamp" not in pod["metadata"]
        }

    def wait_until_ready(self, *ended_containers: str) -> None:
        """Wait until all nodes are ready, and none runs in one of `ended_containers`."""
        count = 3 * self.values["shards"]
        self.cluster.wait_until(
            lambda: len(set(self.containers().values()) - set(ended_containers)) == count,
            "all nodes are ready",
        )

    def delete_pod(self, pod: str) -> None:
        """Delete a node's pod, and wait until its replacement is ready."""
        self.kubectl("delete", "pod", pod)
        self.wait_until_ready()

    def oom_kills(self) -> int:
        """Return how many processes the kernel has killed for their memory in the nodes' containers."""
        script = "cd /sys/fs/cgroup && { cat memory.events || cat memory/memory.oom_control; }"
        outputs = (self.kubectl("exec", pod, "--", "sh", "-c", script) for pod in self.pods())
        return sum(int(re.search(r"(?m)^oom_kill (\d+)", output)[1]) for output in outputs)


@contextmanager
def new_namespace(cluster: Cluster) -> Iterator[str]:
    """Create a namespace with the `restricted` Pod Security Standard, yield its name, and delete it."""
    name = f"azimuth-test-{secrets.token_hex(4)}"
    metadata = {"name": name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
    cluster.create({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
    try:
        yield name
    finally:
        cluster.kubectl("delete", "namespace", name, "--timeout=5m")


def _scaled_timeouts(factor: float) -> dict[str, Any]:
    """Return the chart's value `config` with the default timeouts multiplied by `factor`."""
    raft = RaftConfig()
    election_ms = (raft.election_timeout_min_ms, raft.election_timeout_max_ms)
    return {
        "raft": {
            "election_timeout_ms": [round(it * factor) for it in election_ms],
            "heartbeat_ms": round(raft.heartbeat_ms * factor),
            "lease_ms": int(raft.lease_ms * factor),
        },
        "limits": {"unavailable_wait_ms": round(Limits().unavailable_wait_ms * factor)},
    }
