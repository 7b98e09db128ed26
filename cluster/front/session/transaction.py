"""The commands that a client has queued since MULTI, and the properties that EXEC needs."""

from azimuth.cluster.errors import Err
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS, digests_in
from azimuth.cluster.front.forwarding.forwarded import RequestKind, kind_of
from azimuth.cluster.front.protocol.command_sets import (
    CHANGES_ANY,
    HAS_SIDE_EFFECTS,
    IN_SLOTS,
    NOTED,
    SCRIPTS,
)
from azimuth.cluster.front.protocol.command_table import CHANGING, PUBSUB, CommandSpec, Disposition
from azimuth.cluster.front.protocol.resp import ARGUMENT_OVERHEAD_BYTES, OK, Command
from azimuth.cluster.front.session.cluster_changes import CHANGES_SETTINGS
from azimuth.cluster.types import Slot

QUEUED = b"+QUEUED\r\n"
QUEUED_OVERHEAD_BYTES = 250  # the Python objects of one command in a transaction
TRANSACTION_COMMANDS_MAX = 1 << 16  # twice as many made a busy node lose its leadership
# The engine cannot execute these alone, and the node cannot answer them at once (after_exec.py).
ASYNCHRONOUS = IN_SLOTS | CHANGING | PUBSUB | {"acl|getuser"}
_USES_FUNCTIONS = frozenset({"fcall", "fcall_ro", "function|dump", "function|list", "function|stats"})


def queued_bytes(command: Command) -> int:
    """Return the memory that `command` takes in a transaction, which keeps it encoded and as arguments."""
    return 2 * len(command.raw) + QUEUED_OVERHEAD_BYTES + ARGUMENT_OVERHEAD_BYTES * len(command.args)


class Transaction:
    """The commands queued since MULTI."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.queued: list[tuple[Command, CommandSpec]] = []
        self.specs: dict[str, CommandSpec] = {}  # of the queued commands, by full name
        self.size = 0
        self.memory_bytes = 0  # that the queued commands take
        self.slot: Slot | None = None
        self.writes = False
        self.changes_any = False
        self.crossed = False  # the keys are in several slots, so EXEC returns CROSSSLOT
        self.has_effects = False  # it writes, or changes something other than data
        self.asynchronous: list[int] = []  # positions of the commands in ASYNCHRONOUS, and of search commands
        self.request: object = None  # the pipeline's request that runs them
        self.has_subscription = False
        self.changes_functions = False
        self.uses_changed_functions = False  # a command such as FCALL follows one such as FUNCTION LOAD
        self.reads_indexes = self.changes_indexes = self.deletes_documents = False  # see search_commands.py
        self.loads_script = False
        self.last_script_flush = -1  # a position
        self.needs_dedicated_lane = False  # a command sets per-connection state in the engine
        self.changes_state = False  # it changes connection state for later commands (state_commands.py)
        self.has_script = False
        # Of the scripts it refers to; None: it has no script command
        self.script_digests: list[bytes] | None = None
        # The user's access string when the node authorized the first command that the engine will not check
        self.authorized_with: str | None = None
        self.failed = False  # a command was rejected, so EXEC will abort
        self.is_invalid = False  # one of the rejections was permanent

    @property
    def changes_settings(self) -> bool:
        return CHANGES_SETTINGS in self.specs

    @property
    def uses_client_state(self) -> bool:
        """Whether the node answers a command that reads or changes the state of connections, such as CLIENT
        SETNAME. That happens when the reply to EXEC arrives, so later commands must wait for it."""
        return any(
            spec.disposition is Disposition.LOCAL and spec.name not in ("ping", "echo")
            for spec in self.specs.values()
        )

    @property
    def kind(self) -> RequestKind:
        """How the transaction is settled if it is forwarded, and no key is watched."""
        kinds = {kind_of(spec) for spec in self.specs.values()}
        if self.asynchronous or RequestKind.UNSETTLED in kinds:
            return RequestKind.UNSETTLED
        return RequestKind.WRITE if RequestKind.WRITE in kinds else RequestKind.READ

    @property
    def commands_to_execute(self) -> list[Command]:
        """The queued commands, or none if EXEC will abort."""
        return [] if self.failed else [command for command, _ in self.queued]

    def on_probe_reply(self, failed: bool, reply: bytes) -> bytes:
        """Return the reply to a command queued after MULTI: QUEUED, or the engine's BUSY or OOM error.

        The node queues commands itself, so it sends the engine a probe to detect these errors. `reply` is the
        answer to that probe. Either error also makes EXEC abort. `failed` is whether an earlier command had
        already made the transaction fail.
        """
        refused = reply.startswith((b"-BUSY ", b"-OOM "))
        self.failed = failed or refused
        return reply if refused else QUEUED

    def on_permission_reply(self, failed: bool, reply: bytes) -> bytes:
        """Return the reply to a queued command whose permission was checked: QUEUED, or the error `reply`,
        which also makes EXEC abort. `failed` is as for `on_probe_reply`."""
        self.failed = failed or reply != OK
        self.is_invalid |= reply.startswith(b"-NOPERM ")
        return QUEUED if reply == OK else reply

    def add(self, command: Command, spec: CommandSpec, slot: Slot | None, *, writes: bool = False) -> None:
        """Queue a command. Raises Err if the transaction exceeds its limit on bytes or commands."""
        if slot is not None:
            self.crossed = self.crossed or self.slot not in (None, slot)
            self.slot = slot
        self.size += len(command.raw)
        if self.size > self._bytes_max:
            raise Err(f"transaction exceeds {self._bytes_max} bytes")
        if len(self.queued) >= TRANSACTION_COMMANDS_MAX:
            raise Err(f"transaction exceeds {TRANSACTION_COMMANDS_MAX} commands")
        if spec.full_name in ASYNCHRONOUS or spec.is_about_index:
            self.asynchronous.append(len(self.queued))
        if spec.full_name == "script|flush":
            self.last_script_flush = len(self.queued)
        self.queued.append((command, spec))
        self.memory_bytes += queued_bytes(command)
        self.specs[spec.full_name] = spec
        self.writes = self.writes or writes
        self.has_effects |= writes or spec.full_name in HAS_SIDE_EFFECTS
        self.has_subscription |= spec.full_name in PUBSUB
        self.uses_changed_functions |= self.changes_functions and spec.full_name in _USES_FUNCTIONS
        self.changes_functions |= spec.full_name in CHANGING
        self.reads_indexes |= spec.is_about_index and not spec.is_write
        self.changes_indexes |= spec.is_about_index and spec.is_write
        self.loads_script |= spec.full_name == "script|load"
        self.changes_any |= slot is None and spec.name in CHANGES_ANY
        self.needs_dedicated_lane |= spec.full_name in NOTED
        self.has_script = self.has_script or spec.name in SCRIPTS
        if spec.full_name in ABOUT_SCRIPTS:
            self.script_digests = self.script_digests or []
            self.script_digests += digests_in(command, spec)
