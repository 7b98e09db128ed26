"""Invariant 28, **a slot's owner has its keys**, checked with *resting keys*.

These keys are written before the clients start, and no client uses them. So their values are known, and the
committed logs show which shards hold them. A shard must hold a slot's keys when it is given the slot, and
must neither delete nor overwrite them while it owns the slot. At the end, all its engines must have them.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import msgpack

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.model.move import MAGIC
from azimuth.cluster.sim.model.parser import cut_whole
from azimuth.cluster.types import ShardId, Slot

PREFIX: Final = b"resting:"
EXPIRY_MS: Final = 1 << 42  # in the year 2109
KEYS_PER_TAG: Final = 4  # in each slot that the workloads use


class RestingKey(NamedTuple):
    slot: Slot
    expires_ms: int  # 0 if the key does not expire
    value: bytes  # the payload of DUMP, without the engine's version


def _make_value(number: int) -> bytes:
    text = b"%d" % number
    values = (
        [b"string", text],
        [b"list", [text, b"x"]],
        [b"set", [[text, None]]],
        [b"hash", [[b"f", text]]],
        [b"zset", [[text, 1.5]]],
        [b"stream", [[[1, 1], [b"f", text]]], [1, 1]],
    )
    return bytes(msgpack.packb(values[number % len(values)]))


class RestingKeys:
    """The resting keys of a run, and the shards whose committed logs hold them."""

    def __init__(self, owner: Callable[[Slot], ShardId]) -> None:
        self._owner = owner
        self._keys: dict[bytes, RestingKey] = {}  # without those whose loss was accepted
        self._held: defaultdict[ShardId, set[bytes]] = defaultdict(set)
        self.slots: list[Slot] = []  # all that have had resting keys, ascending
        self.is_loading = False

    def create(self, count: int, tags: Sequence[str]) -> dict[ShardId, list[tuple[bytes, ...]]]:
        """Define `count` keys, and return for each shard the idempotent commands that write them. A few keys
        have the workloads' hash `tags`, and the others are spread over all slots in pairs."""
        commands = defaultdict(list)
        for number in range(count):
            has_tag = number < min(KEYS_PER_TAG * len(tags), count // 3)
            tag = tags[number % len(tags)] if has_tag else number // 2
            name = PREFIX + f"{{{tag}}}{number}".encode()
            expires_ms = 0 if number % 7 else EXPIRY_MS + number
            key = self._keys[name] = RestingKey(key_slot(name), expires_ms, _make_value(number))
            words: tuple[bytes, ...] = (b"RESTORE", name, b"%d" % expires_ms, MAGIC + key.value)
            commands[self._owner(key.slot)].append((*words, b"REPLACE", b"ABSTTL"))
        self.slots = sorted({key.slot for key in self._keys.values()})
        return dict(commands)

    def on_effects(self, shard: ShardId, effects: bytes, is_in_log: Callable[[Slot], bool]) -> None:
        """Check and record the committed `effects` of `shard`. `is_in_log` returns whether the shard's own
        log says that it owns a slot. Until then, the source of a move may repeat a key, and
        slot_copies.py checks its value."""
        if PREFIX not in effects:
            return
        for argv, _ in cut_whole(effects) or ():
            for name in filter(self._keys.__contains__, argv[1:]):
                key, text = self._keys[name], name.decode()
                if argv[0] in (b"DEL", b"UNLINK"):
                    assert self._owner(key.slot) != shard, f"{shard} deletes {text} from its own slot (28)"
                    self._held[shard].discard(name)
                    continue
                assert self.is_loading or not is_in_log(key.slot), (
                    f"{shard} overwrites {text} in its own slot (28)"
                )
                self._held[shard].add(name)

    def check_given(self, first: Slot, last: Slot, to: ShardId) -> None:
        """Check that the shard `to` has committed the keys of the slots from `first` to `last`."""
        for name, key in self._keys.items():
            assert not first <= key.slot <= last or name in self._held[to], (
                f"{to} is given slot {key.slot} without {name.decode()} (28)"
            )

    def on_log_lost(self, shard: ShardId) -> None:
        self._held[shard].clear()

    def forget_missing(self, shard: ShardId) -> None:
        """Stop expecting the keys that `shard` owns and does not hold, because their loss was accepted."""
        held = self._held[shard]
        self._keys = {
            name: key for name, key in self._keys.items() if name in held or self._owner(key.slot) != shard
        }

    def differences(self, members: Iterable[Machine]) -> Iterator[str]:
        """Describe the first missing or changed key in the engine of each of `members`."""
        owned = defaultdict(list)
        for name, key in self._keys.items():
            owned[self._owner(key.slot)].append((name, key))
        for machine in members:
            if machine.node is None or (engine := machine.node.engine) is None:
                continue
            for name, key in owned[machine.shard]:
                if (found := engine.peek(name)) != key[1:]:
                    yield f"{machine.id} {'has changed' if found else 'lacks'} {name.decode()} (28)"
                    break
