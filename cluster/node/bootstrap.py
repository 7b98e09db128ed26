"""A node's part in forming its shard: it collects the evidence that cluster/raft/bootstrap.py asks for.

A shard that has lost all its disks looks new to its own voters. Other sources may know better: the node's
`HistoryStore`, the log archive, and the nodes of other shards, which remember each shard's last leader and
store the settings that it wrote. They can only prevent the shard from forming. So their timeouts never allow
a vote that Raft would not allow. An archive that cannot be read is awaited, unless the shard is probably new.
"""

from collections.abc import Callable

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.gossip import Gossiping
from azimuth.cluster.node.host import HistoryStore
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.node.shard_version import has_had_leader
from azimuth.cluster.raft.bootstrap import NOT_STARTED, ShardHistory
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId

WITNESS_TIMEOUT_US = 2_000_000  # other shards may not run yet, or may not know a shard that is being added
WITNESS_RETRY_US = 100_000
ARCHIVE_TIMEOUT_US = 20_000_000


class ShardBootstrap:
    def __init__(
        self,
        context: NodeContext,
        gossip: Gossiping,
        settings: ClusterSettings,
        store: HistoryStore | None,
        on_loss_accepted: Callable[[], None],
    ) -> None:
        self._context = context
        self._gossip = gossip
        self._on_loss_accepted = on_loss_accepted
        self._settings = settings
        self._store = store
        self.history: ShardHistory | None = None if store is None else store.history
        self._unanswered = _witnesses(context)
        self._deadline_us: int | None = None
        self._next_question_us = 0
        self._archive_deadline_us = 0  # 0 unless the archive's answer is awaited
        self._archive_failure = ""
        self._was_founder = False
        self._recorded = False
        if self.history is not None:
            self.history.complete = not self._unanswered

    @property
    def phase(self) -> BootstrapPhase:
        bootstrap = self._context.raft.bootstrap
        return BootstrapPhase.NONE if bootstrap is None else bootstrap.phase

    def on_tick(self, now_us: int) -> None:
        if self._store is not None:
            self._gossip.announce_founder_id(self._store.founder_id)
        history, phase = self.history, self.phase
        if history is None or phase is BootstrapPhase.NONE:
            return
        self._was_founder = not self._context.raft.recovering
        if self._deadline_us is None:
            self._deadline_us = now_us + WITNESS_TIMEOUT_US
        has_witnesses = not self._unanswered or now_us >= self._deadline_us
        if self.awaits_archive and now_us >= self._archive_deadline_us and not self._archive_failure:
            self.on_archive_answer(TimeoutError("the store does not respond"))
        history.complete |= has_witnesses and not self._archive_deadline_us
        if now_us >= self._next_question_us:
            self._next_question_us = now_us + WITNESS_RETRY_US
            # Including those that answered: they may be waiting for this node
            for witness in _witnesses(self._context):
                self._gossip.send(witness)

    def on_gossip(self, sender: NodeId, gossip: Gossip) -> None:
        """Learn from a peer's gossip whether this shard has ever had a leader. If it has, it must not
        bootstrap again.

        Also sends gossip back to a peer that knows no leader for its own shard, because that peer may be
        making the same decision.
        """
        context, history = self._context, self.history
        if history is None:
            return
        if self._store is not None and gossip.founder_id and shard_of(sender) == context.shard.id:
            self._store.record_founder(sender, gossip.founder_id)
        asks = all(shard != shard_of(sender) for shard, _, _ in gossip.leaderships)
        if asks and context.raft.leader is not None:  # an answer that names a leader does not trigger another
            self._gossip.send(sender)
        if self.phase not in NOT_STARTED:
            return
        history.term = context.shard_map.term(context.shard.id)
        history.formed_before |= history.term > 0 or has_had_leader(context.shard.id, self._settings.values)
        if sender not in self._settings.peers_ahead:  # its settings may turn the archive on
            self._unanswered = [witness for witness in self._unanswered if witness != sender]
        history.complete |= not self._unanswered and not self._archive_deadline_us

    def maybe_await_archive(self) -> bool:
        """Keep a shard that looks new from forming until `on_archive_answer`, and return whether it waits."""
        history = self.history
        if (
            history is None
            or history.needs_seed
            or history.loss_accepted
            or self.phase is not BootstrapPhase.EMPTY
        ):
            return False
        history.complete = False
        self._archive_deadline_us = self._context.host.now_us() + ARCHIVE_TIMEOUT_US
        return True

    @property
    def awaits_archive(self) -> bool:
        """Whether the shard cannot form until this node has read the log archive."""
        return bool(self._archive_deadline_us) and self.phase is BootstrapPhase.EMPTY

    def on_archive_answer(self, has_data: bool | Exception) -> None:
        """Learn whether the log archive has data of this shard. After a failure, the caller must read it
        again as long as `awaits_archive` is true."""
        assert self.history is not None and self._store is not None, "it has awaited the archive"
        if not isinstance(has_data, Exception):
            self._archive_deadline_us, self._archive_failure = 0, ""
            self.history.formed_before |= has_data
            return
        if not self._archive_failure:
            self._context.log.warning("archive_not_consulted", reason=str(has_data))
        self._archive_failure = str(has_data) or repr(has_data)
        # An added shard has no first slots, and serves no others with an empty log (first_slots.py).
        if self._store.is_new_cluster or not self._context.shard.slots:
            self._archive_deadline_us = 0

    def problems(self) -> list[str]:
        """Describe the failure of the archive that keeps the shard from forming."""
        is_blocked = self.awaits_archive and self._archive_failure
        return [f"it cannot read the log archive ({self._archive_failure})"] if is_blocked else []

    def on_leader_known(self) -> None:
        if self._store is not None and not self._recorded:
            self._recorded = True
            self._store.record_formed(as_founder=self._was_founder)

    def accept_loss(self) -> None:
        """Allow this shard to bootstrap again without its data, after all its logs were lost. The permission
        lasts until this process ends. If the shard has formed again already, only record the acceptance."""
        if self.history is not None and self.phase is not BootstrapPhase.NONE:
            if not self.history.loss_accepted:
                self._on_loss_accepted()
            self.history.loss_accepted = True
            self._archive_deadline_us = 0
            self._context.log.warning("data_loss_accepted")
        elif self._store is not None:
            self._store.record_accepted_loss()

    def counters(self) -> dict[str, int]:
        """Return this node's bootstrap progress as status counters. The command line uses them to explain why
        a new shard has not started."""
        bootstrap, phase = self._context.raft.bootstrap, self.phase
        if bootstrap is None or phase is BootstrapPhase.NONE:
            return {"bootstrap_phase": BootstrapPhase.NONE.value}
        return {
            "bootstrap_phase": phase.value,
            "bootstrap_lacks_seed": int(bootstrap.lacks_seed),
            "bootstrap_archive_failed": len(self.problems()),
            "bootstrap_unanswered": len(bootstrap.missing()),
        }


def _witnesses(context: NodeContext) -> list[NodeId]:
    """Return the nodes of the two neighbouring shards in the topology. This shard asks them whether it has
    ever had a leader, so that it does not bootstrap a second time after losing its disks."""
    ids = [shard.id for shard in context.topology.shards]
    own = ids.index(context.shard.id)
    neighbours = {ids[own - 1], ids[(own + 1) % len(ids)]} - {context.shard.id}
    return [node.id for node in context.topology.nodes if node.shard in neighbours]
