"""Runs the commands of a transaction that the engine cannot execute, such as SUBSCRIBE.

The engine receives a placeholder for each. Only its reply to EXEC shows whether the transaction was executed:
a watched key may have changed, or a command may have been refused. So the node runs these commands after that
reply, and only if it is an array. An error or a null from EXEC thus means that nothing was executed.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.front.lanes.lane import Receiver


class DeferredCommand(NamedTuple):
    position: int  # in the transaction
    start: Callable[[OnReply], None]  # runs the command, and passes its reply to the callback


class AfterExec:
    """A receiver of the reply to EXEC. It runs the deferred commands one at a time, and then passes the reply
    on to `receiver`, which must insert `replies` into it."""

    def __init__(
        self, receiver: Receiver, commands: list[DeferredCommand], replies: dict[int, bytes]
    ) -> None:
        self.receiver = receiver
        self._commands = deque(commands)
        self._replies = replies  # of the deferred commands, by position
        self._exec_reply = b""
        self._is_starting = False

    def deliver(self, data: bytes, count: int) -> None:
        self._exec_reply = data
        if data[:1] != b"*" or data.startswith(b"*-1"):
            self._commands.clear()
        self._run()

    def _run(self) -> None:
        """Start commands until one of them has to wait for its reply. A loop instead of recursion, because
        many commands in a row may be answered at once."""
        while self._commands:
            position, start = self._commands.popleft()
            self._is_starting = True
            start(partial(self._on_reply, position))
            self._is_starting = False
            if position not in self._replies:
                return
        self.receiver.deliver(self._exec_reply, 1)

    def _on_reply(self, position: int, reply: bytes) -> None:
        self._replies[position] = reply
        if not self._is_starting:
            self._run()
