"""Orders the shards' changes across slot moves.

The feed has reached one epoch of each slot (shard/routing/slot_ownership.py), and shows only the changes of
the shard that owns the slot with that epoch.

1. A record in which the owner gives slots away raises their epoch. What a record repeats about other
   shards does not, because the feed may not have shown their last changes yet.
2. At a record that claims a later epoch, a shard waits. A slot is given before it is claimed, so the waits
   form no cycle.
3. Before it passes a claim, a shard shows the keys and fields that expired on their way (decoder.py).
"""

from collections.abc import Mapping
from typing import Final

from azimuth.cluster.changes.decoder import DELETING_KEYS, Decoder, own_slots
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.tokens import ShardToken, Token
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.shard.log_reader import OtherLog
from azimuth.cluster.shard.routing.slot_ownership import Awaited, Ownership, Run, SlotRecord
from azimuth.cluster.shard.routing.slots import key_slot, slots_in
from azimuth.cluster.types import ShardId

EXPIRIES_MAX: Final = 1_000  # in one batch
DELETED_KEYS_MAX: Final = 50_000  # in each of the two sets that recognize a repeated expiry
DELETED_KEY_BYTES_MAX: Final = 256


class Merger:
    """The decoders of all shards that the feed has opened, and the epochs that it has reached."""

    def __init__(self, token: Token, table: CommandTable, key_filter: KeyFilter) -> None:
        self.decoders: dict[ShardId, Decoder] = {}
        self._cluster_id, self._owners = token.cluster_id, token.owners
        self._table, self._filter = table, key_filter
        self._waiting: dict[ShardId, Ownership] = {}  # with the epochs that did not suffice
        self._unshown: dict[ShardId, list[bytes]] = {}  # the expired keys of a claim, in descending order
        # Keys whose last change in this reader was their deletion. Forgetting one only risks a repetition.
        self._deleted, self._deleted_earlier = set[bytes](), set[bytes]()
        for shard, part in sorted(token.shards.items()):
            self.open(shard, part)

    def token(self) -> Token:
        return Token(
            self._cluster_id, self._owners, {shard: it.token() for shard, it in self.decoders.items()}
        )

    def open(self, shard: ShardId, token: ShardToken) -> None:
        self.decoders[shard] = Decoder(shard, token, self._table, self._filter)
        self.decoders[shard].show_slots(self._owners)

    def owners(self) -> set[ShardId]:
        """Return the shards whose changes of some slot come next. They need not be open yet."""
        return {run.since.shard for run in self._owners.runs}

    def is_waiting(self, shard: ShardId) -> bool:
        """Return whether `shard` cannot continue until another shard has given it slots."""
        return self._waiting.get(shard) is self._owners

    def advance(self, shard: ShardId, end: int | None) -> list[Change]:
        """Return the next changes of `shard` before the offset `end`. Raises OtherLog."""
        decoder = self.decoders[shard]
        record = decoder.record
        changes = decoder.decode(end) if record is None else self._pass_record(decoder, record)
        self._note_deletions(changes)
        return changes

    def _pass_record(self, decoder: Decoder, record: SlotRecord) -> list[Change]:
        shard, before = decoder.shard, decoder.position.owned
        if record.awaited is Awaited.ALL_SHARDS:
            raise OtherLog("it has lost all its disks, and has begun a new log")
        owned, arriving = own_slots(shard, before, record)
        claims = Ownership(Run(it.first, it.last, it.since) for it in owned.news(before))
        if claims.news(self._owners):
            self._waiting[shard] = self._owners
            return []
        if decoder.expired and claims.runs and (changes := self._expiries(decoder, claims)):
            return changes
        self._unshown.pop(shard, None)
        gifts = (Run(it.first, it.last, it.since) for it in record.ownership.news(before) if it.before)
        self._owners = self._owners.merged(Ownership(gifts))
        decoder.pass_record(owned, arriving)
        if owned != before:
            decoder.show_slots(self._owners)
        return []

    def _expiries(self, decoder: Decoder, claims: Ownership) -> list[Change]:
        """Return the next deletions of keys and fields that expired before their slots' `claims`."""
        position, shown = decoder.position, decoder.shown_expiry
        if decoder.shard not in self._unshown:
            outdated = [(it.first, it.last) for it in self._owners.news(claims) if it.before]
            slots = slots_in([(run.first, run.last) for run in claims.runs]) - slots_in(outdated)
            keys = (key for key in decoder.expired if key_slot(key) in slots)
            self._unshown[decoder.shard] = sorted(keys, reverse=True)
        unshown, changes = self._unshown[decoder.shard], list[Change]()
        while unshown and len(changes) < EXPIRIES_MAX:
            key = unshown.pop()
            if shown is not None and key <= shown:
                continue
            decoder.shown_expiry, fields = key, decoder.expired[key]
            if self._filter.matches(key) and key not in self._deleted and key not in self._deleted_earlier:
                name, arguments = (b"UNLINK", [key]) if fields is None else (b"HDEL", [key, *sorted(fields)])
                place = f"{position.offset}.e{len(unshown)}"
                changes.append(
                    Change(
                        decoder.shard, place, position.time_ms, 0, name, arguments, (key,), may_repeat=True
                    )
                )
        return changes

    def _note_deletions(self, changes: list[Change]) -> None:
        deleted, earlier = self._deleted, self._deleted_earlier
        for change in changes:
            if change.name in DELETING_KEYS:
                if len(change.keys[0]) <= DELETED_KEY_BYTES_MAX:
                    deleted.add(change.keys[0])
            elif deleted or earlier:
                deleted.difference_update(change.keys)
                earlier.difference_update(change.keys)
        if len(deleted) > DELETED_KEYS_MAX:
            self._deleted, self._deleted_earlier = set(), deleted

    def has_reached(self, ends: Mapping[ShardId, int]) -> bool:
        """Return whether no shard has more changes before its offset in `ends`. A shard that waits there
        received its slots after the other shard's end."""
        return all(
            self.is_waiting(shard)
            or (shard in ends and it.token().position.offset >= ends[shard] and it.record is None)
            for shard, it in self.decoders.items()
        )
