"""The policy of each command: how it behaves under a supervisor, in the audit log and in a Kubernetes pod.

Every command needs a row, or it cannot be loaded. commands.py applies the rows, with the wrappers of
supervised.py, audit.py and pod_guard.py. A nightly test runs the commands against supervised nodes.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Final


class Support(Enum):
    """What a command does when a supervisor, such as systemd, runs the nodes."""

    WORKS = "contacts the nodes, wherever they run"
    REFUSES = "would start, stop or signal a node, so it fails and says how to do that on the host"
    OFFLINE = "does not act on the cluster's running nodes"


WORKS: Final = Support.WORKS
REFUSES: Final = Support.REFUSES
OFFLINE: Final = Support.OFFLINE
MANAGERS: Final = ("helm", "kustomize")  # the values of AZIMUTH_MANAGED_BY in a pod


@dataclass(frozen=True, slots=True)
class Policy:
    """One command's row in `POLICIES`."""

    support: Support
    is_audited: bool = True  # False if the command changes nothing
    # If the command cannot work in a pod: what to do instead, as one text or as one for each of MANAGERS.
    in_pod: str | Mapping[str, str] = ""
    uses_master_key: bool = False  # it encrypts data, or gives nodes the key provider in cluster.toml

    @property
    def pod_alternatives(self) -> Mapping[str, str]:
        """What to do instead of the command in a pod, for each manager. Empty if the command works there."""
        if isinstance(self.in_pod, str):
            return dict.fromkeys(MANAGERS, self.in_pod) if self.in_pod else {}
        return self.in_pod


_KUBERNETES_RUNS_NODES: Final = (
    "Kubernetes starts and stops nodes: use `kubectl delete pod` or `kubectl drain`"
)
_NO_FAULTS: Final = "faults cannot be injected from inside a pod: use a NetworkPolicy or `kubectl delete pod`"
_NO_REAL_ZONES: Final = (
    "the zone names in cluster.toml are not the real zones: use `kubectl drain` on the zone's machines"
)
_ONE_POD_PER_ZONE: Final = "a shard has one pod in each zone"
_SET_SHARDS: Final = {
    "helm": "run `helm upgrade` with another value of `shards`",
    "kustomize": "only the Helm chart can change the number of shards",
}

