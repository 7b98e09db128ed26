"""The rule that a forwarder never sends a command that has had to wait, once its client has gone.

A client that times out closes its connection and may write newer values on another, which its old commands
would overwrite. But a forwarder sees only the end of the input, and that also follows the commands of a
client that still expects its replies, as in `echo PING | nc host port`. So the commands count as abandoned if
the input has ended and the client has had to wait: for a primary, after a lost connection, or for
`WAIT_US_MAX` without any reply. The end of the input may be read just after the reply that ends a wait, so
the wait counts until the client sends more. cluster/native/c/forward.c keeps the same rule.

A former primary cannot know how long the commands of another forwarder have waited. That forwarder ends a
connection only when it wants no more replies, so its commands are abandoned without any wait.
"""

from typing import Final

from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.session.command_queue import CommandQueue
from azimuth.cluster.front.session.host import SessionHost
from azimuth.cluster.front.session.output import Output

WAIT_US_MAX: Final = 250_000  # longer than a handshake or a commit takes in a healthy cluster


class Abandonment:
    """The record of whether one client has had to wait."""

    def __init__(self, client: Client, host: SessionHost, commands: CommandQueue, output: Output) -> None:
        self._client = client
        self._host = host
        self._commands = commands
        self._output = output
        self._has_waited = self._has_requeued = self._was_abandoned = False
        self._progress_us: int | None = None  # None while the client's commands are not forwarded
        self.follows_slow_login = False  # whether the current input has had to wait for the check of a login

    @property
    def is_abandoned(self) -> bool:
        """Whether the client's commands that are not sent yet must never be sent."""
        return self._commands.has_client_ended and self.is_abandoned_by_end

    @property
    def is_abandoned_by_end(self) -> bool:
        """Whether the end of the client's input would abandon its commands."""
        if self._client.farewell and self._host.is_forwarding:
            return True
        if self._has_waited or self._was_abandoned:
            return True
        return self._is_wait_long

    @property
    def _is_wait_long(self) -> bool:
        if self._progress_us is None or self._output.is_backpressured:
            return False  # a client that does not read its replies causes its own wait
        record = self._client.connection_record
        if 0 < record.waited_bytes == record.bytes_in:
            return True
        return self._host.now_us() - self._progress_us >= WAIT_US_MAX

    def on_login_checked(self) -> None:
        """Keep a long wait for a login for the commands behind it. Their client may have gone during that
        wait, although the end of its input has not been read yet."""
        self.follows_slow_login = self._is_wait_long

    def on_new_input(self) -> None:
        """Begin the wait of a client whose earlier commands are all answered."""
        self.follows_slow_login = False
        self.on_new_command()

    def on_new_command(self) -> None:
        """Begin the wait of a client that has nothing in flight, unless the command has already waited."""
        if not (self._has_requeued or self.follows_slow_login):
            self._restart_wait()

    def add_wait(self, waited_us: int) -> None:
        """Record that the current commands had already waited for `waited_us` when the session got them."""
        if self._progress_us is not None:
            self._progress_us -= waited_us

    def on_commands_requeued(self) -> None:
        """Record that the native path has put the commands of a lost connection back into the input, where
        they look like new ones."""
        self._has_waited = self._has_requeued = True

    def on_progress(self) -> None:
        """End the client's current wait, unless its commands are already abandoned."""
        self._was_abandoned = self.is_abandoned
        if self._has_waited or self._is_wait_long:
            record = self._client.connection_record
            record.waited_bytes = record.bytes_in
        self._restart_wait()

    def _restart_wait(self) -> None:
        self._has_waited = self._has_requeued = self.follows_slow_login = False
        self._progress_us = self._host.now_us() if self._host.is_forwarding else None

    def on_outage(self) -> None:
        """Record that a forwarded command lacks a primary or has lost its connection."""
        self._has_waited |= self._host.is_forwarding or self._progress_us is not None
