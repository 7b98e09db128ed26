"""Clients that use the slots of each move while it runs, because a steady workload seldom meets its short
phases.

They create, change and delete keys of several types, and set short expiry times and renew them. On both
shards they list the keys, and run scripts that write keys which they do not declare.
invariants/slot_copies.py checks the resulting data, and invariants/listings.py the listings. This module
checks that only a slot's owner commits a script's write.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.direct_connection import DirectConnection
from azimuth.cluster.sim.invariants.listings import LISTINGS, Listing
from azimuth.cluster.sim.kernel.phases import ReachedPhase
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.model.parser import cut_whole, pack
from azimuth.cluster.sim.model.scripts import PUSH_UNDECLARED
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.slot_moves.effects import outside_pieces
from azimuth.cluster.types import ShardId

CLIENTS_MAX: Final = 300  # in one run
TIMEOUT_US: Final = 1_000_000
_TAGS: Final = [b"{%d}" % number for number in range(100)]  # the resting keys have these too
_SCRIPT_VALUE: Final = b"undeclared"
# The average number of clients that begin after a phase. "copy" is reached for each piece.
_CLIENTS: Final = {
    "offer": 2,
    "copy": 0.15,
    "verify": 2,
    "catch_up": 3,
    "pause": 2,
    "seal": 2,
    "decision_proposed": 2,
    "decision_committed": 1,
    "end": 1,
}
# By the name of a key: the commands that change it. V stands for a new value.
_WRITES: Final = {
    b"text": (b"SET V", b"APPEND V", b"APPEND V", b"SET V PX 40"),
    b"count": (b"INCR",),
    b"list": (b"RPUSH V", b"LPUSH V V", b"LPOP"),
    b"hash": (b"HSET V V", b"HINCRBY n 1", b"HDEL n"),
    b"set": (b"SADD V", b"SADD V", b"SPOP"),
}
_FOR_ANY_TYPE: Final = (b"DEL", b"PERSIST", b"PEXPIRE 1000000")

Words = Sequence[bytes]


class MoveClients:
    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._rng = random.Random(f"move clients {sim.config.seed}")
        self._tags = [*(b"{%b}" % tag.encode() for tag in sim.tags.values()), *_TAGS]
        self._clients = self._values = 0
        self._written: set[bytes] = set()

    def start(self) -> None:
        self._sim.phases.on_reached.add(self._on_phase)
        self._sim.owners.on_effects.add(self._on_effects)

    def _on_phase(self, phase: ReachedPhase) -> None:
        sim, rng = self._sim, self._rng
        source = sim.machines[phase.node].process if phase.node and phase.name in _CLIENTS else None
        if source is None or not isinstance(source.node, AzimuthNode):
            return
        export = source.node.inner.moves.export
        moving = [tag for tag in self._tags if export is not None and key_slot(tag) in export.slots]
        if phase.name == "offer" and moving:
            source.after(0, partial(self._create_keys, source, moving[:2]))
        for _ in range(int(_CLIENTS[phase.name] + rng.random()) if moving else 0):
            step_us = sim.config.sync_max_us + 2 * sim.config.delay_max_us
            node, client = (
                source,
                rng.choice((self._write, self._write, self._renew, self._run_script, self._list)),
            )
            shard = rng.choice((phase.shard, phase.target or phase.shard))
            if client == self._list or phase.name == "end":
                members = [it.process for it in sim.machines_in_order if it.shard == shard and it.process]
                node, client = rng.choice(members or [source]), self._list
            elif client == self._run_script and rng.random() < 0.5 and (primary := sim.primary_of(shard)):
                node = primary.process or source
            node.after(int(3 * step_us * rng.random() ** 3), partial(client, node, rng.choice(moving[:2])))

    def _send(
        self,
        process: SimProcess,
        commands: Sequence[Words],
        on_last: Callable[[object], None] = lambda reply: None,
    ) -> None:
        """Send `commands` on a new connection. Its protocol selects the lane to the engine."""
        if self._sim.faults_are_permanent or self._clients == CLIENTS_MAX:
            return
        self._clients += 1
        commands = [*self._rng.choice(((), [(b"HELLO", b"3")])), *commands]

        def on_replies(replies: list[object]) -> None:
            if len(replies) == len(commands):
                on_last(replies[-1])
                process.call_soon(connection.shut)

        connection = DirectConnection(process, on_replies, f"mover:{self._clients}")
        connection.send(b"".join(pack(list(words)) for words in commands))
        process.after(TIMEOUT_US, connection.shut)

    def _command(self, template: bytes, key: bytes) -> Words:
        self._values += 1
        self._written.add(key)
        name, *words = template.split()
        return [name, key, *(b"m%d" % self._values if word == b"V" else word for word in words)]

    def _create_keys(self, source: SimProcess, tags: Sequence[bytes]) -> None:
        names = b"list", self._rng.choice(list(_WRITES))
        self._send(
            source, [self._command(_WRITES[it][0], b"moving:" + tag + it) for tag in tags for it in names]
        )

    def _write(self, source: SimProcess, tag: bytes) -> None:
        rng, commands = self._rng, []
        for name in rng.choices(list(_WRITES), k=rng.randint(1, 5)):
            template = rng.choice(_FOR_ANY_TYPE if rng.random() < 0.2 else _WRITES[name])
            commands.append(self._command(template, b"moving:" + tag + name))
        self._send(source, [(b"MULTI",), *commands, (b"EXEC",)] if rng.random() < 0.2 else commands)

    def _renew(self, source: SimProcess, tag: bytes) -> None:
        """Give a key a short expiry time, and extend or remove that time shortly before it passes."""
        rng = self._rng
        name, life_ms = rng.choice(list(_WRITES)), rng.choice((5, 15, 50, 150))
        key = b"moving:" + tag + name
        write = self._command(rng.choice(_WRITES[name]), key)
        self._send(source, [write, (b"PEXPIRE", key, b"%d" % life_ms)])
        renewal = [self._command(rng.choice(_FOR_ANY_TYPE[1:]), key), write][: rng.randint(1, 2)]
        source.after(rng.randint(700, 1000) * life_ms, partial(self._send, source, renewal))

    def _list(self, node: SimProcess, tag: bytes) -> None:
        if node.node is not None:
            listing = Listing(self._sim, node, self._written)
            self._send(node, [(b"READONLY",), self._rng.choice(LISTINGS)], listing.on_reply)

    def _run_script(self, node: SimProcess, tag: bytes) -> None:
        """Write a moving key in a script that declares no key, or one of any slot of the node's shard."""
        owned = [it for it in self._tags if self._sim.owner(key_slot(it)) == node.spec.shard]
        declared = [self._rng.choice(owned)] if owned and self._rng.random() < 0.8 else []
        key = b"moving:" + tag + b"list"
        self._send(node, [(b"EVAL", PUSH_UNDECLARED, b"%d" % len(declared), *declared, key, _SCRIPT_VALUE)])

    def _on_effects(self, shard: ShardId, effects: bytes) -> None:
        if _SCRIPT_VALUE not in effects:
            return
        for words in outside_pieces(list(words) for words, _ in cut_whole(effects) or ()):
            if words[-1] == _SCRIPT_VALUE:
                self._sim.trace.marks["undeclared_write_during_move"] += 1
                assert self._sim.owner(key_slot(words[1])) == shard, (
                    f"a script in {shard} writes {words[1].decode()}, whose slot it does not own (15)"
                )
