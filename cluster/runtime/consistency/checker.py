"""Runs the consistency check of a node's shard, in the background and on demand, and remembers mismatches.

Only the primary checks. It sends the known mismatches to the replicas with every read, so they survive a
failover. A mismatch is forgotten only when its key has been compared again on the members that it names.
A replica that differs is rebuilt (node/repairs.py).
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node import Node
from azimuth.cluster.runtime.consistency import libraries
from azimuth.cluster.runtime.consistency.compare import KEYSPACE, LIBRARY, Comparison, Mismatch, Place
from azimuth.cluster.runtime.consistency.engine_reads import ReadFailed, connect
from azimuth.cluster.runtime.consistency.index_definitions import DefinitionComparison
from azimuth.cluster.runtime.consistency.members import CheckInterrupted, ShardMembers
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.slot_moves.pace import rest_after
from azimuth.cluster.system.security.tls import Identity
from azimuth.cluster.types import Log, NodeId

PASS_INTERVAL_S: Final = 10.0
IDLE_FACTOR: Final = 10  # while nothing is written, pause this many times as long as a pass took
IDLE_PAUSE_S: Final = 120.0  # and for as long as nothing has been written, up to this
THROTTLE_FACTOR: Final = 50  # in the background, sleep this many times as long as a read took
THROTTLE_S_MAX: Final = 2.0
BACKGROUND_RETRY_S: Final = 1.0
ON_DEMAND_RETRY_S: Final = 10.0
MISMATCHES_MAX: Final = 100  # a pass stops after this many mismatches
SHARED_KEY_BYTES_MAX: Final = 4 << 10  # longer keys are not sent along; the next primary finds them again


@dataclass(slots=True)
class PassResult:
    """The progress and the outcome of one pass of the consistency check, which compares all keys of a shard
    between its primary and its replicas."""

    keys: int = 0
    keys_total: int = 0  # when the pass began
    mismatches: dict[Place, Mismatch] = field(default_factory=dict)
    compared: list[NodeId] = field(default_factory=list)  # replicas that took part in the whole pass
    skipped: dict[NodeId, str] = field(default_factory=dict)  # the other replicas, with the reason
    stopped_early: bool = False  # at MISMATCHES_MAX


class _EndPass(Exception):
    """The exception that ends a pass of the consistency check early, because no replica is left to compare or
    too many keys differ."""


class ConsistencyChecker:
    def __init__(
        self, node: Node, engine: ValkeyEngine, identity: Identity | None, log: Log, *, logs_keys: bool
    ) -> None:
        """Create the checker that compares a shard's data between primary and replicas.

        If `logs_keys` is True, the names of mismatched keys are logged. An encrypted cluster passes False,
        because the log file is not encrypted.
        """
        self.enabled = True  # the background check
        self._keys_compared = 0
        self._passes = 0
        self._node = node
        self._engine = engine
        self._identity = identity
        self._log = log
        self._logs_keys = logs_keys
        self._known: dict[Place, Mismatch] = {}
        self._lock = asyncio.Lock()
        self._is_background_pass_outdated = False  # it may have read a key before that was repaired
        self._paused_s = 0.0  # how long the background pass has waited for the end of CLIENT PAUSE

    def _reported(self) -> list[Mismatch]:
        """Return the keys that are known to differ between primary and replicas. Returns [] unless this node
        is the primary, because a replica's list may be out of date."""
        return list(self._known.values()) if self._node.replica.serving is Serving.PRIMARY else []

    def problems(self) -> list[str]:
        """Return a message for `azimuth status` about keys that differ between primary and replicas, or [] if
        there are none. The message names one key and counts the rest."""
        known = self._reported()
        more = f" ({len(known) - 1} more; `azimuth check` lists them)" if len(known) > 1 else ""
        return [f"{known[0]}{more}"] if known else []

    def counters(self) -> dict[str, int]:
        return {
            "check_keys": self._keys_compared,
            "check_passes": self._passes,
            "check_mismatches": len(self._reported()),
        }

    def adopt(self, mismatches: Iterable[admin_pb2.Mismatch]) -> None:
        """Replace this replica's list of mismatched keys with the primary's list, so that the list survives a
        failover."""
        self._known = {each.place: each for each in map(Mismatch.from_message, mismatches)}
        self._update_diverged()

    def _update_diverged(self) -> None:
        """Keep the node from copying the snapshot of a replica that is known to differ."""
        diverged = (node for mismatch in self._known.values() for node in mismatch.replicas)
        self._node.snapshot_copies.diverged = frozenset(diverged)
        self._node.repairs.keep_orders(self._node.snapshot_copies.diverged)

    async def run_in_background(self) -> None:
        """Run the throttled consistency check repeatedly, until cancelled. The check runs only while this
        node is the primary."""
        checked_offset, idle_since, idle_until = None, 0.0, 0.0
        while True:
            await self._sleep_past_client_pause(PASS_INTERVAL_S)
            replica = self._node.replica
            is_idle = replica.commit_offset == checked_offset and time.monotonic() < idle_until
            if not self.enabled or replica.serving is not Serving.PRIMARY or is_idle:
                continue
            result, offset, started = PassResult(), replica.commit_offset, time.monotonic()
            self._is_background_pass_outdated, self._paused_s = False, 0.0
            try:
                await self._run_pass(result, self._throttle, BACKGROUND_RETRY_S, on_demand=False)
            except CheckInterrupted:
                continue
            if not result.skipped and not self._known:
                now = time.monotonic()
                idle_since = idle_since if offset == checked_offset else now
                pause_s = IDLE_FACTOR * (now - started - self._paused_s)
                checked_offset, idle_until = offset, now + max(pause_s, min(now - idle_since, IDLE_PAUSE_S))

    async def _sleep_past_client_pause(self, seconds: float) -> None:
        """Sleep for `seconds`, and then while CLIENT PAUSE is active: a read would delete expired keys."""
        await asyncio.sleep(seconds)
        while self._node.clients.is_paused:  # a pause that expires sets no event
            await asyncio.sleep(THROTTLE_S_MAX)
            self._paused_s += THROTTLE_S_MAX

    async def _throttle(self, read_s: float) -> None:
        await self._sleep_past_client_pause(min(THROTTLE_S_MAX, THROTTLE_FACTOR * read_s))
        if not self.enabled:
            raise CheckInterrupted("the background check has been switched off")
        if self._is_background_pass_outdated:
            raise CheckInterrupted("another pass has found a mismatch repaired")

    async def run_now(self, result: PassResult) -> None:
        """Compare all keys with the replicas once, and record progress and differences in `result`. It
        rests only while clients are busy. Raises CheckInterrupted."""
        seen = self._node.clients.info.data_commands()

        async def rest(read_s: float) -> None:
            nonlocal seen
            before, seen = seen, self._node.clients.info.data_commands()
            await asyncio.sleep(rest_after(int(read_s * 1e6), max(0, seen - before)) / 1e6)

        await self._run_pass(result, rest, ON_DEMAND_RETRY_S, on_demand=True)

    async def _run_pass(
        self,
        result: PassResult,
        throttle: Callable[[float], Awaitable[None]],
        retry_for_s: float,
        *,
        on_demand: bool,
    ) -> None:
        node = self._node
        replicas = [spec for spec in node.shard.nodes if spec.id != node.node_id and not spec.journal_only]
        try:
            async with connect(self._engine) as reader:
                members = ShardMembers(
                    node, reader, replicas, self._identity, lock=self._lock, mismatches=self._shared,
                    throttle=throttle, retry_for_s=retry_for_s, reads_during_client_pause=on_demand,
                )  # fmt: skip
                try:
                    await self._compare(members, result, on_demand)
                finally:
                    self._order_repairs(result)
                    await members.close()
        except (ReadFailed, ConfigError) as error:  # ConfigError: the certificate cannot be read
            raise CheckInterrupted(f"{node.node_id} cannot run the check: {error}") from None
        result.compared, result.skipped = members.replicas, members.skipped
        self._passes += bool(members.replicas)

    def _order_repairs(self, result: PassResult) -> None:
        """Have the replicas rebuilt in which a pass has found mismatches that are still known."""
        found = (each for place, each in result.mismatches.items() if place in self._known)
        self._node.repairs.order({replica for each in found for replica in each.replicas})

    async def _compare(self, members: ShardMembers, result: PassResult, on_demand: bool) -> None:
        def on_mismatch(mismatch: Mismatch) -> None:
            self._remember(mismatch)
            result.mismatches[mismatch.place] = mismatch
            if not on_demand:  # this pass may take hours, and an operator's pass should list all mismatches
                self._order_repairs(result)
            if len(result.mismatches) >= MISMATCHES_MAX:
                result.stopped_early = True
                raise _EndPass

        def on_compared(count: int, mismatch: Mismatch | None) -> None:
            if not members.replicas:
                raise _EndPass
            result.keys += count
            self._keys_compared += count
            if mismatch is not None:
                on_mismatch(mismatch)

        comparison = Comparison(members, on_compared, on_demand=on_demand)
        commands = () if self._node.clients.table is None else self._node.clients.table.specs
        definitions = DefinitionComparison(members, has_dictionaries="ft.dictdump" in commands)
        (keyspace,) = await members.read_primary(0, [KEYSPACE])
        result.keys_total = sum(map(int, re.findall(rb":keys=(\d+)", keyspace)))
        with suppress(_EndPass):
            await self._recheck_known(comparison, definitions, members, result, on_demand)
            await comparison.compare_databases(range(1 if self._node.clients.cluster_enabled else DATABASES))
            for mismatch in await _compare_libraries(members):
                on_mismatch(mismatch)
            for mismatch in await definitions.compare_all() if "ft._list" in commands else ():
                on_mismatch(mismatch)

    async def _recheck_known(
        self,
        comparison: Comparison,
        definitions: DefinitionComparison,
        members: ShardMembers,
        result: PassResult,
        on_demand: bool,
    ) -> None:
        """Recheck the keys that an earlier consistency check reported as mismatched. Keys that now match are
        removed from the list of known mismatches."""
        for place, known in list(self._known.items()):
            if place.definition == LIBRARY:
                mismatch = next((it for it in await _compare_libraries(members) if it.place == place), None)
            elif place.definition:
                mismatch = await definitions.compare(place.definition, place.key)
            else:
                mismatch = await comparison.compare_key(place.database, place.key)
            if mismatch is not None:
                self._known[place] = result.mismatches[place] = mismatch
            elif place in self._known and members.skipped.keys().isdisjoint([known.primary, *known.replicas]):
                del self._known[place]
                self._is_background_pass_outdated |= on_demand
                self._log.info("mismatch_repaired", **self._fields(known))
            self._update_diverged()

    def _remember(self, mismatch: Mismatch) -> None:
        if mismatch.place not in self._known and len(self._known) < MISMATCHES_MAX:
            self._known[mismatch.place] = mismatch
            self._log.error("mismatch_found", **self._fields(mismatch))
            self._update_diverged()

    def _fields(self, mismatch: Mismatch) -> dict[str, object]:
        """Return the fields of a log event about `mismatch`."""
        key = mismatch.shown_key if self._logs_keys else ""
        fields: dict[str, object] = {"key": key, "replicas": list(mismatch.replicas), "what": mismatch.what}
        return fields | {"definition": True} if mismatch.is_definition else fields

    def _shared(self) -> list[admin_pb2.Mismatch]:
        return [each.to_message() for each in self._known.values() if len(each.key) <= SHARED_KEY_BYTES_MAX]


async def _compare_libraries(members: ShardMembers) -> list[Mismatch]:
    return libraries.mismatches(members.primary, await members.read_all(0, [libraries.LIST]))
