"""Simulated clients. Each behaves like a typical cluster client, but never retries silently.

A client knows the seed nodes, guesses each shard's primary, follows `MOVED`, and otherwise sends each
operation once:

| response | recorded as |
|---|---|
| a reply | OK |
| an error in `DEFINITE`, too many redirects, no connection | FAIL: it was never executed |
| `INDOUBT`, `EXECUTED`, a lost connection or a timeout | DOUBT |
| any other error | a violation: nothing in the workloads may cause one |

A pipeline (scenario/workloads/pipelines.py) is never resent, and the reply to each of its commands is
recorded.

Connections behave like TCP: bytes arrive in order, delayed and possibly split. When the node's process dies,
a connection is either reset or goes silent. Both directions carry RESP through the product's own parser and
front. If the cluster has users, a connection begins with AUTH, and the first operation follows without
waiting for the reply.
"""

import random
import re
from collections import deque
from functools import partial
from typing import Any, Protocol, cast

import hiredis

from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.base import DEFINITE, REDIRECTS_MAX, RETRY_US, Request, Workload
from azimuth.cluster.scenario.workloads.history import Op, Result, Violation
from azimuth.cluster.scenario.workloads.kinds import LISTEN, LISTEN_S, MESSAGES
from azimuth.cluster.scenario.workloads.pipelines import PIPELINE, needs_reconnect, result_of
from azimuth.cluster.scenario.workloads.users import PASSWORD, WRITER
from azimuth.cluster.sim.cluster import UNEXPECTED_ERROR, SimCluster
from azimuth.cluster.sim.faults.splitting import split_at_random
from azimuth.cluster.sim.invariants.cluster_subscribers import check_committed, check_messages
from azimuth.cluster.sim.invariants.pending_requests import writes_at
from azimuth.cluster.sim.invariants.pipeline_waits import PipelineWait
from azimuth.cluster.sim.invariants.settlement import IN_TRANSIT_US_MAX, SettlementCheck
from azimuth.cluster.sim.invariants.subscriber_disconnects import check_disconnect
from azimuth.cluster.sim.machine.process import Machine, SimProcess
from azimuth.cluster.sim.machine.router import ROUTER
from azimuth.cluster.sim.model.parser import CommandReader, pack
from azimuth.cluster.sim.subjects import ClientSession
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId

LOGIN = pack([b"AUTH", WRITER.encode(), PASSWORD.encode()])
# As by Valkey, a large argument is refused with this error instead of NOAUTH if the login has failed.
TOO_LARGE_BEFORE_LOGIN = "ERR Protocol error: invalid bulk length"
_REFUSALS_OF_CONNECTIONS = ("CLUSTERDOWN This node was removed", "ERR max number of clients")
_ERRORS_WITHOUT_LOGIN = ("NOAUTH", "WRONGPASS", TOO_LARGE_BEFORE_LOGIN)
READING_DELAY_US_MAX = 150_000
_OUTAGE_TEXT = re.compile("has no serving primary|cannot check the login|login cannot be checked")


class Pending:
    """A simulated client's in-flight operation, with its encoded commands and the replies received so far."""

    __slots__ = (
        "came_us",
        "data",
        "done",
        "machine",
        "moved",
        "op",
        "received",
        "redirects",
        "replies",
        "sent",
        "shard",
    )

    def __init__(self, op: Op, shard: ShardId, data: bytes, replies: int) -> None:
        self.op = op
        self.shard = shard
        self.data = data
        self.replies = replies  # number of replies expected; the last one is the result
        self.received: list[object] = []  # all replies so far; pipelines only
        self.redirects = 0
        self.machine: Machine | None = None  # the node that gets it, although the client has a router
        self.sent = False
        self.came_us = 0  # when the node read the request from its socket
        self.moved: str | None = None
        self.done = False


class Caller(Protocol):
    """The interface through which a simulated connection reports replies and disconnects to its client."""

    sim: SimCluster
    number: int

    def delay(self) -> int: ...

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        """Check a reply against the safety invariants at the instant the node sends it."""
        ...

    def on_reply(self, pending: Pending, reply: object) -> None: ...
    def on_closed(self, connection: Connection) -> None: ...


class _BufferingSession(Protocol):
    """A session of Azimuth, which learns when its client's socket is full."""

    def set_backpressure(self, backpressured: bool) -> None: ...


