"""The state of a forwarder's connection at the primary that has bound it.

A bound connection lasts only as long as the primary serves without interruption. Its commands are never
forwarded, and it never gets INDOUBT. It is closed instead, and the forwarder settles its commands.

After a command has been redirected, all later ones are refused too, so that they cannot overtake it. The
router then opens a new connection.
"""

from collections.abc import Sequence

from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.front.settlement.protocol import NEXT
from azimuth.cluster.shard.ledger import CommandId

HOLDS_SHARED_STATE = False


class Binding:
    def __init__(self, key: bytes) -> None:
        self.key = key
        self.command: CommandId | None = None  # of the command that is being dispatched, if it has a number
        self.next_number = 0
        self.has_lost_replies = False
        self.has_redirected = False  # a router will send a command again, so no later one may run

    def maybe_take_number(self, args: Sequence[bytes]) -> bool:
        """Observe a new command, and return whether it is only the number for the next one."""
        number = strict_integer(args[1]) if len(args) == 2 and args[0].upper() == NEXT else None
        if number is not None and number > 0:
            self.next_number = number
            return True
        self.command = CommandId(self.key, self.next_number) if self.next_number else None
        self.next_number = 0
        return False

    def on_command_skipped(self) -> None:
        """Drop the number of a command that was too large to parse."""
        self.next_number = 0
