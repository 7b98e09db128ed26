"""A rolling update of the nodes' pods that never takes a second pod of a shard while one is not ready.

A StatefulSet's own rolling update cannot guarantee that. With `podManagementPolicy: Parallel` it ignores pods
with a lower ordinal, and with `OrderedReady` a new shard never forms. So the StatefulSets have the strategy
`OnDelete`, and this module replaces the pods by the rules of cluster/operations/rolling_restart.py:

* Each shard is a group, so a bad image stops one pod. A rollback deletes that pod at once.
* A pod is ready only if both Kubernetes and the node itself report that.
* A running pod is evicted, so the PodDisruptionBudget also counts a concurrent `kubectl drain`.
* Its node is claimed first (operations/maintenance.py). An evicted pod serves until it has terminated, so the
  claim lasts until a new pod exists. A rollout also releases the claim of an earlier one whose pod has ended.

Nothing is remembered between steps, so an interrupted rollout can be run again.
"""

import socket
from collections.abc import Callable
from dataclasses import dataclass

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.kubernetes.api import KubernetesApi, Resource
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.maintenance_claims import POD_PREFIX, Claim, read_claims
from azimuth.cluster.operations.admin import Admin, ask
from azimuth.cluster.operations.bootstrap import Answers
from azimuth.cluster.operations.drain import RECONNECT_S
from azimuth.cluster.operations.maintenance import release_claims, take_claim
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.rolling_restart import RestartState, choose_next, prepare_restart
from azimuth.cluster.runtime.readiness import why_not_ready


@dataclass(frozen=True, slots=True)
class Member(RestartState):
    """A node and the state of its pod, which is outdated if its StatefulSet has a newer template."""

    uid: str = ""  # "" if the pod does not exist

    @property
    def pod(self) -> str:
        return pod_name(self.node)


def pod_name(node: NodeSpec) -> str:
    """Return the name of the node's pod, which is the first label of its host name."""
    return node.host.partition(".")[0]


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
    """One rolling update of the pods and StatefulSets that match the label `selector`. Each round of the
    nodes' status replies is passed to `on_answers`."""

    def __init__(
        self,
        api: KubernetesApi,
        launcher: Launcher,
        selector: str,
        waiter: JobWaiter,
        on_answers: Callable[[Admin, Answers], None] = lambda admin, answers: None,
    ) -> None:
        self._on_answers = on_answers
        self._api, self._launcher, self._selector, self._waiter = api, launcher, selector, waiter
        self._owner = POD_PREFIX + socket.gethostname()
        self._is_complete = False
        self.replaced: list[str] = []

    def run(self) -> None:
        """Replace outdated pods until all pods are up to date and ready. Raises AzimuthError if that makes no
        progress within the timeout."""
        while not self._is_complete:
            self._waiter.until(self._step)

    def _step(self) -> str:
        """Replace one pod if that is allowed. Returns what the rollout waits for, or "" after progress."""
        shards, claims = self._observe()
        replacing = {it.node.id for shard in shards for it in shard if not it.uid}
        unreleased = self._release(
            {it for it in claims if it.node not in replacing and self._may_release(it)}
        )
        member = choose_next(shards)
        if member is None:
            problems = [f"{it.pod} ({it.problem})" for shard in shards for it in shard if it.problem]
            self._is_complete = not (problems or unreleased)
            return ", ".join(problems) or unreleased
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
        away_s = dict.fromkeys(self._launcher.node_ids(), RECONNECT_S)  # the real downtimes are not recorded
        claim = Claim(member.node.az, member.node.id, self._owner)
        with self._launcher.admin() as admin:
            try:
                claimed = take_claim(self._launcher, admin, claim)
                prepare_restart(self._launcher, admin, member, away_s, lambda text: None, claimed)
            except AzimuthError as error:
                self._release({claim})
                return f"the other pods ({error})"
        if not self._api.evict(member.pod, member.uid):
            self._release({claim})
            return f"the PodDisruptionBudget to allow the eviction of {member.pod}"
        return ""

    def _may_release(self, claim: Claim) -> bool:
        """Return whether `claim` belongs to this rollout, or to one whose pod has ended."""
        if claim.owner == self._owner or not claim.owner.startswith(POD_PREFIX):
            return claim.owner == self._owner
        pod = self._api.get("pods", claim.owner.removeprefix(POD_PREFIX))
        return pod is None or pod["status"]["phase"] in ("Succeeded", "Failed")

    def _release(self, claims: set[Claim]) -> str:
        """Release `claims`. Returns "", or what prevents that. A later step then tries again, because the
        pods of a first shard without a leader must still be replaced."""
        try:
            if claims:
                with self._launcher.admin() as admin:
                    release_claims(self._launcher, admin, claims.__contains__)
        except AzimuthError as error:
            return f"the release of a maintenance claim ({error})"
        return ""

    def _observe(self) -> tuple[list[list[Member]], set[Claim]]:
        """Return the members of each shard, and the claims that the nodes report."""
        topology = self._launcher.topology
        statefulsets = {it["metadata"]["name"]: it for it in self._api.find("statefulsets", self._selector)}
        pods = {it["metadata"]["name"]: it for it in self._api.find("pods", self._selector)}
        # A new client each time, because gRPC keeps using the address that a replaced pod had.
        with self._launcher.admin() as admin:
            answers = ask(topology, admin, self._launcher.node_ids())
            self._on_answers(admin, answers)

        def describe(node: NodeSpec) -> Member:
            name = pod_name(node)
            statefulset = statefulsets.get(name.rpartition("-")[0])
            return describe_member(node, pods.get(name), statefulset, answers.get(node.id))

        claims = {claim for answer in answers.values() for claim in read_claims(answer.unfinished)}
        return [[describe(node) for node in shard.nodes] for shard in topology.shards], claims
