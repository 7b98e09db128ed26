"""The commands that stop, upgrade and start a cluster that is too old for a rolling upgrade.

`Admin.statuses` refuses such a cluster and prints these steps. docs/operate/upgrade.md explains them.
"""

import re
from collections.abc import Collection
from pathlib import Path
from shlex import quote
from typing import Final

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.operations.platform import unit_name
from azimuth.cluster.types import NodeId

# The host names of the pods of deploy/helm and deploy/kubernetes.
_HELM_POD: Final = re.compile(
    r"(?P<release>.+)-shard-\d+-\d+\.(?P=release)-nodes\.(?P<namespace>[^.]+)\.svc\b"
)
_PLAIN_POD: Final = re.compile(r"(?P<statefulset>[^.]+)-\d+\.[^.]+\.(?P<namespace>[^.]+)\.svc\b")


def upgrade_steps(topology: Topology, directory: Path, supervised: Collection[NodeId]) -> list[str]:
    """Return the steps for the cluster in `directory`, in which a supervisor runs the `supervised` nodes."""
    first_host, dir_option = topology.nodes[0].host, f"--dir {quote(str(directory))}"
    if pod := _HELM_POD.match(first_host):
        # Helm creates deleted StatefulSets again, but would not always undo a `kubectl scale`.
        selector = f"app.kubernetes.io/name=azimuth,app.kubernetes.io/instance={pod['release']}"
        return [
            f"Stop the pods, which keeps their volumes: kubectl --namespace {pod['namespace']} delete "
            f"statefulset,job --selector {selector} --cascade=foreground",
            "Install and start the new image, with the same number of shards: helm upgrade "
            f"{pod['release']} deploy/helm/azimuth --namespace {pod['namespace']} --values YOUR_VALUES "
            "--timeout 30m",
        ]
    if pod := _PLAIN_POD.match(first_host):
        return [
            f"Stop the pods, which keeps their volumes: kubectl --namespace {pod['namespace']} delete "
            f"statefulset {pod['statefulset']} --cascade=foreground",
            "Install and start the new image, once kustomization.yaml names it: kubectl apply --kustomize .",
        ]
    if not supervised:
        return [
            f"Stop the nodes: azimuth down {dir_option}",
            "Install the new version, unless `azimuth --version` shows it already: pip install .",
            f"Start the nodes: azimuth up {dir_option}",
        ]
    units: dict[str, list[str]] = {}
    for node in topology.nodes:
        if node.id in supervised:
            units.setdefault(quote(node.host), []).append(unit_name(node.id))

    def systemctl(action: str, local_command: str) -> str:
        commands = [f"ssh root@{host} systemctl {action} {' '.join(it)}" for host, it in units.items()]
        if len(supervised) < len(topology.nodes):
            commands.append(f"azimuth {local_command} {dir_option}")
        return "".join(f"\n     {command}" for command in commands)

    install = "".join(  # pip would refuse the new wheel together with that of the last upgrade
        f"\n     ssh root@{host} 'rm -f /opt/azimuth/wheels/azimuth*.whl'"
        f"\n     scp -r wheels root@{host}:/opt/azimuth/ && "
        f"ssh root@{host} '/opt/azimuth/bin/pip install --upgrade /opt/azimuth/wheels/azimuth*.whl'"
        for host in units
    )
    return [
        f"Stop all nodes. With systemd:{systemctl('stop', 'down')}",
        f"Install the new version on every host, from its wheel in the directory `wheels`:{install}",
        f"Start all nodes:{systemctl('start', 'up')}\n     azimuth status --wait {dir_option}",
    ]
