"""One pod of the stand-in kubelet: its volumes, its single container, its probes and its status."""

import base64
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPConnection
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from azimuth.cluster.control.slowness import VARIABLE, slowness
from azimuth.cluster.types import Az
from tests.deploy.kubernetes.control_plane import NAMESPACE, PORT
from tests.deploy.kubernetes.tools import ROOT

if TYPE_CHECKING:
    from tests.deploy.kubernetes.kubelet import Kubelet

POLL_S = 0.2
RETRY_S = 2.0  # for a failed probe, a missing volume source and a crashed container
VOLUME_SYNC_S = 60.0
# The host's files that stand in for the image's.
IMAGE_PATHS = ("/usr", "/bin", "/lib", "/lib64", "/etc/ld.so.cache", sys.base_prefix, sys.prefix, str(ROOT))
# Fields whose effect this module would have to implement before a pod may use them.
UNSUPPORTED = {"initContainers", "hostNetwork", "lifecycle", "startupProbe", "workingDir"}


class Waiting(Exception):
    """The container cannot start yet. The argument is Kubernetes' name for the reason."""


def image_instruction(name: str) -> list[str]:
    """Return the words of the Containerfile's ENTRYPOINT or CMD."""
    text = (ROOT / "deploy" / "container" / "Containerfile").read_text()
    return json.loads(re.findall(rf"^{name} (.+)$", text, re.MULTILINE)[0])