POLICIES: Final[Mapping[str, Policy]] = {
    "acl apply": Policy(WORKS),
    "acl create": Policy(WORKS),
    "acl delete": Policy(WORKS),
    "acl list": Policy(WORKS, is_audited=False),
    "acl update": Policy(WORKS),
    "az drain": Policy(WORKS, in_pod=_NO_REAL_ZONES),
    "az heal": Policy(WORKS, in_pod=_NO_FAULTS),
    "az isolate": Policy(WORKS, in_pod=_NO_FAULTS),
    "az kill": Policy(REFUSES, in_pod=_KUBERNETES_RUNS_NODES),
    "az pause": Policy(REFUSES, in_pod=_NO_FAULTS),
    "az resume": Policy(REFUSES, in_pod=_NO_FAULTS),
    "az start": Policy(REFUSES, in_pod=_KUBERNETES_RUNS_NODES),
    "az undrain": Policy(WORKS, in_pod=_NO_REAL_ZONES),
    "bench": Policy(OFFLINE, is_audited=False),
    "certs": Policy(
        WORKS,
        in_pod={
            "helm": "a CronJob renews the certificates, unless they are from `tls.existingSecret`",
            "kustomize": "run it where tls/ca.key is, then update the Secret",
        },
    ),
    "changes": Policy(WORKS, is_audited=False),
    "chaos": Policy(OFFLINE, is_audited=False),
    "check": Policy(WORKS, is_audited=False),
    "commands allow": Policy(WORKS),
    "commands deny": Policy(WORKS),
    "commands list": Policy(WORKS, is_audited=False),
    "cost": Policy(WORKS, is_audited=False),
    "demo": Policy(OFFLINE, is_audited=False),
    "down": Policy(REFUSES, in_pod=_KUBERNETES_RUNS_NODES),
    "events": Policy(WORKS, is_audited=False),
    "example list": Policy(OFFLINE, is_audited=False),
    "example run": Policy(OFFLINE, is_audited=False),
    "failover": Policy(WORKS),
    "iam key create": Policy(WORKS),
    "iam key delete": Policy(WORKS),
    "iam key list": Policy(WORKS, is_audited=False),
    "init": Policy(WORKS),
    "keys enable": Policy(
        WORKS,
        uses_master_key=True,
        in_pod="encryption is chosen at installation: restore a snapshot into a new cluster",
    ),
    "keys rotate": Policy(WORKS, uses_master_key=True),
    "keys status": Policy(WORKS, uses_master_key=True, is_audited=False),
    "kubernetes finish": Policy(OFFLINE),
    "kubernetes prepare": Policy(OFFLINE),
    "kubernetes renew": Policy(OFFLINE),
    "kubernetes rollout": Policy(OFFLINE),
    "logs": Policy(WORKS, is_audited=False),
    "metrics": Policy(WORKS, is_audited=False),
    "network allow": Policy(WORKS),
    "network deny": Policy(WORKS),
    "network list": Policy(WORKS, is_audited=False),
    "network reset": Policy(WORKS),
    "node kill": Policy(REFUSES, in_pod=_KUBERNETES_RUNS_NODES),
    "node pause": Policy(REFUSES, in_pod=_NO_FAULTS),
    "node plan": Policy(OFFLINE),
    "node ready": Policy(OFFLINE),
    "node replace": Policy(
        WORKS,
        uses_master_key=True,
        in_pod="delete the pod's PersistentVolumeClaim and the pod; the node then recovers",
    ),
    "node resume": Policy(REFUSES, in_pod=_NO_FAULTS),
    "node run": Policy(OFFLINE, is_audited=False),  # a node, not an administrator
    "node start": Policy(REFUSES, in_pod=_KUBERNETES_RUNS_NODES),
    "node sync": Policy(
        WORKS, in_pod="the pod's cluster.toml comes from a ConfigMap, and is updated within about a minute"
    ),
    "parameters list": Policy(WORKS, is_audited=False),
    "parameters set": Policy(WORKS),
    "region kill": Policy(REFUSES, in_pod=_KUBERNETES_RUNS_NODES),
    "region pause": Policy(REFUSES, in_pod=_NO_FAULTS),
    "region prefer": Policy(WORKS),
    "region resume": Policy(REFUSES, in_pod=_NO_FAULTS),
    "region start": Policy(REFUSES, in_pod=_KUBERNETES_RUNS_NODES),
    "replica add": Policy(WORKS, uses_master_key=True, in_pod=_ONE_POD_PER_ZONE),
    "replica remove": Policy(WORKS, uses_master_key=True, in_pod=_ONE_POD_PER_ZONE),
    "replication cancel": Policy(WORKS),
    "replication promote": Policy(WORKS),
    "replication start": Policy(WORKS),
    "replication status": Policy(WORKS, is_audited=False),
    "router": Policy(OFFLINE, is_audited=False),  # a client of the nodes, not an administrator
    "scenario check": Policy(OFFLINE, is_audited=False),
    "scenario list": Policy(OFFLINE, is_audited=False),
    "scenario run": Policy(OFFLINE, is_audited=False),
    "scenario show": Policy(OFFLINE, is_audited=False),
    "serve": Policy(OFFLINE, is_audited=False),
    "shard accept-loss": Policy(WORKS),
    "shard add": Policy(WORKS, uses_master_key=True, in_pod=_SET_SHARDS),
    "shard remove": Policy(WORKS, in_pod=_SET_SHARDS),
    "sim determinism": Policy(OFFLINE, is_audited=False),
    "sim run": Policy(OFFLINE, is_audited=False),
    "sim shrink": Policy(OFFLINE, is_audited=False),
    "sim sweep": Policy(OFFLINE, is_audited=False),
    "slots cancel": Policy(WORKS),
    "slots list": Policy(WORKS, is_audited=False),
    "slots move": Policy(WORKS),
    "slots rebalance": Policy(WORKS),
    "snapshot copy": Policy(OFFLINE),
    "snapshot create": Policy(WORKS, uses_master_key=True),
    "snapshot delete": Policy(OFFLINE),
    "snapshot describe": Policy(OFFLINE, is_audited=False),
    "snapshot export": Policy(OFFLINE),
    "snapshot import": Policy(WORKS, uses_master_key=True),
    "snapshot list": Policy(OFFLINE, is_audited=False),
    "snapshot restore": Policy(WORKS, uses_master_key=True),
    "snapshot salvage": Policy(WORKS),
    "snapshot schedule": Policy(WORKS),
    "snapshot verify": Policy(OFFLINE, is_audited=False),
    "status": Policy(WORKS, is_audited=False),
    "top": Policy(WORKS, is_audited=False),
    "undo": Policy(WORKS),
    "up": Policy(REFUSES, in_pod=_KUBERNETES_RUNS_NODES),
    "upgrade": Policy(
        WORKS,
        uses_master_key=True,
        in_pod={
            "helm": "run `helm upgrade` with another value of `image.tag`",
            "kustomize": "change the image, then run "
            "`kubectl create job rollout --from=cronjob/azimuth-rollout`",
        },
    ),
    "user create": Policy(WORKS),
    "user delete": Policy(WORKS),
    "user list": Policy(WORKS, is_audited=False),
    "user update": Policy(WORKS),
}
