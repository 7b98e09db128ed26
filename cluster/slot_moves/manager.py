"""Coordinates slot moves on one node.

The protocol is in source.py and target.py. The record in the shard's log is defined in
routing/slot_ownership.py and context.py. This module drives both sides and owns:

* **the table of slots** (table.py). Commands wait for slots in the last pause of their move, and for slots
  that were given to this shard while its log does not record that yet or its engine has not caught up. The
  log records only slots that it has accepted as incoming, whatever gossip says. A new log holds all its slots
  until it has their first owners;
* **ownership updates**: every node learns the new owner at once from the primary that commits the change, or
  later by gossip;
* **leftovers**: keys in slots that the shard does not own, after an outgoing move or an aborted incoming
  move. The primary deletes them (cleanup.py).
"""

from collections.abc import Callable, Iterable
from typing import Final

from azimuth.cluster.errors import clipped
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import (
    Awaited,
    Change,
    MoveId,
    Ownership,
    decode_ownership,
    decode_record,
)
from azimuth.cluster.shard.routing.slots import ranges_of, slots_in
from azimuth.cluster.slot_moves.cleanup import Cleanup, Names
from azimuth.cluster.slot_moves.context import SlotLedger, SlotsHost
from azimuth.cluster.slot_moves.engine_link import EngineLink
from azimuth.cluster.slot_moves.messages import (
    MoveAnswer,
    MoveOver,
    MoveQuestion,
    MoveRequest,
    SlotMessage,
    SlotUpdate,
)
from azimuth.cluster.slot_moves.source import Export
from azimuth.cluster.slot_moves.table import SlotTable
from azimuth.cluster.slot_moves.target import Import, being_removed
from azimuth.cluster.types import Log, NodeId, Offset, ShardId, Slot, Term

HOLD_US_MAX: Final = 60_000_000
RANGE_WORK_BYTES: Final = 512  # a new map of the slots takes as long as copying this much for each range