class Connection:
    """A simulated TCP connection from a client to one node process. It does not survive a restart of the
    node.

    The node uses it as a `ClientTransport`.
    """

    def __init__(self, client: Caller, machine: Machine, settlement: SettlementCheck | None = None) -> None:
        """Connect to `machine`. `settlement` checks the errors and disconnects that a forwarder causes."""
        self._client = client
        self._sim = client.sim
        self._was_outage = False  # the last error was LOADING, or REFUSED in its place
        self._settlement = settlement if self._sim.setup.plain or machine.id == ROUTER else None
        self._address = f"client-{client.number}"
        self.machine = machine
        self.process: SimProcess | None = machine.process
        self._wait: PipelineWait | None = None
        if self._settlement is not None and self.process is not None:
            self._wait = self._settlement.waits[machine.id, self._address] = PipelineWait(self.process)
        self.open = True
        self._has_sent = False
        self.login_failed = False  # the client then closes it after the first operation
        self._is_login_denied = False  # not only for an outage
        self.dead = False  # data was lost; a TCP stream has no gaps, so nothing more is delivered
        self.expected: deque[Pending | None] = deque()  # None: a reply that is only counted
        self._popped_us: int | None = None  # when the node last answered a blocking pop
        self._session: ClientSession | None = None
        self._unread: deque[tuple[int, Pending, bytes]] = deque()  # with the time of arrival at the socket
        password = self._sim.logins.begin(lambda: self.open and self._awaits_login)
        login = pack([b"AUTH", WRITER.encode(), password.encode()])
        self._unsent_login = login if self._sim.setup.users else b""
        self._awaits_login = self._sim.setup.users
        self._reader = hiredis.Reader()
        self._to_node_us = 0  # time of the latest delivery to the node; keeps order
        self._to_client_us = 0  # time of the latest delivery to the client
        delay = client.delay()
        if self.process is None or machine.id in self._sim.client_cut:
            self._fail_later(delay)
        else:
            self._to_node_us = self._sim.world.now + delay
            self.process.at(self._to_node_us, self._accept)
            self._sim.world.at(self._to_node_us + 1, self._check_accepted)

    def _accept(self) -> None:
        if self.open and self.process is not None and self._session is None:
            self._session = self.process.connect(self, self._address)
            if not self.process.is_listening:  # a real client sends nothing after its connect() has failed
                for pending in filter(None, self.expected):
                    pending.sent = False

    def _check_accepted(self) -> None:
        process = self.process
        if (
            self.open
            and self._session is None
            and (process is None or not process.alive or not process.paused)
        ):
            self._closed()

    def _fail_later(self, delay: int) -> None:
        self._sim.world.after(delay, self._closed)

    def send(self, pending: Pending) -> None:
        for _ in range(pending.replies - 1):
            self.expected.append(pending if pending.op.command == PIPELINE else None)
        self.expected.append(pending)
        pending.sent = self._has_sent = self.process is not None
        pending.came_us = 0
        data, self._unsent_login = self._unsent_login + pending.data, b""
        when = self._sim.world.now
        for piece in split_at_random(data, self._sim.config.split_percent, self._sim.split_rng):
            when = self._to_node_us = max(self._to_node_us + 1, when + self._client.delay())
            self._send_at(when, pending, piece)

    def _send_at(self, when_us: int, pending: Pending, data: bytes) -> None:
        if self.process is not None:
            self._unread.append((when_us, pending, data))
            self.process.at(when_us, self._arrive)

    def _arrive(self) -> None:
        _, pending, data = self._unread.popleft()
        self.dead = self.dead or self._session is None or self.machine.id in self._sim.client_cut
        if self.open and not self.dead and self._session is not None:
            if self._wait is not None and not pending.came_us:
                self._wait.on_input(pending.op.began_us, is_idle=pending.op is self._oldest_op)
            pending.came_us = pending.came_us or self._sim.world.now
            self._session.receive(data)

    def _read_replies(self, data: bytes) -> list[Any]:
        """Parse the bytes that the node wrote and return the replies, except the reply to AUTH."""
        self._sim.world.note_bytes(data)
        self._reader.feed(data)
        replies = []
        while (reply := self._reader.gets()) is not False:
            replies.append(reply)
        if self._awaits_login and replies:
            self._awaits_login = False
            self._check_error(reply := replies.pop(0))
            self._check_login_is_kept([reply])
            self.login_failed = isinstance(reply, hiredis.ReplyError)
            self._is_login_denied = str(reply).startswith(_ERRORS_WITHOUT_LOGIN)
        if self._is_login_denied:
            are_denied = [str(one).startswith(_ERRORS_WITHOUT_LOGIN) for one in replies]
            return [
                hiredis.ReplyError("NOAUTH") if it else one
                for it, one in zip(are_denied, replies, strict=True)
            ]
        self._check_login_is_kept(replies)
        return replies

    def _check_login_is_kept(self, replies: list[Any]) -> None:
        """Check that none of `replies` denies the client's valid login, unless a node that may have checked
        that login lacks the current users."""
        errors = (str(reply) for reply in replies if isinstance(reply, hiredis.ReplyError))
        denial = next((error for error in errors if error.startswith(_ERRORS_WITHOUT_LOGIN)), None)
        if denial is None or not self._sim.setup.users:
            return
        nodes = {one.id: one.node for one in self._sim.machines_in_order if isinstance(one.node, AzimuthNode)}
        versions = {name: node.inner.users.access.version for name, node in nodes.items()}
        asked = [one.id for one in self._sim.machines_in_order if self.machine.id in (one.id, ROUTER)]
        is_behind = not asked or any(
            versions.get(name) != max(versions.values(), default=0) for name in asked
        )
        if not Excuse.FAILED_LOGIN.use_if(is_behind and not self.login_failed, self._sim.trace.marks):
            text = f"{self.machine.id} answered {denial} to {self._address}, whose password is valid"
            self._sim.violate(Violation(UNEXPECTED_ERROR, self.machine.id, text))

    # -- called by the node ----------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        process = self.process
        assert process is not None
        if self.machine.kill_at is not None:
            process.point("reply")
        if not self.open:
            return
        replies: list[tuple[Pending, object]] = []
        for reply in self._read_replies(data):
            if not self._has_sent and str(reply).startswith(_REFUSALS_OF_CONNECTIONS):
                return  # like Valkey, a node refuses a connection without waiting for a command
            assert self.expected, f"a reply too many: {reply!r}"
            self._check_error(reply)
            pending = self.expected.popleft()
            if pending is None:
                self._note_redirect(reply)
            else:
                self._client.check_outgoing_reply(self.machine, pending, reply)
                replies.append((pending, reply))
                if pending.op.command == "TAKE" and not isinstance(reply, hiredis.ReplyError):
                    self._popped_us = self._sim.world.now
        self.dead = self.dead or self.machine.id in self._sim.client_cut
        if self.dead:
            return
        when = max(self._to_client_us + 1, self._sim.world.now + self._client.delay())
        self._to_client_us = when
        self._sim.world.at(when, partial(self._deliver, replies))

    @property
    def _oldest_op(self) -> Op | None:
        return next((pending.op for pending in self.expected if pending is not None), None)

    def _check_error(self, reply: object) -> None:
        if self._settlement is not None and isinstance(reply, hiredis.ReplyError) and (op := self._oldest_op):
            cause = str(reply).rpartition(" replied: ")[2]  # of a command that has run for only some slots
            if cause.startswith("REFUSED "):
                cause = self._replaced_code(cause) or cause
            if not cause.startswith("ERR "):  # such as a command between them that is too large
                self._was_outage = cause.startswith("LOADING")
            self._settlement.on_error(
                self.machine.id, self._address, op, cause.partition(" ")[0], self._unanswered_commands
            )

    def _replaced_code(self, refusal: str) -> str:
        """Return the code that REFUSED replaces in a pipeline, or "". Such an error needs the same reason."""
        if "a later command for its slot" in refusal:
            return "TRYAGAIN"
        if "has no serving primary" in refusal and not self._sim.config.plain:
            return "CLUSTERDOWN"
        follows_outage = self._was_outage and " failed before it" in refusal
        return "LOADING" if follows_outage or _OUTAGE_TEXT.search(refusal) else ""

    def _unanswered_commands(self) -> tuple[list[list[bytes]], int]:
        """Return the commands of the unanswered operations, and the position of the next to be answered."""
        reader = CommandReader()
        reader.feed(b"".join(pending.data for pending in dict.fromkeys(self.expected) if pending is not None))
        commands = list(iter(reader.next, None))
        return commands, len(commands) - len(self.expected)

    def _note_redirect(self, reply: object) -> None:
        """Save a MOVED error that a transaction receives before its EXEC.

        The client needs it to follow the redirect, because EXEC itself only reports that the transaction was
        aborted.
        """
        if isinstance(reply, hiredis.ReplyError):
            following = next(pending for pending in self.expected if pending is not None)
            text = str(reply)
            if text.startswith("MOVED"):
                following.moved = text

    def close(self) -> None:
        """Close the connection from the node's side, after the replies already sent have arrived."""
        if self._settlement is not None and self.open and not self.dead:
            is_write = writes_at(*self._unanswered_commands())
            self._settlement.on_disconnected(
                self.machine.id, self._address, self._oldest_op, awaits_write=is_write
            )
        self._settlement = None
        self._to_client_us = max(self._to_client_us + 1, self._sim.world.now + self._client.delay())
        self._sim.world.at(self._to_client_us, self._closed)

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def abort(self) -> None: ...

    # -- on the client's side --------------------------------------------------------------------------

    def delay_reading(self, rng: random.Random) -> None:
        """Stop reading for a random time after what was sent so far, as if the socket's buffer were full."""
        if self.process is not None:
            begin_us = max(self._sim.world.now, self._to_node_us) + 2  # after `_check_accepted`
            self.process.at(begin_us, partial(self._set_backpressure, True))
            end_us = begin_us + 1 + rng.randrange(READING_DELAY_US_MAX)
            self.process.at(end_us, partial(self._set_backpressure, False))

    def _set_backpressure(self, backpressured: bool) -> None:
        if self._session is not None:
            cast(_BufferingSession, self._session).set_backpressure(backpressured)
            self._sim.trace.marks["client_stopped_reading"] += backpressured

    def check_timeout(self, op: Op) -> None:
        """Check that the node may still owe the reply to `op`, unless the connection itself has failed. As in
        Valkey, a command does not begin until the blocking pops in front of it have ended."""
        if self._popped_us is not None and self._sim.world.now - self._popped_us < IN_TRANSIT_US_MAX:
            return
        if self._settlement is not None and self._session is not None and not self.dead:
            self._settlement.on_timeout(self.machine.id, self._address, op)

    def _deliver(self, replies: list[tuple[Pending, object]]) -> None:
        if self.open:
            for pending, reply in replies:
                self._client.on_reply(pending, reply)
            if any(self._needs_reconnect_after(pending) for pending, _ in replies):
                self._closed()

    def _needs_reconnect_after(self, pending: Pending) -> bool:
        """Return whether the client must reconnect after the operation `pending`, because an AUTH or SELECT
        failed."""
        if pending.op.command == PIPELINE:
            return pending.done and (
                self.login_failed or needs_reconnect(pending.op.argument, pending.received)
            )
        return self.login_failed

    def on_process_ended(self, *, reset: bool) -> None:
        """Detach this connection from a node process that has ended.

        If `reset` is true, the client sees a connection reset. Otherwise the client is not notified.
        """
        self._session = None
        if reset:
            self._sim.world.after(self._client.delay(), self._closed)

    def _closed(self) -> None:
        """Close the connection and notify the client."""
        if self.open:
            self.shut()
            self._client.on_closed(self)

    def shut(self) -> None:
        self.open = False
        process, session = self.process, self._session
        self._session = None
        if process is not None and process.alive and session is not None:
            unanswered = [pending for pending in dict.fromkeys(self.expected) if pending is not None]
            if process.paused and not self.dead and self.machine.id not in self._sim.client_cut:
                self._leave_unread(process, session)
            process.at(self._sim.world.now, partial(self._hang_up, process, session, unanswered))

    def _leave_unread(self, process: SimProcess, session: ClientSession) -> None:
        """Let a paused process read the commands in its socket when it resumes, before it sees their end."""
        now_us = self._sim.world.now
        for when_us, pending, data in self._unread:
            if when_us <= now_us:
                process.at(now_us, partial(session.receive, data))
                self._sim.trace.marks["command_left_in_paused_socket"] += 1
                if self._sim.settlement is not None and not pending.came_us:
                    self._sim.settlement.abandoned.on_client_gone(self.machine.id, pending.data, when_us)

    def _hang_up(self, process: SimProcess, session: ClientSession, unanswered: list[Pending]) -> None:
        if self._sim.settlement is not None and unanswered and unanswered[0].came_us:
            commands = b"".join(pending.data for pending in unanswered)
            waits_since_us = max(unanswered[0].came_us, self._to_client_us)
            self._sim.settlement.abandoned.on_client_gone(self.machine.id, commands, waits_since_us)
        process.disconnect(session)


