"""What a client has queued since MULTI, and what has to be known of it at EXEC."""

from azimuth.cluster.errors import Err
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS, digests_in
from azimuth.cluster.front.protocol.command_sets import CHANGES_ANY, IN_SLOTS, NOTED, SCRIPTS
from azimuth.cluster.front.protocol.command_table import CHANGING, PUBSUB, CommandSpec
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.types import Slot

QUEUED = b"+QUEUED\r\n"
TRANSACTION_COMMANDS_MAX = 1 << 16  # twice as many have cost a busy node its leadership
# No engine answers these alone, or it knows less than the node does.
ASKED = IN_SLOTS | CHANGING | PUBSUB | {"acl|getuser"}


class Transaction:
    """What was queued since MULTI."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.queued: list[tuple[Command, CommandSpec]] = []
        self.size = 0
        self.slot: Slot | None = None
        self.writes = False
        self.changes_any = False
        self.crossed = False  # their keys are in several slots: EXEC says so
        self.asked: list[int] = []  # places of those whose replies are found out before EXEC
        self.found: dict[int, bytes] = {}  # these replies, so far
        self.needs_own = False  # the engine is to remember something for this connection
        self.changes_state = False  # of the connection, for the commands after EXEC (state_commands.py)
        self.has_script = False
        self.script_digests: list[bytes] | None = None  # that it refers to; None: no command is about scripts
        self.failed = False  # a command was refused: EXEC will be
        self.is_invalid = False  # one of the refusals was permanent

    def hear(self, failed: bool, reply: bytes) -> bytes:
        """The reply to a command that was added: QUEUED, unless the engine says that a script keeps it busy
        or that its memory is full. Then it is refused, and so will be EXEC. `failed`: before."""
        refused = reply.startswith((b"-BUSY ", b"-OOM "))
        self.failed = failed or refused
        return reply if refused else QUEUED

    def add(self, command: Command, spec: CommandSpec, slot: Slot | None, *, writes: bool = False) -> None:
        if slot is not None:
            self.crossed = self.crossed or self.slot not in (None, slot)
            self.slot = slot
        self.size += len(command.raw)
        if self.size > self._bytes_max:
            raise Err(f"transaction exceeds {self._bytes_max} bytes")
        if len(self.queued) >= TRANSACTION_COMMANDS_MAX:
            raise Err(f"transaction exceeds {TRANSACTION_COMMANDS_MAX} commands")
        if spec.full_name in ASKED:
            self.asked.append(len(self.queued))
        self.queued.append((command, spec))
        self.writes = self.writes or writes
        self.changes_any |= slot is None and spec.name in CHANGES_ANY
        self.needs_own = self.needs_own or spec.full_name in NOTED
        self.has_script = self.has_script or spec.name in SCRIPTS
        if spec.full_name in ABOUT_SCRIPTS:
            self.script_digests = self.script_digests or []
            self.script_digests += digests_in(command, spec)