class SlotMoves(SlotLedger):
    def __init__(
        self, host: SlotsHost, shard_map: ShardMap, own: ShardId, log: Log, was_lost: Callable[[], bool]
    ) -> None:
        super().__init__(host, shard_map, own)
        self.was_lost = was_lost  # returns whether an operator has accepted the loss of an earlier log
        # For moves with a higher term than the primary's: the version that it proposed on learning of them
        self._confirmations: dict[tuple[MoveId, Term], int] = {}
        self.export: Export | None = None
        self.last: Export | None = None  # the last outgoing move that has ended
        self._log = log
        self._number = host.now_us()  # number of the last move; differs between incarnations of the node
        self._behind: tuple[frozenset[Slot], Offset | None] | None = (
            None  # newly owned slots, and the offset that the engine must reach to serve them
        )
        self._sweeping: Cleanup | None = None
        self._given_names: Names | None = None  # of the last move that has proposed its decision
        self.cleanup_steps = 0  # grows while leftovers are deleted
        self.awaits_owners = False  # the log is new, and does not say yet which slots are this shard's
        self._announced: Ownership | None = None  # the last map that this node has broadcast
        self._conditions: object = None  # when the host was last notified
        self.engine = EngineLink(host, self.resume)
        self.incoming = Import(self, self.engine, self.learn_update)

    # -- the record ------------------------------------------------------------------------------------

    def learn(self, data: bytes) -> None:
        """Update slot ownership from an encoded `SlotRecord`, which comes from a committed log entry or a
        snapshot manifest.

        Raises ValueError, which stops the node, if the record has a newer format.
        """
        record = decode_record(data)
        if record.version <= self.record.version:
            return
        self.host.expect_work(RANGE_WORK_BYTES * len(record.ownership.runs))
        news = record.ownership.news(self.record.ownership)
        is_cleaned = not self.record.leftovers <= record.leftovers  # the engine may not be that far
        self.record, self.awaits_owners = record, bool(record.awaited)
        self.shard_map.learn_slots(record.ownership)
        new, given = self._slots_gained(news), self._slots_lost(news)
        if new or is_cleaned:
            self._behind = new | (self._behind[0] if self._behind else frozenset()), None
        self._log.debug(
            "slots_changed", version=record.version, moved=len(record.ownership.runs),
            incoming=record.incoming is not None, leftovers=len(record.leftovers),
        )  # fmt: skip
        self.update_held()
        if given:
            self.host.on_slots_given(given)

    def _slots_gained(self, news: list[Change]) -> frozenset[Slot]:
        """Return the slots that `news` give to this shard."""
        return slots_in([(it.first, it.last) for it in news if it.since.shard == self.own])

    def _slots_lost(self, news: list[Change]) -> frozenset[Slot]:
        """Return the slots that `news` take from this shard."""
        lost = [change for change in news if change.since.shard != self.own]
        first = [slots for it in self.shard_map.topology.shards if it.id == self.own for slots in it.slots]
        unmoved = slots_in([(it.first, it.last) for it in lost if it.before is None])
        received = slots_in([(it.first, it.last) for it in lost if it.before and it.before.shard == self.own])
        return received | (unmoved and unmoved & slots_in(first))

    def on_committed(self, *, leads: bool) -> None:
        """Advance the slot moves after a Raft entry about slot ownership has committed.

        `leads` is whether this node is the Raft leader, which also broadcasts the new slot owners. Before
        this call, the caller must apply the entry with `learn` and process all other entries of the same
        commit.
        """
        if self._behind is not None:
            self._catch_up()
        if leads:
            if self._announced is not self.shard_map.ownership:
                self._announced = self.shard_map.ownership
                self.host.broadcast(SlotUpdate(self._announced.encode()))
            if self.export is not None:
                self.export.resume()
            self.incoming.on_record()
            self.host.on_step_finished()

    # -- slot owners --

    def learn_update(self, ownership: Ownership) -> None:
        """Update the slot map with committed ownership information from a peer. If this shard has gained
        slots, also propose a Raft entry that records them."""
        if self.shard_map.learn_slots(ownership):
            self._conditions = None
            self.update_held()
        self._claim()

    def _claim(self) -> None:
        """Propose a Raft entry that records this shard as the owner of newly received slots."""
        if self.unclaimed and not self.is_changing and self.unclaimed != (missing := self.missing):
            self.change(ownership=self.record.ownership.merged(self.shard_map.ownership.without(missing)))

    def await_owners(self, awaited: Awaited) -> None:
        """Hold all slots of this shard from now on, until its new log has learned their owners."""
        if self.change(awaited=awaited):
            self.awaits_owners = True
            self.update_held()

    def problems(self) -> list[str]:
        """Describe, for `azimuth status`, the slots that this primary does not serve for lack of keys."""
        if not (self.missing and self.host.served_term()) or self.awaits_owners:
            return []
        return [
            f"slots {clipped(', '.join(map(str, ranges_of(self.missing))), 80)} were moved to its shard, but "
            "its log does not have them: check the shard's volumes, and its addresses in cluster.toml; else "
            f"restore a snapshot, or give up their keys with `azimuth shard accept-loss {self.own}`"
        ]

    def update_held(self) -> None:
        """Replace the table of slots, and notify the node if waiting commands may be affected."""
        known, logged = self.shard_map.ownership, self.record.ownership
        self.unclaimed = self.shard_map.cached(
            ("unclaimed", logged), lambda: self._slots_gained(known.news(logged))
        )
        # Orphans appear to belong to the first shard only until a peer reports their real owner.
        held = self.unclaimed | {
            slot for slot in self.host.orphans if self.shard_map.ownership.since(slot) is None
        }
        if self.awaits_owners:
            held |= self.shard_map.slot_set_of(self.own)
        if self._behind is not None:
            held |= self._behind[0]
        held |= self.host.hidden_owned_slots
        incomplete, before = held, self.table
        if self.export is not None and self.export.is_pausing:
            held |= self.export.slots
        held = before.held if held == before.held else held  # the native path compares by identity
        leaving = frozenset() if self.export is None else self.export.left
        is_behind = bool(self.unclaimed) or self._behind is not None
        self.table = SlotTable(self.shard_map, self.own, self.record, leaving, incomplete, held, is_behind)
        conditions = self.record.version, self.table.has_foreign_keys, self.holds_scripts, self.busy
        if held is not before.held or conditions != self._conditions:
            self._conditions = conditions
            self.host.on_route_changed()

    @property
    def holds_scripts(self) -> bool:
        """Whether all scripts must wait, because they could use keys of slots that are about to be given."""
        return self.export is not None and self.export.is_pausing

    @property
    def has_limited_hold(self) -> bool:
        """Whether a move holds commands until a time limit, or until its change of owner commits. They must
        not time out: a primary that cannot commit steps down, and their wait for a primary begins then."""
        is_claiming = bool(self.unclaimed) and self.is_changing
        return is_claiming or self.holds_scripts or bool(self.throttle.slots)

    @property
    def blocks_writes_to_any_key(self) -> bool:
        """Whether a slot move currently blocks commands that can change any key, such as FLUSHALL."""
        return self.holds_scripts or self.incoming.blocks_writes_to_any_key

    @property
    def shard_numbers_named(self) -> int:
        """The highest shard number in the slot record and among the owners of moved slots, or 0.

        The number may belong to a removed shard, because the local log can still list that shard as an owner
        long after its removal.
        """
        runs = (*self.record.ownership.runs, *self.shard_map.ownership.runs)
        named = {run.since.shard for run in runs} | self.record.closed | self.record.reserved_ids
        return max(map(int, named), default=0)

    @property
    def busy(self) -> bool:
        """Whether slot moves have unfinished work: a move is in progress, commands for some slots must
        wait, or keys of slots that the shard does not own remain to be deleted."""
        record = self.record
        return bool(self.export or record.incoming or record.leftovers or self.table.held)

    def _catch_up(self) -> None:
        """Start serving newly received slots once the local engine has applied all their keys, so that a
        replica never serves part of a slot."""
        assert self._behind is not None
        slots, offset = self._behind
        committed, applied = self.host.offsets()
        self._behind = slots, committed if offset is None else offset
        if applied >= (committed if offset is None else offset):
            self._behind = None
            self.update_held()

    # -- moves -----------------------------------------------------------------------------------------

    def start(self, slots: Iterable[Slot], to: ShardId, hold_us: int = 0, bytes_per_s: int = 0) -> Export:
        """Start moving `slots` to shard `to`. `hold_us` limits the last pause, and `bytes_per_s` the copy; 0
        is their default. Raises ValueError with the reason if the move cannot start."""
        wanted = frozenset(slots)
        term = self.host.served_term()
        if term is None:
            raise ValueError("this node is not the shard's primary, or is handing over")
        if self.refusal:
            raise ValueError(self.refusal)
        if self.export is not None:
            raise ValueError(f"a move of slots to shard {self.export.to} is under way")
        if not wanted:
            raise ValueError("a move takes at least one slot")
        if to not in (shard.id for shard in self.shard_map.topology.shards):
            raise ValueError(
                f"shard {to} is not known here: was `azimuth shard add` or `remove` interrupted?"
            )
        if to in self.record.closed:
            raise ValueError(f"shard {to}: {being_removed(to)}")
        if self.awaits_owners:
            raise ValueError(f"shard {self.own} has not learned yet which slots it owns")
        if to == self.own:
            raise ValueError(f"shard {to} owns them already")
        foreign = [slot for slot in sorted(wanted) if self.shard_map.owner(slot) != self.own]
        if foreign or self.unclaimed & wanted:
            raise ValueError(f"shard {self.own} does not own slot {foreign[0] if foreign else min(wanted)}")
        self._number += 1
        move = MoveId(self.own, term, self._number)
        export = self.export = Export(
            self,
            self.engine,
            self._log,
            move,
            wanted,
            to,
            hold_us,
            bytes_per_s,
            self.update_held,
            self._on_export_over,
            self._on_decided,
        )
        self._log.info("move_started", slots=len(wanted), to=to)
        export.resume()
        return export

    def _on_decided(self, names: Names) -> None:
        self._given_names = names

    def _on_export_over(self, export: Export) -> None:
        self.export = None
        self.last = export
        self._log.info("move_over", to=export.to, left=len(export.left), trouble=export.trouble)
        self.update_held()

    def forget(self, *, is_primary: bool) -> None:
        """Abort this node's slot move work after its engine has stopped serving or become disconnected.

        An outgoing move is not aborted if this node is still primary and has already proposed the
        ownership change to Raft, because that change may still commit.
        """
        if self._sweeping is not None:
            self._sweeping.has_failed, self._sweeping = True, None
        self._given_names = None
        if not is_primary:
            self.engine.close()
        self.incoming.forget(is_primary=is_primary)
        if self.export is not None and (self.export.can_stop or not is_primary):
            self.export.stop("the primary has lost its role, or its engine")

    def on_own_effects(self, payload: bytes) -> None:
        # A timer fetches the newest entries from C. So one after each entry would make Python handle every
        # commit of the clients by itself, instead of a tick's commits together.
        if self.export is not None and self.export.awaits_commit:
            self.export.resume_after(0)
        if self.incoming.pieces is not None:
            self.incoming.pieces.on_effects(payload)
            if self.incoming.pieces.awaits_commit:
                self.host.call_later(0, self.incoming.resume)

    def resume(self) -> None:
        """Continue both sides of a move, because something that they may wait for has happened."""
        self.incoming.resume()
        if self.export is not None:
            self.export.resume()

    # -- messages and time -----------------------------------------------------------------------------

    def on_message(self, sender: NodeId, message: SlotMessage) -> None:
        match message:
            case MoveRequest():
                self.incoming.on_request(sender, message)
            case MoveAnswer():
                if self.export is not None:
                    self.export.on_answer(message)
            case MoveQuestion():
                self._on_question(sender, message.move)
            case SlotUpdate():
                theirs = decode_ownership(message.ownership)
                self.learn_update(theirs)
                if theirs.digest != self.shard_map.ownership.digest:
                    self.host.send_slots(sender, SlotUpdate(self.shard_map.ownership.encode()))

    def on_gossip(self, sender: NodeId, digest: int) -> None:
        if digest != self.shard_map.ownership.digest:
            self.host.send_slots(sender, SlotUpdate(self.shard_map.ownership.encode()))

    def _on_question(self, sender: NodeId, move: MoveId) -> None:
        """Answer the target shard's question whether the slot move `move` has ended.

        Sends `MoveOver` if it has ended, and nothing otherwise. This node answers only if it is primary, and
        has applied an entry of a term that is at least the move's. Before that, a former primary could
        be elected again and commit its decision, after the target has deleted its copy.
        """
        term = self.host.served_term()
        if term is None or self.awaits_owners or not self.host.has_applied_entry_of_term():
            return
        if term < move.term and not (self.was_lost() and self._maybe_confirm_lost(move, term)):
            return
        if self.export is not None and self.export.move == move:
            return
        over = MoveOver(self.shard_map.ownership.encode())
        self.host.send_slots(sender, MoveRequest(move, 0, over))

    def _maybe_confirm_lost(self, move: MoveId, term: Term) -> bool:
        """Propose an unchanged record, and return whether it has committed. That proves that this log had no
        leader after `term` when `move` began, so the move's higher term is from a log that was lost."""
        key = move, term
        if key not in self._confirmations and self.change():
            self._confirmations[key] = self.record.version + 1
        return key in self._confirmations and self.record.version >= self._confirmations[key]

    def on_tick(self) -> None:
        if self._behind is not None:
            self._catch_up()
        term = self.host.served_term()
        if self.export is not None:
            self.export.on_tick()
        if term is None:
            return
        self._claim()
        self.incoming.on_tick()
        self._end_cleanup()
        # The uncommitted change may end the last cleanup, after which its slots can return.
        if self.table.left_over and self._sweeping is None and not self.is_changing:
            self._sweep(self.table.left_over)

    # -- leftovers -------------------------------------------------------------------------------------

    def _sweep(self, slots: frozenset[Slot]) -> None:
        """Begin to delete the keys that slot moves have left behind in `slots`."""
        if not self.host.are_foreign_keys_hidden():
            return  # retry on the next tick
        cleanup = self._sweeping = Cleanup(self.host, slots, self._on_cleanup_step)
        names, self._given_names = self._given_names, None
        if names is not None and names.covers(self.host.served_term(), slots):
            cleanup.delete(names.batches())
        else:
            cleanup.scan()

    def _on_cleanup_step(self) -> None:
        self.cleanup_steps += 1
        self._end_cleanup()

    def _end_cleanup(self) -> None:
        """Record a finished cleanup in the log, or drop a failed one, so that the next tick repeats it."""
        if (cleanup := self._sweeping) is None:
            return
        if cleanup.has_failed:
            self._sweeping = None
        elif cleanup.is_finished and self.change(leftovers=self.record.leftovers - cleanup.slots):
            self._log.info("leftovers_deleted", slots=len(cleanup.slots))
            self._sweeping = None
