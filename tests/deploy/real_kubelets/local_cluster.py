"""A Kubernetes cluster on this machine: a control plane, CoreDNS, and four machines with real kubelets.

Each is a sandbox (sandbox.py). Three machines are in three zones, and the fourth runs the application, so
that any of the three can lose power. A bridge in the control plane's sandbox connects them.

| addresses      | belong to                     |
|----------------|-------------------------------|
| 10.90.0.254    | the control plane and CoreDNS |
| 10.90.0.N      | machine N                     |
| 10.90.N.0/24   | the pods of machine N         |
"""

import json
import os
import resource
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from tests.deploy.kubernetes.control_plane import SERVICE_NETWORK, ControlPlane
from tests.deploy.kubernetes.tools import program
from tests.deploy.real_kubelets.cluster import Cluster
from tests.deploy.real_kubelets.images import PAUSE_IMAGE
from tests.deploy.real_kubelets.sandbox import Cgroup, Sandbox
from tests.support.waiting import wait_until

CONTROL_ADDRESS = "10.90.0.254"
APPLICATION_LABELS = {"azimuth-test/role": "application"}
LABELS = {  # of each machine, by its number
    **{number: {"topology.kubernetes.io/zone": f"zone-{number}"} for number in (1, 2, 3)},
    4: APPLICATION_LABELS,
}
VOLUMES_PER_MACHINE = 12  # each is used only once
CNI_PLUGINS = Path("/usr/lib/cni")
# A kubelet insists on these kernel settings, so it is shown files with these values instead of the real ones.
EXPECTED_SETTINGS = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}
# Many clusters cache the addresses of pods for 30 s, so Azimuth must work with that.
COREFILE = """.:53 {{
    kubernetes cluster.local {{
        kubeconfig {kubeconfig} test
        ttl 30
    }}
    cache 30
}}
"""
CONTAINERD_CONFIG = f"""version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]  # it would create /opt/containerd
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
disable_apparmor = true  # it would load a profile into the kernel
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{CNI_PLUGINS}"
conf_dir = "/var/lib/network"
"""


class LocalCluster(Cluster):
    """A running cluster that has the images in `archives`, and its state in the directory `scratch`. Closing
    `stack` removes its processes and cgroups. All of them together have the CPU weight of one process."""

    application_labels = APPLICATION_LABELS

    def __init__(self, archives: Sequence[Path], scratch: Path, logs: Path, stack: ExitStack) -> None:
        self.cgroup = Cgroup.of_this_process().create_child(f"azimuth-kubernetes-{os.getpid()}")
        stack.callback(self.cgroup.remove)
        (scratch / "containerd.toml").write_text(CONTAINERD_CONFIG)
        with closing(Sandbox("images", self.cgroup)) as sandbox:
            _unpack_images(archives, sandbox, scratch, logs)
        stack.callback(lambda: [shutil.copy(log, logs) for log in scratch.glob("*.log")])
        control = Sandbox("control-plane", self.cgroup)
        control_plane = ControlPlane(scratch, CONTROL_ADDRESS, control.enter)
        stack.callback(control_plane.close)
        stack.callback(control.close)
        super().__init__(scratch / "kubeconfig", scratch, control.enter_network)
        _create_bridge(control)
        account_key = f"--service-account-private-key-file={scratch}/account.key"
        control_plane.start(controller_options=[f"--root-ca-file={control_plane.certificate}", account_key])
        (scratch / "Corefile").write_text(COREFILE.format(kubeconfig=self.kubeconfig))
        control.spawn(logs / "coredns.log", program("coredns"), "-conf", scratch / "Corefile")
        self.machines: dict[str, Machine] = {}
        for number in LABELS:
            machine = Machine(number, scratch, logs, control, self.cgroup)
            self.machines[machine.name] = machine
            stack.callback(machine.stop)
            machine.power_on()
        self.create(_storage_class(), *(it for each in self.machines.values() for it in each.volumes()))
        nodes = [f"node/{name}" for name in self.machines]
        self.wait_until(lambda: len(self.get("nodes")) == len(nodes), "the kubelets have registered")
        self.kubectl("wait", "--for=condition=Ready", "--timeout=10m", *nodes)


def _start_containerd(sandbox: Sandbox, scratch: Path, log: Path) -> None:
    sandbox.spawn(log, "containerd", f"--config={scratch}/containerd.toml")
    wait_until(Path(f"/proc/{sandbox.pid}/root/run/containerd/containerd.sock").exists, "containerd runs")


def _unpack_images(archives: Sequence[Path], sandbox: Sandbox, scratch: Path, logs: Path) -> None:
    """Fill the directory `unpacked` in `scratch` with a /var/lib in which containerd has the images."""
    (scratch / "unpacked").mkdir()
    sandbox.run("mount", "--bind", scratch / "unpacked", "/var/lib")
    _start_containerd(sandbox, scratch, logs / "unpacking.log")
    for archive in archives:
        sandbox.run("ctr", "--namespace=k8s.io", "images", "import", archive)


def _copy_images(unpacked: Path, target: Path) -> None:
    """Copy the result of `_unpack_images`, which is much faster than unpacking again. Only containerd's
    databases ever change, so all other files are hard links."""
    subprocess.run(["cp", "--archive", "--link", unpacked, target], check=True)
    for database in unpacked.glob("containerd/*/*.db"):
        (copy := target / database.relative_to(unpacked)).unlink()
        shutil.copy(database, copy)


def _create_bridge(control: Sandbox) -> None:
    control.run("ip", "link", "add", "bridge", "up", "address", "02:00:00:00:00:fe", "type", "bridge")
    control.run("ip", "address", "add", f"{CONTROL_ADDRESS}/24", "dev", "bridge")
    for number in LABELS:
        control.run("ip", "route", "add", f"10.90.{number}.0/24", "via", f"10.90.0.{number}")


