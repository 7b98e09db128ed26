"""Sends a client's single commands to the local engine, or forwards them to the leader of a plain cluster."""

from collections.abc import Sequence
from functools import partial

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.errors import Err, ReadOnly
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.commands import read_only
from azimuth.cluster.front.commands.cursors import CURSOR_AT
from azimuth.cluster.front.commands.disk_full import check_disk_space
from azimuth.cluster.front.commands.script_cache import ScriptCache
from azimuth.cluster.front.commands.scripts import ABOUT_SCRIPTS, digests_in, text_in
from azimuth.cluster.front.commands.slot_scan import SlotScan
from azimuth.cluster.front.commands.tracking_redirect import redirect_at
from azimuth.cluster.front.forwarding.forwarded import Forwarded, RequestKind, kind_of
from azimuth.cluster.front.forwarding.protocol import returned_reply
from azimuth.cluster.front.lanes.lane import ClientLane, LoneRead, Receiver, ReplyTo, ShowsNoData
from azimuth.cluster.front.lanes.lane_completions import Completion
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite, Rewritten
from azimuth.cluster.front.native.path import SCRIPTED
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import OK, Command, encode_command, strict_integer
from azimuth.cluster.front.rules import module_rewrites
from azimuth.cluster.front.session import slow_log
from azimuth.cluster.front.session.across_shards import ListedCommand, needs_listing
from azimuth.cluster.front.session.blocking_timeout import BlockingTimeout
from azimuth.cluster.front.session.host import Route, SessionHost, engine_of
from azimuth.cluster.front.session.lane_selector import LaneSelector
from azimuth.cluster.front.session.listings import Listings
from azimuth.cluster.front.session.pipeline import Pipeline
from azimuth.cluster.front.session.preflight import Preflight
from azimuth.cluster.front.session.reply_queue import Effect
from azimuth.cluster.front.session.stream_positions import StreamPositions
from azimuth.cluster.front.session.tracking import Tracking
from azimuth.cluster.front.session.translation import at_this_port, translated
from azimuth.cluster.front.settlement.refusals import as_script_reply
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.types import Slot