class Listener(Connection):
    """A connection that subscribes to a pub/sub channel. The messages that it receives become the result of
    one LISTEN operation.

    A listener behind a forwarder must get every message. It varies its protocol and its command, and ends
    with an unsubscribe command, whose confirmation follows all earlier messages.
    """

    def __init__(self, client: SimClient, machine: Machine, pending: Pending) -> None:
        super().__init__(client, machine)
        self.is_behind_forwarder = self._sim.setup.plain or machine.id == ROUTER
        self._address = f"sub-{pending.op.number:04}"  # the checks must tell it from its client's other ones
        self._listens_for = client
        self._pending = pending
        self._messages: list[bytes] = []
        self._leaving_us: int | None = None  # when the unsubscribe command was sent
        self._is_closed_by_node = False
        op = pending.op
        self._prefix = b"S" if op.workload == "message" else b""
        names = [op.key.encode()]
        if self.is_behind_forwarder and op.workload == "broadcast" and op.number % 3 == 0:
            # A router with shards refuses a pattern that can match keyspace notifications.
            pattern = f"*{op.key}" if self._sim.setup.plain else f"{op.key[:-1]}[{op.key[-1]}]"
            self._prefix, names = b"P", [pattern.encode()]
        is_varied = self._sim.config.has_varied_subscribers and self._sim.is_azimuth
        if is_varied:  # a repeated name, and one without messages
            names += client.rng.choices((names[0], names[0] + b"-silent"), k=client.rng.randrange(4))
        commands = pack([self._prefix + b"SUBSCRIBE", *names])
        if self.is_behind_forwarder:
            commands = pack([b"HELLO", b"3"]) * (op.number % 2) + commands
        self._to_node_us += 2  # after `_check_accepted`
        self._send_at(self._to_node_us, self._pending, self._unsent_login + commands)
        if is_varied and client.rng.random() < 0.3:
            self._sim.world.after(client.rng.randrange(1_000_000), partial(self.delay_reading, client.rng))

    def leave(self, *, is_final: bool = False) -> None:
        """End the subscription. `is_final` means that all faults have ended long enough ago."""
        if not self.is_behind_forwarder:
            self._closed()
        elif self.open:
            self._leaving_us, self._pending.op.final = self._sim.world.now, is_final
            self._to_node_us = max(self._to_node_us + 1, self._leaving_us + self._client.delay())
            self._send_at(self._to_node_us, self._pending, pack([self._prefix + b"UNSUBSCRIBE"]))
            self._sim.world.after(self._listens_for.timeout_us, self._closed)

    def write(self, data: bytes) -> None:
        replies = self._read_replies(data)
        for reply in () if self.is_behind_forwarder else replies:
            if isinstance(reply, list) and reply[0] in MESSAGES:
                check_committed(self._sim, self.machine, self._pending.op, reply[-1])
        self.dead = self.dead or self.machine.id in self._sim.client_cut
        if self.dead or not self.open:
            return
        self._to_client_us = max(self._to_client_us + 1, self._sim.world.now + self._client.delay())
        self._sim.world.at(self._to_client_us, partial(self._on_pushes, replies))

    def close(self) -> None:
        is_subscribed = self.open and self._pending.op.subscribed_us is not None
        if is_subscribed and not self.dead and not self._is_closed_by_node:
            op, is_leaving = self._pending.op, self._leaving_us is not None
            check_disconnect(
                self._sim, self.machine, self._address, op, self._messages, has_command=is_leaving
            )
        self._is_closed_by_node = True
        super().close()

    def _on_pushes(self, replies: list[Any]) -> None:
        op = self._pending.op
        for reply in replies:
            if not self.open or isinstance(reply, dict):  # the latter answers HELLO
                continue
            if isinstance(reply, hiredis.ReplyError):
                self._end(Result.FAIL if op.subscribed_us is None else Result.OK)
            elif reply[0] in MESSAGES:
                self._messages.append(reply[-1])
            elif reply[0].endswith(b"unsubscribe"):
                op.unsubscribed_us = self._leaving_us
                self._end(Result.OK)
            elif self.is_behind_forwarder:
                op.subscribed_us = self._sim.world.now

    def _closed(self) -> None:
        """End the subscription and record it as successful. Called when the subscription's time is up or the
        connection closes."""
        if self.open:
            self._end(Result.OK)

    def _end(self, result: Result) -> None:
        if not self.is_behind_forwarder:
            check_messages(self._sim, self.machine, self._pending.op, self._messages)
        self.shut()
        self._listens_for.end_listening(self, self._pending, result, self._messages)


