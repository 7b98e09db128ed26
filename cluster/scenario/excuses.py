"""The list of all excuses. An excuse is a case in which a check sees a bad outcome, or cannot look for one,
and reports nothing.

Each excuse must be a limit in docs/guarantees.md. It names the section to which that limit links, and is no
wider than that section. A sentence elsewhere in the manual is not enough (tests/test_docs.py).

A check counts each use as a mark of the run, and `azimuth sim sweep` reports the totals. An excuse that no
run uses hides bugs for no reason, and fails tests/sim/test_excuse_uses.py.
"""

from collections import Counter
from enum import Enum, unique
from typing import Final

_ABANDONED: Final = "reference/exactly-once.md#a-command-that-the-client-has-given-up"
_BEHIND: Final = "reference/security.md#nodes-that-are-behind"
_CLOSED: Final = "reference/exactly-once.md#when-the-connection-is-closed"
_NOT_EXECUTED: Final = "reference/exactly-once.md#when-the-command-was-not-executed"
_REFUSED: Final = "reference/exactly-once.md#a-client-that-is-refused"
_RELAYED: Final = "reference/messages.md#several-shards"
_PHASES: Final = "internals/simulator.md#phases-of-a-run"
_STARTUP: Final = "internals/architecture.md#node-startup"
_WAL: Final = "internals/architecture.md#the-write-ahead-log"
_IN_DOUBT: Final = "use/errors.md#a-write-in-doubt"


