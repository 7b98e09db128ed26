"""Keeps state that every shard needs, such as function libraries or index definitions, equal on all shards.

Any node accepts a command that changes the state, and it is applied on all shards before it is answered.

1. The primary of the first shard, the *sequencer*, executes all changes in order. After each change it sends
   the other shards the complete state, not the command. So all shards converge, even after concurrent or
   missed changes.
2. A change has a version: a term and a number. The sequencer commits the version to its log before it sends
   the change, so no two changes share one. Another shard commits it before it applies the change, so none of
   its later primaries accepts an older one.
3. Messages get lost and primaries change, so every message is resent until it is answered. If a shard does
   not apply a change in time, the client gets an INDOUBT error that names the shard, and the sequencer keeps
   retrying in the background. A new sequencer does not know which shards are up to date, so it sends its
   state to all of them.
4. A shard may have lost its log or the end of it, so a primary that has received no change asks for the
   state. If the first shard has no stored version and its state is empty, it *collects* the states of all
   others, and takes the newest that is not empty. Until then it executes and sends nothing.
5. The first shard may have started from older copies of all its disks. So it stores a *base* for each shard:
   the last version that it has sent there. A new sequencer first sends a shard only that base. A shard with a
   higher version replies with its state, which replaces the sequencer's. That drops no acknowledged change,
   because a change is acknowledged only after all shards have it.

A subclass defines how its state is changed, read and replaced. The messages are named after functions.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from azimuth.cluster.errors import ClusterDown, InDoubt
from azimuth.cluster.shard.history import NO_VERSION, Version
from azimuth.cluster.shard.messages import FunctionsMessage
from azimuth.cluster.shard.routing.gossip import (
    FunctionsChange,
    FunctionsChanged,
    FunctionsReply,
    FunctionsRequest,
)
from azimuth.cluster.types import NodeId, ShardId, Term

RESEND_US: Final = 250_000
FOLLOW_US: Final = 10_000_000  # timeout for all shards to apply a change
REPLY_US: Final = 15_000_000  # timeout for the sequencer's reply
PAUSE_US: Final = 2_000_000  # interval between background retries
REMEMBERED_MAX: Final = 100
STATE_BYTES_MAX: Final = 64 << 20  # an engine closes the connection that sends it a longer argument
_STATE_REQUEST: Final = FunctionsChanged(Term(0), 0, b"")  # the sender has no version, and asks for the state
OnReply = Callable[[bytes], None]


class SequencerHost(Protocol):
    def now_us(self) -> int: ...
    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def primary_of(self, shard: ShardId) -> NodeId | None:
        """Return the last known primary of `shard`, or None."""
        ...

    def send_functions(self, to: NodeId, message: FunctionsMessage) -> None:
        """Send a message to a node, which may be this node. Delivery is not guaranteed."""
        ...

    def served_term(self) -> Term | None:
        """Return the term in which this node serves as primary, or None if it does not."""
        ...

    def execute(self, words: Sequence[bytes], on_reply: OnReply) -> None:
        """Execute a command on the local engine with all permissions. `on_reply` gets the reply after the
        command commits, and may never be called if the node stops serving."""
        ...


class VersionStore(Protocol):
    """The versions in the log of this node's shard."""

    @property
    def is_enabled(self) -> bool:
        """False if the log can have no history record. Versions are then kept only in memory."""
        ...

    def version(self, subject: str) -> Version: ...
    def maybe_store(self, versions: Mapping[str, Version], retry: Callable[[], None]) -> bool:
        """Return True if at least these `versions` of their subjects are committed, or the store is not
        enabled. Otherwise try to propose them, and call `retry` after the next commit of a version."""
        ...


@dataclass(slots=True)
class _Collection:
    """The states that the first shard has received from the other shards."""

    answered: set[ShardId]
    newest: FunctionsChange | None = None  # of those that are not empty


@dataclass(slots=True)
class _PendingRequest:
    """A client's command that is waiting for the sequencer's reply."""

    words: tuple[bytes, ...]
    on_done: OnReply
    give_up_us: int
    sequencer: NodeId | None = None
    again: bool = False  # the command was sent to a different sequencer before


