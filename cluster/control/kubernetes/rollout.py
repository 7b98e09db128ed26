"""A rolling update of the nodes' pods that never takes a second pod of a shard while one is not ready.

A StatefulSet's own rolling update cannot guarantee that. With `podManagementPolicy: Parallel` it ignores pods
with a lower ordinal, and with `OrderedReady` a new shard never forms. So the StatefulSets have the strategy
`OnDelete`, and this module chooses the pod to replace. Rules:

1. An outdated pod whose container is not running is deleted at once, because it serves nobody. This lets a
   rollback repair the pods that a bad image has broken.
2. A running pod is replaced only while all other pods of its shard are ready, according to both Kubernetes
   and the nodes themselves. It is evicted, so the PodDisruptionBudget also counts a concurrent `kubectl
   drain`.
3. Replicas are replaced before their primary, which then hands over to an updated node.
4. A shard is updated only when all earlier shards are updated and ready. A bad image therefore stops one pod.

Nothing is remembered between steps, so an interrupted rollout can be run again.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.kubernetes.api import KubernetesApi, Resource
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.drain import RECONNECT_S, await_clients, stands_without
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.runtime.readiness import why_not_ready


@dataclass(frozen=True, slots=True)
class Member:
    """A node and the state of its pod."""

    node: NodeSpec
    uid: str = ""  # "" if the pod does not exist
    is_outdated: bool = False  # the pod can be replaced, and its StatefulSet has a newer template
    is_running: bool = False
    is_primary: bool = False
    problem: str = ""  # why the member is not ready; "" if it is

    @property
    def pod(self) -> str:
        return pod_name(self.node)


def pod_name(node: NodeSpec) -> str:
    """Return the name of the node's pod, which is the first label of its host name."""
    return node.host.partition(".")[0]


def choose_pod(shards: Sequence[Sequence[Member]]) -> Member | None:
    """Return the member whose pod may be replaced now, or None if there is none."""
    for member in (member for shard in shards for member in shard):
        if member.is_outdated and not member.is_running:
            return member
    for shard in shards:
        if unready := [member for member in shard if member.problem]:
            return unready[0] if len(unready) == 1 and unready[0].is_outdated else None
        if outdated := [member for member in shard if member.is_outdated]:
            return min(outdated, key=lambda member: member.is_primary)
    return None


def describe_member(
    node: NodeSpec, pod: Resource | None, statefulset: Resource | None, answer: NodeStatus | None
) -> Member:
    """Combine what Kubernetes reports about a pod and its StatefulSet with the node's own status `answer`."""
    if pod is None or statefulset is None:
        return Member(node, problem="the pod does not exist")
    metadata, status, controller = pod["metadata"], pod["status"], statefulset.get("status", {})
    if "deletionTimestamp" in metadata:
        return Member(node, problem="the pod is terminating")
    if controller.get("observedGeneration", 0) < statefulset["metadata"]["generation"]:
        return Member(node, problem="the StatefulSet controller has not seen the change yet")
    container: Resource = next((it for it in status.get("containerStatuses", ()) if it["name"] == "node"), {})
    conditions = {condition["type"]: condition for condition in status.get("conditions", ())}
    state: dict[str, Resource] = container.get("state", {})
    if conditions.get("PodScheduled", {}).get("status") == "False":
        problem = f"not scheduled: {conditions['PodScheduled'].get('message', '')}"
    elif "running" not in state:
        reasons = (details.get("reason") for details in state.values())
        problem = next(reasons, None) or "the container has not started"
    elif answer is None:
        problem = "the node does not answer"
    elif reason := why_not_ready(answer):
        problem = reason
    elif conditions.get("Ready", {}).get("status") != "True":
        problem = "the readiness probe has not succeeded"
    else:
        problem = ""
    return Member(
        node,
        uid=metadata["uid"],
        is_outdated=metadata["labels"]["controller-revision-hash"] != controller["updateRevision"],
        is_running="running" in state or answer is not None,
        is_primary=answer is not None and answer.is_primary,
        problem=problem,
    )


class Rollout:
    """One rolling update of the pods and StatefulSets that match the label `selector`."""

    def __init__(self, api: KubernetesApi, launcher: Launcher, selector: str, waiter: JobWaiter) -> None:
        self._api, self._launcher, self._selector, self._waiter = api, launcher, selector, waiter
        self._is_complete = False
        self.replaced: list[str] = []

    def run(self) -> None:
        """Replace outdated pods until all pods are up to date and ready. Raises AzimuthError if that makes no
        progress within the timeout."""
        while not self._is_complete:
            self._waiter.until(self._step)

    def _step(self) -> str:
        """Replace one pod if that is allowed. Returns what the rollout waits for, or "" after progress."""
        shards = self._observe()
        member = choose_pod(shards)
        if member is None:
            problems = [f"{it.pod} ({it.problem})" for shard in shards for it in shard if it.problem]
            self._is_complete = not problems
            return ", ".join(problems)
        if not member.is_running:
            self._api.delete("pods", member.pod, member.uid)
        elif obstacle := self._evict(member):
            return obstacle
        self._waiter.log(f"replacing pod {member.pod}")
        self.replaced.append(member.pod)
        return ""

    def _evict(self, member: Member) -> str:
        """Evict a running pod once the other nodes of its shard have caught up. Returns "", or what prevents
        the eviction."""
        shard = self._launcher.topology.shard(member.node.shard)
        with self._launcher.admin() as admin:
            if member.is_primary:
                await_clients(admin, {node.id: RECONNECT_S for node in shard.nodes}, lambda text: None)
            try:
                stands_without(self._launcher, admin, shard.id, [member.node.id], lambda text: None)
            except LaunchError as error:
                return f"the other pods ({error})"
        if not self._api.evict(member.pod, member.uid):
            return f"the PodDisruptionBudget to allow the eviction of {member.pod}"
        return ""

    def _observe(self) -> list[list[Member]]:
        topology = self._launcher.topology
        statefulsets = {it["metadata"]["name"]: it for it in self._api.find("statefulsets", self._selector)}
        pods = {it["metadata"]["name"]: it for it in self._api.find("pods", self._selector)}
        # A new client each time, because gRPC keeps using the address that a replaced pod had.
        with self._launcher.admin() as admin:
            answers = ask(topology, admin, self._launcher.node_ids())

        def describe(node: NodeSpec) -> Member:
            name = pod_name(node)
            statefulset = statefulsets.get(name.rpartition("-")[0])
            return describe_member(node, pods.get(name), statefulset, answers.get(node.id))

        return [[describe(node) for node in shard.nodes] for shard in topology.shards]