def _storage_class() -> dict[str, Any]:
    return {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }


class Machine:
    """A Kubernetes node with containerd, a kubelet and kube-proxy. Its /var/lib outlasts a power cut."""

    def __init__(self, number: int, scratch: Path, logs: Path, control: Sandbox, parent: Cgroup) -> None:
        self.name = f"machine-{number}"
        self._number, self._logs, self._control, self._parent = number, logs, control, parent
        self._scratch, self._directory = scratch, scratch / self.name
        self._sandbox: Sandbox | None = None
        self._directory.mkdir()
        _copy_images(scratch / "unpacked", self._directory / "lib")
        for name in ("lib/network", "log", *(f"lib/volumes/{it}" for it in range(VOLUMES_PER_MACHINE))):
            (self._directory / name).mkdir(parents=True, exist_ok=True)
        (self._directory / "kubelet.json").write_text(json.dumps(_kubelet_config()))
        (self._directory / "lib/network/pods.conflist").write_text(json.dumps(_pod_network(number)))

    def volumes(self) -> list[dict[str, Any]]:
        """Return the PersistentVolumes on this machine's disk."""
        here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [self.name]}
        return [
            {
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": f"{self.name}-{number}"},
                "spec": {
                    "accessModes": ["ReadWriteOnce"],
                    "capacity": {"storage": "20Gi"},
                    "local": {"path": f"/var/lib/volumes/{number}"},
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
                    "storageClassName": "local",
                },
            }
            for number in range(VOLUMES_PER_MACHINE)
        ]

    def power_on(self) -> None:
        """Start the machine's servers, without waiting for its kubelet."""
        self._sandbox = sandbox = Sandbox(self.name, self._parent)
        self._mount_files(sandbox)
        self._connect(sandbox)
        _start_containerd(sandbox, self._scratch, self._logs / f"{self.name}-containerd.log")
        self._spawn(
            "kubelet",
            f"--config={self._directory}/kubelet.json",
            f"--node-ip=10.90.0.{self._number}",
            *(f"--node-labels={key}={value}" for key, value in LABELS[self._number].items()),
        )
        self._spawn(
            "kube-proxy",
            "--proxy-mode=nftables",
            "--oom-score-adj=0",
            # With 0, kube-proxy leaves each of these kernel settings alone.
            "--conntrack-max-per-core=0",
            "--conntrack-tcp-timeout-close-wait=0",
            "--conntrack-tcp-timeout-established=0",
        )

    def cut_power(self) -> None:
        """Disconnect the machine and then kill its processes, so that no peer receives a TCP reset. Unlike in
        a real power cut, writes that were not synced still reach the disk."""
        self._control.run("ip", "link", "delete", self.name)
        self.stop()

    def stop(self) -> None:
        if self._sandbox is not None:
            self._sandbox.close()

    def _spawn(self, name: str, *options: str) -> None:
        log, kubeconfig = self._logs / f"{self.name}-{name}.log", self._scratch / "kubeconfig"
        self._sandbox.spawn(log, program(name), f"--kubeconfig={kubeconfig}", *options)

    def _mount_files(self, sandbox: Sandbox) -> None:
        for name in ("lib", "log"):
            sandbox.run("mount", "--bind", self._directory / name, f"/var/{name}")
        for setting, value in EXPECTED_SETTINGS.items():
            (file := self._directory / Path(setting).name).write_text(f"{value}\n")
            sandbox.run("mount", "--bind", file, f"/proc/sys/{setting}")
        # Containers must see the kubelet's mounts. Nothing reaches the real machine, because `unshare` has
        # made all mounts private.
        sandbox.run("mount", "--make-rshared", "/")

    def _connect(self, sandbox: Sandbox) -> None:
        """Connect the machine to the bridge, and add its routes."""
        number = self._number
        peer = ["name", "eth0", "address", f"02:00:00:00:00:{number:02x}", "netns", str(sandbox.pid)]
        link = ["ip", "link", "add", self.name, "up", "master", "bridge", "type", "veth", "peer", *peer]
        subprocess.run(self._control.enter_network(link), check=True)
        sandbox.run("ip", "address", "add", f"10.90.0.{number}/24", "dev", "eth0")
        sandbox.run("ip", "link", "set", "eth0", "up")
        sandbox.run("ip", "route", "add", SERVICE_NETWORK, "dev", "eth0")
        # Packets for a deleted pod get no answer, which is the worst case for their sender.
        sandbox.run("ip", "route", "add", "blackhole", f"10.90.{number}.0/24")
        for other in LABELS.keys() - {number}:
            sandbox.run("ip", "route", "add", f"10.90.{other}.0/24", "via", f"10.90.0.{other}")


def _pod_network(number: int) -> dict[str, Any]:
    routes = [{"dst": "10.90.0.0/16"}, {"dst": SERVICE_NETWORK}]
    addresses = {"type": "host-local", "subnet": f"10.90.{number}.0/24", "routes": routes}
    return {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}


def _kubelet_config() -> dict[str, Any]:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "clusterDNS": [CONTROL_ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "cgroupDriver": "cgroupfs",
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        "containerLogMaxSize": "1Gi",  # `kubectl logs --follow` can lose the client's lines at a rotation
        # Only the sandboxes can reach the kubelet's port.
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        # The kubelet changes no setting, and takes no more than its caller has.
        "protectKernelDefaults": True,
        "makeIPTablesUtilChains": False,
        "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        "oomScoreAdj": 0,
        # The real machine's free memory, disk space and swap do not matter.
        "evictionHard": {"memory.available": "0%", "nodefs.available": "0%", "imagefs.available": "0%"},
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
        "localStorageCapacityIsolation": False,
    }
