"""A client's CLIENT TRACKING: client-side caching with invalidation messages.

The engine tracks the keys, on the client's dedicated lane. When that lane closes, changes can no longer be
reported, so the client is sent an invalidation of its whole cache. The options are set again on the next
lane. REDIRECT needs a further connection to the engine (front/commands/tracking_redirect.py). If the
client's commands are forwarded, that connection is on the leader and is lost with the dedicated lane.

Left out: the invalidations by name that follow a null invalidation (forwarder/caches/).
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import hiredis

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.commands.tracking_redirect import INVALIDATE_ALL, Listener, Relay, redirect_at
from azimuth.cluster.front.lanes.lane import ReplyTo
from azimuth.cluster.front.protocol.command_sets import ALL_SCRIPTS, SCRIPTS
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.options import each_option
from azimuth.cluster.front.protocol.resp import Command, strict_integer
from azimuth.cluster.front.session.host import Route, SessionHost, engine_of
from azimuth.cluster.front.session.output import Output

_CLIENT_ID: Final = b"*2\r\n$6\r\nCLIENT\r\n$2\r\nID\r\n"
_CACHED_SCRIPTS: Final = ALL_SCRIPTS - SCRIPTS  # no library caches a script that may write


class Tracking:
    """The state of CLIENT TRACKING and CLIENT CACHING on one connection."""

    def __init__(self, client: Client, host: SessionHost, output: Output) -> None:
        self.caching = b""  # an encoded CLIENT CACHING that applies to the next command
        self.has_unnamed_keys = False  # the client may cache keys that `on_sent` does not report
        self.relay: Relay | None = None  # set if the invalidations are redirected to another client
        self._forwarded_target: int | None = None  # the ID of that client, if the leader has the relay
        self._client = client
        self._host = host
        self._output = output

    @property
    def commands(self) -> tuple[bytes, ...]:
        """The encoded CLIENT TRACKING commands that are in effect."""
        return self._client.record.tracking

    @property
    def is_on(self) -> bool:
        return bool(self.commands)

    @property
    def is_broadcast(self) -> bool:
        """Whether tracking is in BCAST mode, which also reports keys that the client has not read."""
        return self.is_on and b"bcast" in self.commands[0].lower()

    @property
    def gets_invalidations(self) -> bool:
        """Whether the client receives its invalidations itself, as RESP3 push messages."""
        return self._client.protocol == 3 and self.is_on and not self.is_redirected

    @property
    def is_redirected(self) -> bool:
        return self.relay is not None or self._forwarded_target is not None

    @property
    def gets_broadcasts(self) -> bool:
        return self.gets_invalidations and self.is_broadcast

    @property
    def needs_named_keys(self) -> bool:
        """Whether the client is connected to this process itself, which must name the keys to invalidate.
        A cluster client whose keys are not all known is disconnected instead."""
        is_disconnected = self._host.cluster_enabled and self.has_unnamed_keys
        return self.gets_invalidations and not (self._client.farewell or is_disconnected)

    @property
    def needs_python(self) -> bool:
        """Whether the native path would hide reads or invalidations from the host. With OPTIN, a read that
        may be cached follows CLIENT CACHING, and so never takes that path."""
        return self.needs_named_keys and (self.is_broadcast or b"optin" not in self.commands[0].lower())

    @property
    def prefixes(self) -> list[bytes]:
        """The prefixes of BCAST. The empty one stands for all keys."""
        reader, prefixes = hiredis.Reader(), list[bytes]()
        for raw in self.commands:
            reader.feed(raw)
            options = each_option(reader.gets(), 3, {b"prefix": 1, b"redirect": 1})
            prefixes += [option.values[0] for option in options if option.name == b"prefix"] or [b""]
        return prefixes

    @property
    def memory_bytes(self) -> int:
        """The size of the keys that a forwarder keeps for the client."""
        caches = self._host.server_state.caches
        return 0 if caches is None else caches.bytes_of(self._client)

    @property
    def redirects_to(self) -> int:
        """The ID of the target client of REDIRECT. It is 0 without redirection, and -1 if tracking is off."""
        if self.relay is not None:
            return self.relay.listener.id
        return self._forwarded_target or (0 if self.is_on else -1)

    def record(self, command: Command) -> None:
        """Record the options of a CLIENT TRACKING command that the engine has accepted. A cluster client's
        keys are reported only with OPTIN, so that its reads can take the native path."""
        words = [word.lower() for word in command.args]
        if self._host.cluster_enabled and words[2] == b"on":
            self.has_unnamed_keys |= b"optin" not in words or b"bcast" in words
        if not (redirect := redirect_at(words)) or words[2] == b"off":
            self.end_redirection()
        elif self.relay is None:
            self._forwarded_target = strict_integer(words[redirect + 1])

    def consume_caching(self, command_name: str) -> bytes:
        """Return the pending CLIENT CACHING to send before a command, or b"". It stays pending if the command
        is a CLIENT subcommand."""
        caching = self.caching
        if command_name != "client":
            self.caching = b""
        return caching

    def on_sent(self, commands: Sequence[tuple[Command, CommandSpec]]) -> None:
        """Report the keys that the client may cache from a command or a transaction. The caller must have
        counted it as in flight, and not yet called `consume_caching`."""
        caches = self._host.server_state.caches
        if caches is None or not self.needs_named_keys or self.is_broadcast:
            return
        mode = self.commands[0].lower()
        if b"optout" in mode and self.caching:
            return
        has_opted_in = self.caching or any(spec.full_name == "client|caching" for _, spec in commands)
        if has_opted_in or b"optin" not in mode:
            reads = [(command, spec) for command, spec in commands if spec.is_read or spec.name in SCRIPTS]
            caches.on_read(self._client, [key for command, spec in reads for key in spec.keys(command.args)])
            # A script can read undeclared keys.
            self.has_unnamed_keys |= any(spec.name in _CACHED_SCRIPTS for _, spec in commands)

    def on_push(self, frame: bytes) -> None:
        """Report a push message from the engine or the leader, which has been passed to the client."""
        caches = self._host.server_state.caches
        if caches is None or not self.gets_invalidations:
            return
        if frame == INVALIDATE_ALL:
            caches.on_all_invalidated(self._client)
        else:
            caches.on_invalidated(self._client, frame)

    def invalidate_all(self) -> None:
        """Make the client discard its whole cache, by a message to it or to the target of REDIRECT."""
        if self.relay is not None:
            self.relay.deliver(INVALIDATE_ALL, 0)
        elif self._forwarded_target is not None:
            target = self._host.sessions.get(self._forwarded_target)  # None if it uses another node
            if target is not None and not target.closed:
                target.send_invalidation(INVALIDATE_ALL)
        elif self.gets_invalidations and not self._client.closed:
            self._output.write(INVALIDATE_ALL)
            self.on_push(INVALIDATE_ALL)
        caches = self._host.server_state.caches
        if caches is not None and (self.gets_invalidations or self.relay is not None):
            caches.on_tracking_lost(self._client)

    def on_lane_closed(self) -> None:
        """Invalidate the cache after the lane with the tracked keys has closed. A client that redirects its
        invalidations is also disconnected."""
        self.invalidate_all()
        if self.is_redirected:
            self.reset()
            if not self._client.closed:
                self._client.give_up(CloseReason.MESSAGES_MISSED)
        elif self.gets_broadcasts and not self._client.closed:
            self._host.renew_subscriptions(self._client)

    def reset(self) -> None:
        self.end_redirection()
        self.caching, self.has_unnamed_keys = b"", False
        self._client.change_record(replace(self._client.record, tracking=()))

    # -- REDIRECT ----------------------------------------------------------------------------------------

    def open_relay(
        self, listener: Listener, route: Route, on_lost: Callable[[], None], on_done: OnReply
    ) -> None:
        """Open the engine connection whose invalidations go to `listener`. `on_done` receives b"" when it is
        ready, or the engine's error."""
        self.end_redirection()
        relay = self.relay = Relay(listener, on_lost)

        def on_client_id(reply: bytes) -> None:
            if reply[:1] == b":":
                relay.number = int(reply[1:-2])
                on_done(b"")
            else:
                self.end_redirection()
                on_done(reply)

        relay.lane = engine_of(self._host).lanes.open_relay(route, relay, on_lost)
        relay.lane.submit(ReplyTo(on_client_id, self._client), _CLIENT_ID)

    def end_redirection(self) -> None:
        """Stop forwarding invalidations. The target client is not notified, because this client asked for the
        change."""
        self._forwarded_target = None
        if self.relay is not None:
            self.relay.close()
            self.relay = None

    def with_target_id(self, reply: bytes) -> bytes:
        """Replace the relay connection's ID in an engine reply or push message with the target client's."""
        return reply if self.relay is None else self.relay.with_listener_id(reply)
