"""Writes each slot's first owner into the shard's log. Afterwards the slots in cluster.toml have no effect.

1. A log that already has data, from an earlier release or a restore, takes them from cluster.toml. So does
   the first shard of a new cluster.
2. Any other new log first records that it is waiting, so that later primaries know this too. It serves no
   slot until the first shard's primary has sent the owners.
3. After an accepted loss, the shard waits for the primaries of all other shards, because any of them may be
   the only one that knows of a move. It then owns, without keys, the slots that are no other shard's.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import reduce
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.envelope import Tag
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.routing.slot_ownership import (
    Awaited,
    FirstOwners,
    Ownership,
    SlotRecord,
    decode_record,
)
from azimuth.cluster.types import NodeId, ShardId, Slot

QUESTION: Final = b"?"  # any other message is an answer, which is an encoded `SlotRecord`
QUESTION_INTERVAL_US: Final = 100_000


class FirstSlots(Part):
    def __init__(
        self, context: NodeContext, send: Callable[[NodeId, bytes], None], *, is_enabled: bool
    ) -> None:
        """Create the part. `is_enabled` is False if the shell has formed the shard itself, with slots that
        cannot be wrong."""
        self._context, self._send = context, send
        self._is_enabled = is_enabled
        self._answers: dict[ShardId, SlotRecord] = {}
        self._next_question_us = 0

    def on_serving_changed(self, serving: Serving) -> None:
        self._answers.clear()
        self._advance()  # before the new primary runs a command

    def on_tick(self, now_us: int) -> None:
        self._advance()
        if now_us >= self._next_question_us and (missing := self._missing()):
            self._next_question_us = now_us + QUESTION_INTERVAL_US
            for shard in missing:
                for node in self._context.topology.shard(shard).nodes:
                    self._send(node.id, QUESTION)

    def on_message(self, sender: NodeId, body: bytes) -> None:
        """Answer another shard's question about the owners of slots, or store its answer."""
        context, moves = self._context, self._context.moves
        if body == QUESTION:
            if context.served_term() and context.has_applied_entry_of_term() and not moves.is_changing:
                owners, moved = context.roster.first_owners, context.shard_map.ownership
                self._send(sender, replace(moves.record, first_owners=owners, ownership=moved).encode())
            return
        try:
            answer = decode_record(body)
        except ValueError:
            context.log.warning("side_message_not_understood", peer=sender, tag=Tag.FIRST_SLOTS)
            return
        # Two lost shards must not wait for each other.
        if not answer.awaited or moves.record.awaited is Awaited.ALL_SHARDS:
            self._answers[shard_of(sender)] = answer
            self._advance()

    def problems(self) -> list[str]:
        """Describe, for `azimuth status`, why this primary does not serve its slots yet."""
        if not (self._context.moves.table.held and (missing := self._missing())):
            return []
        return [f"it waits for a primary of shard {', '.join(missing)} to learn which slots it owns"]

    def _missing(self) -> list[ShardId]:
        """Return the shards whose answers this node still needs, if it is the primary."""
        context, awaited = self._context, self._context.moves.record.awaited
        if not (awaited and context.is_primary):
            return []
        return [
            shard.id
            for shard in context.topology.shards[: 1 if awaited is Awaited.FIRST_SHARD else None]
            if shard.id not in (context.shard.id, *self._answers)
        ]

    def _advance(self) -> None:
        """Propose the next record, if this node is the primary and the log has no first owners yet."""
        context, moves = self._context, self._context.moves
        record = moves.record
        if record.first_owners or not (self._is_enabled and context.served_term()):
            return
        is_new = not (record.version or context.replica.commit_offset)
        if record.awaited:
            if not (self._missing() or moves.is_changing):
                self._record_answers()
        elif is_new and moves.was_lost():
            moves.await_owners(Awaited.ALL_SHARDS)
        elif is_new and context.shard.id != context.topology.shards[0].id:
            moves.await_owners(Awaited.FIRST_SHARD)
        else:
            moves.change(first_owners=context.roster.first_owners)

    def _record_answers(self) -> None:
        """Propose the owners that the other shards have sent. Several lost shards choose the same ones."""
        context, moves, own = self._context, self._context.moves, self._context.shard.id
        answers = {**self._answers, own: replace(moves.record, first_owners=context.roster.first_owners)}
        owners = answers[min(answers, key=lambda shard: (bool(answers[shard].awaited), shard))].first_owners
        context.shard_map.learn_slots(reduce(Ownership.merged, (it.ownership for it in answers.values())))
        moves.update_held()
        moved = moves.recordable_ownership()
        if moves.record.awaited is Awaited.ALL_SHARDS:
            moved = context.shard_map.ownership
            if own == min(shard for shard, answer in answers.items() if answer.awaited):
                moved = moved.given(self._slots_of_removed_shards(owners, moved), own)
        closed = frozenset[ShardId]().union(*(it.closed for it in answers.values()))
        moves.change(first_owners=owners, awaited=Awaited.NOTHING, ownership=moved, closed=closed)

    def _slots_of_removed_shards(self, owners: FirstOwners, moved: Ownership) -> list[Slot]:
        """Return the slots whose last known owner was removed. Only the lost log had their next move."""
        return [
            slot
            for first_owner, (first, last) in owners
            for slot in map(Slot, range(first, last + 1))
            if self._context.roster.is_removed(since.shard if (since := moved.since(slot)) else first_owner)
        ]
