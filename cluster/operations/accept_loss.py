"""`azimuth shard accept-loss`: lets a shard that has lost all its disks form again, and lists what is gone.

The nodes take the cluster-wide state from the other shards themselves. The command checks that those can give
it, and waits until it has arrived. A node can lose its log only while it is stopped, so each request names
the incarnation whose loss the command has seen, and cannot accept a later one.
"""

from dataclasses import dataclass
from typing import Final

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.bootstrap import Answers, check_all_lost, why_not_formed
from azimuth.cluster.operations.cluster_status import describe_states, lacks_functions, primaries_by_shard
from azimuth.cluster.operations.layout import current_topology
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.settings import effective_values, read_settings
from azimuth.cluster.operations.shard_steps import accept_missing_slots
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.shard.routing.members import decode_nodes
from azimuth.cluster.types import ShardId

FORM_TIMEOUT_S: Final = 60.0
ELECTION_TIMEOUT_S: Final = 10.0
DISCOVERY_S: Final = 5.0  # in which running shards reconnect to a restarted node, and send it their members
DISCOVERY_POLL_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class AcceptedLoss:
    """The result of accepting a shard's loss."""

    formed: bool  # False if the shard had a log, but one that lacks data
    lost: list[str]  # describes everything that is gone
    warnings: list[str]


def accept_loss(platform: Platform, shard_id: str, on_progress: Progress) -> AcceptedLoss:
    """Let a shard that lost all its disks serve again without its keys.

    If the shard has started from old disks instead, this gives up the data that they lack. Raises
    ConfigError if a voter does not answer, has restarted or still has a log, or if another shard cannot give
    its state. Raises LaunchError after a timeout.
    """
    with platform.locked(on_progress), platform.admin() as admin:
        shards = _find_shards(platform, admin, on_progress)
        shard = next((one for one in shards if one.id == shard_id), None)
        if shard is None:
            known = ", ".join(one.id for one in shards)
            raise ConfigError(f"there is no shard {shard_id!r}; there are {known}")
        unknown = _shards_never_added(admin, shards) - {shard.id}
        shards = tuple(one for one in shards if one.id not in unknown)
        return _Acceptance(platform, admin, shards, shard, on_progress).run()


def _find_shards(platform: Platform, admin: Admin, on_progress: Progress) -> tuple[ShardSpec, ...]:
    """Return the cluster's shards. If there seems to be only one, wait for others to contact it, because an
    outdated directory and nodes without logs may both lack the shards that were added."""
    until_s = platform.clock.monotonic() + (0 if platform.config.plain else DISCOVERY_S)
    while True:
        shards = current_topology(admin, platform.topology).shards
        if len(shards) > 1 or platform.clock.monotonic() >= until_s:
            return shards
        on_progress("waiting to see whether the cluster has other shards")
        platform.clock.sleep(DISCOVERY_POLL_S)


def _shards_never_added(admin: Admin, shards: tuple[ShardSpec, ...]) -> set[ShardId]:
    """Return the shards that an interrupted `shard add` has written only to cluster.toml. A node without a
    log may have forgotten a shard, so this needs the answer of a primary."""
    nodes = [node.id for shard in shards for node in shard.nodes]
    replies = admin.layouts(nodes)
    primaries = [it.node for it in admin.statuses(nodes).values() if it.confirmed and not it.awaits_slots]
    if not any(node in replies for node in primaries):
        return set()
    known = {
        node.shard for it in replies.values() for data in it.members for node in decode_nodes(data).nodes
    }
    return {shard.id for shard in shards if not shard.slots} - known


