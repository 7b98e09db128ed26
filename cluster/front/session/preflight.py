"""Requests to the engine that must finish before a client's command is sent.

Each holds the command while it runs. The command is then dispatched again, so this module remembers the
result for that command.
"""

from collections.abc import Sequence
from functools import partial

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.errors import Busy
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.lanes.lane import ReplyTo
from azimuth.cluster.front.lanes.reply_rewriting import is_busy
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.session.effect_limits import pop_refusal, pop_size_check
from azimuth.cluster.front.session.host import Route, SessionHost
from azimuth.cluster.front.session.lane_selector import LaneSelector
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.types import Slot


class Preflight:
    """The steps that precede some commands: loading scripts, checking the size of an SPOP, and finding out
    whether a function writes."""

    def __init__(self, client: Client, host: SessionHost, pipeline: Pipeline, lanes: LaneSelector) -> None:
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._lanes = lanes
        self._load_refused: tuple[Command, Busy] | None = None  # its scripts could not be loaded
        self._checked_pop: Command | None = None  # an SPOP whose members fit into a log entry
        self._writing_fcall: Command | None = None  # an FCALL that has to wait for the end of a pause

    def maybe_load_scripts(self, command: Command, digests: Sequence[bytes]) -> bool:
        """Hold `command` and load the scripts with these digests from the node's cache, if the engine may
        lack them. Returns whether the command was held. Raises Busy if a running script blocks the engine."""
        loader, pipeline = self._host.server_state.script_loader, self._pipeline
        if loader is None:
            return False
        refused, self._load_refused = self._load_refused, None
        if loader.is_ready(digests):
            for digest in digests:
                loader.cache.mark_used(digest)
            return False
        if refused is not None and refused[0] is command:
            raise refused[1]

        def on_loaded(error: bytes) -> None:
            if pipeline.commands.held is command and pipeline.stall is Stall.DRAIN and not pipeline.replies:
                if is_busy(error):
                    self._load_refused = command, Busy(error[len(b"-BUSY ") : -2].decode(errors="replace"))
                pipeline.on_drained()

        pipeline.end_wait()
        pipeline.hold(command, Stall.DRAIN)
        if not pipeline.replies:  # otherwise a SCRIPT FLUSH may be among the commands in flight
            loader.load(digests, on_loaded)
        return True

    def maybe_check_pop(self, command: Command) -> bool:
        """Hold an SPOP with a count, and check whether the popped members fit into one Raft log entry.
        Returns False if the SPOP may run now."""
        bytes_max = self._pipeline.effect_bytes_max
        check = None if command is self._checked_pop else pop_size_check(command.args, bytes_max)
        execute_in = self._host.server_state.execute_in
        if check is None or execute_in is None:
            return False

        def on_reply(reply: bytes) -> bytes:
            if not (refusal := pop_refusal(reply, bytes_max)):
                self._checked_pop = command
                self._pipeline.dispatch_again(command)
            return refusal

        def on_lost(error: bytes) -> bytes:
            self._pipeline.dispatch_again(command)  # the next primary checks it
            return b""

        start = partial(execute_in, self._client.database, check)
        self._pipeline.request(command, start, on_reply=on_reply, on_lost=on_lost)
        return True

    def maybe_call_read_only(self, command: Command, slot: Slot | None, *, dedicated: bool) -> bool:
        """Try an FCALL as FCALL_RO, so that a read-only function can run during CLIENT PAUSE WRITE.

        Only the engine knows whether the function may write. If it rejects FCALL_RO for that reason, the
        FCALL is dispatched again. Returns False if the caller must make the FCALL wait for the end of the
        pause.
        """
        node = self._host.engine_host
        if node is None or not node.is_paused or self._writing_fcall is command:
            return False
        if self._host.route(slot, write=False, readonly=False) is not Route.PRIMARY:
            return False
        if self._pipeline.maybe_hold_until_drained(command):
            return True
        lane = self._pipeline.replies.lane = self._lanes.open(Route.PRIMARY, dedicated=dedicated)

        def call(on_done: OnReply) -> None:
            lane.submit(ReplyTo(on_done), encode_command([b"FCALL_RO", *command.args[1:]]))

        def on_reply(reply: bytes) -> bytes:
            if not reply.startswith((b"-ERR Can not execute a script with write flag", b"-NOPERM")):
                return reply
            self._writing_fcall = command
            self._pipeline.dispatch_again(command)
            return b""

        self._pipeline.request(command, call, on_reply=on_reply)
        return True
