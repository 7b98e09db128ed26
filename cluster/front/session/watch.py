"""A client's watched keys. The engine detects changes, on the client's dedicated lane. This module records
the cases in which the engine cannot, so that EXEC returns null instead of running unguarded.

After a WATCH that failed with a transient error, the client may already have sent its transaction, and that
can arrive after any delay. So the failure lasts as long as the WATCH would have, or until its keys are
watched again. If a pool reuses the connection without UNWATCH, one transaction may get a needless null.
Clients expect MOVED, so that error applies only to a transaction that was pipelined behind the WATCH or uses
one of its keys.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import Slot

UNKNOWN_KEYS: Final = (b"\0the keys of a WATCH that was too large to parse",)  # it counts as transient
_KEY_OVERHEAD_BYTES: Final = 80  # a bytes object and its place in a set


class Watch:
    """The state of WATCH on one connection."""

    def __init__(self) -> None:
        self.is_active = False  # a WATCH was sent to the engine
        self.is_lost = False  # the engine may have missed a change to a watched key
        self.memory_bytes = 0  # an estimate, for all keys
        self._keys = Counter[bytes]()  # with the number of WATCH commands for each
        self._refused_keys: set[bytes] = set()  # their WATCH failed with a transient error
        self._redirected_keys: set[bytes] = set()  # those of them that got MOVED
        self.is_refusal_pipelined = False  # the input has not run out since the failed WATCH

    @property
    def key_count(self) -> int:
        return len(self._keys)

    @property
    def slot(self) -> Slot | None:
        """The slot of one of the watched keys, or None if there is none."""
        return next(map(key_slot, self._keys), None)

    @property
    def fails_exec(self) -> bool:
        """Whether EXEC must return null, because a key is not watched although the client asked for it."""
        return self.is_lost or bool(self._refused_keys)

    def add(self, keys: Sequence[bytes]) -> Callable[[], None]:
        """Record that a WATCH of `keys` was sent to the engine. Returns the function that undoes this."""
        self.is_active = True
        self.memory_bytes += _memory_bytes(keys, self._keys)
        self._keys.update(keys)
        self._refused_keys.difference_update(keys)
        return partial(self._remove, self._keys, keys)

    def _remove(self, watched: Counter[bytes], keys: Sequence[bytes]) -> None:
        if watched is not self._keys:  # the transaction has ended
            return
        watched.subtract(keys)
        unwatched = {key for key in keys if watched[key] <= 0}
        for key in unwatched:
            del watched[key]
        self.memory_bytes = max(0, self.memory_bytes - _memory_bytes(unwatched, ()))
        self.is_active = bool(watched)
        self.is_lost &= self.is_active

    def on_refused(self, keys: Sequence[bytes], *, is_redirect: bool, has_input: bool) -> None:
        """Record that a WATCH of `keys` failed with a transient error. `has_input` is whether the client has
        already sent more."""
        self.memory_bytes += _memory_bytes(keys, self._refused_keys)
        self._refused_keys.update(keys)
        if is_redirect:
            self._redirected_keys.update(keys)
        else:
            self._redirected_keys.difference_update(keys)
        self.is_refusal_pipelined = has_input

    def on_command_outside_transaction(self, *, has_input: bool) -> None:
        """Record whether the pipeline of a failed WATCH continues. `has_input` is whether more input follows
        the command, or the command opens a transaction."""
        self.is_refusal_pipelined &= has_input

    def forget_unrelated_refusals(self, queued: Iterable[tuple[Command, CommandSpec]]) -> None:
        """Forget a redirected WATCH, unless the transaction with the commands `queued` was pipelined behind
        it or uses one of its keys."""
        if not self._redirected_keys or self.is_refusal_pipelined:
            return
        if all(self._redirected_keys.isdisjoint(spec.keys(command.args)) for command, spec in queued):
            self._refused_keys -= self._redirected_keys

    def on_lane_closed(self) -> None:
        self.is_lost = self.is_active

    def on_slots_migrating(self, slots: frozenset[Slot]) -> None:
        """Fail the next EXEC if a watched key is in `slots`. This engine cannot detect changes to the key on
        its new shard."""
        if any(key_slot(key) in slots for key in self._keys):
            self.is_lost = True

    def clear(self) -> None:
        self.is_active = self.is_lost = self.is_refusal_pipelined = False
        self.memory_bytes = 0
        self._keys = Counter()
        self._refused_keys.clear()
        self._redirected_keys.clear()


def _memory_bytes(keys: Iterable[bytes], known: Container[bytes]) -> int:
    """Estimate the memory that a set needs for those of `keys` that are not in `known`."""
    return sum(len(key) + _KEY_OVERHEAD_BYTES for key in keys if key not in known)