def expand(text: str, environment: dict[str, str]) -> str:
    """Expand $(NAME) and $$ as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda it: environment.get(it[1], it[0]) if it[1] else "$", text)


def label_of(pod: dict[str, Any], source: dict[str, Any]) -> str:
    """Return the label of `pod` that a `valueFrom` selects. As in Kubernetes, a missing label is empty."""
    (name,) = re.findall(r"^metadata\.labels\['(.+)'\]$", source["fieldRef"]["fieldPath"])
    return pod["metadata"]["labels"].get(name, "")


def timestamp() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


class Pod:
    """A pod in the network namespace `slot`. `run` takes it from its start to its deletion."""

    def __init__(self, kubelet: Kubelet, resource: dict[str, Any], slot: Az) -> None:
        self._kubelet, self._api = kubelet, kubelet.control_plane
        self.resource = resource  # the kubelet keeps it up to date
        self.name, self.uid = resource["metadata"]["name"], resource["metadata"]["uid"]
        self.spec = resource["spec"]
        (self._container,) = self.spec["containers"]
        assert not UNSUPPORTED & {*self.spec, *self._container}
        self.slot, self.address = slot, kubelet.network.address(slot)
        self._directory = kubelet.directory / "pods" / self.uid
        self._directory.mkdir(parents=True)
        self.log = kubelet.directory / "logs" / f"{self.name}.{self.uid[:8]}.log"
        self.log.touch()
        self._security = self.spec["securityContext"]
        self._process: subprocess.Popen | None = None
        self._environment: dict[str, str] = {}
        self._reported: Any = None
        self.is_ready = False
        self.restarts = 0
        self.is_lost = False  # its machine is gone, or the test is over: nothing is reported any more

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def _is_ending(self) -> bool:
        return self.is_lost or "deletionTimestamp" in self.resource["metadata"]

    def run(self) -> None:
        try:
            code = self._run_container()
            while not self._is_ending and self.spec["restartPolicy"] != "Never":
                self.report("Running", {"waiting": {"reason": "CrashLoopBackOff"}})
                self.restarts += 1
                self._sleep(min(RETRY_S * 2**self.restarts, 30))
                code = self._run_container()
            self.report("Failed" if code else "Succeeded", {"terminated": {"exitCode": code}})
        finally:
            self.send_signal(signal.SIGKILL)
            self.is_ready = False

    def _sleep(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end and not self._is_ending:
            time.sleep(POLL_S)

    def _run_container(self) -> int:
        """Start the container as soon as that is possible, and return its exit code."""
        while not self._is_ending:
            try:
                self._start()
            except Waiting as waiting:
                self.report("Pending", {"waiting": {"reason": str(waiting)}})
                self._sleep(RETRY_S)
            else:
                self._watch()
                return self._stop()
        return 137

    # -- starting and stopping -----------------------------------------------------------------------------

    def _start(self) -> None:
        container = self._container
        volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
        image = self._kubelet.images.get(container["image"])
        if image is None:
            raise Waiting("ImagePullBackOff")
        self._environment = self._make_environment()
        mounts = [(path, path, True) for path in IMAGE_PATHS if os.path.exists(path)]
        mounts += [("/dev", "/dev", False), (str(image), "/opt/image", True)]
        mounts += [(str(path), f"/etc/{path.name}", True) for path in self._kubelet.dns.files]
        for each in container["volumeMounts"]:
            source, is_read_only = volumes[each["name"]]
            source = self._make_writable(source / each["subPath"]) if "subPath" in each else source
            mounts.append((str(source), each["mountPath"], is_read_only or each.get("readOnly", False)))
        default = [] if "command" in container else image_instruction("CMD")
        argv = [*container.get("command", image_instruction("ENTRYPOINT")), *container.get("args", default)]
        (root := self._directory / "root").mkdir(mode=0o755, exist_ok=True)
        spec = {
            "root": str(root),
            "read_only_root": container["securityContext"].get("readOnlyRootFilesystem", False),
            "mounts": mounts,
            "hostname": self.spec.get("hostname", self.name),
            "user": self._security["runAsUser"],
            "group": self._security["runAsGroup"],
            "fs_group": self._security["fsGroup"],
            "argv": [expand(word, self._environment) for word in argv],
            "environment": self._environment,
        }
        (path := self._directory / "container.json").write_text(json.dumps(spec))
        unshare = ["unshare", "--pid", "--mount", "--uts", "--fork", "--kill-child"]
        script = [sys.executable, "-I", "-S", str(Path(__file__).with_name("container.py")), str(path)]
        with open(self.log, "ab") as log:
            command = self._kubelet.network.argv(self.slot, [*unshare, *script])
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _make_environment(self) -> dict[str, str]:
        environment = {
            "PATH": "/opt/image:/usr/bin:/bin",
            "HOME": "/var/lib/azimuth",
            "KUBERNETES_SERVICE_HOST": self._api.host,
            "KUBERNETES_SERVICE_PORT": str(PORT),
            "AWS_EC2_METADATA_DISABLED": "true",
            VARIABLE: str(slowness()),
        }
        for source in self._container.get("envFrom", ()):
            files = self._read("secrets", source["secretRef"]["name"], "CreateContainerConfigError")
            environment |= {name: value.decode() for name, value in files.items()}
        for variable in self._container.get("env", ()):
            if "valueFrom" in variable:
                environment[variable["name"]] = label_of(self.resource, variable["valueFrom"])
            else:
                environment[variable["name"]] = expand(variable["value"], environment)
        return environment

    def _stop(self) -> int:
        """Send SIGTERM, and SIGKILL after the grace period. Returns the exit code."""
        assert self._process is not None
        self.is_ready = False
        self.send_signal(signal.SIGKILL if self.is_lost else signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(self.spec["terminationGracePeriodSeconds"])
        self.send_signal(signal.SIGKILL)
        code = self._process.wait()
        return code if code >= 0 else 128 - code

    def _init_process(self) -> psutil.Process | None:
        """Return process 1 of the container, or None if the container is not running."""
        with suppress(psutil.Error):
            while self.is_running:
                if children := psutil.Process(self._process.pid).children():
                    return children[0]
                time.sleep(0.05)
        return None

    def send_signal(self, number: int) -> None:
        if (process := self._init_process()) is not None:
            with suppress(psutil.Error):
                process.send_signal(number)

    def execute(
        self, argv: list[str], stdin: str = "", timeout_s: float | None = None
    ) -> subprocess.CompletedProcess:
        """Run a command inside the container, as `kubectl exec` and exec probes do."""
        if (process := self._init_process()) is None:
            return subprocess.CompletedProcess(argv, 1, "", "the container is not running")
        user = [f"--setuid={self._security['runAsUser']}", f"--setgid={self._security['runAsGroup']}"]
        enter = [
            shutil.which("nsenter"),
            f"--target={process.pid}",
            "-m",
            "-u",
            "-n",
            "-p",
            "-r",
            "-w",
            *user,
        ]
        return subprocess.run(
            [*enter, *argv],
            input=stdin,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=timeout_s,
        )

    # -- volumes -------------------------------------------------------------------------------------------

    def _volume(self, volume: dict[str, Any]) -> tuple[Path, bool]:
        """Create or update a volume. Returns its directory and whether it is always read-only."""
        directory = self._directory / "volumes" / volume["name"]
        match volume:
            case {"emptyDir": _}:
                return self._make_writable(directory), False
            case {"persistentVolumeClaim": {"claimName": name}}:
                claim = self._api.request("GET", f"persistentvolumeclaims/{name}")
                return self._make_writable(
                    self._kubelet.directory / "volumes" / claim["spec"]["volumeName"]
                ), False
            case {"configMap": source}:
                files = self._read("configmaps", source["name"], "ContainerCreating")
            case {"secret": source}:
                files = self._read("secrets", source["secretName"], "ContainerCreating")
            case {"projected": source}:
                if directory.exists():  # the token outlasts a test
                    return directory, True
                files = self._service_account_files()
            case _:
                raise AssertionError(f"unsupported volume {volume}")
        if "items" in source:
            files = {item["path"]: files[item["key"]] for item in source["items"]}
        self._project(directory, files, source["defaultMode"])
        return directory, True

    def _read(self, kind: str, name: str, reason_if_missing: str) -> dict[str, bytes]:
        found = self._api.request("GET", f"{kind}/{name}")
        if found is None:
            raise Waiting(reason_if_missing)
        decode = base64.b64decode if kind == "secrets" else str.encode
        return {key: decode(value) for key, value in found["data"].items()}

    def _service_account_files(self) -> dict[str, bytes]:
        request = {"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": self.name}}}
        token = self._api.request("POST", f"serviceaccounts/{self.spec['serviceAccountName']}/token", request)
        if token is None:
            raise Waiting("ContainerCreating")
        return {
            "token": token["status"]["token"].encode(),
            "ca.crt": self._api.certificate.read_bytes(),
            "namespace": NAMESPACE.encode(),
        }

    def _make_writable(self, directory: Path) -> Path:
        directory.mkdir(parents=True, exist_ok=True)
        os.chown(directory, 0, self._security["fsGroup"])
        directory.chmod(0o2775)
        return directory

    def _project(self, directory: Path, files: dict[str, bytes], mode: int) -> None:
        """Replace the files in `directory` atomically, with the same symbolic links as the kubelet."""
        current = self._make_writable(directory) / "..data"
        old = {path.name: path.read_bytes() for path in current.glob("*")}
        if old == files:
            return
        version = self._make_writable(Path(tempfile.mkdtemp(prefix="..", dir=directory)))
        for name, content in files.items():
            (version / name).write_bytes(content)
            (version / name).chmod(mode)
        (directory / "..data_tmp").symlink_to(version.name)
        (directory / "..data_tmp").replace(current)
        for name in files.keys() - old.keys():
            (directory / name).symlink_to(f"..data/{name}")
        for name in old.keys() - files.keys():
            (directory / name).unlink()

    # -- probes and status ---------------------------------------------------------------------------------

    def _watch(self) -> None:
        """Probe the container and update its volumes, until it exits or has to stop."""
        readiness, liveness = self._container.get("readinessProbe"), self._container.get("livenessProbe")
        now = time.monotonic()
        next_readiness, next_sync = now + RETRY_S, now + VOLUME_SYNC_S
        next_liveness = now + (liveness or {}).get("initialDelaySeconds", 0)
        readiness_failures = liveness_failures = 0
        annotations, started = self.resource["metadata"].get("annotations"), timestamp()
        self.is_ready = readiness is None
        while self.is_running and not self._is_ending:
            self.report("Running", {"running": {"startedAt": started}})
            time.sleep(POLL_S)
            now = time.monotonic()
            if now > next_sync or annotations != self.resource["metadata"].get("annotations"):
                next_sync, annotations = now + VOLUME_SYNC_S, self.resource["metadata"].get("annotations")
                with suppress(Waiting):
                    for volume in self.spec["volumes"]:
                        self._volume(volume)
            if readiness and now > next_readiness:
                readiness_failures = 0 if self._probe(readiness) else readiness_failures + 1
                is_tolerated = self.is_ready and readiness_failures < readiness["failureThreshold"]
                self.is_ready = not readiness_failures or is_tolerated
                next_readiness = time.monotonic() + (readiness["periodSeconds"] if self.is_ready else RETRY_S)
            if liveness and now > next_liveness:
                liveness_failures = 0 if self._probe(liveness) else liveness_failures + 1
                next_liveness = time.monotonic() + liveness["periodSeconds"]
                if liveness_failures >= liveness["failureThreshold"]:
                    return

    def _probe(self, probe: dict[str, Any]) -> bool:
        timeout_s = probe["timeoutSeconds"] * slowness()
        try:
            if "exec" in probe:
                return self.execute(probe["exec"]["command"], timeout_s=timeout_s).returncode == 0
            if "httpGet" in probe:
                with closing(HTTPConnection(self.address, probe["httpGet"]["port"], timeout_s)) as connection:
                    connection.request("GET", probe["httpGet"]["path"])
                    return connection.getresponse().status == 200
            ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}
            socket.create_connection((self.address, ports[probe["tcpSocket"]["port"]]), timeout_s).close()
        except OSError, subprocess.TimeoutExpired:
            return False
        return True

    def report(self, phase: str, state: dict[str, Any]) -> None:
        """Send the pod's status to the API server, if it has changed."""
        if self.is_lost or self._reported == (phase, state, self.is_ready):
            return
        self._reported = (phase, state, self.is_ready)
        container = {
            "name": self._container["name"],
            "image": self._container["image"],
            "imageID": "",
            "ready": self.is_ready,
            "restartCount": self.restarts,
            "state": state,
        }
        self.patch_status(phase=phase, podIP=self.address, containerStatuses=[container])

    def patch_status(self, **status: Any) -> None:
        ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": timestamp()}
        body = {"metadata": {"uid": self.uid}, "status": {**status, "conditions": [ready]}}
        self._api.request("PATCH", f"pods/{self.name}/status", body)
