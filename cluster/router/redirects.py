"""Decides what happens to one client's commands after a node has refused one of them, because of a failover
or a slot move. The rules apply to the commands of routing_lane.py and to those of the native path
(returned_commands.py), once none is in flight:

1. A command that was refused runs again, and so does a read whose reply is lost. If a later write for one of
   its slots may have run, it fails with TRYAGAIN instead. For a command without keys, any later write counts.
2. A read that has succeeded runs again behind such a command for the same slot, whose effect it must see.
3. Any other command keeps its reply. So a write whose reply is lost stays in doubt, and never runs again.

A node refuses all commands behind one that it has redirected (front/settlement/binding.py), so they run again
in their order.
"""

from collections.abc import Sequence, Set
from enum import Enum, auto
from typing import Final, NamedTuple

from azimuth.cluster.errors import TryAgain
from azimuth.cluster.front.settlement.refusals import AT_REPLICA, MOVED, NOT_SERVING

HOLDS_SHARED_STATE = False

OVERTAKEN: Final = TryAgain("Not executed, because a later command for its slot has already run").resp()


def is_redirect(reply: bytes, slot: int | None) -> bool:
    """Return whether `reply` shows that a command for `slot` had no effect, and went to the wrong node.
    `slot` is None for a command without keys."""
    if slot is None:
        return reply in NOT_SERVING or reply == AT_REPLICA
    return reply in NOT_SERVING or reply.startswith(b"%b%d " % (MOVED, slot))


class Outcome(NamedTuple):
    """The result of sending a command to a node."""

    slots: Set[int | None]  # only None for a command without keys
    writes: bool
    had_no_effect: bool  # it was redirected, or it is a read whose reply is lost


class Decision(Enum):
    """The next step for a command."""

    RUN_AGAIN = auto()
    FAIL = auto()  # with `OVERTAKEN`
    KEEP_REPLY = auto()


def decide(outcomes: Sequence[Outcome]) -> list[Decision]:
    """Return the decision for each of one client's commands. `outcomes` must be in the client's order."""
    last_write_at = {
        slot: position
        for position, one in enumerate(outcomes)
        for slot in ({*one.slots, None} if one.writes and not one.had_no_effect else ())
    }
    repeated_slots: set[int | None] = set()
    decisions = []
    for position, one in enumerate(outcomes):
        if one.had_no_effect and any(last_write_at.get(slot, -1) > position for slot in one.slots):
            decisions.append(Decision.FAIL)
        elif one.had_no_effect or not (one.writes or repeated_slots.isdisjoint(one.slots)):
            repeated_slots |= one.slots
            decisions.append(Decision.RUN_AGAIN)
        else:
            decisions.append(Decision.KEEP_REPLY)
    return decisions
