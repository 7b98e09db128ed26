"""Gives the reads that a replica answers for a router the side effects that they would have at the primary.

1. A read counts as a use of its keys, for eviction and for OBJECT IDLETIME and FREQ. So a replica sends the
   names of those keys to its primary in batches, and the primary runs TOUCH. A lost batch is not sent again.
2. The notification `keymiss` must be neither lost nor reordered, so the primary answers all reads while that
   event is enabled.
"""

from collections.abc import Callable
from typing import Final

import hiredis
import msgpack

from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.front.commands.parameters import POLICY
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.parameters import Parameters
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.envelope import Tag
from azimuth.cluster.types import NodeId

BATCH_US: Final = 100_000


class KeyUses(Part):
    """The sender of the batches on a replica, and their receiver on a primary."""

    def __init__(
        self,
        context: NodeContext,
        lanes: Lanes,
        parameters: Parameters,
        send: Callable[[NodeId, bytes], None],
    ) -> None:
        self._context = context
        self._lanes = lanes
        self._parameters = parameters
        self._send = send
        self._has_timer = False
        parameters.on_change.add(lambda values, is_in_engine: self._copy_parameters())

    def on_tick(self, now_us: int) -> None:
        self._copy_parameters()
        if not self._has_timer:
            self._send_batch()

    def _copy_parameters(self) -> None:
        if (native_path := self._lanes.native_path) is not None:
            values = self._parameters.values
            native_path.core.zone.set_side_effects(
                counts_uses=values.get(POLICY, "").endswith("lfu"),
                notifies_misses="m" in values.get("notify-keyspace-events", ""),
            )

    def _send_batch(self) -> None:
        context, native_path = self._context, self._lanes.native_path
        used = {} if native_path is None else native_path.core.zone.take_used_keys()
        self._has_timer = bool(used)
        if used:
            context.host.call_later(BATCH_US, self._send_batch)  # a replica without writes skips ticks
            if (leader := context.raft.leader) is not None and leader != context.node_id:
                for database, keys in used.items():
                    self._send(leader, msgpack.packb([database, keys]))

    def on_message(self, sender: NodeId, body: bytes) -> None:
        """Run TOUCH for the keys in a replica's batch, if this node is the primary."""
        try:
            database, keys, *_ = msgpack.unpackb(body)
            if not (isinstance(database, int) and 0 <= database < DATABASES):
                raise ValueError("not a database")
            command = hiredis.pack_command((b"TOUCH", *keys))  # type: ignore[arg-type]
        except TypeError, ValueError:
            self._context.log.warning("side_message_not_understood", peer=sender, tag=Tag.KEY_USES.value)
            return
        if self._context.served_term() is not None:
            self._lanes.execute_in(database, command, lambda reply: None)
