"""An in-memory Kubernetes API and database cluster, on which the chart's Jobs can be killed at any step."""

import copy
import json
import tempfile
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml

from azimuth import __version__
from azimuth.cluster.access import acl
from azimuth.cluster.control.kubernetes import hooks, preflight
from azimuth.cluster.control.kubernetes.release import Release
from azimuth.cluster.control.kubernetes.state import STATE_KEY
from azimuth.cluster.control.kubernetes.waiting import JobWaiter
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import Ownership
from azimuth.cluster.slot_moves.operations import move_slots
from tests.deploy.kubernetes.tools import CHART
from tests.support.statuses import node_status

DEFAULTS = yaml.safe_load((CHART / "values.yaml").read_text())


def make_release(**changes: Any) -> Release:
    """Return a release with the chart's default values. A dict in `changes` is merged into the default."""
    merged = {key: DEFAULTS[key] | it if isinstance(it, dict) else it for key, it in changes.items()}
    return Release("db", "shop", DEFAULTS | merged)


class Killed(BaseException):
    """The Job or Helm was killed."""


class FakeKubernetes:
    """The API that the Jobs use, Helm's own step, and the cluster that runs in the pods.

    Each change is a step. Once `steps_left` of them have been taken, the next raises Killed.
    """

    namespace = "shop"

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.objects: dict[tuple[str, str], dict[str, Any]] = {}
        self.steps_left = -1
        self.volumes: dict[str, str] = {}  # the shard whose data each claim holds
        self.removed: set[str] = set()
        self.ownership = Ownership()
        self.settings: dict[str, str] = {}
        self.access = acl.Access()
        self.version = __version__
        self.sign: Any = None  # returns the status of a CertificateRequest
        for name in (
            "add_shard",
            "remove_shard",
            "change_settings",
            "change_access",
        ):
            monkeypatch.setattr(hooks, name, getattr(self, name))
        monkeypatch.setattr(hooks, "read_access", lambda launcher: self.access)
        monkeypatch.setattr(move_slots.SlotMover, "check", lambda *_: "")
        monkeypatch.setattr(
            move_slots.SlotMover, "move", lambda it, *move: self.move_slots(it._platform, None, *move)
        )
        monkeypatch.setattr(
            move_slots.SlotMover, "read_owners", lambda it: self.read_owners(it._platform, None)
        )
        monkeypatch.setattr(move_slots, "_confirm_owners", lambda *_: None)
        monkeypatch.setattr(move_slots, "recorded_rebalance", lambda *_: nullcontext())
        monkeypatch.setattr(hooks, "Rollout", lambda *_: SimpleNamespace(run=self.step))
        monkeypatch.setattr(hooks, "ask", self.ask)
        monkeypatch.setattr(preflight, "ask", self.ask)
        monkeypatch.setattr(preflight, "check_engine", lambda path: "valkey 9.1.0")

    def step(self) -> None:
        if self.steps_left == 0:
            raise Killed
        self.steps_left -= 1

    # -- Helm ----------------------------------------------------------------------------------------------

    def helm(self, **values: Any) -> None:
        """Install, upgrade or roll back to `values`."""
        release = make_release(**values)
        self.run_job(release, "prepare")
        shards = self.config_shards()
        assert len(shards) == release.shards
        for position, shard in enumerate(shards, start=1):
            self.step()
            self.objects["statefulsets", release.statefulset(position)] = {"uid": shard}
            for claim in release.volume_claims(position):
                self.objects["persistentvolumeclaims", claim] = {"uid": shard}
                assert self.volumes.setdefault(claim, shard) == shard, "a node got another shard's volume"
        self.run_job(release, "finish")

    def run_job(self, release: Release, command: str) -> None:
        with tempfile.TemporaryDirectory() as directory:
            getattr(hooks.Hooks(self, release, Path(directory), JobWaiter(print, 0)), command)()

    def uninstall(self) -> None:
        self.objects = {key: it for key, it in self.objects.items() if key[0] != "statefulsets"}

    def config_shards(self) -> dict[str, int]:
        """Return the number of slots that each shard in the stored cluster.toml owns now."""
        with tempfile.TemporaryDirectory() as directory:
            launcher = hooks.StoredCluster(self, make_release(), Path(directory)).launcher()
            owners = self.read_owners(launcher, None)
        return {it.id: sum(b - a + 1 for a, b in owners.slots_of(it.id)) for it in owners.topology.shards}

    def state(self) -> dict[str, Any]:
        return json.loads(self.objects["configmaps", "db-cluster"]["data"][STATE_KEY])

    # -- the API -------------------------------------------------------------------------------------------

    def get(self, kind: str, name: str) -> Any:
        found = self.objects.get((kind, name))
        if found is None:
            return None
        return {"metadata": {"name": name, "uid": found.get("uid")}, **copy.deepcopy(found)}

    def find(self, kind: str, selector: str) -> list[Any]:
        return [self.get(*key) for key in self.objects if key[0] == kind]

    def create(self, kind: str, resource: Any) -> None:
        assert kind == "certificaterequests"
        self.objects[kind, resource["metadata"]["name"]] = {"status": self.sign(resource)}

    def put(self, kind: str, name: str, metadata: Any, data: Any, old: Any) -> Any:
        assert old == self.get(kind, name)
        if old is None or old["data"] != data:
            self.step()
            self.objects[kind, name] = {"data": dict(data)}
        return self.get(kind, name)

    def annotate(self, kind: str, name: str, annotations: Any) -> None:
        if kind == "statefulsets":
            self.objects[kind, name]["annotations"] = annotations

    def delete(self, kind: str, name: str, uid: str | None = None) -> None:
        self.step()
        if uid not in (None, self.objects.get((kind, name), {}).get("uid")):
            return
        if name in self.volumes:
            assert self.volumes.pop(name) in self.removed, "the volume of a shard in use was deleted"
        self.objects.pop((kind, name), None)

    # -- the cluster ---------------------------------------------------------------------------------------

    def _runs(self, shard: str) -> bool:
        claims = [claim for claim, owner in self.volumes.items() if owner == shard]
        has_pods = bool(claims) and ("statefulsets", claims[0].removeprefix("data-")[:-2]) in self.objects
        return has_pods and shard not in self.removed

    def ask(self, topology: Any, admin: Any, nodes: Any) -> dict[str, NodeStatus]:
        return {
            node.id: node_status(
                node=node.id,
                shard=node.shard,
                serving="primary",
                version=self.version,
            )
            for node in topology.nodes
            if self._runs(node.shard)
        }

    def read_owners(self, launcher: Any, admin: Any) -> ShardMap:
        owners = ShardMap(launcher.topology)
        owners.learn_slots(self.ownership)
        return owners

    def move_slots(self, launcher: Any, admin: Any, ranges: Any, to: str, *_: Any) -> None:
        slots = [slot for first, last in ranges for slot in range(first, last + 1)]
        self.step()
        assert self._runs(to) and self._runs(self.read_owners(launcher, admin).owner(slots[0]))
        self.ownership = self.ownership.given(slots, to)

    def add_shard(self, launcher: Any, on_progress: Any, shard_id: str, timeout_s: float) -> None:
        self.step()
        assert self._runs(shard_id), "the id of a removed shard was used again"

    def remove_shard(self, launcher: Any, shard: str, on_progress: Any) -> None:
        self.step()
        owners = self.read_owners(launcher, None)
        assert not owners.slots_of(shard)
        left = [it for it in launcher.topology.shards if it.id != shard]
        assert all(self._runs(it.id) for it in left if owners.slots_of(it.id)), "an owner has no primary"
        self.removed.add(shard)
        with launcher.locked():
            launcher.change_shards([replace(it, slots=tuple(owners.slots_of(it.id))) for it in left])

    def change_settings(self, launcher: Any, edit: Any) -> Any:
        self.step()
        self.settings = {
            name: it for name, it in (self.settings | edit(self.settings)).items() if it is not None
        }
        return SimpleNamespace(pending={})

    def change_access(self, launcher: Any, action: str, fields: Any) -> Any:
        self.step()
        self.access = acl.change(self.access, action, fields)
        return SimpleNamespace(behind=())
