"""Deletes expired data in small log entries, after the engine's own deletions did not fit into one entry.

The engine deletes many expired hash fields, or the expired keys that a command reads, in one atomic unit. If
that unit is too large, the primary undoes it, and every later primary would produce it again. So the leader
rebuilds its engine as a replica, which deletes nothing by itself, and logs the deletions before it promotes
the engine. The entries hold ordinary `DEL` and `HDEL` commands, and all engines apply them from the log.

Rules:
1. The undone effects only name candidates, because a client's undone deletion looks like an expiry. A key or
   field is deleted only if the rebuilt engine reports it as absent. So no client can see a change, and the
   cleanup may stop after any entry.
2. The caller starts a step only while the engine has applied all effects in the log, and calls `cancel_step`
   before that changes.
3. The undone effects may be only the beginning of the unit, which bounds the memory (batcher.py). If the rest
   is still too large, another cleanup follows. Each deletes at least one key or field of an expiry.

Left out: a field whose name and key together exceed `DELETION_BYTES_MAX`, because no entry can name both.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import hiredis

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.shard.batcher import ENTRY_BYTES_MAX
from azimuth.cluster.shard.effect_scanner import DELETIONS, STEP_BYTES, Chunk, pieces

# A key's name may nearly fill an ordinary entry, so a deletion may be larger. It still fits a peer message.
DELETION_BYTES_MAX: Final = ENTRY_BYTES_MAX + (3 << 20)
_FIELDS_MAX: Final = 1024  # of one deletion
_ABSENT_FIELD: Final = -2  # the reply of HPEXPIRETIME
# A script can create a name that is longer than a client may send. Such a name is sent in two halves.
_WORD_BYTES_MAX: Final = ENTRY_BYTES_MAX // 2
_JOIN_HALVES: Final = (
    b"local words = {} for at = 1, #ARGV, 2 do words[#words + 1] = ARGV[at] .. ARGV[at + 1] end "
    b"return redis.call(unpack(words))"
)


class _Candidate(NamedTuple):
    """A key, or some fields of a hash, that the undone effects have deleted."""

    database: bytes
    key: bytes
    fields: Sequence[bytes] = ()


class ExpiryCleanup:
    """The deletion of the expired keys and fields that some undone effects name. It works in short steps,
    each of which results in at most one log entry."""

    def __init__(
        self, engine: OpensLanes, undone: Sequence[Chunk], on_step_done: Callable[[bytes], None]
    ) -> None:
        """Prepare the cleanup. `undone` has the chunks of the effects that followed the committed ones.
        `on_step_done` receives the effects that the caller must log, which may be empty."""
        self.is_done = False
        self.undone_bytes = sum(map(len, undone))
        self._engine = engine
        self._on_step_done = on_step_done
        self._database: bytes | None = None  # the database that the stream has selected, once it is known
        self._steps = self._candidates_by_step(undone)
        self._candidates: list[_Candidate] = []  # of the current step
        self._lane: Lane | None = None

    def start_step(self) -> None:
        """Ask the engine about the next candidates. Does nothing while a step is under way."""
        if self._lane is not None:
            return
        if self._database is None:
            self._ask([_encode(b"CLIENT", b"LIST", b"TYPE", b"master")], self._note_database)
        elif candidates := self._candidates or next(self._steps):
            self._candidates = candidates
            queries = [query for candidate in candidates for query in _queries(candidate)]
            self._ask(queries, lambda replies: _deletions(candidates, iter(replies)))
        else:
            self._on_step_done(b"")

    def cancel_step(self) -> None:
        """Abandon the current step, if any, so that `start_step` repeats it."""
        if self._lane is not None:
            self._lane.close()
            self._lane = None

    def _ask(self, queries: list[bytes], effects_of: Callable[[list[object]], bytes]) -> None:
        """Send `queries` to the engine, and end the step with the effects that follow from the replies."""
        reader = hiredis.Reader()
        replies: list[object] = []

        def end_step(effects: bytes = b"") -> None:
            self.cancel_step()
            self._candidates = []
            self._on_step_done(effects)

        def on_data(data: bytes) -> None:
            reader.feed(data)
            while (reply := reader.gets()) is not False:
                replies.append(reply)
            if len(replies) == len(queries):
                end_step(effects_of(replies))

        self._lane = self._engine.open_lane(on_data, end_step)
        self._lane.write(b"".join(queries))

    def _note_database(self, replies: list[object]) -> bytes:
        """Record the database in which the undone effects began: that of the engine's feed. Logs nothing."""
        found = re.search(rb" db=(\d+) ", replies[0]) if isinstance(replies[0], bytes) else None
        self._database = found[1] if found else b"0"
        return b""

    def _candidates_by_step(self, undone: Sequence[Chunk]) -> Iterator[list[_Candidate]]:
        """Yield the candidates of each step. A step parses about `STEP_BYTES`, and may have no candidate."""
        assert self._database is not None
        database, step_bytes = self._database, 0
        step: list[_Candidate] = []
        for parsed_bytes, effects in _joined_effects(pieces(undone, self.undone_bytes)):
            step_bytes += parsed_bytes
            for effect in effects:
                if effect[0].upper() == b"SELECT":
                    database = effect[1]
                for candidate in _candidates(database, effect):
                    step.append(candidate)
                    step_bytes += len(candidate.key) + sum(map(len, candidate.fields))
                    if step_bytes >= STEP_BYTES:
                        yield step
                        step, step_bytes = [], 0
            if step_bytes >= STEP_BYTES:
                yield step
                step, step_bytes = [], 0
        yield step
        self.is_done = True
        yield []


