"""Read and change a cluster's cluster-wide settings (runtime/settings/schema.py names them).

A change is committed by the leader of the first shard, and then confirmed by each node. This writes no file
and takes no lock, with two exceptions on this machine: a stopped cluster, and nodes of release 0.2.0
(local/stopped_settings.py).
"""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from azimuth.cluster.control.admin_client import AdminClient, Unreachable
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.stopped_settings import Edit, change_stored, read_stored, write_files
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.control.unfinished import REBALANCE
from azimuth.cluster.control.waiting import Waiter
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.config import ClusterConfig
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.security.allowlist import checked_network, sorted_networks
from azimuth.cluster.runtime.settings.schema import (
    NETWORK_ALLOW,
    PARAMETER,
    SNAPSHOT,
    values_of,
    with_changes,
    with_values,
    without_secret,
)
from azimuth.cluster.runtime.valkey.parameters import NEW_PARAMETERS, PARAMETERS, checked
from azimuth.cluster.shard.routing.members import decode_nodes
from azimuth.cluster.shard.settings import Changes, SettingsRecord, Values, decode_record
from azimuth.cluster.types import NodeId

NETWORK_RULES_MAX: Final = 500  # a node parses the rules on its event loop, which delays its heartbeats
COMMIT_S: Final = 10.0  # enough for an election
CONFIRM_S: Final = 10.0
SILENT: Final = "does not answer"
STOPPED: Final = "is stopped"
NOT_IN_ASYNC: Final = "an asynchronous cluster applies neither engine parameters nor network rules"
OLD_RELEASE: Final = "runs an older release, which reads the settings from the files on its host"


@dataclass(frozen=True, slots=True)
class Settings:
    """The cluster's settings, and which nodes have them in effect."""

    values: Values = field(repr=False)  # IAM keys may lack their secrets
    applied: tuple[NodeId, ...]
    pending: Mapping[NodeId, str]  # the other nodes, each with the reason
    is_stopped: bool = False  # no node runs, and `values` is what they will start with


class _Nodes:
    """The latest answers of a cluster's nodes about their settings."""

    def __init__(self, launcher: Launcher, admin: AdminClient) -> None:
        self.admin = admin
        self.ids = launcher.node_ids()
        self.replies: dict[NodeId, admin_pb2.SettingsReply] = {}
        self.records: dict[NodeId, SettingsRecord] = {}
        self.old: set[NodeId] = set()  # nodes of a release without cluster-wide settings
        self._cluster_id = launcher.topology.cluster_id
        self._addressed = set(self.ids)

    def survey(self) -> None:
        """Ask all nodes, including those that are missing from a stale cluster.toml."""
        statuses = self.admin.statuses(self.ids)
        ours = {node: status for node, status in statuses.items() if status.cluster_id == self._cluster_id}
        self.old = {node for node, status in ours.items() if not status.has_settings}
        self.replies, self.records = {}, {}
        self.ask(sorted(ours.keys() - self.old))
        if (leader := self.leader) is not None:
            members = [node for data in self.replies[leader].members for node in decode_nodes(data).nodes]
            unknown = [node for node in members if node.id not in self._addressed]
            self.admin.learn(unknown)
            self.ids = sorted(node.id for node in members)
            self._addressed.update(self.ids)
            self.ask([node.id for node in unknown])

    def ask(self, nodes: Sequence[NodeId]) -> None:
        """Replace the answers of `nodes` with new ones."""
        replies = self.admin.settings(nodes)
        for node in nodes:
            if node in replies and replies[node].cluster_id == self._cluster_id:
                self.replies[node], self.records[node] = replies[node], decode_record(replies[node].record)
            elif self.replies.pop(node, None) is not None:
                del self.records[node]

    @property
    def leader(self) -> NodeId | None:
        return next((node for node, reply in self.replies.items() if reply.accepts_changes), None)

    def newest(self) -> SettingsRecord:
        record = SettingsRecord()
        for other in self.records.values():
            record = record.merged(other)
        return record

    def refusal(self, node: NodeId, wanted: SettingsRecord) -> str:
        """Return the error with which the engine of `node` has refused one of the `wanted` changes, or ""."""
        for name, change in wanted.changes.items():
            if name in self.replies[node].refused and self.records[node].values.get(name) == change.value:
                error = self.replies[node].refused[name]
                return f"refuses {name.removeprefix(PARAMETER)} = {change.value!r}: {error}"
        return ""

    def why_pending(self, node: NodeId, wanted: SettingsRecord) -> str:
        """Return why the `wanted` changes are not in effect on `node`. Returns "" if they are, or if the node
        has later changes of the same settings."""
        if node not in self.replies:
            return OLD_RELEASE if node in self.old else SILENT
        record = self.records[node]
        for name, change in wanted.changes.items():
            if record.values.get(name) != change.value and record.version(name) <= change.version:
                return "has not received the change"
            if name in self.replies[node].pending:
                return self.replies[node].pending[name]
        return f"has an engine that {refusal}" if (refusal := self.refusal(node, wanted)) else ""

    def wait_for(self, wanted: SettingsRecord) -> None:
        """Wait until each node that answers has applied or refused the `wanted` changes, or the time is
        up."""
        asked = [node for node in self.ids if node not in self.old]
        for _ in Waiter(CONFIRM_S * slowness()).polls():
            self.ask(asked)
            pending = [node for node in asked if node in self.replies and self.why_pending(node, wanted)]
            if not (asked := [node for node in pending if not self.refusal(node, wanted)]):
                return

    def summary(self, values: Values, wanted: SettingsRecord) -> Settings:
        pending = {node: why for node in self.ids if (why := self.why_pending(node, wanted))}
        return Settings(values, tuple(node for node in self.ids if node not in pending), pending)


