"""Finds the tools and rights that these tests need and that this machine lacks."""

import os
import shutil
import subprocess
import sys

from tests.deploy.kubernetes.tools import CONTROL_PLANE, ROOT, SEARCH_PATH
from tests.deploy.real_kubelets.images import PREVIOUS
from tests.deploy.real_kubelets.local_cluster import CNI_PLUGINS
from tests.deploy.real_kubelets.sandbox import NAMESPACES, Cgroup
from tests.support.releases import PREVIOUS_COMMIT

# Debian's package for each program.
FOR_IMAGES = {"buildah": "buildah", "debootstrap": "debootstrap", "git": "git", "unshare": "util-linux"}
FOR_KUBELETS = {
    "catatonit": "catatonit",
    "containerd": "containerd",
    "ip": "iproute2",
    "nft": "nftables",
    "runc": "runc",
    str(CNI_PLUGINS / "ptp"): "containernetworking-plugins",
}


def missing_requirements(*, starts_kubelets: bool) -> list[str]:
    """Return one sentence for each tool or right that is missing."""
    if sys.platform != "linux":
        return ["Building the images needs Linux."]
    packages = FOR_IMAGES | (FOR_KUBELETS if starts_kubelets else {})
    servers = (*CONTROL_PLANE, "coredns", "kubelet", "kube-proxy") if starts_kubelets else ("helm", "kubectl")
    remedies = {name: f"install Debian's package {package}" for name, package in packages.items()}
    remedies |= dict.fromkeys((*servers, "valkey-server"), "run `make kubernetes coredns valkey`")
    remedies["micromamba"] = "install it from conda-forge"
    missing = [name for name in remedies if shutil.which(name, path=SEARCH_PATH) is None]
    if missing:
        return [f"{name} is not installed: {remedies[name]}." for name in missing]
    problems = []
    if not _succeeds("git", "-C", str(ROOT), "cat-file", "-e", PREVIOUS_COMMIT):
        problems.append(f"This clone lacks the commit of release {PREVIOUS}: run `git fetch --unshallow`.")
    if os.geteuid() != 0 or not _succeeds("unshare", *NAMESPACES, "--fork", "true"):
        problems.append("Creating namespaces needs root, and in a container the capability SYS_ADMIN.")
    elif starts_kubelets:
        directories = Cgroup.of_this_process().directories
        if "memory" not in directories or not all(os.access(it, os.W_OK) for it in directories.values()):
            problems.append("Local kubelets need writable cgroups of version 1: pass --kubeconfig instead.")
    return problems


def _succeeds(*argv: str) -> bool:
    return subprocess.run(argv, capture_output=True).returncode == 0