def _joined_effects(stream: Iterator[bytes]) -> Iterator[tuple[int, list[list[bytes]]]]:
    """Yield the size of each piece of `stream`, and the next effects. Consecutive HDELs of one key become one
    effect, because Redis repeats the key for each expired field."""
    reader = hiredis.Reader()
    effects: list[list[bytes]] = []
    for piece in stream:
        reader.feed(piece)
        while (effect := reader.gets()) is not False:
            if effects and effect[0].upper() == b"HDEL" and effect[:2] == effects[-1][:2]:
                effects[-1] += effect[2:]
            else:
                effects.append(effect)
        yield len(piece), effects[:-1]
        del effects[:-1]
    yield 0, effects


def _candidates(database: bytes, effect: list[bytes]) -> Iterator[_Candidate]:
    """Yield the keys or the groups of fields that `effect` deletes."""
    name = effect[0].upper()
    if name == b"HDEL":
        key, group_bytes = effect[1], 0
        group: list[bytes] = []
        for field in effect[2:]:
            # Each group repeats the key, so a long key gets larger groups.
            is_full = len(group) == _FIELDS_MAX or group_bytes + len(field) > max(STEP_BYTES, len(key) // 32)
            if group and is_full:
                yield _Candidate(database, key, group)
                group, group_bytes = [], 0
            group.append(field)
            group_bytes += len(field)
        yield _Candidate(database, key, group)
    elif name in DELETIONS:
        yield from (_Candidate(database, key) for key in effect[1:])


def _queries(candidate: _Candidate) -> Iterator[bytes]:
    """Yield the commands that show whether a candidate has expired. EXISTS comes last, so that a key which
    expires in between is not taken for a hash with expired fields."""
    database, key, fields = candidate
    yield _encode(b"SELECT", database)
    if fields:
        yield _encode_query(b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(fields), *fields)
    yield _encode_query(b"EXISTS", key)


def _deletions(candidates: list[_Candidate], replies: Iterator[object]) -> bytes:
    """Return the effects that delete the absent candidates, given the replies to their `_queries`."""
    effects, selected = bytearray(), None
    for database, key, fields in candidates:
        is_selected, times, exists = next(replies) == b"OK", next(replies) if fields else [], next(replies)
        times = times if isinstance(times, list) else []  # an error shows nothing
        absent = [field for field, time in zip(fields, times, strict=False) if time == _ABSENT_FIELD]
        if not is_selected or not (exists == 0 or (exists == 1 and absent)):
            continue
        deletion = _encode(b"HDEL", key, *absent) if exists else _encode(b"DEL", key)
        if len(effects) + len(deletion) <= DELETION_BYTES_MAX:
            effects += deletion if database == selected else _encode(b"SELECT", database) + deletion
            selected = database
    return bytes(effects)


def _encode_query(*words: bytes) -> bytes:
    """Encode a read command so that the engine accepts it, however long its words are."""
    if max(map(len, words)) <= _WORD_BYTES_MAX:
        return _encode(*words)
    halves = (half for word in words for half in (word[: len(word) // 2], word[len(word) // 2 :]))
    return _encode(b"EVAL_RO", _JOIN_HALVES, b"0", *halves)


def _encode(*words: bytes) -> bytes:
    return bytes(hiredis.pack_command(words))  # type: ignore[arg-type]
