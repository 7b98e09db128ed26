"""Checks that a node keeps Python and the C extension in step (docs/internals/native-path.md).

The checks observe the calls that reach the extension, so they report a forgotten step although it has done no
harm in this run.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.front.native.core import Policy
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.native.inline_core import InlineCore
from azimuth.cluster.node import Node
from azimuth.cluster.sim.invariants.interception import intercept
from azimuth.cluster.sim.machine.process import SimProcess

# The engine's events that can arrive while the extension replicates the log.
ENGINE_EVENTS: Final = ("on_died", "on_feed_drained", "on_feed_lost", "on_feed_requested", "on_offset")


class NativeStateCheck:
    """The checker of one node with a data loop. It intercepts the calls that it observes."""

    def __init__(self, process: SimProcess, node: Node, core: InlineCore) -> None:
        self._node = node
        self._progress_checks = 0
        self._policy = Policy()  # the extension's copy
        intercept(core, "log_has_progress", self._on_progress_check)
        intercept(core, "set_policy", self._on_set_policy)
        intercept(process, "transmit", self._on_message)
        intercept(node.clients, "answer", self._on_own_command)
        for event in ENGINE_EVENTS:
            intercept(node, event, partial(self.run_callback, f"the engine's {event}"))
        process.files.deliver = partial(self.run_callback, "a callback of file work")

    def run_callback(self, name: str, callback: Callable[..., None], *arguments: object) -> None:
        """Run `callback`. If the extension replicates the log, the node must ask it for its progress."""
        is_handed_off, checks = self._node.raft.reclaim is not None, self._progress_checks
        callback(*arguments)
        assert not is_handed_off or self._progress_checks > checks, (
            f"{self._node.node_id}: {name} saw the log without the progress of the native path"
        )

    def _on_progress_check(self, has_progress: Callable[[], bool]) -> bool:
        self._progress_checks += 1
        return has_progress()

    def _on_set_policy(self, set_policy: Callable[[Policy], None], policy: Policy) -> None:
        self._policy = policy
        set_policy(policy)

    def _on_message(self, transmit: Callable[..., None], *arguments: object) -> None:
        derived = self._derive_policy()
        assert derived is None or derived == self._policy, (
            f"{self._node.node_id} sends a message while the native path has {self._policy}, not {derived}"
        )
        transmit(*arguments)

    def _on_own_command(
        self, answer: Callable[..., bytes], session: Session, spec: CommandSpec, args: list[bytes]
    ) -> bytes:
        """Run a command that the node answers itself. If it changes the policy, the extension must get that
        change before the reply leaves."""
        before = self._derive_policy()
        assert before is None or before.holds_writes == self._policy.holds_writes, (
            f"{self._node.node_id}: the native path does not know whether writes are refused"
        )
        reply = answer(session, spec, args)
        derived = self._derive_policy()
        assert derived in (None, before, self._policy), (
            f"{self._node.node_id} answers {spec.full_name} while the native path has {self._policy}, "
            f"not {derived}"
        )
        return reply

    def _derive_policy(self) -> Policy | None:
        """Return the policy that follows from the node's state, or None if the native path is closed."""
        clients = self._node.clients
        return None if clients.native_path is None or clients.native_path.closed else clients.native_policy()
