"""Makes the commands about all keys cover each slot once, although slots move between the shards' replies.

A shard's reply counts only if the shard has served exactly the slots of the router's layout, both in its last
report before the command and in a report right behind it. Otherwise the command runs there again, once the
router and the shard agree. A shard that gets slots later is asked again too.
"""

from typing import Final, NamedTuple

from azimuth.cluster.errors import Err, TryAgain
from azimuth.cluster.front.commands.cursors import is_issued_by, with_shifted_mark
from azimuth.cluster.front.commands.routes import CHECK_LAYOUT, ROUTES, NodeReport, decode_report
from azimuth.cluster.front.protocol.resp import OK, encode_bulk, encode_command, strict_integer
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.shard.ledger import REPLY_LOST
from azimuth.cluster.types import ShardId

HOLDS_SHARED_STATE = False

ABOUT_ALL_KEYS: Final = frozenset({"dbsize", "flushall", "flushdb", "keys", "randomkey", "scan"})
SLOTS_MOVING: Final = TryAgain("Slots are moving between shards, and this command needs all of them")
ATTEMPTS_MAX: Final = 10  # at each shard
_NODE_CURSORS: Final = 10**14  # see front/commands/cursors.py
_MARKED_CURSORS: Final = range(10**13, _NODE_CURSORS)
_START_CURSORS: Final = range(10**12, 10**13)  # they begin a shard, as a node's restart cursors do
_EXACT_PREFIXES: Final = 89  # a cursor with a greater prefix exceeds 2^53
_ALL_PREFIXES: Final = 89_999  # below 2^63
_LAYOUTS_MIN: Final = 4  # the number of successive layouts that a prefix tells apart


class _Result(NamedTuple):
    slots: int  # those that the reply covers, as a bit mask
    reply: bytes


class KeyspaceCommand:
    """The progress of one command that reads or deletes all keys, one shard after another."""

    def __init__(self, routes: RoutingTable, raw: bytes, *, is_flush: bool = False) -> None:
        self._routes, self._raw, self._is_flush = routes, raw, is_flush
        self._results: dict[ShardId, _Result] = {}
        self._errors: dict[ShardId, bytes] = {}
        self._reports: dict[ShardId, list[NodeReport]] = {}  # the last one before each attempt
        self._attempted_slots: dict[ShardId, int] = {}  # in the last attempt, as a bit mask
        self._flushed_slots = 0
        self.received_bytes = 0

    def next_shard(self) -> ShardId | None:
        """Return a shard that still has to run the command, or None if `take_replies` can be called."""
        shards = (shard for shard in self._routes.shards if shard not in self._errors)
        return next((shard for shard in shards if not self._is_covered(shard)), None)

    def _is_covered(self, shard: ShardId) -> bool:
        slots = self._routes.bitmaps[shard]
        if self._is_flush:
            return not slots & ~self._flushed_slots
        return shard in self._results and self._results[shard].slots == slots

    def _last_report(self, shard: ShardId) -> NodeReport | None:
        primary = self._routes.primaries.get(shard)
        return None if primary is None else self._routes.reports[primary.node]

    def begin(self, shard: ShardId) -> tuple[bytes, bytes] | None:
        """Begin an attempt at `shard`, and return the command and the request for the report behind it.
        Returns None if the attempt must wait for another poll of the shard."""
        report, used = self._last_report(shard), self._reports.setdefault(shard, [])
        if report is None or report.layout is None or (used and report is used[-1]):
            return None
        if report.awaits_slots or report.layout.slots.get(shard) != self._routes.layout.slots[shard]:
            return None
        used.append(report)
        self._attempted_slots[shard] = self._routes.bitmaps[shard]
        return self._raw, encode_command([ROUTES, b"%b %b" % (report.layout.id.encode(), CHECK_LAYOUT)])

    def on_reply(self, shard: ShardId, reply: bytes) -> None:
        """Record the reply to the command. It covers no slot until `on_report` confirms that."""
        self.received_bytes += len(reply)
        if reply[:1] == b"-" and not (self._is_flush and reply == REPLY_LOST):
            self.fail(shard, reply)
        else:
            self._results[shard] = _Result(0, reply)

    def on_report(self, shard: ShardId, reply: bytes) -> None:
        if reply[:1] == b"-" or shard in self._errors:
            self.fail(shard, reply)
            return
        if reply == OK or self._has_same_slots(shard, decode_report(reply.partition(b"\r\n")[2][:-2])):
            self._results[shard] = self._results[shard]._replace(slots=self._attempted_slots[shard])
            self._flushed_slots |= self._attempted_slots[shard]
        elif len(self._reports[shard]) >= ATTEMPTS_MAX:
            self.fail(shard, SLOTS_MOVING.resp())

    def _has_same_slots(self, shard: ShardId, report: NodeReport) -> bool:
        """Return whether `report` shows that `shard` serves the same slots as before its latest attempt."""
        before = self._reports[shard][-1].layout
        assert before is not None, "`begin` has checked it"
        after, slots = report.layout or before, before.slots[shard]
        return not report.awaits_slots and (after.epoch, after.slots.get(shard)) == (before.epoch, slots)

    def fail(self, shard: ShardId, error: bytes) -> None:
        """End the attempts at `shard`, and keep its first error."""
        self._errors.setdefault(shard, error)

    def take_replies(self) -> list[bytes]:
        """Remove and return the replies to merge. They show whether a failed flush has run anywhere."""
        results, self._results, errors = self._results, {}, list(self._errors.values())
        if self._is_flush:
            return errors + [OK] * bool(results)
        return errors or [results[shard].reply for shard in self._routes.shards]


