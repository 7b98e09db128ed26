"""A node's part in forming its shard: it passes the operator's requests to cluster/raft/bootstrap.py.

Other shards remember this shard's last leader. A node without a log learns that leader's term from their
gossip, so that the shard continues above it once the loss of its disks is accepted.
"""

from collections.abc import Callable

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.gossip import Gossiping
from azimuth.cluster.node.host import HistoryStore
from azimuth.cluster.raft.bootstrap import NOT_STARTED, ShardHistory
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.types import NodeId


class ShardBootstrap:
    def __init__(
        self,
        context: NodeContext,
        gossip: Gossiping,
        store: HistoryStore | None,
        on_loss_accepted: Callable[[], None],
    ) -> None:
        self._context = context
        self._gossip = gossip
        self._on_loss_accepted = on_loss_accepted
        self._store = store
        self.history: ShardHistory | None = None if store is None else store.history
        self._was_founder = False
        self._recorded = False

    @property
    def phase(self) -> BootstrapPhase:
        bootstrap = self._context.raft.bootstrap
        return BootstrapPhase.NONE if bootstrap is None else bootstrap.phase

    def on_tick(self) -> None:
        if self._store is not None:
            self._gossip.announce_founder_id(self._store.founder_id)
        if self.phase is not BootstrapPhase.NONE:
            self._was_founder = not self._context.raft.recovering

    def on_gossip(self, sender: NodeId, gossip: Gossip) -> None:
        """Learn the founder id of a member, and the last term of this shard if this node has no log.

        Also sends gossip back to a peer that knows no leader for its own shard, because that peer may have
        lost its log.
        """
        context, history = self._context, self.history
        if history is None:
            return
        if self._store is not None and gossip.founder_id and shard_of(sender) == context.shard.id:
            self._store.record_founder(sender, gossip.founder_id)
        asks = all(shard != shard_of(sender) for shard, _, _ in gossip.leaderships)
        if asks and context.raft.leader is not None:  # an answer that names a leader does not trigger another
            self._gossip.send(sender)
        if self.phase in NOT_STARTED:
            history.term = context.shard_map.term(context.shard.id)
            history.formed_before |= history.term > 0

    def request_first_start(self, *, may_start: bool) -> None:
        """Let this process prepare its shard's first start, and with `may_start` also complete it."""
        if self.history is not None:
            self.history.may_prepare = True
            self.history.may_start |= may_start

    def on_leader_known(self) -> None:
        if self._store is not None and not self._recorded:
            self._recorded = True
            self._store.record_formed(as_founder=self._was_founder)

    def accept_loss(self) -> None:
        """Allow this shard to bootstrap again without its data, after all its logs were lost. The permission
        lasts until this process ends. If the shard has a log, only record the acceptance."""
        if self._store is not None:
            self._store.record_accepted_loss()
        if self.history is not None and self.phase is not BootstrapPhase.NONE:
            if not self.history.loss_accepted:
                self._on_loss_accepted()
            self.history.loss_accepted = True
            self.request_first_start(may_start=True)
            self._context.log.warning("data_loss_accepted")

    def counters(self) -> dict[str, int]:
        """Return this node's bootstrap progress as status counters. The command line uses them to explain why
        a new shard has not started."""
        bootstrap, phase = self._context.raft.bootstrap, self.phase
        if bootstrap is None or phase is BootstrapPhase.NONE:
            return {"bootstrap_phase": BootstrapPhase.NONE.value}
        return {
            "bootstrap_phase": phase.value,
            "bootstrap_lacks_seed": int(bootstrap.lacks_seed),
            "bootstrap_loss_accepted": int(self.history is not None and self.history.loss_accepted),
            "bootstrap_unanswered": len(bootstrap.missing()),
        }
