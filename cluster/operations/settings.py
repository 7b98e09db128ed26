"""Reads and commits cluster-wide settings. control/settings.py has the commands that change them."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Final

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.node.setting_names import PARAMETER_PREFIX, PREFERRED_REGION
from azimuth.cluster.operations.admin import Admin, Unreachable
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.unfinished import REBALANCE
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.members import decode_nodes
from azimuth.cluster.shard.settings import Changes, SettingsRecord, Values, decode_record
from azimuth.cluster.types import NodeId

COMMIT_S: Final = 10.0  # enough for an election
CONFIRM_S: Final = 10.0
SILENT: Final = "does not answer"
STOPPED: Final = "is stopped"
NOT_IN_ASYNC: Final = "an asynchronous cluster applies neither engine parameters nor network rules"
Edit = Callable[[Values], Changes]


@dataclass(frozen=True, slots=True)
class Settings:
    """The cluster's settings, and which nodes have them in effect."""

    values: Values = field(repr=False)  # IAM keys may lack their secrets
    applied: tuple[NodeId, ...]
    pending: Mapping[NodeId, str]  # the other nodes, each with the reason
    is_stopped: bool = False  # no node runs, and `values` is what they will start with


class NodeSettings:
    """The latest answers of a cluster's nodes about their settings."""

    def __init__(self, platform: Platform, admin: Admin) -> None:
        self.admin = admin
        self.ids = platform.node_ids()
        self.replies: dict[NodeId, admin_pb2.SettingsReply] = {}
        self.records: dict[NodeId, SettingsRecord] = {}
        self._cluster_id = platform.topology.cluster_id
        self._addressed = set(self.ids)
        admin.learn(node for node in platform.topology.nodes if node.id not in admin.addresses)  # added since

    def survey(self) -> None:
        """Ask all nodes, including those that are missing from a stale cluster.toml."""
        statuses = self.admin.statuses(self.ids)
        self.replies, self.records = {}, {}
        self.ask(sorted(node for node, status in statuses.items() if status.cluster_id == self._cluster_id))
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
                return f"refuses {name.removeprefix(PARAMETER_PREFIX)} = {change.value!r}: {error}"
        return ""

    def why_pending(self, node: NodeId, wanted: SettingsRecord) -> str:
        """Return why the `wanted` changes are not in effect on `node`. Returns "" if they are, or if the node
        has later changes of the same settings."""
        if node not in self.replies:
            return SILENT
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
        asked = self.ids
        for _ in self.admin.clock.waiter(CONFIRM_S).polls():
            self.ask(asked)
            pending = [node for node in asked if node in self.replies and self.why_pending(node, wanted)]
            if not (asked := [node for node in pending if not self.refusal(node, wanted)]):
                return

    def summary(self, values: Values, wanted: SettingsRecord) -> Settings:
        pending = {node: why for node in self.ids if (why := self.why_pending(node, wanted))}
        return Settings(values, tuple(node for node in self.ids if node not in pending), pending)


def read_settings(platform: Platform, prefix: str = "") -> Settings:
    """Return the newest settings that any node has, and which nodes have those in effect whose names start
    with `prefix`. If no node reports its settings, the values come from the files on this machine."""
    if platform.config.durability == "async":
        return Settings(platform.stored_settings(), (), dict.fromkeys(platform.node_ids(), NOT_IN_ASYNC))
    with platform.admin(allow_expired_certificate=True) as admin:
        nodes = NodeSettings(platform, admin)
        nodes.survey()
    if not nodes.replies and is_cluster_stopped(platform):
        return settings_when_stopped(platform, platform.stored_settings())
    record = nodes.newest()
    wanted = SettingsRecord({name: it for name, it in record.changes.items() if name.startswith(prefix)})
    return nodes.summary(record.values if nodes.replies else platform.stored_settings(), wanted)


def is_cluster_stopped(platform: Platform) -> bool:
    """Return whether all nodes are started from this directory, and none of them runs."""
    return not platform.running() and not any(map(platform.is_supervised, platform.node_ids()))


def settings_when_stopped(platform: Platform, values: Values) -> Settings:
    return Settings(values, (), dict.fromkeys(platform.node_ids(), STOPPED), is_stopped=True)


def effective_values(platform: Platform) -> Values | None:
    """Return the settings that are in effect, or None if neither a node nor its files can be consulted."""
    with suppress(AzimuthError, OSError):
        with platform.admin(allow_expired_certificate=True) as admin:
            nodes = NodeSettings(platform, admin)
            nodes.ask([node.id for node in platform.topology.shards[0].nodes])
            if not nodes.replies:
                nodes.ask(nodes.ids)
        return nodes.newest().values if nodes.replies else platform.stored_settings()
    return None


def effective_topology(platform: Platform) -> Topology:
    """Return the cluster's topology with the preferred region that is in effect. Asks the nodes only if the
    cluster has regions."""
    topology = platform.topology
    if topology.regions and (values := effective_values(platform)) is not None:
        with suppress(ConfigError):  # cluster.toml may lack the region
            return replace(
                topology, regions=replace(topology.regions, preferred=values.get(PREFERRED_REGION, ""))
            )
    return topology


def commit_settings(
    platform: Platform, nodes: NodeSettings, edit: Edit, public: Callable[[Changes], Changes] = dict
) -> tuple[Values, SettingsRecord]:
    """Commit the changes that `edit` returns. Returns the earlier values and the committed changes.
    `public` removes the secrets from changes, as the nodes do in their reports."""
    before: Values = {}
    changes: Changes = {}
    failure = ""  # of the last attempt
    for attempt in platform.clock.waiter(COMMIT_S).polls():
        if attempt:
            nodes.survey()
        if (leader := nodes.leader) is not None:
            record = nodes.newest()  # the leader may lack a change that another node has
            # An attempt whose reply was lost may have been committed. Editing its result could fail.
            if not failure or any(record.values.get(name) != it for name, it in public(changes).items()):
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
        if not (failure or _may_elect(platform, nodes)):
            break
    if failure:
        raise AzimuthError(f"{failure}: check whether the change was made before you repeat it")
    raise ConfigError(f"{_why_no_leader(platform, nodes)}. Nothing was changed")


def _may_elect(platform: Platform, nodes: NodeSettings) -> bool:
    """Return whether enough nodes of the first shard run for it to have a leader soon."""
    return platform.topology.shards[0].id in platform.electable_shards(nodes.replies)


def _why_no_leader(platform: Platform, nodes: NodeSettings) -> str:
    first = platform.topology.shards[0]
    if not nodes.replies:
        return "no node answers: start the cluster, or edit cluster.toml on its hosts"
    return f"shard {first.id}, which commits settings, has no leader: start its nodes, or edit cluster.toml"


def record_unfinished(platform: Platform, name: str, value: str | None) -> None:
    """Commit the setting `name` that makes `azimuth status` list an operation, or with None, remove it.

    Does nothing if the first shard has no leader, since no operation depends on it.
    """
    with suppress(AzimuthError), platform.admin() as admin:
        nodes = NodeSettings(platform, admin)
        nodes.survey()
        if nodes.replies:
            commit_settings(
                platform, nodes, lambda values: {} if values.get(name) == value else {name: value}
            )


@contextmanager
def recorded_rebalance(platform: Platform, goal: Iterable[str]) -> Iterator[None]:
    """List a rebalance as unfinished until the block has succeeded. `goal` has the words of its setting."""
    record_unfinished(platform, REBALANCE, " ".join(goal))
    yield
    record_unfinished(platform, REBALANCE, None)