@unique
class Excuse(Enum):
    """An excuse, with a `section` of the manual below docs/, and the `promise` that this section makes."""

    # A forwarder may disconnect a client, refuse its command or delay the reply (invariants/settlement.py).
    LIMIT_OWN_PRIMARY = _CLOSED, "The clients of a primary have no forwarder when that primary steps down."
    LIMIT_REMOVED = "operate/scaling.md#replace-a-node", "A node that was replaced serves no clients."
    LIMIT_NEW_NODE = (
        _BEHIND,
        "A change of users also applies to open connections, such as those of a node that has started empty.",
    )
    LIMIT_PAUSED = _NOT_EXECUTED, "A paused follower answers nothing, and its pause counts toward a wait."
    LIMIT_NO_PRIMARY = _CLOSED, "A forwarder waits only for a limited time for a primary that it can reach."
    LIMIT_OWN_ENGINE = _CLOSED, "A node whose engine restarts may refuse a login."
    LIMIT_RESENDS = _CLOSED, "A command is sent again at most twice."
    LIMIT_FULL_NODE = _REFUSED, "The commands for a primary that has too many clients get an error."
    LIMIT_COMPACTED = _CLOSED, "The primary's log no longer has an entry that shows a command's outcome."
    LIMIT_BROKEN_LINK = (
        _CLOSED,
        "A blocked pop, or a command after WATCH, is not settled if only the link to the primary breaks.",
    )

    # A healed cluster may need more time (simulation.py and invariants/deadlines.py).
    NO_UNDAMAGED_QUORUM = (
        "reference/recovery.md#what-survives-which-failure",
        "A shard may stop if a second zone fails before the first has caught up.",
    )
    INCOMPLETE_LOG = _WAL, "A member that has cut off its log's end may need an answer from every voter."
    ENGINE_BACKOFF = _PHASES, "A shard whose engines all wait for their restart gets the time for that."
    SNAPSHOT_TRANSFER = _PHASES, "A shard gets the time for a snapshot transfer if one of its nodes needs it."
    LOG_BACKLOG = _PHASES, "A shard gets the time in which a follower of its quorum receives missing entries."
    UNHEALED_ENGINE = (
        "reference/recovery.md#a-silent-engine",
        "A silent engine gets ten seconds, so hung and slow engines are healed in all zones.",
    )
    UNHEALED_CLIENT_LINK = (
        "operate/gray-failures.md#what-is-not-detected",
        "A fault between clients and nodes causes no failover, so these links are healed in all zones.",
    )
    WRONG_CLOCK_OF_ENGINE = (
        "operate/gray-failures.md#clock-skew",
        "A shard waits if only a member without an engine has the better clock, so its clocks are corrected.",
    )
    CORRUPT_NODE = (
        "operate/recovery.md#exit-codes-of-a-node",
        "A node with a damaged log and too few voters to recover from waits for an operator.",
    )
    TRANSFER_RESTARTED = (
        "internals/architecture.md#node-snapshots",
        "A follower downloads its leader's snapshot, so a new leader or a timeout starts the transfer again.",
    )

    # Durability and elections (invariants/safety.py).
    VANISHED_BATCH = (
        _WAL,
        "Synced batches that vanish without a trace are like an old disk, so the simulator leaves a trace.",
    )
    LOST_DISK = _STARTUP, "A member that has lost its entries does not vote until it has them again."
    SECOND_VOTE = _STARTUP, "A recovering member has forgotten its votes, and records one for the leader."
    ONE_SNAPSHOT = "reference/log-compaction.md#full-disks", "A node deletes its older snapshot to get space."

    # Histories (checkers/, archive/checker.py and the clients).
    EFFECTS_REPLY = (
        "reference/scenario-files.md#the-file",
        "The workload `effects` is checked only by comparing the replicas.",
    )
    POP_IN_DOUBT = _IN_DOUBT, "A pop in doubt may have removed an element."
    EXPIRY_CLOCK_SKEW = (
        "operate/gray-failures.md#clock-skew",
        "Keys expire by the primary's clock, which agrees with a majority or is the earliest.",
    )
    REFERENCE_KEY_EXPIRED = (
        "operate/gray-failures.md#clock-skew",
        "A key with a short TTL may be missing once that TTL may be over on its current primary's clock.",
    )
    REFERENCE_WATCH_LOST = _NOT_EXECUTED, "EXEC returns null if a watched key has moved to another primary."
    RESTORE_CLOCK_SKEW = (
        "reference/log-archive.md#what-is-restored",
        "Each shard is cut by its primary's clock, so the cut can be as far off as that clock.",
    )
    FAILED_LOGIN = _BEHIND, "A node that is behind has earlier users, so it may deny a valid login."

    # Published messages (checkers/pubsub.py and client.py).
    MESSAGE_GIVEN_UP = _RELAYED, "A shard that is cut off learns only later that it has missed a message."
    SUBSCRIBER_DISCONNECTED = (
        "reference/messages.md#when-a-subscriber-is-disconnected",
        "A forwarder disconnects a subscriber for which the log may lack a message.",
    )

    # The commands of one connection (invariants/ and forwarder_checks/).
    ABANDONED_WITHOUT_WAIT = _ABANDONED, "A command that has not had to wait is sent after the end of input."
    ABANDONED_UNNOTICED = _ABANDONED, "A command is sent if the forwarder has not read the end of input yet."
    LATE_WRITE_IN_DOUBT = _IN_DOUBT, "A write that was answered INDOUBT may be committed after later ones."
    OVERTAKEN_IN_OUTAGE = (
        "internals/native-path.md#order-of-arrival",
        "A command loses its place in an outage, and a pipeline for several shards after 250 ms.",
    )

    def __init__(self, section: str, promise: str) -> None:
        self.section = section
        self.promise = promise

    @property
    def mark(self) -> str:
        """The name under which a run counts the uses of this excuse."""
        return self.name.lower()

    def count(self, marks: Counter[str], uses: int = 1) -> None:
        """Add `uses` of this excuse to a run's `marks`."""
        if uses:
            marks[self.mark] += uses

    def use_if(self, applies: bool, marks: Counter[str]) -> bool:
        """Count one use of this excuse if it `applies`, and return `applies`. The caller has already seen the
        outcome that needs the excuse."""
        self.count(marks, applies)
        return applies