class _Acceptance:
    """One run of the command."""

    def __init__(
        self,
        platform: Platform,
        admin: Admin,
        shards: tuple[ShardSpec, ...],
        shard: ShardSpec,
        on_progress: Progress,
    ) -> None:
        self._platform, self._admin, self._on_progress = platform, admin, on_progress
        self._shard, self._first = shard, shards[0].id
        self._others = [other for other in shards if other is not shard]
        self._nodes = [node.id for one in shards for node in one.nodes]
        self._voters = [node.id for node in shard.nodes if not node.joining]

    def run(self) -> AcceptedLoss:
        platform, shard, seen = self._platform, self._shard, self._admin.statuses(self._voters)
        reporting = {node: it for node, it in seen.items() if it.archive_history_lost or it.lacks_slots}
        is_empty = any(it.archive_history_lost for it in seen.values())
        if reporting and why_not_formed(shard, seen) is None:
            self._send(reporting)
            accept_missing_slots(self._admin, shard, seen.values())
            if not is_empty:
                return AcceptedLoss(False, [f"the keys of the slots that shard {shard.id} lacked"], [])
            return AcceptedLoss(False, self._describe_losses(has_survivor=bool(self._others)), [])
        check_all_lost(shard, seen, platform.first_start(shard.id))
        also_lost, has_survivor = self._await_other_shards()
        platform.use_up_first_start(shard.id)
        self._send(seen)
        self._await_primary(seen)
        if not also_lost:
            self._await_shared_state()
        warnings = [
            f"shard {other} has lost all its disks too, and shard {shard.id} does not serve "
            f"until it is back: mount its volumes, or run `azimuth shard accept-loss {other}`"
            for other in also_lost
        ]
        return AcceptedLoss(True, self._describe_losses(has_survivor=has_survivor), warnings)

    def _await_other_shards(self) -> tuple[list[ShardId], bool]:
        """Wait until each other shard has a primary or has lost all its disks too, and the voters have
        received the users and members. Returns the shards whose loss is not accepted yet, and whether any
        shard has kept its log. Raises ConfigError."""
        advice = "nothing was changed: see `azimuth status`, then run the command again"
        waiter = self._platform.clock.waiter(ELECTION_TIMEOUT_S, error=ConfigError, advice=advice)
        while True:
            answers = self._admin.statuses(self._nodes)
            lost = [it.id for it in self._others if (why := why_not_formed(it, answers)) and why.is_loss]
            survivors = primaries_by_shard(
                (it for it in answers.values() if not it.awaits_slots), confirmed=True
            )
            able = {*lost, *survivors, *(it.shard for it in answers.values() if it.awaits_slots)}
            version = max((it.access_version for it in answers.values()), default=0)
            uninformed = ", ".join(
                node
                for node in self._voters
                if node not in answers
                or answers[node].inherited_access_version < version
                or answers[node].shards_known <= len(self._others)
                or set(answers[node].voters) != set(self._voters)
            )
            if down := ", ".join(it.id for it in self._others if it.id not in able):
                waiter.sleep_or_raise(f"a primary of shard {down}", "it may have the newest slots and users")
            elif uninformed:
                waiter.sleep_or_raise(f"{uninformed} to learn the users, the shards and the members")
            else:
                return lost, bool(survivors)

    def _send(self, seen: Answers) -> None:
        for node, status in seen.items():
            if not self._admin.accept_loss(node, status.incarnation):
                raise ConfigError(f"{node} has restarted: see `azimuth status` before you try again")

    def _await_primary(self, seen: Answers) -> None:
        """Wait until the processes in `seen` have formed the shard."""
        waiter = self._new_waiter()
        while True:
            answers = self._admin.statuses(self._voters)
            if any(it.is_primary or (it.awaits_slots and self._others) for it in answers.values()):
                break
            waiter.sleep_or_raise(
                f"a primary of shard {self._shard.id}", describe_states(self._voters, answers)
            )
        if all(it.incarnation != seen[node].incarnation for node, it in answers.items()):
            raise ConfigError(f"all nodes of shard {self._shard.id} have restarted: see `azimuth status`")

    def _await_shared_state(self) -> None:
        waiter, shard = self._new_waiter(), self._shard.id
        while self._others:
            answers = self._admin.statuses(self._nodes).values()
            primary = primaries_by_shard(answers).get(shard)
            if primary is None or primary.awaits_slots:
                missing = "slots"
            elif primary.access_version < max(it.access_version for it in answers):
                missing = "users"
            elif primary.node in read_settings(self._platform).pending:
                missing = "settings"
            elif lacks_functions(answers, shard, self._first):
                missing = "functions and indexes"
            else:
                return
            waiter.sleep_or_raise(f"shard {shard} to take the {missing} from the other shards")

    def _new_waiter(self) -> Waiter:
        advice = "see `azimuth status`"
        return self._platform.clock.waiter(
            FORM_TIMEOUT_S, error=LaunchError, advice=advice, on_progress=self._on_progress
        )

    def _describe_losses(self, *, has_survivor: bool) -> list[str]:
        """List what is gone. `has_survivor` is whether another shard has kept the cluster-wide state."""
        lost = [f"the keys of shard {self._shard.id}"]
        if has_survivor:
            return lost
        config = self._platform.config
        lost.append("any functions and search indexes: load and create them again")
        if not any(it.access_version for it in self._admin.statuses(self._nodes).values()):
            effect = (
                "all clients are refused" if config.needs_users else "clients now connect without a login"
            )
            lost.append(f"any users and ACLs, so {effect}: run `azimuth user create`")
        lost.append("any parameters, network rules and IAM keys that were only on the lost disks")
        return lost + [
            f"any schedule for the {backup}, which is now off: run `azimuth snapshot schedule`"
            for backup in self._platform.disabled_backups(effective_values(self._platform))
        ]