# -- reading -----------------------------------------------------------------------------------------------


def read_settings(launcher: Launcher, prefix: str = "") -> Settings:
    """Return the newest settings that any node has, and which nodes have those in effect whose names start
    with `prefix`. If no node reports its settings, the values come from the files on this machine."""
    if launcher.config.durability == "async":
        return Settings(values_of(launcher.config), (), dict.fromkeys(launcher.node_ids(), NOT_IN_ASYNC))
    with launcher.admin(allow_expired_certificate=True) as admin:
        nodes = _Nodes(launcher, admin)
        nodes.survey()
    if not nodes.replies and not nodes.old and _is_stopped(launcher):
        return _stopped(launcher, read_stored(launcher))
    record = nodes.newest()
    wanted = SettingsRecord({name: it for name, it in record.changes.items() if name.startswith(prefix)})
    return nodes.summary(record.values if nodes.replies else read_stored(launcher), wanted)


def effective_config(launcher: Launcher) -> ClusterConfig:
    """Return the contents of cluster.toml with the cluster-wide settings that are in effect. Returns only the
    file's contents if neither a node nor its files can be consulted."""
    config = launcher.config
    with suppress(AzimuthError, OSError):
        with launcher.admin(allow_expired_certificate=True) as admin:
            nodes = _Nodes(launcher, admin)
            nodes.ask([node.id for node in config.topology.shards[0].nodes])
            if not nodes.replies:
                nodes.ask(nodes.ids)
        return with_values(config, nodes.newest().values if nodes.replies else read_stored(launcher))
    return config


def _is_stopped(launcher: Launcher) -> bool:
    """Return whether all nodes belong to this machine's launcher, and none of them runs."""
    return not launcher.running() and not any(map(launcher.is_supervised, launcher.node_ids()))


def _stopped(launcher: Launcher, values: Values) -> Settings:
    return Settings(values, (), dict.fromkeys(launcher.node_ids(), STOPPED), is_stopped=True)


# -- changing ----------------------------------------------------------------------------------------------