class SimClient:
    """A client that sends operations, tracks each shard's presumed primary and records the results."""

    def __init__(self, sim: SimCluster, number: int, rng: random.Random) -> None:
        self.sim = sim
        self.number = number
        self.rng = rng
        self._random = rng.random
        self._delay_us = sim.config.client_delay_us
        self._presumed_primary: dict[ShardId, NodeId] = {}
        self._connections: dict[NodeId, Connection] = {}
        self.router: Machine | None = None  # if set, it gets all operations that a router supports
        self.lasting_listener: Listener | None = None  # it stays until the run ends, or it is disconnected
        self.outstanding = 0
        self.timeout_us = sim.config.op_timeout_us
        self.restless = sim.config.restless

    def delay(self) -> int:
        return 50 + int(self._delay_us * self._random() ** 2)

    def submit(self, op: Op, shard: ShardId, data: bytes, replies: int = 1) -> None:
        """Send `op`, encoded as `data`, to the presumed primary of `shard`, and expect `replies` replies. The
        caller has already added `op` to the history."""
        pending = Pending(op, shard, data, replies)
        self.outstanding += 1
        if op.command == LISTEN:
            node = self._presumed_primary.get(shard) or self._any_node(shard)
            is_refused = op.workload == "message" and not self.sim.setup.plain  # SSUBSCRIBE, by a router
            listener = Listener(
                self, (None if is_refused else self.router) or self.sim.machines[node], pending
            )
            if listener.is_behind_forwarder and self.lasting_listener is None:
                self.lasting_listener = listener
                self.outstanding -= 1  # the client goes on publishing
            else:
                self.sim.world.after(int(LISTEN_S * 1_000_000), listener.leave)
            return
        if op.workload == "broadcast" and not self.sim.setup.plain:
            self._choose_shard_of_broadcast(pending)
        self.sim.world.after(self.timeout_us, partial(self._timed_out, pending))
        self._attempt(pending)

    def _choose_shard_of_broadcast(self, pending: Pending) -> None:
        """Let some PUBLISH commands avoid the router's first shard, in every second run with a router: in a
        transaction with a key, or at any node without the router."""
        op, config = pending.op, self.sim.config
        relays = config.relays_broadcasts and config.seed % 2 == 0
        if relays and self.router is not None and op.number % 8 == 0:
            nodes = [node for _, nodes in sorted(self.sim.serving_nodes.items()) for node in nodes]
            pending.machine = self.sim.machines[nodes[op.number // 8 % len(nodes)]]
        elif relays and self.router is not None and op.number % 4 == 0:
            read = pack([b"MULTI"]) + pack([b"GET", op.key.encode()])
            pending.data, pending.replies = read + pending.data + pack([b"EXEC"]), 4

    def _subscribed_shards(self) -> list[ShardId]:
        """Return the shards that may have subscribers of broadcasts. A router subscribes at the first one."""
        sim = self.sim
        is_direct = any(work.direct_clients for work in sim.config.workloads if work.kind == "broadcast")
        if self.router is None or is_direct or sim.shards[0] in sim.owners.emptied_shards:
            return [*sim.shards, *sim.owners.emptied_shards]
        return [sim.shards[0]]

    def end_listening(
        self, listener: Listener, pending: Pending, result: Result, messages: list[bytes]
    ) -> None:
        if listener is self.lasting_listener:
            self.lasting_listener = None
            self.outstanding += 1
        self._finish(pending, result, messages)

    def _attempt(self, pending: Pending) -> None:
        if pending.done:
            return
        node = self._presumed_primary.get(pending.shard)
        if node is None:
            node = self._presumed_primary[pending.shard] = self._any_node(pending.shard)
        if self.sim.config.avoids_primary and self.router is None and self._is_idle_at_leader(node):
            node = self._presumed_primary[pending.shard] = self._any_node(pending.shard, node)
        machine = pending.machine or self.router or self.sim.machines[node]
        connection = self._connections.get(machine.id)
        if connection is None or not connection.open:
            connection = self._connections[machine.id] = Connection(self, machine, self.sim.settlement)
        pending.moved = None
        connection.send(pending)

    def _is_idle_at_leader(self, node: NodeId) -> bool:
        running, connection = self.sim.machines[node].node, self._connections.get(node)
        return running is not None and running.leads and not (connection and connection.expected)

    def _any_node(self, shard: ShardId, other_than: NodeId | None = None) -> NodeId:
        if shard not in self.sim.serving_nodes:  # it was removed
            shard = self.sim.shards[0]
        nodes = [node for node in self.sim.serving_nodes[shard] if node != other_than]
        return nodes[int(self._random() * len(nodes))] if nodes else self.sim.serving_nodes[shard][0]

    def on_reply(self, pending: Pending, reply: object) -> None:
        if pending.done:
            return
        if pending.op.command == PIPELINE:
            self._on_pipeline_reply(pending, reply)
            return
        if not isinstance(reply, hiredis.ReplyError):
            self._finish(pending, Result.OK, reply)
            return
        text = pending.moved or str(reply)
        code = text.split(" ", 1)[0]
        if code == "MOVED" and self.router is None:
            self._follow(pending, text)
        elif code in ("INDOUBT", "EXECUTED"):  # a history has no result for a success without a reply
            self._finish(pending, Result.DOUBT)
        elif code in DEFINITE or (code == "NOAUTH" and self.sim.setup.users):
            self._presumed_primary[pending.shard] = self._any_node(
                pending.shard, self._presumed_primary.get(pending.shard)
            )
            self._finish(pending, Result.FAIL)
        else:
            self.sim.on_unexpected_error(pending.op, text)
            self._finish(pending, Result.DOUBT)

    def _on_pipeline_reply(self, pending: Pending, reply: object) -> None:
        pending.received.append(reply)
        if isinstance(reply, hiredis.ReplyError) and str(reply).startswith("MOVED"):
            if self.router is not None:
                self.sim.on_unexpected_error(pending.op, str(reply))
            pending.moved = str(reply)
            if node := self.sim.node_at.get(pending.moved.rsplit(" ", 1)[1]):
                self._presumed_primary[pending.shard] = node
        if len(pending.received) == pending.replies:
            result = result_of(pending.replies, pending.received)
            if result is Result.FAIL and not pending.moved:
                self._presumed_primary.pop(pending.shard, None)
            self._finish(pending, result, pending.received)

    def _follow(self, pending: Pending, text: str) -> None:
        pending.redirects += 1
        node = self.sim.node_at.get(text.rsplit(" ", 1)[1])
        if pending.redirects > REDIRECTS_MAX or node is None:
            self._finish(pending, Result.FAIL)
            return
        pending.sent = False  # a redirected command was not executed
        again = pending.redirects > 2
        self._presumed_primary[pending.shard] = node
        self.sim.world.after(RETRY_US if again else 0, partial(self._attempt, pending))

    def on_closed(self, connection: Connection) -> None:
        """Handle a closed connection: mark sent operations as in doubt and retry unsent ones elsewhere."""
        waiting = [each for each in dict.fromkeys(connection.expected) if each is not None and not each.done]
        connection.expected.clear()
        for shard, node in sorted(self._presumed_primary.items()):
            if node == connection.machine.id:
                self._presumed_primary[shard] = self._any_node(shard, node)
        for pending in waiting:
            if pending.sent:
                self._finish(pending, Result.DOUBT)
            else:
                self.sim.world.after(RETRY_US, partial(self._attempt, pending))

    def _timed_out(self, pending: Pending) -> None:
        if not pending.done:
            machine = pending.machine or self.router
            node = self._presumed_primary.get(pending.shard) if machine is None else machine.id
            self._finish(pending, Result.DOUBT if pending.sent else Result.FAIL)
            connection = self._connections.get(node) if node is not None else None
            if connection is not None and connection.open:
                if pending in connection.expected:
                    connection.check_timeout(pending.op)
                connection.shut()  # late replies on this connection must be ignored
                self.on_closed(connection)

    def _finish(self, pending: Pending, result: Result, reply: object = None) -> None:
        pending.done = True
        self.outstanding -= 1
        if self.restless and self._random() < self.restless:
            self._presumed_primary.pop(pending.shard, None)
        op = pending.op
        op.result = result
        if result is not Result.DOUBT:
            op.ended_us = self.sim.world.now
        if result is Result.OK:
            op.reply = self.sim.workload_of(op).understand(op, reply)
            if op.command == "PUBLISH" and self.sim.safety is not None:
                message = op.key.encode(), str(op.argument).encode()
                reports = self.sim.safety.loss_reports
                op.may_be_given_up = reports.may_be_given_up(message, self._subscribed_shards())
            self.sim.on_acknowledged(op, pending.shard)
        elif op.command == PIPELINE:
            op.reply = self.sim.workload_of(op).understand(op, pending.received)
        self.sim.availability.on_finished(op, pending.shard)

    def check_outgoing_reply(self, machine: Machine, pending: Pending, reply: object) -> None:
        """Check a reply against the safety invariants at the instant the node sends it."""
        if isinstance(reply, hiredis.ReplyError):
            return
        if pending.op.command == PIPELINE and not isinstance(reply, int | list):
            return  # any node may answer OK or QUEUED
        self.sim.answered_by[pending.op.number] = machine.id
        if machine.id in self.sim.cut_off:
            self.sim.minority_acked += 1
        if self.sim.safety is None:
            return
        process = machine.process
        assert process is not None
        values = self.sim.workload_of(pending.op).values_shown(pending.op, reply)
        key = "" if pending.op.workload == "broadcast" else pending.op.key
        if machine.id == ROUTER:
            violation = self.sim.safety.on_shown(None, machine.id, values, (pending.op.number,))
        elif self.sim.setup.plain and not (machine.node is not None and machine.node.serves):
            violation = self.sim.safety.on_shown(machine.shard, machine.id, values, (pending.op.number,))
        else:
            violation = self.sim.safety.on_reply(process, pending.came_us, values, pending.op.number, key)
        if violation is not None:
            self.sim.violate(violation)


class Driver:
    """A load generator that sends one workload's operations through a simulated client.

    It averages `ops_per_second`, with at most `depth` operations outstanding. If `probe` is true, it serves
    as an availability probe and ignores the run's limit on the number of operations.
    """

    def __init__(
        self,
        client: SimClient,
        workload: Workload,
        ops_per_second: float,
        depth: int,
        *,
        probe: bool = False,
    ) -> None:
        self.client = client
        self._workload = workload
        self._mean_us = 1_000_000 / ops_per_second
        self._depth = depth
        self._probe = probe
        self._running = False

    def start(self) -> None:
        self._running = True
        self._later()

    def stop(self) -> None:
        self._running = False

    @property
    def busy(self) -> bool:
        """Whether an operation is outstanding."""
        return self.client.outstanding > 0

    def _later(self) -> None:
        delay = self.client.rng.expovariate(1.0) * self._mean_us
        self.client.sim.world.after(int(delay), self._work)

    def _work(self) -> None:
        if not self._running:
            return
        self.maybe_issue()
        self._later()

    def maybe_issue(self) -> bool:
        """Send the workload's next operation, and return True, unless the depth or the run forbids that."""
        may_issue = self.client.outstanding < self._depth and (self._probe or self.client.sim.may_begin())
        if may_issue:
            self.issue(self._workload.draw_probe() if self._probe else self._workload.draw())
        return may_issue

    def issue(self, request: Request, *, final: bool = False) -> Op:
        sim = self.client.sim
        op = sim.begin(self.client.number, self._workload.kind, request, final)
        self.client.submit(op, request.shard, request.data, request.replies)
        return op
