"""Authorizes clients' changes of the cluster, and delays their replies until the commit.

Every node checks permissions with its own copy of the users, which is outdated on a node that is cut off or
has just started. Rules:

1. A command whose effect spreads to other nodes runs only after a primary has confirmed, later than the
   command arrived, that this node has the current users. A change for all shards needs the primary of the
   first shard, which commits the changes of users. The primary answers under its lease or through its reply
   gate, so a deposed one does not answer.
2. A change of settings is acknowledged when this node has read it from its shard's committed log.

Requests and answers are side messages of gossip. Which commands need a confirmation is decided in
front/session/cluster_changes.py.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from azimuth.cluster.access.acl_rules import selectors_for_delivery_counts
from azimuth.cluster.access.confirmation import Confirmation, decode_confirmation
from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.errors import InDoubt, NoPermission
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import OK
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.setting_names import LOGINS_ANNOUNCED
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.types import NodeId, ShardId, Subscribers

# A change waits this many times as long as a command waits for a primary: 4 s, which outlasts a failover and
# ends before the 5 s after which redis-py gives up.
WAIT_FACTOR: Final = 4
RESEND_US: Final = 100_000
_NOT_COMMITTED: Final = InDoubt("The change was not committed in time, but it may still take effect").resp()


@dataclass(slots=True, eq=False)
class _Wait:
    is_over: Callable[[], bool]
    resend: Callable[[], None]
    on_done: Callable[[bool], None]  # receives False after a timeout
    deadline_us: int


class ChangeAuthority:
    """A node's `Authority`: it requests confirmations for its clients, and as a primary gives them."""

    def __init__(
        self,
        context: NodeContext,
        settings: ClusterSettings,
        send: Callable[[NodeId, bytes], None],
        users_age_us: Callable[[], int],
    ) -> None:
        self._context = context
        self._settings = settings
        self._send = send
        self._waits: list[_Wait] = []
        self._is_resend_scheduled = False
        self._number = 0  # of the last request: its time, so that an earlier process has used other numbers
        # The newest answered request to each shard, and the version of the users in the answer
        self._answers: dict[ShardId, tuple[int, int]] = {}
        self.on_answer = Subscribers[[ShardId, Confirmation]]()
        self.on_request = Subscribers[[NodeId, Confirmation]]()
        self._users_age_us = users_age_us  # see staleness.py
        settings.commit_observers.append(self.on_progress)

    # -- permissions -----------------------------------------------------------------------------------------

    @property
    def knows_users(self) -> bool:
        return self._context.users.is_known

    @property
    def users_version(self) -> int:
        return self._context.users.access.version

    @property
    def is_always_open(self) -> bool:
        """Whether no login is required, and none has been announced (staleness.py)."""
        users = self._context.users
        return users.is_open and self._settings.values.get(LOGINS_ANNOUNCED) != str(users.access.version)

    def announce_logins(self) -> None:
        """Send all nodes the notice that the next version of the users may require logins."""
        self._settings.set({LOGINS_ANNOUNCED: str(self.users_version)})

    def rules_of(self, user: str) -> str:
        """Return the access string that is in effect for `user`, or "" if no login is required."""
        return self._context.users.rules_of(user)

    def is_xclaim_reserved(self, user: str, table: CommandTable | None) -> bool:
        """Return whether the engine allows XCLAIM to `user` only for the node's replacement of XREADGROUP."""
        return bool(selectors_for_delivery_counts(self.rules_of(user), table))

    def check_subscription(self, client: Client, args: list[bytes], on_done: OnReply) -> None:
        """Check whether a client may run a command such as SUBSCRIBE with the channels in `args`. `on_done`
        receives `+OK` or an error. The engine must have the current users."""

        def on_reply(reply: bytes) -> None:
            if reply[:1] in b"+-":
                on_done(reply)
            elif reply.endswith(b"' channel\r\n"):
                on_done(NoPermission("No permissions to access a channel").resp())
            else:
                name = args[0].lower().decode()
                on_done(
                    NoPermission(f"User {client.user} has no permissions to run the '{name}' command").resp()
                )

        users = self._context.users
        if users.is_open or users.engine is None:
            self._context.host.call_soon(partial(on_done, OK))
        else:
            users.engine.ask_whether(client.user, args, on_reply)

    # -- confirmations ---------------------------------------------------------------------------------------

    def is_confirmed(self, *, all_shards: bool) -> bool:
        """Return whether a change needs no request, because this node is the primary that would confirm it,
        and holds its lease."""
        context = self._context
        if self._confirming_shard(all_shards) != context.shard.id or not context.is_primary:
            return False
        return context.settings.use_lease and context.raft.lease_valid(context.host.now_us())

    def confirm(self, on_done: Callable[[bool], None], *, all_shards: bool) -> None:
        """Call `on_done(True)` once this node has all changes of users that were committed before this call,
        or `on_done(False)` after a timeout. `all_shards` is whether the change reaches other shards too."""
        shard, number = self._confirming_shard(all_shards), self._next_number()

        def is_over() -> bool:
            answered, version = self._answers.get(shard, (0, 0))
            return answered >= number and self._context.users.access.version >= version

        request = partial(self._request, shard, number)
        self._wait(is_over, request, on_done)
        self._context.host.call_soon(request)

    def request(self, shard: ShardId) -> None:
        """Ask the leader of `shard` once for a confirmation, which is passed to `on_answer`."""
        self._request(shard, self._next_number())

    def _next_number(self) -> int:
        self._number = max(self._context.host.now_us(), self._number + 1)
        return self._number

    def _confirming_shard(self, all_shards: bool) -> ShardId:
        return self._context.topology.shards[0].id if all_shards else self._context.shard.id

    def _request(self, shard: ShardId, number: int) -> None:
        primary = self._context.primary_of(shard)
        if primary == self._context.node_id:
            self._on_request(primary, number)
        elif primary is not None:
            self._send(primary, Confirmation(False, number, users_age_us=self._users_age_us()).encode())

    def on_message(self, sender: NodeId, data: bytes) -> None:
        """Handle a peer's request for a confirmation, or its answer."""
        try:
            message = decode_confirmation(data)
        except ValueError as error:
            self._context.log.warning("confirmation_not_understood", peer=sender, reason=str(error))
            return
        if not message.is_answer:
            self.on_request.notify(sender, message)
            self._on_request(sender, message.number)
        elif (node := self._context.topology.find(sender)) is not None:
            self._on_answer(node.shard, message)

    def _on_request(self, sender: NodeId, number: int) -> None:
        """Answer a request if this node leads. With a lease it needs no engine, which may be loading."""
        context = self._context
        if context.installing:
            return
        has_lease = context.settings.use_lease and context.raft.lease_valid(context.host.now_us())
        if has_lease and context.has_applied_entry_of_term():
            self._answer(sender, number)
        elif context.is_primary:
            context.replica.gate.submit(context.replica.gate.committed, partial(self._answer, sender, number))
            context.touch()  # without a lease, the gate has started a ReadIndex round

    def _answer(self, sender: NodeId, number: int) -> None:
        context = self._context
        version, index = context.users.access.version, context.raft.commit_index
        is_announced = self._settings.committed.values.get(LOGINS_ANNOUNCED) == str(version)
        is_always_open = int(context.users.is_open and not is_announced)
        answer = Confirmation(True, number, version, index, self._users_age_us(), is_always_open)
        if sender == context.node_id:
            self._on_answer(context.shard.id, answer)
        else:
            self._send(sender, answer.encode())

    def _on_answer(self, shard: ShardId, answer: Confirmation) -> None:
        if self._answers.get(shard, (0, 0))[0] < answer.number <= self._number:
            self._answers[shard] = answer.number, answer.access_version
            self.on_answer.notify(shard, answer)
            self.on_progress()

    # -- commits ---------------------------------------------------------------------------------------------

    def reply_after_commit(self, on_done: OnReply, reply: bytes) -> None:
        """Pass `reply` to `on_done` once the settings that this node has changed so far are committed. After
        a timeout, pass INDOUBT instead."""
        settings = self._settings
        changes = settings.uncommitted
        if not changes.changes:
            on_done(reply)
            return

        def resend() -> None:
            if (leader := self._context.raft.leader) not in (None, self._context.node_id):
                assert leader is not None
                settings.send_record(leader)

        self._wait(
            lambda: not changes.newer_than(settings.committed).changes,
            resend,
            lambda is_committed: on_done(reply if is_committed else _NOT_COMMITTED),
        )

    # -- waiting ---------------------------------------------------------------------------------------------

    def on_progress(self) -> None:
        """Schedule the end of the waits that are over. Call this after the users have changed."""
        if self._waits:
            self._context.host.call_soon(self._end_waits)

    def _wait(
        self, is_over: Callable[[], bool], resend: Callable[[], None], on_done: Callable[[bool], None]
    ) -> None:
        timeout_us = WAIT_FACTOR * self._context.settings.unavailable_wait_us
        self._waits.append(_Wait(is_over, resend, on_done, self._context.host.now_us() + timeout_us))
        self._schedule_resend()

    def _end_waits(self) -> None:
        now_us = self._context.host.now_us()
        waits, self._waits = self._waits, []
        for wait in waits:
            if (is_over := wait.is_over()) or now_us >= wait.deadline_us:
                wait.on_done(is_over)
            else:
                self._waits.append(wait)

    def _schedule_resend(self) -> None:
        if self._waits and not self._is_resend_scheduled:
            self._is_resend_scheduled = True
            self._context.host.call_later(RESEND_US, self._resend)

    def _resend(self) -> None:
        self._is_resend_scheduled = False
        self._end_waits()
        for wait in list(self._waits):
            wait.resend()
        self._schedule_resend()
