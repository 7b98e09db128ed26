"""Answers AZIMUTH.CHANGES: finds in the log the keys whose invalidations a client with BCAST has missed.

1. The position in the reply is the commit index from before a ROLE on the client's own lane. The engine has
   written the invalidations up to that index ahead of the reply to ROLE.
2. The search begins when that reply has passed the gate. The log then has every change from before the lane
   began to track.
3. All clients ask after a failover, so those that are waiting share one pass. It reads the newest entry
   first, so that a client whose position is too old harms no other, and still gets the latest changes.
4. A client can ask for any part of the log, so it gets only the names that match its user's key patterns.
5. An answer says whether it may lack keys: because the search has reached a limit, or because a command such
   as FLUSHALL does not name the keys that it changes. The node also logs a warning.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from azimuth.cluster.access.access_string import split_selectors
from azimuth.cluster.front.commands.changed_keys import INCOMPLETE_MARK, Changes
from azimuth.cluster.front.lanes.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.channel_patterns import PATTERN_BYTES_MAX, can_match_exactly, matches
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.search.queries.permissions import covers, readable_patterns
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.shard.uncommitted import KeysOf
from azimuth.cluster.types import Index

SEARCH_BYTES_MAX: Final = 64 << 20  # of log entries in one pass
FOUND_BYTES_MAX: Final = 8 << 20  # of the invalidations that one pass can cause for a client
FRAME_BYTES: Final = 32  # of an invalidation, besides its key
STEP_WORK: Final = 1_000  # commands between two turns of the event loop
ENTRY_WORK: Final = 10  # an entry may have to be read from the disk
# These change no key, although the channel of the first counts as one, and the second is a write.
_WITHOUT_KEYS: Final = (b"SPUBLISH", b"FUNCTION")
_ROLE: Final = encode_command([b"ROLE"])


class _Query(NamedTuple):
    lane: ClientLane
    prefixes: tuple[bytes, ...]
    patterns: list[bytes]  # of the keys that the user may read
    since: int
    position: int
    on_done: Callable[[bytes], None]

    def answer(self, keys: dict[bytes, None], *, is_complete: bool) -> Iterator[bool]:
        """Reply with those of `keys` that concern the client, and yield True whenever the event loop should
        run."""
        found = [] if self.lane.closed else [key for key in keys if key.startswith(self.prefixes)]
        if b"*" not in self.patterns:
            unchecked, found = iter(found), []
            while step := list(islice(unchecked, 1 + STEP_WORK // (1 + len(self.patterns)))):
                found += [key for key in step if any(_allows(pattern, key) for pattern in self.patterns)]
                yield True
        if not self.lane.closed:
            self.on_done(Changes(self.position, found if is_complete else [*found, INCOMPLETE_MARK]).encode())
        yield True


def _allows(pattern: bytes, key: bytes) -> bool:
    """Return whether an ACL's key pattern certainly matches `key`."""
    if can_match_exactly(pattern, key):
        return matches(pattern, key)
    return covers(pattern, key[:PATTERN_BYTES_MAX])


class KeySearch:
    """A primary's `ChangeSource`."""

    def __init__(self, context: NodeContext, keys_of: KeysOf) -> None:
        self._context = context
        self._keys_of = keys_of
        self._waiting: list[_Query] = []
        self._steps: Iterator[bool] | None = None  # set while there is work

    def find(
        self,
        lane: ClientLane,
        user: str,
        prefixes: Sequence[bytes],
        since: int | None,
        on_done: Callable[[bytes], None],
    ) -> None:
        position = self._context.replica.stream.index

        def on_role(reply: bytes) -> None:
            if reply[:1] == b"-":  # a script keeps the engine busy
                on_done(reply)
            elif since is None:
                on_done(Changes(position, []).encode())
            else:
                self._add(_Query(lane, tuple(prefixes), self._patterns_of(user), since, position, on_done))

        lane.submit(ReplyTo(on_role), _ROLE)

    def _patterns_of(self, user: str) -> list[bytes]:
        users = self._context.users
        if users.is_open:
            return [b"*"]
        return readable_patterns(split_selectors(users.rules_of(user).split()) or [])

    def _add(self, query: _Query) -> None:
        self._waiting.append(query)
        if self._steps is None:
            self._steps = self._run()
            self._context.host.call_soon(self._step)

    def _step(self) -> None:
        assert self._steps is not None
        if next(self._steps, False):
            self._context.host.call_soon(self._step)
        else:
            self._steps = None

    def _run(self) -> Iterator[bool]:
        """Answer the waiting queries, and yield True whenever the event loop should run."""
        while self._waiting:
            queries, self._waiting = self._waiting, []
            yield from self._search(sorted(queries, key=lambda query: query.since))

    def _search(self, queries: list[_Query]) -> Iterator[bool]:
        """Answer `queries`, of which the last has the newest position, in one pass over the log."""
        context, keys = self._context, dict[bytes, None]()
        prefixes = tuple({prefix for query in queries for prefix in query.prefixes})
        index = context.replica.stream.index
        read_bytes = found_bytes = work = 0
        has_unknown_keys = False
        while queries:
            if index <= queries[-1].since or queries[-1].lane.closed:
                yield from queries.pop().answer(keys, is_complete=not has_unknown_keys)
                continue
            if index < context.raft.first_index or read_bytes > SEARCH_BYTES_MAX:
                break
            (entry,) = context.raft.entries(index, index, 1)
            if entry.kind is EntryKind.LOAD:
                break
            for effect in commands_in(entry.payload) if entry.kind is EntryKind.EFFECTS else ():
                changed = () if effect[0].upper() in _WITHOUT_KEYS else self._keys_of(effect)
                if changed is None and not has_unknown_keys:
                    has_unknown_keys = True
                    command = effect[0].decode(errors="replace").upper()
                    context.log.warning("changed_keys_unknown", clients=len(queries), command=command)
                for key in changed or ():
                    if key.startswith(prefixes) and key not in keys and found_bytes <= FOUND_BYTES_MAX:
                        keys[key] = None
                        found_bytes += len(key) + FRAME_BYTES
                if (work := work + 1) >= STEP_WORK:
                    work = 0
                    yield True
            if found_bytes > FOUND_BYTES_MAX:
                break
            index, read_bytes = Index(index - 1), read_bytes + len(entry.payload)
            if (work := work + ENTRY_WORK) >= STEP_WORK:
                work = 0
                yield True
        if queries:
            context.log.warning("invalidations_incomplete", clients=len(queries))
        for query in queries:
            yield from query.answer(keys, is_complete=False)