def change_settings(launcher: Launcher, edit: Edit) -> Settings:
    """Change settings, and wait until the nodes that answer have applied the change.

    `edit(values)` gets the current settings and returns the changes. It is called again if another command
    changes one of those settings first, so no update is lost.

    Raises ConfigError if the change is invalid, cannot be committed, or is refused by an engine; the settings
    are then as before. Raises AzimuthError if it is unknown whether the change was committed.
    """
    if launcher.config.durability == "async":
        raise ConfigError("an asynchronous cluster has no cluster-wide settings")
    edit = partial(_edit_within_limits, edit)
    with launcher.admin() as admin:
        nodes = _Nodes(launcher, admin)
        nodes.survey()
        if not nodes.replies and not nodes.old:
            if _is_stopped(launcher):
                with launcher.locked():
                    if _is_stopped(launcher):
                        return _stopped(launcher, change_stored(launcher, edit))
            nodes.survey()  # the cluster may have been started meanwhile
        if nodes.old and nodes.old <= launcher.running().keys():
            return _change_during_upgrade(launcher, nodes, edit)
        before, wanted = _commit(launcher, nodes, edit)
        nodes.wait_for(wanted)
        refusing = [node for node in sorted(nodes.replies) if nodes.refusal(node, wanted)]
        if refusing:
            refusal = nodes.refusal(refusing[0], wanted)
            _undo(launcher, nodes, before, wanted)
            raise ConfigError(f"the engine of node {refusing[0]} {refusal}. The change was undone")
        return nodes.summary(nodes.newest().merged(wanted).values, wanted)


def record_unfinished(launcher: Launcher, name: str, value: str | None) -> None:
    """Commit the setting `name` that makes `azimuth status` list an operation, or with None, remove it.

    Does nothing if the first shard has no leader or runs an older release, since no operation depends on it.
    """
    with suppress(AzimuthError), launcher.admin() as admin:
        nodes = _Nodes(launcher, admin)
        nodes.survey()
        if nodes.replies:
            _commit(launcher, nodes, lambda values: {} if values.get(name) == value else {name: value})


@contextmanager
def recorded_rebalance(launcher: Launcher, without: Iterable[str]) -> Iterator[None]:
    """List a rebalance that empties the shards `without` as unfinished, until the block has succeeded."""
    record_unfinished(launcher, REBALANCE, " ".join(without))
    yield
    record_unfinished(launcher, REBALANCE, None)


def _edit_within_limits(edit: Edit, values: Values) -> Changes:
    """Return the changes `edit(values)`. Raises ConfigError if they add network rules beyond the limit. A
    longer list from cluster.toml may still be shortened."""
    changes = edit(values)
    count = len((changes.get(NETWORK_ALLOW) or "").split())
    if count > max(NETWORK_RULES_MAX, len(values.get(NETWORK_ALLOW, "").split())):
        raise ConfigError(
            f"that makes {count:,} network rules, and the limit is {NETWORK_RULES_MAX}: allow larger "
            "networks, such as 10.0.0.0/16, or use a firewall. Nothing was changed"
        )
    return changes


def _commit(launcher: Launcher, nodes: _Nodes, edit: Edit) -> tuple[Values, SettingsRecord]:
    """Commit the changes that `edit` returns. Returns the earlier values and the committed changes."""
    before: Values = {}
    changes: Changes = {}
    failure = ""  # of the last attempt
    for attempt in Waiter(COMMIT_S * slowness()).polls():
        if attempt:
            nodes.survey()
        if (leader := nodes.leader) is not None:
            record = nodes.newest()  # the leader may lack a change that another node has
            # An attempt whose reply was lost may have been committed. Editing its result could fail.
            if not failure or any(record.values.get(name) != it for name, it in _public(changes).items()):
                before, changes = record.values, edit(record.values)
            if not changes:
                return before, SettingsRecord()
            try:
                reply = nodes.admin.change_settings(
                    leader, {name: (record.version(name), value) for name, value in changes.items()}
                )
            except Unreachable as error:
                reply = admin_pb2.SettingsReply(reason=str(error), may_retry=True)
            if reply.accepted:
                committed = decode_record(reply.record).changes
                return before, SettingsRecord({name: committed[name] for name in changes})
            if not reply.may_retry:
                raise ConfigError(reply.reason)
            failure = reply.reason
        if not (failure or _may_elect(launcher, nodes)):
            break
    if failure:
        raise AzimuthError(f"{failure}: check whether the change was made before you repeat it")
    raise ConfigError(f"{_why_no_leader(launcher, nodes)}. Nothing was changed")


def _public(changes: Changes) -> Changes:
    return {name: without_secret(name, value) for name, value in changes.items()}


def _may_elect(launcher: Launcher, nodes: _Nodes) -> bool:
    """Return whether enough nodes of the first shard run for it to have a leader soon."""
    return launcher.topology.shards[0].id in launcher.electable_shards([*nodes.replies, *nodes.old])


