"""MULTI, EXEC, DISCARD, WATCH and UNWATCH.

A transaction is queued on the node and sent to the engine in one piece at EXEC. Until then nothing has been
executed, so losing the primary in the middle of a transaction is a definite failure, and a client that stops
between MULTI and EXEC holds no engine resources. Commands that the node runs itself take effect only after
the engine has executed the transaction (after_exec.py).

The engine checks the permissions of the commands that it executes, at EXEC. The node checks all others when
they are queued, and aborts the transaction if the user's rules have changed since.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.errors import ClusterDown, CrossSlot, Err, ExecAbort, Loading, NoPermission, ReplyError
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.commands.disk_full import check_disk_space
from azimuth.cluster.front.commands.slot_scan import SlotScan
from azimuth.cluster.front.commands.tracking_redirect import redirect_at
from azimuth.cluster.front.forwarding.forwarded import Forwarded, RequestKind
from azimuth.cluster.front.lanes.lane import ClientLane, Queued, Receiver, ReplyTo
from azimuth.cluster.front.lanes.lane_completions import Completion
from azimuth.cluster.front.lanes.reply_rewriting import (
    ABORTED,
    Rewrite,
    Rewritten,
    is_busy,
    rewrite_elements,
)
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.command_sets import ALL_SCRIPTS
from azimuth.cluster.front.protocol.command_table import CHANGING, PUBSUB, CommandSpec, Disposition
from azimuth.cluster.front.protocol.resp import OK, Command
from azimuth.cluster.front.session.after_exec import AfterExec, DeferredCommand
from azimuth.cluster.front.session.cluster_changes import (
    CHANGES_SETTINGS,
    Confirmation,
    Reach,
    after_commit,
    reach_of,
)
from azimuth.cluster.front.session.host import Route, SessionHost, engine_of
from azimuth.cluster.front.session.lane_selector import LaneSelector
from azimuth.cluster.front.session.node_commands import NodeCommands
from azimuth.cluster.front.session.pipeline import Pipeline
from azimuth.cluster.front.session.reply_queue import Effect
from azimuth.cluster.front.session.search_commands import check_queued
from azimuth.cluster.front.session.sender import Sender
from azimuth.cluster.front.session.state_commands import STATE_COMMANDS, StateChange
from azimuth.cluster.front.session.subscriber import Subscriber
from azimuth.cluster.front.session.tracking import Tracking
from azimuth.cluster.front.session.transaction import ASYNCHRONOUS, QUEUED, Transaction, queued_bytes
from azimuth.cluster.front.session.translation import add_probes, at_this_port
from azimuth.cluster.front.session.watch import Watch
from azimuth.cluster.types import Slot

PROBED_COMMANDS: Final = 100  # memory is checked for this many queued commands, and then once in as many
EXEC_WITHOUT_MULTI: Final = "EXEC without MULTI"
COMMAND_WORK_BYTES: Final = 128  # encoding one queued command takes as long as copying this many bytes
_PREVIOUS_ERRORS: Final = "Transaction discarded because of previous errors."
_MULTI: Final = b"*1\r\n$5\r\nMULTI\r\n"
_EXEC: Final = b"*1\r\n$4\r\nEXEC\r\n"
_UNWATCH: Final = b"*1\r\n$7\r\nUNWATCH\r\n"
_ROLE: Final = b"*1\r\n$4\r\nROLE\r\n"


class TransactionCommands:
    """The handler of one client's transactions. It owns the open transaction."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        pipeline: Pipeline,
        *,
        lanes: LaneSelector,
        sender: Sender,
        node_commands: NodeCommands,
        watch: Watch,
        tracking: Tracking,
        subscriber: Subscriber,
        state_change: StateChange,
        bytes_max: int,
    ) -> None:
        """Create the handler. `bytes_max` limits the size of one transaction."""
        self.current: Transaction | None = None  # set between MULTI and EXEC
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._replies = pipeline.replies
        self._lanes = lanes
        self._sender = sender
        self._node_commands = node_commands
        self._watch = watch
        self._tracking = tracking
        self._subscriber = subscriber
        self._state_change = state_change
        self.bytes_max = bytes_max
        self._confirmation = Confirmation(client, host, pipeline)
        self._retryable: tuple[Command, Transaction] | None = None  # a forwarded EXEC that only reads

    @property
    def is_in_progress(self) -> bool:
        """Whether the client has sent MULTI or WATCH, and has not ended the transaction."""
        return self.current is not None or self._watch.is_active

    def execute(self, command: Command, spec: CommandSpec) -> None:
        """Execute MULTI, EXEC, DISCARD, WATCH or UNWATCH, or hold it."""
        if self._needs_permission_check(spec) and not self._node_commands.authorize(command, spec):
            return
        match spec.name:
            case "multi":
                self.begin()
            case "exec":
                self._exec(command)
            case "discard":
                if self.current is None:
                    raise Err("DISCARD without MULTI")
                self._unwatch(command)
            case "watch":
                if self.current is not None:
                    raise _not_in_transaction("watch")
                is_sent = self._sender.send(command, spec, dedicated=True)
                if is_sent and self._host.server_state.routes_to_shards():
                    self._pipeline.stall_until_drained()  # its reply decides on the transaction's shard
            case "unwatch" if self.current is not None:
                self.current.add(command, spec, None)
                self._replies.add_reply(QUEUED)
            case "unwatch":
                self._unwatch(command)
            case _:
                raise Err(f"{spec.name.upper()} is not supported by this version of azimuth")

    def _needs_permission_check(self, spec: CommandSpec) -> bool:
        """Return whether this node must check the permission for MULTI, EXEC, DISCARD, WATCH or UNWATCH.

        The engine checks WATCH, and the leader checks a forwarded EXEC. A node that forwards a client has
        checked MULTI and UNWATCH, and also sends them on its own behalf. If the leader refused that MULTI,
        the queued commands would run outside a transaction.
        """
        if spec.name == "exec":
            return not (self._host.is_forwarding and self.current is not None)
        return spec.name == "discard" or (spec.name != "watch" and not self._client.farewell)

    def begin(self) -> None:
        """Open a transaction, and reply to MULTI."""
        if self.current is not None:
            raise _not_in_transaction("multi")
        self.current = Transaction(self.bytes_max)
        self._replies.add_reply(OK)

    def restore(self, queued: Sequence[Command]) -> None:
        """Open a transaction with commands that the native path has already checked and answered."""
        table, scripts = self._host.table, self._host.server_state.scripts
        assert table is not None and self.current is None
        self.current = Transaction(self.bytes_max)
        for command in queued:
            spec = table.lookup(command.args)
            self.current.add(command, spec, spec.slot(command.args), writes=scripts.may_write(command, spec))

    def discard(self) -> None:
        """End the transaction without executing it, and unwatch all keys. Sends no reply."""
        if self._watch.is_active and self._lanes.dedicated is not None:
            self._lanes.dedicated.submit_and_discard(_UNWATCH)
        self.forget()

    def forget(self) -> None:
        """Forget the transaction and the watched keys. The caller must make the engine unwatch them."""
        self.current = None
        self._pipeline.commands.transaction_bytes = 0
        self._watch.clear()

    def release_queued(self) -> None:
        """Discard the commands of the open transaction, if there is one, and make its EXEC abort."""
        if self.current is not None:
            self.current = Transaction(self.bytes_max)  # a new one, which no pending probe can revive
            self.current.failed = self.current.is_invalid = True

    def release_answered(self) -> None:
        """Release the last EXEC and its transaction. The caller must ensure that it is not retried."""
        self._retryable = None
        self._confirmation.forget()

    def reopen_for_retry(self, command: Command) -> None:
        """Restore the transaction of `command`, if it is an EXEC that is retried at a new leader."""
        if self._retryable is not None and self._retryable[0] is command:
            self.current = self._retryable[1]

    def _unwatch(self, command: Command) -> None:
        """Execute DISCARD, or an UNWATCH outside a transaction."""
        lane = self._lanes.dedicated
        if self._watch.is_active and not self._watch.is_lost and lane is not None:
            if not self._lanes.switch_to(lane, command):
                return
            self._replies.add(Effect.READ)
            is_local = not self._lanes.is_at_leader
            lane.submit(
                self._client if is_local else Forwarded(self._client, RequestKind.REPEATABLE), _UNWATCH
            )
            self.forget()
        else:
            self.discard()  # a lane that has missed one key may still watch others
            self._replies.add_reply(OK)

    # -- queueing ----------------------------------------------------------------------------------------

    def queue(self, command: Command, spec: CommandSpec, transaction: Transaction) -> None:
        """Add a command to the open transaction, or hold it. Raises ReplyError if the command is rejected."""
        host, name = self._host, spec.full_name
        if spec.name in ("auth", "hello") and any(
            host.users.by_token(word.decode("utf-8", "replace")) for word in command.args[1:-1]
        ):
            raise Err("tokens are not accepted inside MULTI")
        transaction.changes_state |= name in STATE_COMMANDS
        if "no_multi" in spec.flags or name in ("client|reply", "replconf"):  # these may send no reply
            raise _not_in_transaction(name)
        if spec.disposition is Disposition.REFUSED:
            raise Err(spec.refusal)
        if name == "client|tracking" and redirect_at(command.args):
            raise Err("REDIRECT is not supported inside a transaction")
        check_queued(self._client, host, transaction, command, spec)
        authority = host.server_state.authority
        bypasses_engine = spec.disposition is Disposition.LOCAL or name in ASYNCHRONOUS
        bypasses_engine |= name == CHANGES_SETTINGS  # the engine may get a CONFIG GET instead
        if bypasses_engine and name not in PUBSUB and not self._node_commands.authorize(command, spec):
            return
        rules = "" if authority is None else authority.rules_of(self._client.user)
        if (
            bypasses_engine or spec.is_about_index or name == "xclaim"
        ) and transaction.authorized_with is None:
            transaction.authorized_with = rules
        slot = host.server_state.slot_of(spec, command.args)
        if slot is not None:
            # Only check that the slot is served here. A serving engine is not needed until EXEC.
            host.route(slot, write=spec.is_write, readonly=self._client.readonly)
        writes = host.server_state.scripts.may_write(command, spec)
        check_disk_space(spec, host.server_state.disk_refusal(), may_write=writes)
        # A pipelining client continues regardless of this reply, so do not delay it for an error that EXEC
        # will also report. A long transaction is checked only at intervals, for the same reason.
        is_due = len(transaction.queued) < PROBED_COMMANDS or len(transaction.queued) % PROBED_COMMANDS == 0
        checks_memory = "denyoom" in spec.flags and is_due and not self._pipeline.commands.buffered
        node = host.engine_host
        probe = node.memory_check() if node is not None and checks_memory else None
        if probe is None and node is not None and node.may_be_busy and "allow_busy" not in spec.flags:
            probe = node.users.ping_engine
        on_probe_reply = transaction.on_probe_reply
        if name in PUBSUB and rules and authority is not None:  # the permission depends on the channels
            if host.users.may(self._client.user, spec) is None:  # the engine may not have the current users
                self._pipeline.wait_for_primary(command)
                return
            probe, on_probe_reply = authority.check_subscription, transaction.on_permission_reply
        if probe is None:
            self._add(transaction, command, spec, slot, writes=writes)
            self._replies.add_reply(QUEUED)
        elif not self._pipeline.maybe_hold_until_drained(command):
            on_reply = partial(on_probe_reply, transaction.failed)
            self._add(transaction, command, spec, slot, writes=writes)
            transaction.failed = True  # until the probe is answered
            self._pipeline.probe(command, probe, on_reply)

    def _add(
        self,
        transaction: Transaction,
        command: Command,
        spec: CommandSpec,
        slot: Slot | None,
        *,
        writes: bool,
    ) -> None:
        """Queue `command`. Raises Err if the transaction exceeds a limit, or does not fit into the memory
        budget."""
        commands = self._pipeline.commands
        bytes_max = commands.transaction_memory_bytes_max
        is_within_size_limit = transaction.size + len(command.raw) <= self.bytes_max
        if is_within_size_limit and transaction.memory_bytes + queued_bytes(command) > bytes_max:
            raise Err(
                f"transaction exceeds {bytes_max} bytes of memory: send fewer or shorter commands, or raise "
                "the clients' memory budget"
            )
        transaction.add(command, spec, slot, writes=writes)
        commands.transaction_bytes = transaction.memory_bytes

    # -- EXEC --------------------------------------------------------------------------------------------

    def _exec(self, command: Command) -> None:
        transaction, host = self.current, self._host
        if transaction is None:
            raise Err(EXEC_WITHOUT_MULTI)
        if transaction.failed:
            self._abort(command, transaction)
            return
        if transaction.changes_state:
            self._state_change.command = command
        if transaction.crossed:
            self.discard()
            raise CrossSlot("Keys in request don't hash to the same slot")
        if self._pipeline.command_id is not None and transaction.kind is RequestKind.UNSETTLED:
            raise Err("only a transaction that changes nothing but data can have a number")
        if self._maybe_hold_for_authorization(command, transaction):
            return
        if self._watch.is_active and self._maybe_hold_for_agreement(command):
            return
        self._watch.forget_unrelated_refusals(transaction.queued)
        if self._watch.fails_exec:
            self._fail_for_watch()
            return
        try:
            route = host.route(transaction.slot, write=transaction.writes, readonly=self._client.readonly)
            node = host.engine_host
            if node is not None and node.read_refusal and route in (Route.PRIMARY, Route.REPLICA):
                raise Loading(node.read_refusal)
        except ReplyError:
            self.discard()
            raise
        awaits_move = (
            node is not None
            and node.blocks_writes_to_any_key
            and (
                transaction.changes_any
                or (node.holds_scripts and not ALL_SCRIPTS.isdisjoint(transaction.specs))
            )
        )
        if node is not None and transaction.writes and route is Route.PRIMARY:
            awaits_move = awaits_move or not node.maybe_admit_write(self._client.id, transaction.slot)
        awaits_review = node is not None and "fcall" in transaction.specs and node.holds_functions
        if route is Route.WAIT or awaits_move or awaits_review:
            self._pipeline.wait_for_primary(command, transaction.slot)
            return
        is_local, digests = route is not Route.LEADER, transaction.script_digests
        if is_local and self._watch.is_active and self._lanes.is_at_leader:
            self._fail_for_watch()  # this node has taken over, and the former primary had watched the keys
            return
        if is_local and transaction.uses_changed_functions and not self._has_one_shard:
            raise Err(
                "with several shards, functions change only after the transaction's other commands; send the "
                "FUNCTION command before MULTI"
            )
        if is_local and digests is not None and self._sender.preflight.maybe_load_scripts(command, digests):
            return
        if is_local and self._sender.listings.maybe_hold(command, transaction.specs):
            return
        if transaction.has_subscription and self._subscriber.is_reconnecting:
            self._pipeline.wait_for_primary(command)
            return
        deferred = self._deferred_commands(transaction, is_local=is_local)
        awaits_node = bool(deferred) or (is_local and transaction.changes_settings)
        if awaits_node and self._pipeline.maybe_hold_until_drained(command):
            return
        if (lane := self._select_lane(command, transaction, route)) is None:
            return
        if awaits_node:
            submit = partial(self._submit_with_deferred, transaction, lane, deferred, is_local=is_local)
            self._pipeline.request(command, submit, Effect.WRITE)
            return
        if is_local or transaction.has_effects or self._watch.is_active or self._replies:
            self._replies.add(Effect.WRITE if transaction.has_effects else Effect.READ)
        else:
            self._replies.add(command)
            self._retryable = command, transaction
        self._submit(transaction, lane, self._client, [], is_local=is_local)

    def _maybe_hold_for_agreement(self, command: Command) -> bool:
        """Hold an EXEC until the lane with the watched keys has the client's record, and return whether it
        was held. Raises ReplyError, and ends the transaction, if the leader refuses that record."""
        try:
            return self._lanes.maybe_hold_for_agreement(command)
        except ReplyError:
            self.discard()
            raise

    def _fail_for_watch(self) -> None:
        """End the transaction, and answer its EXEC with null, as if a watched key had changed."""
        self.discard()
        self._replies.add_reply(b"_\r\n" if self._client.protocol == 3 else b"*-1\r\n")

    def _maybe_hold_for_authorization(self, command: Command, transaction: Transaction) -> bool:
        """Hold an EXEC until a primary has confirmed the users, if the transaction changes the cluster.
        Returns whether it was held. Raises ReplyError, and ends the transaction, if it must not run."""
        host, authority = self._host, self._host.server_state.authority
        reach = max((reach_of(spec, host) for spec in transaction.specs.values()), default=Reach.NONE)
        try:
            if self._confirmation.maybe_hold(command, reach):
                return True
        except ReplyError:
            self.discard()
            raise
        if authority is not None and transaction.authorized_with not in (
            None,
            authority.rules_of(self._client.user),
        ):
            raise NoPermission("The user's permissions have changed since the commands were queued")
        return False

    @property
    def _has_one_shard(self) -> bool:
        return len(engine_of(self._host).topology.shards) == 1

    def _select_lane(self, command: Command, transaction: Transaction, route: Route) -> ClientLane | None:
        """Switch the client to the lane for its transaction, and return that lane. Returns None if EXEC was
        held instead."""
        lanes = self._lanes
        if self._watch.is_active:
            lane = lanes.dedicated
            assert lane is not None, "a WATCH that is not lost has its lane"
            return lane if lanes.switch_to(lane, command) else None
        if route is Route.LEADER:
            return lanes.select_leader(command)
        return lanes.select(
            command, route, dedicated=lanes.prefers_dedicated or transaction.needs_dedicated_lane
        )

    def _submit_with_deferred(
        self,
        transaction: Transaction,
        lane: ClientLane,
        deferred: list[DeferredCommand],
        on_done: OnReply,
        *,
        is_local: bool,
    ) -> None:
        transaction.request = self._pipeline.pending_request
        if is_local and transaction.changes_settings:
            on_done = after_commit(self._host, on_done)
        self._submit(transaction, lane, ReplyTo(on_done, self._client), deferred, is_local=is_local)

    def _submit(
        self,
        transaction: Transaction,
        lane: ClientLane,
        receiver: Receiver,
        deferred: list[DeferredCommand],
        *,
        is_local: bool,
    ) -> None:
        """Send the whole transaction on `lane`, and its reply to `receiver`. `is_local` is False if the lane
        leads to the leader."""
        self._host.turns.expect(transaction.size + COMMAND_WORK_BYTES * len(transaction.queued))
        deferred_replies: dict[int, bytes] = {}
        given = {position: partial(_deferred_reply, deferred_replies, position) for position, _ in deferred}
        commands, rewrites = self._encode(transaction, given, is_local=is_local)
        self._tracking.on_sent(transaction.queued)
        caching = self._tracking.consume_caching("exec")
        queued = Queued()
        completion = None
        if (command_id := self._pipeline.command_id) is not None:
            rewrite, rewrites = partial(rewrite_elements, rewrites=rewrites), {}
            receiver = completion = Completion(self._client, command_id, rewrite)
            completion.writes = transaction.writes
        receiver = AfterExec(Rewritten(receiver, rewrites, queued), deferred, deferred_replies)
        if is_local:
            cross_shard, scripts = engine_of(self._host).cross_shard, self._host.server_state.scripts
            receiver = cross_shard.publisher_receiver(receiver, lane, transaction.queued, scripts, completion)
        if (transaction.has_script or transaction.changes_any) and is_local:
            receiver = engine_of(self._host).cross_shard.script_receiver(receiver, self._client)
        if completion is not None:
            assert lane.completions is not None, "a bound connection ends with its primary"
            lane.completions.add(receiver, completion)
        elif not is_local:
            is_guarded = self._watch.is_active and transaction.kind is not RequestKind.UNSETTLED
            kind = RequestKind.WATCHED_EXEC if is_guarded else transaction.kind
            receiver = Forwarded(receiver, kind, is_watched=self._watch.is_active)
        block = b"".join([caching, _MULTI, *commands, _EXEC])
        lane.submit_block(receiver, block, len(commands) + 1 + bool(caching), queued)
        self.forget()  # the engine's EXEC unwatches the keys
        if transaction.changes_state or transaction.loads_script or transaction.uses_client_state:
            self._pipeline.stall_until_drained()  # later commands depend on its reply

    def _encode(
        self, transaction: Transaction, deferred: Mapping[int, Rewrite], *, is_local: bool
    ) -> tuple[list[bytes], dict[int, Rewrite]]:
        """Encode a transaction's commands. Returns them, and the functions that rewrite their replies, keyed
        by position. `deferred` holds those functions for the commands that run after EXEC.

        A command that the node answers is sent as a placeholder that has no effect. If `is_local` is False,
        the transaction is forwarded to the leader, which translates the commands itself.
        """
        commands, rewrites = [], dict[int, Rewrite]()
        # Every user may run ROLE in the engine, but the leader would check it against the user's own rules.
        placeholder = _ROLE if is_local else _UNWATCH
        for position, (command, spec) in enumerate(transaction.queued):
            raw = command.raw
            rewrite: Rewrite | None = None
            if position in deferred:
                raw, rewrite = placeholder, deferred[position]
            elif spec.full_name in command_sets.REMEMBERED or self._node_commands.selects_database(spec):
                rewrite = partial(self._lanes.record_setting, command, spec)
            elif spec.disposition is Disposition.LOCAL and (
                is_local or spec.full_name in command_sets.NEVER_FORWARDED
            ):
                raw, rewrite = placeholder, partial(self._answer_on_node, command, spec)
            elif is_local:
                raw, rewrite = self._sender.translate(command, spec)
            elif spec.name == "info":
                rewrite = partial(at_this_port, self._host, self._client, command.args)
            if spec.full_name == "script|load" and position > transaction.last_script_flush:
                rewrite = self._sender.cache_when_loaded(command, rewrite, is_forwarded=not is_local)
            commands.append(raw)
            if rewrite is not None:
                rewrites[position] = rewrite
        if is_local:
            add_probes(transaction.queued, self._host.table, commands, rewrites)
            if "dbsize" in transaction.specs:
                rewrites = self._sender.listings.add_size_probe(commands, rewrites)
        return commands, rewrites

    def _answer_on_node(self, command: Command, spec: CommandSpec, placeholder_reply: bytes) -> bytes:
        return self._node_commands.reply_to(command, spec)

    # -- commands that run after the engine's EXEC (after_exec.py) -----------------------------------------

    def _deferred_commands(self, transaction: Transaction, *, is_local: bool) -> list[DeferredCommand]:
        """Return the commands of a transaction that this node has to run itself, asynchronously.

        If the transaction is forwarded, these are only the subscription commands. With one shard, the engine
        changes functions inside the transaction.
        """
        deferred = []
        for position in transaction.asynchronous:
            command, spec = transaction.queued[position]
            if spec.disposition is Disposition.PUBSUB or (
                is_local and not (spec.full_name in CHANGING and self._has_one_shard)
            ):
                start = partial(self._run_deferred, transaction, command, spec)
                deferred.append(DeferredCommand(position, start))
        return deferred

    def _run_deferred(
        self, transaction: Transaction, command: Command, spec: CommandSpec, on_done: OnReply
    ) -> None:
        if spec.full_name in CHANGING:  # also if the client has disconnected, to complete its transaction
            engine_of(self._host).change_functions(self._client, command.args, on_done)
        elif spec.is_about_index and (search := self._host.server_state.search) is not None:
            search.execute(self._client, spec, command.args, on_done)
        elif self._client.closed or self._pipeline.pending_request is not transaction.request:
            on_done(b"")  # nobody will receive the reply
        elif spec.disposition is Disposition.PUBSUB:
            self._subscriber.execute_in_transaction(command, on_done)
        elif spec.full_name == "acl|getuser":
            engine_of(self._host).users.describe(self._client, command.args, on_done)
        else:
            self._scan_slots(command.args, on_done)

    def _scan_slots(self, args: list[bytes], on_done: OnReply) -> None:
        """Answer a CLUSTER COUNTKEYSINSLOT or GETKEYSINSLOT that was queued in a transaction."""
        try:
            route = self._host.route(None, write=False, readonly=True)
            if route is Route.WAIT:
                raise ClusterDown("The shard has no serving primary")
            lane = self._replies.lane = self._lanes.open(route, dedicated=True)
            SlotScan(ReplyTo(on_done, self._client), args, lane.submit, engine_of(self._host).owns).begin()
        except ReplyError as error:
            on_done(error.resp())

    def _abort(self, command: Command, transaction: Transaction) -> None:
        """Answer EXEC with EXECABORT, because a queued command was rejected."""
        may_be_busy = self._host.engine_host is not None and self._host.engine_host.may_be_busy
        if may_be_busy and self._pipeline.maybe_hold_until_drained(command):
            return
        if transaction.changes_state and not transaction.is_invalid:
            self._state_change.fail(command)
        self.discard()
        if not may_be_busy:
            raise ExecAbort(_PREVIOUS_ERRORS)
        aborted = ExecAbort(_PREVIOUS_ERRORS).resp()
        self._pipeline.probe(
            command,
            engine_of(self._host).users.ping_engine,
            on_reply=lambda reply: ABORTED + reply[1:] if is_busy(reply) else aborted,
        )


def _deferred_reply(replies: Mapping[int, bytes], position: int, placeholder_reply: bytes) -> bytes:
    return replies[position]


def _not_in_transaction(name: str) -> Err:
    return Err(f"Command '{name}' not allowed inside a transaction")