class ScanStep(KeyspaceCommand):
    """One call of SCAN, which reads the shards one after another.

    After slots have moved, the scan starts again: a key may have moved to a shard that it has passed. So the
    client's cursor names the layout. It is a node's cursor with the layout's epoch added to the engine's
    mark, and with a prefix for the shard. The prefix tells a few layouts apart too, which is the only check
    if a node does not report its mark.
    """

    def __init__(self, routes: RoutingTable, args: list[bytes]) -> None:
        """Take the client's command `args`. Raises Err if its cursor is not a number."""
        super().__init__(routes, b"")
        cursor = strict_integer(args[1])
        if cursor is None or cursor < 0:
            raise Err("invalid cursor")
        self._args, self._cursor = args, cursor
        self._shard, self._epoch = routes.shards[0], routes.layout.epoch  # of the latest attempt
        self._prefixes: list[int] = []  # of that shard and the later ones

    def next_shard(self) -> ShardId | None:
        if self._errors or any(result.slots for result in self._results.values()):
            return None
        routes, count = self._routes, len(self._routes.shards)
        available = _EXACT_PREFIXES if count * _LAYOUTS_MIN <= _EXACT_PREFIXES else _ALL_PREFIXES
        prefixes = [1 + (routes.shards_seen + place) % available for place in range(count)]
        prefix, rest = divmod(self._cursor, _NODE_CURSORS)
        self._epoch, place = routes.layout.epoch, prefixes.index(prefix) if prefix in prefixes else 0
        at_node = self._for_node(rest, routes.shards[place]) if prefix in prefixes else None
        if at_node is None:
            place = at_node = 0
        self._shard, self._prefixes = routes.shards[place], prefixes[place:]
        self._raw = encode_command([self._args[0], b"%d" % at_node, *self._args[2:]])
        return self._shard

    def _for_node(self, cursor: int, shard: ShardId) -> int | None:
        """Reverse `_for_client`. Returns None if `cursor` is from another layout or another engine."""
        if cursor in _START_CURSORS:
            return 0 if cursor == _START_CURSORS[self._epoch] else None
        if cursor not in _MARKED_CURSORS:
            return cursor
        cursor, report = with_shifted_mark(cursor, -self._epoch), self._last_report(shard)
        return (
            None if report and report.cursor_mark and not is_issued_by(cursor, report.cursor_mark) else cursor
        )

    def _for_client(self, cursor: int) -> int:
        """Add the layout's epoch to a node's cursor."""
        if not cursor or cursor in _START_CURSORS:
            return _START_CURSORS[self._epoch]
        return with_shifted_mark(cursor, self._epoch) if cursor in _MARKED_CURSORS else cursor

    def take_replies(self) -> list[bytes]:
        if self._errors:
            return list(self._errors.values())
        _, _, at_node, keys = self._results.pop(self._shard).reply.split(b"\r\n", 3)
        left = self._prefixes[1:] if at_node == b"0" else self._prefixes
        cursor = left[0] * _NODE_CURSORS + self._for_client(int(at_node)) if left else 0
        return [b"*2\r\n" + encode_bulk(b"%d" % cursor) + keys]