@dataclass(slots=True)
class Task:
    """A queued operation of the sequencer, usually a client's command. One task runs at a time."""

    asker: NodeId | None  # the requesting node; None for the sequencer's own task
    shard: ShardId
    number: int  # the requesting node's number for the request
    words: tuple[bytes, ...]
    came_us: int
    reply: bytes = b""  # the engine's reply, once it has executed the command


class Sequencer(ABC):
    """A node's part in keeping one kind of state equal on all shards."""

    subject: str  # the name of the state in error messages and in the log, in the plural

    def __init__(
        self,
        host: SequencerHost,
        shards: Sequence[ShardId],
        own: ShardId,
        first_number: int,
        versions: VersionStore,
    ) -> None:
        """Create the service for a node of the shard `own`.

        Request ids count up from `first_number`. The caller must pass a different value at each start of the
        node, so that ids are not reused.
        """
        self._host = host
        self._shards = shards
        self._own = own
        self._versions = versions
        self._highest_seen = NO_VERSION  # that another shard has reported
        self._collection: _Collection | None = None
        self._has_collected = False
        self._adopted = NO_VERSION  # of the last state that this sequencer took from another shard
        self._checked: set[ShardId] = set()  # the shards that have no newer state than this sequencer
        self._number = first_number
        self._asked: dict[int, _PendingRequest] = {}
        self._tasks: deque[Task] = deque()  # the first task is running
        self._answered: dict[tuple[NodeId | None, int], bytes] = {}
        self._change = FunctionsChange(Term(0), 0, ())  # the last change sent or received
        # The shards that have not applied the sequencer's `_change` yet, with the reason. None if the
        # state may have changed since `_change` was made.
        self._missing: dict[ShardId, str] | None = None
        self._next_attempt_us = 0
        self._followed = True
        self._follows_until_us = 0  # deadline for the engine to apply `_change`

    # -- what a subclass defines

    @abstractmethod
    def _execute(self, task: Task, on_reply: OnReply) -> None:
        """Execute a task's command on the sequencer's engine. A reply that is an error must mean that nothing
        has changed."""

    @abstractmethod
    def _dump(self, on_reply: OnReply) -> None:
        """Read the complete state from the engine, as a bulk string. An `ERR` reply means that the engine has
        no such state."""

    @abstractmethod
    def _words_of(self, dump: bytes) -> tuple[bytes, ...]:
        """Return the words of the message that carries the state `dump` to the other shards."""

    @abstractmethod
    def _is_empty(self, words: Sequence[bytes]) -> bool:
        """Return whether the result `words` of `_words_of` holds nothing."""

    @abstractmethod
    def _replace(self, change: FunctionsChange, on_reply: OnReply) -> None:
        """Replace the engine's state with the one in `change`, unless a newer change arrives first."""

    def _repeated_reply(self, task: Task) -> bytes | None:
        """Return the reply for a task that only repeats an earlier command, or None to execute it."""
        return None

    def _on_applied(self, task: Task) -> None:  # noqa: B027
        """Handle a successful command that all shards have applied."""

    def _on_timeout(self) -> None:  # noqa: B027
        """Handle a command that not all shards have applied in time."""

    @property
    def _is_shared(self) -> bool:
        """Whether there are other shards that need the state."""
        return len(self._shards) > 1

    # -- events

    def set_shards(self, shards: Sequence[ShardId]) -> None:
        """Update the list of shards after shards were added or removed."""
        if self._missing is not None:
            left = {shard: why for shard, why in self._missing.items() if shard in shards}
            new = [shard for shard in shards if shard not in self._shards]
            self._missing = left | dict.fromkeys(new, "it does not answer")
        self._shards = shards

    def forget(self) -> None:
        """Drop all pending commands, because the engine has stopped serving. Their clients have
        already received errors."""
        self._asked.clear()
        if self._tasks:  # The first task may have been executed, so a retry must not get "already exists".
            doubt = InDoubt(f"The {self.subject} may or may not have been changed").resp()
            self._answered[self._tasks[0].asker, self._tasks[0].number] = doubt
        self._tasks.clear()
        self._missing = self._collection = None
        self._has_collected = False
        self._checked.clear()
        self._follows_until_us = 0

    def on_message(self, sender: NodeId, shard: ShardId, message: FunctionsMessage) -> None:
        """Handle a message from `sender`, a node of `shard`."""
        match message:
            case FunctionsChanged() if self._own != self._shards[0]:
                self._report_state(sender, _version_of(message))
            case FunctionsChange() if self._own == self._shards[0]:
                self._on_state_reported(shard, message)
            case FunctionsRequest():
                self.on_request(sender, shard, message)
            case FunctionsReply():
                self.on_reply(message)
            case FunctionsChange() if message.words:
                self.on_change(sender, message)
            case FunctionsChanged():
                self.on_changed(shard, message)

    # -- requests of this node's clients

    def ask(self, words: Sequence[bytes], on_done: OnReply) -> None:
        self._number += 1
        self._asked[self._number] = _PendingRequest(tuple(words), on_done, self._host.now_us() + REPLY_US)
        self._ask(self._number)

    def _ask(self, number: int) -> None:
        asked = self._asked.get(number)
        if asked is None:
            return
        if self._host.now_us() > asked.give_up_us:
            del self._asked[number]
            if asked.sequencer is None:
                asked.on_done(ClusterDown(f"Shard {self._shards[0]} has no primary").resp())
            else:
                asked.on_done(InDoubt(f"The {self.subject} may or may not have been changed").resp())
            return
        sequencer = self._host.primary_of(self._shards[0])
        if sequencer is not None:
            asked.again = asked.again or asked.sequencer not in (None, sequencer)
            asked.sequencer = sequencer
            self._host.send_functions(sequencer, FunctionsRequest(number, asked.words))
        self._host.call_later(RESEND_US, lambda: self._ask(number))

    def on_reply(self, message: FunctionsReply) -> None:
        asked = self._asked.pop(message.number, None)
        if asked is None:
            return
        if asked.again and message.reply[:1] == b"-":  # perhaps "already exists" from the old sequencer
            asked.on_done(InDoubt(f"The {self.subject} may have been changed when a primary died").resp())
        else:
            asked.on_done(message.reply)

    # -- as the sequencer

    def on_request(self, asker: NodeId, shard: ShardId, request: FunctionsRequest) -> None:
        if self._own != self._shards[0] or self._host.served_term() is None:
            return
        known = self._answered.get((asker, request.number))
        if known is not None:
            self._host.send_functions(asker, FunctionsReply(request.number, known))
        elif not any((task.asker, task.number) == (asker, request.number) for task in self._tasks):
            self._queue(Task(asker, shard, request.number, request.words, self._host.now_us()))

    def _queue(self, task: Task) -> None:
        self._tasks.append(task)
        if len(self._tasks) == 1:
            self._begin(task)

    def _begin(self, task: Task) -> None:
        if not self._is_first(task):
            return
        now_us = self._host.now_us()
        if now_us > task.came_us + REPLY_US:
            # The requester has timed out
            self._end(task, InDoubt(f"The {self.subject} have not been changed in time").resp())
            return
        if self._host.served_term() is None or self._must_collect:  # a handover may be in progress
            self._collect()
            self._host.call_later(RESEND_US, lambda: self._begin(task))
            return
        if (repeated := self._repeated_reply(task)) is not None:
            self._end(task, repeated)
            return
        self._host.call_later(FOLLOW_US, lambda: self._give_up(task))
        shards, before, self._missing = self._shards, self._missing, None

        def on_reply(reply: bytes) -> None:  # a shard that was added meanwhile needs the state too
            self._on_executed(task, before if shards == self._shards else None, reply)

        self._execute(task, on_reply)

    def _on_executed(self, task: Task, before: dict[ShardId, str] | None, reply: bytes) -> None:
        if not self._is_first(task):
            return
        task.reply = reply
        if reply[:1] == b"-" and before is not None:  # the command failed, so nothing changed
            self._missing = before
            self._propagate(task)
        elif len(self._shards) == 1:  # `_missing` stays None, so a new shard will get the whole state
            self._propagate(task)
        else:
            self._dump(lambda dump: self._on_dumped(task, dump))

    def _on_dumped(self, task: Task, dump: bytes) -> None:
        if self._is_first(task) and self._take_dump(dump):  # otherwise the task times out in doubt
            self._propagate(task)

    def _take_dump(self, dump: bytes) -> bool:
        term = self._host.served_term()
        if term is None or dump[:1] != b"$" or self._collection is not None:
            return False
        words = self._words_of(bulk_content(dump))
        self._has_collected = True
        last_term, number = max(self._last_version, self._highest_seen)
        self._change = FunctionsChange(Term(max(term, last_term)), number + 1, words)
        self._missing = dict.fromkeys(self._shards[1:], "it does not answer")
        return True

    def _propagate(self, task: Task) -> None:
        if not self._is_first(task):
            return
        if not self._missing:
            if task.reply[:1] != b"-":
                self._on_applied(task)
            self._end(task, task.reply)
            return
        self._send_to_missing()
        self._host.call_later(RESEND_US, lambda: self._propagate(task))

    def problems(self) -> list[str]:
        """Describe the shards that cannot receive the state, because it is too large."""
        if not self._missing or self._state_bytes <= STATE_BYTES_MAX:
            return []
        return [
            f"the {self.subject} take more than {STATE_BYTES_MAX >> 20} MB, so these shards may lack them: "
            f"{', '.join(sorted(self._missing))}; delete some"
        ]

    def _send_to_missing(self) -> None:
        if self._missing and self._state_bytes > STATE_BYTES_MAX:
            why = f"it cannot receive more than {STATE_BYTES_MAX >> 20} MB of them, so delete some"
            self._missing = dict.fromkeys(self._missing, why)
            return
        for shard in self._missing or ():
            if shard in self._checked or (primary := self._host.primary_of(shard)) is None:
                continue
            if self._versions.is_enabled:
                term, number = self._base(shard)
                self._host.send_functions(primary, FunctionsChanged(Term(term), number, b""))
            else:
                self._checked.add(shard)
        self._send_to_checked()

    def _send_to_checked(self) -> None:
        """Store the version of the change, and then send it to the checked shards that lack it."""
        version, receivers = (
            _version_of(self._change),
            [it for it in self._missing or () if it in self._checked],
        )
        versions = {
            self._base_name(it): version if it in receivers else self._base(it) for it in self._shards[1:]
        }
        versions[self.subject] = version
        if not self._missing or not self._versions.maybe_store(versions, self._send_to_checked):
            return
        for shard in receivers if self._state_bytes <= STATE_BYTES_MAX else ():
            primary = self._host.primary_of(shard)
            if primary is not None:
                self._host.send_functions(primary, self._change)

    def _base(self, shard: ShardId) -> Version:
        """Return the highest version of `shard` on which this sequencer's state is based."""
        return max(self._adopted, self._versions.version(self._base_name(shard)))

    def _base_name(self, shard: ShardId) -> str:
        return f"{self.subject} {shard}"

    def _on_base_answered(self, shard: ShardId, state: FunctionsChange) -> None:
        """Take the `state` of `shard` if it is newer than its base, or else let the shard receive changes."""
        if shard in self._checked or not self._missing:
            return
        base = self._base(shard)
        # A new shard stores its first version before it applies that change, so its emptiness is no deletion.
        if (
            _version_of(state) <= base
            or not state.words
            or (base == NO_VERSION and self._is_empty(state.words))
        ):
            self._checked.add(shard)
            if self._checked.issuperset(self._missing):  # otherwise the next retry stores all bases at once
                self._send_to_checked()
            return
        self._collection, self._missing = _Collection(set(self._shards), state), None
        self._follows_until_us = self._next_attempt_us = 0
        if self._tasks:
            self._on_timeout()
            reason = f"Shard {shard} has newer {self.subject}, which replace those of shard {self._own}"
            self._end(self._tasks[0], InDoubt(reason).resp())
        self._collect()

    @property
    def _state_bytes(self) -> int:
        """The size of the state that was last sent to the other shards."""
        return sum(map(len, self._change.words))

    def on_changed(self, shard: ShardId, message: FunctionsChanged) -> None:
        version = _version_of(message)
        self._highest_seen = max(self._highest_seen, version)
        if self._missing is not None and message == _STATE_REQUEST and shard in self._shards:
            self._missing.setdefault(shard, "it has a new log")
            return
        if self._missing is None or version != _version_of(self._change):
            return
        if message.error:
            self._missing[shard] = message.error.decode("utf-8", "replace").strip()
            return
        self._missing.pop(shard, None)
        if not self._missing and self._tasks and self._tasks[0].reply:
            self._propagate(self._tasks[0])

    def _give_up(self, task: Task) -> None:
        if self._is_first(task):
            self._on_timeout()
            missing = [f"shard {shard}: {why}" for shard, why in sorted((self._missing or {}).items())]
            why = ", ".join(missing) or "the engine does not answer"
            self._end(task, InDoubt(f"The {self.subject} may not be the same everywhere: {why}").resp())

    def on_tick(self) -> None:
        """Resend the state to shards that missed a change. Call this about twice a second."""
        sequencer = self._host.primary_of(self._shards[0])
        if self._own == self._shards[0]:
            self._collect()
            self._propagate_in_background()
        elif self._may_be_outdated and self._host.served_term() is not None and sequencer is not None:
            self._host.send_functions(sequencer, _STATE_REQUEST)

    def shards_behind(self) -> list[ShardId]:
        """Return the shards that may lack the current state, as far as this node knows as a primary."""
        if not self._is_shared:
            return []
        if self._own != self._shards[0]:
            return [self._own] if self._lacks_version or not self._followed else []
        return list(self._shards if self._missing is None else self._missing)

    def _propagate_in_background(self) -> None:
        if self._own != self._shards[0] or not self._is_shared or self._missing == {} or self._tasks:
            return
        now_us = self._host.now_us()
        if now_us < self._next_attempt_us or self._host.served_term() is None or self._must_collect:
            return
        self._next_attempt_us = now_us + PAUSE_US
        if self._missing is None or self._highest_seen > _version_of(self._change):
            self._dump(self._on_background_dump)
        else:
            self._send_to_missing()

    def _on_background_dump(self, dump: bytes) -> None:
        if self._tasks:
            return  # a new task will update the shards
        if dump[:4] == b"-ERR":
            self._missing = {}  # for example, the simulator's engine has no functions
        elif self._take_dump(dump):
            self._send_to_missing()

    def _is_first(self, task: Task) -> bool:
        return bool(self._tasks) and self._tasks[0] is task

    def _end(self, task: Task, reply: bytes) -> None:
        self._answered[task.asker, task.number] = reply
        limit_size(self._answered)
        if task.asker is not None:
            self._host.send_functions(task.asker, FunctionsReply(task.number, reply))
        self._tasks.popleft()
        if self._tasks:
            following = self._tasks[0]
            # Deferred, because thousands of queued tasks would overflow the stack.
            self._host.call_later(0, lambda: self._begin(following))

    # -- after the loss of a log, or of its end

    @property
    def _last_version(self) -> Version:
        return max(_version_of(self._change), self._versions.version(self.subject))

    @property
    def _lacks_version(self) -> bool:
        versions = self._versions
        return self._is_shared and versions.is_enabled and versions.version(self.subject) == NO_VERSION

    @property
    def _may_be_outdated(self) -> bool:
        is_new = self._is_shared and self._versions.is_enabled and _version_of(self._change) == NO_VERSION
        return is_new or self._lacks_version

    @property
    def _must_collect(self) -> bool:
        return self._collection is not None or (self._lacks_version and not self._has_collected)

    def _collect(self) -> None:
        """Take the next step of collecting the other shards' states, if this sequencer must do so."""
        collection, now_us = self._collection, self._host.now_us()
        if not self._must_collect or self._host.served_term() is None or now_us < self._follows_until_us:
            return
        if collection is None:
            self._dump(self._on_own_state)
        elif awaited := self._awaited_primaries(collection):
            for primary in filter(None, awaited):
                self._host.send_functions(primary, _STATE_REQUEST)
        elif collection.newest is None:
            self._end_collection(b"")
        else:
            self._change, self._follows_until_us = collection.newest, now_us + FOLLOW_US
            self._replace(self._change, self._end_collection)

    def _awaited_primaries(self, collection: _Collection) -> list[NodeId | None]:
        """Return the primary, or None, of each shard that has yet to report its state."""
        return [self._host.primary_of(it) for it in self._shards[1:] if it not in collection.answered]

    def _on_own_state(self, dump: bytes) -> None:
        if dump[:1] != b"$" or self._collection is not None or not self._must_collect:
            return
        if self._is_empty(self._words_of(bulk_content(dump))):
            self._collection = _Collection(set())
            self._collect()
        else:
            self._end_collection(b"")

    def _on_state_reported(self, shard: ShardId, state: FunctionsChange) -> None:
        collection, version = self._collection, _version_of(state)
        self._highest_seen = max(self._highest_seen, version)
        if collection is None:
            self._on_base_answered(shard, state)
            return
        if shard in collection.answered:
            return
        collection.answered.add(shard)
        self._checked.add(shard)
        is_newest = collection.newest is None or version > _version_of(collection.newest)
        if is_newest and state.words and not self._is_empty(state.words):
            collection.newest = state
        if not self._awaited_primaries(collection):
            self._collect()

    def _end_collection(self, reply: bytes) -> None:
        if reply[:1] != b"-":  # otherwise the replacement is retried
            if self._collection is not None and self._collection.newest is not None:
                self._adopted = max(self._adopted, _version_of(self._collection.newest))
            self._collection, self._has_collected = None, True
            self.on_tick()

    def _report_state(self, sequencer: NodeId, base: Version) -> None:
        """Send this shard's version to the `sequencer`, and its state unless the sequencer's `base` for this
        shard shows that it is not needed."""

        def on_dumped(dump: bytes) -> None:
            term, number = self._last_version
            if base != NO_VERSION and (term, number) <= base:
                self._host.send_functions(sequencer, FunctionsChange(Term(term), number, ()))
            elif dump[:1] == b"$" and len(dump) <= STATE_BYTES_MAX:
                words = self._words_of(bulk_content(dump))
                self._host.send_functions(sequencer, FunctionsChange(Term(term), number, words))

        if self._host.served_term() is not None:
            self._dump(on_dumped)

    # -- as the primary of another shard

    def on_change(self, sequencer: NodeId, change: FunctionsChange) -> None:
        if self._own == self._shards[0] or self._host.served_term() is None:
            return
        if sequencer != self._host.primary_of(self._shards[0]):
            # A former sequencer. This shard's previous primary may already have applied a newer change.
            return
        version, (term, number) = _version_of(change), self._last_version
        if version < (term, number):
            # A sequencer that still leads has lost entries of its log, and continues above this version.
            self._host.send_functions(
                sequencer, FunctionsChanged(Term(term), number, b"it has a newer version")
            )
            return
        if not self._versions.maybe_store({self.subject: version}, lambda: self.on_change(sequencer, change)):
            return
        if change == self._change and self._followed:
            self._host.send_functions(sequencer, FunctionsChanged(change.term, change.number, b""))
            return
        if change == self._change and self._host.now_us() < self._follows_until_us:
            return
        self._change, self._followed = change, False
        self._follows_until_us = self._host.now_us() + FOLLOW_US

        def on_executed(reply: bytes) -> None:
            if self._change is not change:
                return
            self._follows_until_us = 0
            self._followed = reply[:1] != b"-"
            error = b"" if self._followed else reply[1:]
            self._host.send_functions(sequencer, FunctionsChanged(change.term, change.number, error))

        self._replace(change, on_executed)


def _version_of(message: FunctionsChange | FunctionsChanged) -> Version:
    return message.term, message.number


def bulk_content(bulk: bytes) -> bytes:
    """Return the content of an encoded bulk string."""
    return bulk[bulk.index(b"\r\n") + 2 : -2]


def limit_size(remembered: dict[Any, Any]) -> None:
    """Remove the oldest items of `remembered` that exceed REMEMBERED_MAX."""
    while len(remembered) > REMEMBERED_MAX:
        del remembered[next(iter(remembered))]