def _why_no_leader(launcher: Launcher, nodes: _Nodes) -> str:
    first = launcher.topology.shards[0]
    if not nodes.replies and not nodes.old:
        return "no node answers: start the cluster, or edit cluster.toml on its hosts"
    if old := sorted(nodes.old.intersection(node.id for node in first.nodes)):
        return (
            f"an older release runs on {', '.join(old)}: finish the upgrade, or edit the files on every host"
        )
    return f"shard {first.id}, which commits settings, has no leader: start its nodes, or edit cluster.toml"


def _undo(launcher: Launcher, nodes: _Nodes, before: Values, made: SettingsRecord) -> None:
    """Restore the values `before` of the settings in `made`, except for those that were changed again."""

    def restore(values: Values) -> Changes:
        return {name: before.get(name) for name, it in made.changes.items() if values.get(name) == it.value}

    nodes.survey()
    try:
        nodes.wait_for(_commit(launcher, nodes, restore)[1])
    except AzimuthError as error:
        raise AzimuthError(f"an engine refuses the value, and undoing the change failed: {error}") from None


def _change_during_upgrade(launcher: Launcher, nodes: _Nodes, edit: Edit) -> Settings:
    """Change settings while nodes of an older release run on this machine, which read only the files."""
    with launcher.locked():
        nodes.survey()
        record = nodes.newest()
        values = record.values if nodes.replies else read_stored(launcher)
        changes = edit(values)
        for name in NEW_PARAMETERS:
            if changes.get(PARAMETER + name) is not None:
                old = ", ".join(sorted(nodes.old))
                raise ConfigError(f"{name} is unknown to the release on {old}: finish the upgrade first")
        write_files(launcher, changes)
        if nodes.leader is None:  # the upgraded nodes take the change from the files too
            wanted = record.successors(_public(changes), time.time_ns() // 1_000_000)
        else:
            wanted = _commit(launcher, nodes, lambda values: changes)[1]
        nodes.wait_for(wanted)
    changed = {name: value for name, value in {**values, **changes}.items() if value is not None}
    return replace(nodes.summary(values, wanted), values=changed)


# -- the changes that several callers make ----------------------------------------------------------------


def set_parameters(
    launcher: Launcher, values: Mapping[str, object], *, reset_others: bool = False
) -> Settings:
    """Set engine parameters. With `reset_others`, all other parameters return to their defaults."""
    changes = {PARAMETER + name: value for name, value in checked(values, "").items()}

    def edit(current: Values) -> Changes:
        others = [PARAMETER + name for name in PARAMETERS if reset_others and PARAMETER + name in current]
        return {**dict.fromkeys(others), **changes}

    return change_settings(launcher, edit)


def parameters_in(values: Values) -> dict[str, str]:
    """Return the engine parameters among the settings `values`, by the parameter's name."""
    return {name.removeprefix(PARAMETER): it for name, it in values.items() if name.startswith(PARAMETER)}


def set_networks(launcher: Launcher, networks: Sequence[str] | None) -> Settings:
    """Replace the networks from which clients may connect. None removes all rules."""
    value = None if networks is None else " ".join(sorted_networks(map(checked_network, networks)))
    return change_settings(launcher, lambda values: {NETWORK_ALLOW: value})


def set_schedule(
    launcher: Launcher,
    *,
    daily_at: str | None = None,
    retention_days: int | None = None,
    store: str | None = None,
    archive_days: int | None = None,
) -> Settings:
    """Change the settings of the daily snapshot and the log archive. Those that are None stay as they are.
    Raises ConfigError if archiving is asked for while a node of an older release runs."""
    given = {
        "daily_at": daily_at,
        "retention_days": retention_days,
        "store": store,
        "archive_days": archive_days,
    }
    if archive_days is not None and launcher.config.durability != "async":
        with launcher.admin() as admin:
            statuses = admin.statuses(launcher.node_ids())
        if old := sorted(node for node, status in statuses.items() if not status.can_archive):
            raise ConfigError(f"the version on {', '.join(old)} cannot archive: run `azimuth upgrade` first")
    changes = {SNAPSHOT + name: str(value) for name, value in given.items() if value is not None}
    with_changes(launcher.config, changes)
    return change_settings(launcher, lambda values: changes)
