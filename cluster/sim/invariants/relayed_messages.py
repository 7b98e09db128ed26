"""A shard's log has the messages of each other shard once and in order. A gap needs the report of a loss."""

from collections import defaultdict
from typing import Final

from azimuth.cluster.shard.publications import messages_in
from azimuth.cluster.types import ShardId

_AMBIGUOUS: Final = (ShardId(""), 0)  # the origin of a message that was published more than once


class RelayedMessages:
    """The origin of each committed message, and how far each shard has got the messages of the others."""

    def __init__(self) -> None:
        self.copies = 0
        self._origins: dict[tuple[bytes, bytes], tuple[ShardId, int]] = {}  # its shard, and its place there
        self._published: defaultdict[ShardId, list[tuple[bytes, bytes]]] = defaultdict(list)
        self._received: dict[tuple[ShardId, ShardId], int] = {}  # the last place, by receiver and origin
        self._may_have_gap: set[tuple[ShardId, ShardId]] = set()

    def on_loss_reported(self, shard: ShardId, origin: ShardId) -> None:
        self._may_have_gap.add((shard, origin))

    def on_committed(self, shard: ShardId, payload: bytes) -> None:
        """Check the messages in the next effects of `shard`. Raises AssertionError for a wrong copy."""
        for logged in messages_in(payload):
            message = logged.channel, logged.text
            if logged.is_copy:
                self._check_copy(shard, message)
            elif not logged.is_sharded:
                origin = shard, len(self._published[shard])
                self._origins[message] = _AMBIGUOUS if message in self._origins else origin
                self._published[shard].append(message)

    def _check_copy(self, shard: ShardId, message: tuple[bytes, bytes]) -> None:
        assert message in self._origins, f"shard {shard} has a copy of {message}, which is not committed"
        if self._origins[message] is _AMBIGUOUS:
            return
        origin, place = self._origins[message]
        last = self._received.get((shard, origin), place - 1)  # a new shard lacks the earlier messages
        self._received[shard, origin] = place
        self.copies += 1
        if (shard, origin) not in self._may_have_gap:
            assert place > last, f"shard {shard} has {message} of shard {origin} twice, or too late"
            skipped = self._published[origin][last + 1 : place]
            missed = [one for one in skipped if self._origins[one] is not _AMBIGUOUS]
            assert not missed, f"shard {shard} lacks {missed[0]} of shard {origin}, and no loss was reported"
