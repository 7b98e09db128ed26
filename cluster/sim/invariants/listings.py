"""Checks that **KEYS, SCAN and DBSIZE show neither arriving nor left-over keys**, on primaries and replicas.

A reply is compared with the slot records (slot_log.py) from the node's position at the request up to its
commit index at the reply. It may have only keys that one of these records owns. It must have the resting keys
of the slots that the shard has owned throughout. A replica hides a received slot until its engine has caught
up, so it need only show the slots that have never moved.
"""

from collections.abc import Set
from typing import Any, Final

from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.resting_keys import PREFIX
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode

LISTINGS: Final = ((b"KEYS", b"*"), (b"SCAN", b"0", b"COUNT", b"100000"), (b"DBSIZE",))


class Listing:
    """One of `LISTINGS` that is sent to a node now."""

    def __init__(self, sim: SimCluster, process: SimProcess, short_lived: Set[bytes]) -> None:
        """`short_lived` has the keys that clients may both create and delete before the reply."""
        assert isinstance(process.node, AzimuthNode)
        self._sim, self._id, self._node, self._short_lived = sim, process.id, process.node, short_lived
        self._log = sim.owners.log_of(process.spec.shard)
        self._first_index = self._node.inner.replica.stream.index
        self._keys_before = self._keys()
        self._stable_since_us = sim.world.now if self._node.inner.is_primary else 0

    def _keys(self) -> set[bytes]:
        return set() if self._node.engine is None else set(self._node.engine.keys())

    def on_reply(self, reply: Any) -> None:
        if isinstance(reply, int | list):
            last_index, keys = self._node.raft.commit_index, self._keys()
            self._sim.trace.marks["listing_with_foreign_keys"] += (
                self._node.inner.moves.table.has_foreign_keys
            )
            self._log.when_committed(last_index, lambda: self._check(reply, last_index, keys))

    def _check(self, reply: Any, last_index: int, keys_after: set[bytes]) -> None:
        states = self._log.states_between(self._first_index, last_index)

        def is_allowed(key: bytes) -> bool:
            return any(state.owns(key_slot(key)) for state in states)

        required = {
            key
            for key in self._keys_before & keys_after
            if key.startswith(PREFIX)
            and all(state.owns(key_slot(key)) for state in (*states, self._log.last))
            and not self._sim.owners.has_moved(key_slot(key), self._stable_since_us)
        }
        if isinstance(reply, int):
            most = sum(map(is_allowed, self._keys_before.union(keys_after, self._short_lived)))
            assert len(required) <= reply <= most, (
                f"{self._id} counts {reply} keys, not {len(required)} to {most}"
            )
            return
        shown = reply[1] if reply and isinstance(reply[-1], list) else reply
        foreign, missing = (
            sorted(key for key in shown if not is_allowed(key)),
            sorted(required.difference(shown)),
        )
        assert not foreign, f"{self._id} lists {foreign[0].decode()}, whose slot it does not own"
        assert not missing, f"{self._id} does not list {missing[0].decode()}"
