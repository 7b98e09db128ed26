"""The conditions under which a shard's log accepts the steps of `azimuth shard add` and `shard remove`.

1. **Adding.** The first shard reserves the id for the new shard's nodes, before they start. There is one
   reservation at a time, and an id is reserved only once.
2. **Removing.** A shard *closes* the leaving one: it commits that it will never give it a slot. A move passes
   that on to its target. So once a slot has been with another shard that had closed the leaving one, it can
   never get there. If that holds for all slots, the shard can be deleted, however much later, and also if it
   is down. Closing is therefore never undone.

Each step compares the request with the committed record, so any command may repeat it at any time.
"""

from dataclasses import replace
from typing import Any

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.members import FIRST_VERSION, GONE_VERSION, decode_nodes, members_of
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import Reservation, ShardStep
from azimuth.cluster.types import ShardId


def take_step(context: NodeContext, step: ShardStep, shard: ShardId, expected: bytes = b"") -> str:
    """Propose a `step` for `shard`, unless the log has it. Returns "" once it is committed, and until then
    what the caller is waiting for. Raises ConfigError if its condition does not hold.

    `expected` holds the encoded members for a reservation, and for missing slots the incarnation of the
    primary that has reported them.
    """
    moves = context.moves
    if not (context.served_term() and context.has_applied_entry_of_term()):
        return f"a primary in shard {context.shard.id}"
    if moves.record.awaited and context.shard.id != shard:
        return f"shard {context.shard.id} to learn which slots it owns"
    if not moves.is_changing:
        if not (changes := _CHANGES[step](context, shard, expected)):
            return ""
        moves.change(**changes)
    return f"a commit in shard {context.shard.id}"


def check_introduction(context: NodeContext, record: MembersRecord) -> None:
    """Raise ConfigError if a command must not announce the added or removed shard in `record` here."""
    if record.version == GONE_VERSION and not context.roster.is_removed(record.shard):
        check_has_no_slots(context.shard_map, record.shard)
    elif record.version == FIRST_VERSION:
        _check_addresses(context, record.shard, record.data)


def still_being_added(shard: ShardId) -> ConfigError:
    """Return the error for a command that conflicts with the unfinished addition of `shard`."""
    return ConfigError(f"shard {shard} is still being added: {finish_or_cancel(shard)}")


def has_other_nodes(shard: ShardId) -> ConfigError:
    """Return the error for a command that adds a second `shard` with the same id."""
    return ConfigError(f"there is already a shard {shard} with other nodes: run `azimuth node sync`")


def finish_or_cancel(shard: ShardId) -> str:
    """Return the advice for an unfinished addition of `shard`."""
    return f"finish it with `azimuth shard add --id {shard}`, or run `azimuth shard remove {shard}`"


def _reserve(context: NodeContext, shard: ShardId, members: bytes) -> dict[str, Any]:
    record, topology = context.moves.record, context.topology
    if context.shard.id != topology.shards[0].id:
        raise ConfigError(f"shard {topology.shards[0].id} reserves ids, and not {context.shard.id}")
    _check_not_closed(context, shard)
    if record.reservation is not None and record.reservation != (shard, members):
        raise still_being_added(record.reservation.shard)
    _check_same_nodes(context, shard, members)
    _check_addresses(context, shard, members)
    is_known = any(it.id == shard for it in topology.shards)
    if record.reservation or (shard in record.reserved_ids and is_known):
        return {}
    if shard in record.reserved_ids:
        raise ConfigError(f"shard {shard} has been added meanwhile: run `azimuth node sync`")
    return {"reservation": Reservation(shard, members), "reserved_ids": record.reserved_ids | {shard}}


def _finish_adding(context: NodeContext, shard: ShardId, _: bytes) -> dict[str, Any]:
    _check_not_closed(context, shard)
    return _without_reservation(context, shard)


def _close(context: NodeContext, shard: ShardId, _: bytes) -> dict[str, Any]:
    moves = context.moves
    if shard == context.topology.shards[0].id:
        raise ConfigError(f"shard {shard} keeps the cluster's users and functions: it stays")
    check_has_no_slots(context.shard_map, shard)
    if shard in moves.record.closed:
        return _without_reservation(context, shard)
    is_receiving = shard == context.shard.id and moves.record.incoming is not None
    if is_receiving or (moves.export is not None and moves.export.to == shard):
        raise ConfigError(f"slots are moving to shard {shard}: wait until they have arrived")
    changes = {"closed": moves.record.closed | {shard}, "ownership": moves.recordable_ownership()}
    return changes | _without_reservation(context, shard)


def _accept_missing_slots(context: NodeContext, shard: ShardId, seen: bytes) -> dict[str, Any]:
    if not context.moves.missing:
        return {}
    if seen != b"%d" % context.settings.incarnation:
        raise ConfigError(f"shard {shard} has another primary: see `azimuth status` before you try again")
    if context.moves.record.incoming is not None:
        raise ConfigError("slots are moving: check `azimuth status`, then run the command again")
    return {"ownership": context.shard_map.ownership}


def _without_reservation(context: NodeContext, shard: ShardId) -> dict[str, Any]:
    reservation = context.moves.record.reservation
    return {"reservation": None} if reservation is not None and reservation.shard == shard else {}


def _check_not_closed(context: NodeContext, shard: ShardId) -> None:
    if shard in context.moves.record.closed or context.roster.is_removed(shard):
        raise ConfigError(
            f"shard {shard} was removed, and an id is never used again: run `azimuth shard remove {shard}` "
            "if cluster.toml still lists it, then add another"
        )


def check_has_no_slots(owners: ShardMap, shard: ShardId) -> None:
    """Raise ConfigError if `shard`, which is to be removed, is one of the `owners` of slots."""
    if owned := sum(last - first + 1 for first, last in owners.slots_of(shard)):
        raise ConfigError(f"shard {shard} owns {owned:,} slots: `azimuth slots rebalance --without` it first")


def _check_same_nodes(context: NodeContext, shard: ShardId, members: bytes) -> None:
    """Raise ConfigError if this node knows `shard`, or its reservation, with other `members`."""
    known = {it.id: members_of(it.nodes).encode() for it in context.topology.shards if it.id == shard}
    if (reservation := context.moves.record.reservation) is not None:
        known[reservation.shard] = reservation.members
    if known.get(shard, members) != members:
        raise has_other_nodes(shard)


def _check_addresses(context: NodeContext, shard: ShardId, members: bytes) -> None:
    """Raise ConfigError if another node has the address of one of the `members` of the new `shard`. That can
    also happen after the reservation, which the leaders of other shards do not know."""
    shards = {shard: ShardSpec(shard, (), decode_nodes(members).nodes)}
    shards |= {it.id: it for it in context.topology.shards}
    try:
        replace(context.topology, shards=tuple(it for _, it in sorted(shards.items())))
    except ConfigError as error:
        cancel = f"run `azimuth shard remove {shard}`, then " if context.moves.record.reservation else ""
        raise ConfigError(f"{error}: {cancel}add a shard again") from None


_CHANGES = {
    ShardStep.RESERVE: _reserve,
    ShardStep.FINISH_ADDING: _finish_adding,
    ShardStep.CLOSE: _close,
    ShardStep.ACCEPT_MISSING_SLOTS: _accept_missing_slots,
}
