"""Decides which requests with keys in several slots a router refuses, and logs the refusals.

Several frameworks hide CROSSSLOT from their application, so the log may be the only sign of it.
"""

from collections.abc import Iterable
from typing import Final

from azimuth.cluster.errors import CrossSlot, Err
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.front.session.transaction import Transaction
from azimuth.cluster.router.host import CrossSlotMode, RouterSettings
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.router.splitting import (
    SPLIT_COMMANDS,
    can_split_transaction,
    has_several_slots,
    slots_of,
)
from azimuth.cluster.types import Log, Slot

HOLDS_SHARED_STATE = False

_HASH_TAG: Final = "give the keys a common hash tag, as in {user:1}:name and {user:1}:cart"
_SPLIT_MSET: Final = "start the router with --cross-slot split or --pipeline-order slot"


def check_mset_has_one_shard(slots: Iterable[Slot], routes: RoutingTable) -> None:
    """Raise CrossSlot if the `slots` of an MSET that must not be split belong to several shards."""
    if len(set(map(routes.owner, slots))) > 1:
        raise CrossSlot(
            "Keys in request don't hash to the same slot, and MSET is not atomic across shards; "
            f"{_HASH_TAG}, or {_SPLIT_MSET} to have it split"
        )


class CrossSlotPolicy:
    """The checks of a router's `CrossSlotMode`, for all clients of a sharded cluster."""

    def __init__(self, settings: RouterSettings, routes: RoutingTable, log: Log) -> None:
        self._mode, self._keeps_mset_whole = settings.cross_slot, settings.keeps_mset_whole
        self._routes = routes
        self._log = log
        self._logged: set[str] = set()  # the names of commands

    def check(self, session: Session, spec: CommandSpec, args: list[bytes]) -> None:
        """Raise ReplyError if a command has keys in several slots and must not be split. Before EXEC, decide
        whether the session refuses the transaction. The session itself checks all other commands."""
        watch, transaction = session.watch, session.transactions.current
        if spec.name in SPLIT_COMMANDS:
            if not self._splits(session):
                spec.slot(args)
            elif spec.name == "mset" and len(args) % 2 == 0 and has_several_slots(spec, args):
                raise Err("wrong number of arguments for 'mset' command")  # or only the last part would fail
            elif spec.name == "mset" and self._keeps_mset_whole:
                check_mset_has_one_shard(slots_of(spec, args), self._routes)
        elif spec.name == "watch" and watch.is_active and spec.slot(args) != watch.slot:
            watch.is_lost = True
            raise CrossSlot("Watched keys don't hash to the same slot")
        elif spec.name == "exec" and transaction is not None:
            if watch.is_active:
                transaction.crossed |= transaction.slot not in (None, watch.slot)
            elif self._splits(session):
                transaction.crossed = _must_be_refused(transaction)

    def _splits(self, session: Session) -> bool:
        """Return whether the client's current command, or its open transaction, may be split."""
        if session.transactions.current is None:
            return self._mode is not CrossSlotMode.REFUSE
        return self._mode is CrossSlotMode.SPLIT_TRANSACTIONS and not session.watch.is_active

    def on_refused(self, session: Session, name: str) -> None:
        """Log that the command `name` has got CROSSSLOT, unless that was logged before."""
        if name not in self._logged:
            self._logged.add(name)
            remedy = self._remedy(name, is_queued=session.transactions.current is not None)
            self._log.warning("cross_slot_refused", command=name, address=session.address, remedy=remedy)

    def _remedy(self, name: str, *, is_queued: bool) -> str:
        if name == "mset" and self._keeps_mset_whole and not is_queued:
            return f"{_HASH_TAG}, or {_SPLIT_MSET}"
        if name in SPLIT_COMMANDS and not is_queued:
            return f"{_HASH_TAG}, or start the router without --cross-slot refuse"
        if (name == "exec" or name in SPLIT_COMMANDS) and self._mode is not CrossSlotMode.SPLIT_TRANSACTIONS:
            return (
                f"{_HASH_TAG}; if no transaction without WATCH needs to be atomic across slots, as with "
                "Django's caches, start the router with --cross-slot split-transactions instead"
            )
        return f"{_HASH_TAG}, or use a plain cluster"


def _must_be_refused(transaction: Transaction) -> bool:
    """Return whether a transaction without WATCH has keys in several slots, and cannot be split."""
    calls = [(command.args, spec) for command, spec in transaction.queued]
    if can_split_transaction(calls):
        return False
    return transaction.crossed or any(has_several_slots(spec, args) for args, spec in calls)