class Sender:
    """The handler of the commands that an engine executes. It routes and translates each command, and submits
    it on the right lane."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        pipeline: Pipeline,
        lanes: LaneSelector,
        tracking: Tracking,
        timeout: BlockingTimeout,
    ) -> None:
        self.preflight = Preflight(client, host, pipeline, lanes)
        self.listings = Listings(client, host, pipeline)
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._replies = pipeline.replies
        self._lanes = lanes
        self._tracking = tracking
        self._timeout = timeout
        self._positioned: Command | None = None  # an XREAD whose streams have been looked up
        self._needs_whole_log: Command | None = None  # a SLOWLOG GET that is dispatched again

    def send(self, command: Command, spec: CommandSpec, *, dedicated: bool) -> bool:
        """Send a command to the local engine or the leader, and return whether it was sent.

        With `dedicated`, the client's dedicated lane is used instead of a shared one. False is not a failure:
        the command is either held, or answered by the node, such as PUBLISH on a replica.
        """
        host, readonly = self._host, self._client.readonly
        if _has_timeout(spec):
            self._timeout.begin(command)
        slot: Slot | None
        if spec.name == "mset" and self._pipeline.binding is not None and host.cluster_enabled:
            slot = self._deciding_slot(spec.keys(command.args))
        else:
            slot = host.server_state.slot_of(spec, command.args)
        write = host.server_state.scripts.may_write(command, spec)
        write = write and not (readonly and spec.name in command_sets.MAY_ONLY_READ)
        node = host.engine_host
        if node is not None and node.write_refusal and node.is_primary and spec.name in read_only.ALLOWED:
            write = False
        changes_any = slot is None and spec.name in command_sets.CHANGES_ANY
        if node is not None and (
            (changes_any and node.blocks_writes_to_any_key)
            or (spec.name in command_sets.ALL_SCRIPTS and node.holds_scripts)
            or (spec.name == "fcall" and node.holds_functions)
        ):
            self._pipeline.wait_for_primary(command)
            return False
        try:
            route = host.route(slot, write=write, readonly=readonly)
        except ReadOnly:
            if spec.name != "publish":
                raise
            # A replica's engine would reach only its own subscribers.
            self._pipeline.ask_host(command, engine_of(host).cross_shard.publish_from_replica, Effect.WRITE)
            return False
        is_for_any_shard = spec.full_name in command_sets.NEED_OWN_LANE or spec.full_name == "client|unblock"
        if is_for_any_shard and host.server_state.routes_to_shards():
            route = Route.LEADER  # the lane chooses among the shards that have a primary
        if write and route is Route.PRIMARY and node and not node.maybe_admit_write(self._client.id, slot):
            route = Route.WAIT
        if route is Route.WAIT:
            if node is not None and node.is_paused:  # as in Valkey, the timeout begins after CLIENT PAUSE
                self._timeout.continue_with(None)
            may_be_read = spec.name == "fcall" and not self._tracking.caching
            if not (may_be_read and self.preflight.maybe_call_read_only(command, slot, dedicated=dedicated)):
                self._pipeline.wait_for_primary(command, slot)
            return False
        if _may_block(spec) and self._lanes.maybe_queue_for_lane(command, route):
            return False
        if route is Route.LEADER:
            return self._forward(command, spec)
        check_disk_space(spec, host.server_state.disk_refusal(), may_write=write)
        return self._send_to_engine(command, spec, route, dedicated=dedicated)

    def _deciding_slot(self, keys: Sequence[bytes]) -> Slot:
        """Return the slot that decides the route of a router's write for several slots: one that this primary
        cannot serve now, or else any. Raises ReplyError if one of the slots needs a redirect."""
        slots = sorted(map(Slot, set(key_slots(keys))))
        waiting = (one for one in slots if self._host.route(one, write=True, readonly=False) is Route.WAIT)
        return next(waiting, slots[0])

    def _send_to_engine(self, command: Command, spec: CommandSpec, route: Route, *, dedicated: bool) -> bool:
        if spec.full_name in ABOUT_SCRIPTS and self.preflight.maybe_load_scripts(
            command, digests_in(command, spec)
        ):
            return False
        if spec.name == "spop" and self.preflight.maybe_check_pop(command):
            return False
        if self.listings.maybe_hold(command, (spec.full_name,)):
            return False
        command_id = self._pipeline.command_id
        if command_id is not None and spec.is_blocking and self._tracking.is_on:
            raise Err("a blocking command cannot have a number while CLIENT TRACKING is on")
        lane = self._lanes.select(command, route, dedicated=dedicated)
        if lane is None:
            return False
        if spec.full_name in command_sets.IN_SLOTS:
            scan = SlotScan(self._client, command.args, lane.submit, engine_of(self._host).owns)
            self._replies.add(Effect.READ)
            scan.begin()
            return True
        reads_one_key = spec.key_at > 0 and spec.is_read and spec.name not in CURSOR_AT
        is_lone_read = reads_one_key and not dedicated and not self._replies and command_id is None
        if is_lone_read and spec.family and self._host.table is not None:
            is_lone_read = not module_rewrites.is_replaced(command.args, spec, self._host.table)
        has_effects = spec.is_write or spec.full_name in command_sets.HAS_SIDE_EFFECTS
        otherwise = Effect.WATCH if spec.name == "watch" else Effect.READ
        self._replies.add(Effect.WRITE if has_effects else otherwise)
        self._tracking.on_sent([(command, spec)])
        if is_lone_read:
            lane.submit(LoneRead(self._client, command.args[spec.key_at]), command.raw)
            return True
        raw, rewrite = self.translate(command, spec)
        if spec.full_name == "script|load":
            rewrite = self.cache_when_loaded(command, rewrite, is_forwarded=False)
        elif spec.full_name == "slowlog|get" and command is not self._needs_whole_log:
            raw, rewrite = self._for_newest_entries(command) or (raw, rewrite)
        refusal = engine_of(self._host).write_refusal if route is Route.PRIMARY else ""
        # Only this node would get the message. The `_RO` form also refuses PFCOUNT, so a script that merely
        # computes a command's name is checked when it runs (check_publish.lua).
        scripts = self._host.server_state.scripts
        if route is Route.REPLICA and scripts.may_publish(command, spec, or_computed=False):
            refusal = "send a script that writes or publishes to a primary"
        if refusal and spec.name in command_sets.SCRIPTS:
            raw, rewrite = read_only.as_read_only_script(raw, rewrite, refusal)
        if _may_block(spec):
            raw = self._timeout.with_time_left(raw)
        if spec.name == "pfcount" and (route is Route.REPLICA or refusal):
            # With a single key the engine would cache the result in it, and diverge from the other members.
            raw = encode_command([*command.args, command.args[1]])
        if self._client.farewell and spec.name in SCRIPTED and self._host.cluster_enabled:
            rewrite = partial(_without_refusal, rewrite or bytes)
        if command_id is None or self._omits_record(spec):
            receiver = self._receiver(lane, command, spec, rewrite)
        else:
            completion = Completion(self._client, command_id, rewrite or bytes, may_block=_may_block(spec))
            completion.is_script = spec.name in command_sets.SCRIPTS
            completion.writes = spec.is_write
            receiver = self._with_tracking(completion, lane, command, spec)
            assert lane.completions is not None, "a bound connection ends with its primary"
            lane.completions.add(receiver, completion)
        self._submit(lane, receiver, spec, raw)
        return True

    def _for_newest_entries(self, command: Command) -> tuple[bytes, Rewrite] | None:
        """Translate a SLOWLOG GET so that it fetches only the newest entries, and is dispatched again if they
        do not suffice. Returns None if it needs the whole log."""
        slow_clients = engine_of(self._host).lanes.slow_clients
        if (count := slow_clients.newest_count(command.args)) is None:
            return None

        def rewrite(reply: bytes) -> bytes:
            if (result := slow_clients.rewrite_newest(reply, command.args, count)) is None:
                self._needs_whole_log = command
                self._pipeline.dispatch_again(command)
            return result or b""

        self._pipeline.stall_until_drained()
        return encode_command([command.args[0], b"GET", b"%d" % count]), rewrite

    def _omits_record(self, spec: CommandSpec) -> bool:
        """Return whether a numbered command gets no completion record, because it only reads and the disks
        are full. A forwarder treats such a read as not executed. The ledger must know of a blocking one."""
        return not (spec.is_write or _may_block(spec)) and bool(self._host.server_state.disk_refusal().reason)

    def _submit(self, lane: ClientLane, receiver: Receiver, spec: CommandSpec, raw: bytes) -> None:
        """Submit one command on `lane`, preceded by the client's pending CLIENT CACHING, if any."""
        caching = self._tracking.consume_caching(spec.name)
        lane.submit_block(receiver, caching + raw, skipped=bool(caching))

    def _receiver(
        self, lane: ClientLane, command: Command, spec: CommandSpec, rewrite: Rewrite | None
    ) -> Receiver:
        """Return the receiver for the local engine's reply to `command`."""
        if spec.full_name in command_sets.NOTED:
            return Rewritten(self._client, partial(self._lanes.record_setting, command, spec))
        if spec.name == "watch":
            return Rewritten(self._client, self._lanes.record_watch(command.args[1:]))
        if spec.full_name == "function|stats":
            return ShowsNoData(self._client)
        receiver = self._client if rewrite is None else Rewritten(self._client, rewrite)
        return self._with_tracking(receiver, lane, command, spec)

    def _with_tracking(
        self, receiver: Receiver, lane: ClientLane, command: Command, spec: CommandSpec
    ) -> Receiver:
        """Wrap `receiver` if the node must follow the command's messages or a script's writes."""
        if spec.name == "publish" or spec.name in command_sets.SCRIPTS:
            cross_shard, scripts = engine_of(self._host).cross_shard, self._host.server_state.scripts
            completion = receiver if isinstance(receiver, Completion) else None
            receiver = cross_shard.publisher_receiver(receiver, lane, [(command, spec)], scripts, completion)
        if spec.name not in command_sets.CHANGES_ANY:
            return receiver
        return engine_of(self._host).cross_shard.script_receiver(receiver, self._client)

    # -- forwarding to the leader (front/forwarding/protocol.py) --------------------------------------------

    def _forward(self, command: Command, spec: CommandSpec) -> bool:
        """Forward a command to the leader, and return whether it was sent.

        A blocking command that another node has forwarded here is returned to that node, which then sends
        the command directly to the current leader.
        """
        client = self._client
        if client.farewell and _may_block(spec):
            self._lanes.has_returned_command = True
            self._replies.add_reply(returned_reply(client.farewell))
            return False
        lane = self._lanes.select_leader(command)
        if lane is None or (_may_block(spec) and self._maybe_look_up_streams(command, lane)):
            return False
        if self._host.server_state.routes_to_shards() and needs_listing(spec.full_name, command.args):
            self._send_after_listing(command, lane)
            return False
        raw = command.raw
        rewrite: Rewrite | None = None
        if spec.full_name in command_sets.NOTED:
            rewrite = partial(self._lanes.record_setting, command, spec)
        elif spec.name == "watch":
            rewrite = self._lanes.record_watch(command.args[1:])
        elif spec.full_name in command_sets.OF_ALL_NODES:
            raw, rewrite = self._host.ask_leader_too(client, command.args)
        elif spec.name == "info":
            rewrite = partial(at_this_port, self._host, client, command.args)
        elif spec.full_name == "script|load":
            rewrite = self.cache_when_loaded(command, None, is_forwarded=True)
        kind, blocks = kind_of(spec, command.args), _has_timeout(spec)
        if blocks and kind.is_write and self._tracking.is_on:
            kind = RequestKind.UNSETTLED  # the primary could not tell an invalidation from its reply
        is_read = spec.is_read or kind is RequestKind.READ
        is_retryable = (is_read and not spec.is_blocking) or spec.name == "select"
        self._replies.add(command if is_retryable else Effect.WRITE)
        self._tracking.on_sent([(command, spec)])
        receiver = client if rewrite is None else Rewritten(client, rewrite)
        self._submit(lane, Forwarded(receiver, kind, blocks=blocks), spec, raw)
        return True

    def _send_after_listing(self, command: Command, lane: ClientLane) -> None:
        """Run a CLIENT KILL or UNBLOCK on all shards, or hold it while other commands are in flight."""

        def send(raw: bytes, kind: RequestKind, on_reply: OnReply) -> None:
            lane.submit(Forwarded(ReplyTo(on_reply, self._client), kind), raw)

        listed = ListedCommand(command.args, partial(self._host.ask_leader_too, self._client), send)
        self._pipeline.request(command, listed.start, Effect.WRITE)

    def _maybe_look_up_streams(self, command: Command, lane: ClientLane) -> bool:
        """Look up the IDs for each `$` in a blocking XREAD, and then dispatch it again with them. Returns
        False if `command` can be sent as it is."""
        positioned, self._positioned = self._positioned, None
        if command is positioned or not (positions := StreamPositions(command)):
            return False

        def ask(query: bytes, on_reply: OnReply) -> None:
            lane.submit(Forwarded(ReplyTo(on_reply, self._client), RequestKind.READ), query)

        def on_done(rewritten: Command) -> None:
            self._positioned = rewritten
            self._timeout.continue_with(rewritten)
            self._pipeline.dispatch_again(rewritten)
            self._client.deliver(b"", 1)

        self._replies.add(command)
        self._pipeline.stall_until_drained()
        positions.look_up(ask, on_done)
        return True

    # -- CLIENT TRACKING … REDIRECT ------------------------------------------------------------------------

    def maybe_open_relay(self, command: Command) -> bool:
        """Hold a CLIENT TRACKING … REDIRECT, and open the engine connection for its invalidations. Returns
        False if that connection is already open. Raises Err if the target client is invalid."""
        tracking = self._tracking
        number = strict_integer(command.args[redirect_at(command.args) + 1])
        if number is None:
            raise Err("value is not an integer or out of range")
        native_path = self._host.native_path
        if number not in self._host.sessions and native_path and native_path.sessionless is not None:
            native_path.sessionless.open_all()
        listener = self._host.sessions.get(number)
        if listener is None:
            raise Err("The client ID you want redirect to does not exist")
        if tracking.relay is not None and tracking.relay.is_open:
            tracking.relay.turn_to(listener)
            return False
        route = self._host.route(None, write=False, readonly=self._client.readonly)
        if route is Route.WAIT:
            self._pipeline.wait_for_primary(command)
            return True

        def open_relay(on_done: OnReply) -> None:
            tracking.open_relay(listener, route, self._lanes.close_dedicated, on_done)

        def on_opened(error: bytes) -> bytes:
            if not error:
                self._pipeline.dispatch_again(command)
            return error

        self._pipeline.request(command, open_relay, on_reply=on_opened)
        return True

    # -- translation (translation.py) ----------------------------------------------------------------------

    def may_count_log_entries(self, spec: CommandSpec) -> bool | None:
        """Return `slow_log.may_count_entries` for this client."""
        assert self._host.table is not None, "the command was looked up"
        return slow_log.may_count_entries(
            spec, self._host.table, partial(self._host.users.may, self._client.user)
        )

    def translate(self, command: Command, spec: CommandSpec) -> tuple[bytes, Rewrite | None]:
        """Translate a command for the local engine. Returns the encoded command, and a function that rewrites
        the reply (or None)."""
        server, relay = self._host.server_state, self._tracking.relay
        if spec.full_name == "client|tracking" and relay is not None and redirect_at(command.args):
            return relay.for_engine(command.args), None
        if spec.full_name in ("client|getredir", "client|trackinginfo"):
            return command.raw, self._tracking.with_target_id
        if spec.full_name in slow_log.LENGTHS and not self.may_count_log_entries(spec):
            return command.raw, None
        if spec.full_name == "script|flush" and (loader := server.script_loader) is not None:
            return command.raw, partial(_flush_cache, loader.cache, loader.cache.begin_flush())
        if spec.full_name in ABOUT_SCRIPTS:
            self.cache_evaluated_script(command, spec, is_forwarded=False)
        raw, rewrite = translated(command, spec, engine_of(self._host), server, self._client.protocol)
        if rewrite is not None and spec.full_name == "config|set":
            return raw, lambda reply: self._audit_config_set(command.args, rewrite(reply))
        return raw, self.listings.add_filter(spec.name, rewrite)

    def cache_evaluated_script(self, command: Command, spec: CommandSpec, *, is_forwarded: bool) -> None:
        """Add the script of an EVAL to the node's cache, if the user may run that command.

        This does not wait for the reply, because some clients send EVALSHA from then on even if the reply was
        an error of a failover.
        """
        text = None if spec.name == "script" else text_in(command, spec)
        if text is not None and self._host.users.may(self._client.user, spec):
            self._cache_script(text, is_loaded=False, is_forwarded=is_forwarded)

    def cache_when_loaded(self, command: Command, rewrite: Rewrite | None, *, is_forwarded: bool) -> Rewrite:
        """Extend the `rewrite` of a SCRIPT LOAD, so that it caches the script if the engine has loaded it.
        The caller must stall the pipeline until then, or a later SCRIPT FLUSH would miss the script."""

        def on_reply(reply: bytes) -> bytes:
            if reply[:1] != b"-":
                self._cache_script(command.args[2], is_loaded=True, is_forwarded=is_forwarded)
            return reply if rewrite is None else rewrite(reply)

        return on_reply

    def _cache_script(self, text: bytes, *, is_loaded: bool, is_forwarded: bool) -> None:
        if (loader := self._host.server_state.script_loader) is not None:
            add = loader.cache.add_forwarded if is_forwarded else loader.cache.add
            add(text, is_loaded=is_loaded)

    def _audit_config_set(self, args: list[bytes], reply: bytes) -> bytes:
        """Record a successful CONFIG SET in the audit log, and return `reply` unchanged. A rejected CONFIG
        SET is not recorded, because it may contain a password."""
        if reply == OK:
            given = [word.decode(errors="replace") for word in args[2:]]
            user = self._client.user or "default"
            engine_of(self._host).record_audit_event("CONFIG SET", given, user, self._client.address)
        return reply


def _may_block(spec: CommandSpec) -> bool:
    """Return whether a command may wait for other clients, as BLPOP does."""
    return spec.is_blocking and "blocking" in spec.flags


def _has_timeout(spec: CommandSpec) -> bool:
    """Return whether a command waits for other clients or for replicas, until a timeout of its own."""
    return _may_block(spec) or spec.name in command_sets.WAITS


def _without_refusal(rewrite: Rewrite, reply: bytes) -> bytes:
    """Rewrite a script's reply, and make sure that a router does not take it for this node's refusal."""
    return as_script_reply(rewrite(reply))


def _flush_cache(cache: ScriptCache, timestamp: int, reply: bytes) -> bytes:
    """Flush the node's script cache if the engine has accepted SCRIPT FLUSH. Returns the reply."""
    if reply == OK:
        cache.flush(timestamp)
    return reply
