"""Polls every node for its report (front/commands/routes.py), and keeps the routing table current.

1. A node is polled at the addresses that the cluster announces for it, and must prove its identity there.
2. While a node does not answer, the seeds are polled too. A seed may lead to another node on each connection.
   It serves as a node's address only until that node answers at an announced address.
3. A router serves one cluster: the one that its settings name, or else the first that answers. If only
   another cluster answers at the seeds, the router has failed, and must be restarted.
4. A router has no login of its own. If the cluster has users, it polls with a login that a client has used,
   and so learns the layout only when its first client logs in. One node's refusal does not make that login
   invalid, because the node may be behind. If no login is accepted, it polls with its clients' tickets.
5. A connection stays silent if its node's machine has restarted, and TCP retransmits only rarely after a
   partition. So while a request is unanswered, the router probes the address on new connections. If a probe
   is answered and the request still is not, the old connection is replaced.
6. Timeouts count only the time in which the router runs (running_clock.py). Polls are due by the real time.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import hiredis

from azimuth.cluster.access.router.login_requirement import LoginRequirement
from azimuth.cluster.access.router.logins import AcceptedLogins, Candidate, Login, LoginChecker, is_refusal
from azimuth.cluster.access.tickets.protocol import ENDED, VOID
from azimuth.cluster.errors import EngineError
from azimuth.cluster.front.commands.routes import COMMANDS, ROUTES, Address, NodeReport, decode_report
from azimuth.cluster.front.forwarding.identity import (
    CONFIRMED,
    OTHER_CLUSTER,
    OTHER_NODE,
    NodeIdentity,
    is_wrong_node,
)
from azimuth.cluster.front.lanes.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.front.session.state_commands import is_transient
from azimuth.cluster.router.active_clients import ActiveClients
from azimuth.cluster.router.host import RouterSettings, format_address, open_control_lane
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.router.running_clock import RunningClock
from azimuth.cluster.types import Log, NodeId
from azimuth.cluster.version import too_old

HOLDS_SHARED_STATE = True

POLL_US: Final = 100_000
URGENT_POLL_US: Final = 10_000  # while commands wait for a primary
RECONNECT_US: Final = 100_000
SEED_RECONNECT_US: Final = 1_000_000  # after a seed has led to a node that is polled already
SEEDS_CHECK_US: Final = 1_000_000  # how often a router that may lack addresses gets new seeds
SILENCE_US: Final = 3_000_000  # a node that has not answered for this long is unreachable
PROBE_US: Final = 500_000  # between two probes; longer than a round trip between regions
REPORT_GRACE_US: Final = 250_000  # how much later than a probe a request for a report may be answered
REQUEST_GRACE_US: Final = 1_000_000  # the same for a login and for the command table, which take longer
LOGIN_RETRY_US: Final = 1_000_000  # after a node has refused a login
LOGINS_TRIED_MAX: Final = 4  # the newest ones; older ones follow when these prove invalid
LONG_PAUSE_US: Final = 1_000_000  # after such a pause, the shell's timeout may have ended a new connection
OTHER_CLUSTER_US: Final = 5_000_000  # how long only another cluster must answer before the router fails
ANY_NODE: Final = NodeId("")
_CONNECTION_FAILED: Final = "the connection failed"


class _Target(NamedTuple):
    """An address, and the node that must answer there."""

    address: Address
    node: NodeId = ANY_NODE


@dataclass(slots=True, eq=False)
class _Poll:
    """The state of polling one target, which outlasts its connections."""

    target: _Target
    lane: ClientLane | None = None
    asked_us: int = -POLL_US  # when the last request was sent, on the real clock
    stopped_us: int = 0  # `RunningClock.stopped_us` at that time
    is_asking: bool = False
    silent_since_us: int = 0  # when the last request was sent, on the running clock
    deadline_us: int = 0  # for the answer to the last request
    grace_us: int = 0  # the time that this request has left once a probe is answered
    probe: ClientLane | None = None  # a second connection, while the request is unanswered
    probed_us: int = 0  # when the request or the last probe was sent
    is_confirmed: bool = False  # the node on `lane` has confirmed that it belongs to the router's cluster
    is_redundant: bool = False  # the last connection led to a node that is polled already
    needs_login: bool = False
    reported: set[bool] = field(default_factory=set)  # the values of `NodeReport.needs_login` on `lane`
    refused_us: dict[Login, int] = field(default_factory=dict)  # when the node last refused each login
    tickets_sent_us: int | None = (
        None  # when the clients' tickets were last sent on `lane`, on the real clock
    )
    refuses_tickets: bool = False  # the node has accepted none of those, and has not reported since
    problem: str = ""  # the last one that was logged


class Poller:
    """The source of a router's routing table and command table."""

    def __init__(
        self,
        host: RunningClock,
        settings: RouterSettings,
        routes: RoutingTable,
        logins: AcceptedLogins,
        log: Log,
        on_report: Callable[[], None],
        ticket_command: Callable[[], list[bytes]],
    ) -> None:
        """Prepare to poll the seeds. `on_report` is called whenever the router's knowledge may have
        changed. `ticket_command` returns the command that replaces a login, or [] if there is none."""
        self.cluster_id = settings.cluster_id  # empty until it is known
        self.seeds = settings.seeds
        self.latest: NodeReport | None = None  # of any node
        self.table: CommandTable | None = None
        self.login_requirement = LoginRequirement()
        self.silent_since_us: dict[NodeId, int] = {}  # of the nodes that were given up for their silence
        self.failure = ""  # why the router must be restarted, if it must
        self.login_checker = LoginChecker(host, settings.primary_wait_us, self._login_candidates)
        self.active_clients = ActiveClients()
        self._host = host
        self._routes = routes
        self._logins = logins
        self._log = log
        self._on_report = on_report
        self._ticket_command = ticket_command
        self._users_version = 0  # the newest that a node has reported
        self._polls: dict[_Target, _Poll] = {}
        self._reporting: dict[NodeId, _Poll] = {}  # the source of each report in the routing table
        self._connect_errors: dict[Address, str] = {}  # the causes of failures that are not yet handled
        self._other_cluster_since_us: int | None = None
        self._command_count = 0  # as the node that sent the table has reported it

    # -- the router's state ----------------------------------------------------------------------------------

    @property
    def awaits_login(self) -> bool:
        """Whether a node cannot be polled until a client logs in."""
        waiting = [] if self._logins else [poll for poll in self._polls.values() if poll.needs_login]
        return any(poll.refuses_tickets for poll in waiting) or bool(waiting and not self._ticket_command())

    @property
    def may_lack_addresses(self) -> bool:
        """Whether a primary is unknown, and so may be at an address that the router has not learned."""
        return not self._reporting or self._routes.lacks_primary

    def explain_outage(self) -> str:
        """Return why the router may not know a primary, or "" if the cause lies in the cluster."""
        if self.awaits_login:
            return "the router has no valid login with which to ask the nodes, so connect again and log in"
        if self._reporting:
            return ""
        problems = [poll.problem for poll in self._polls.values() if poll.problem]
        telling = [problem for problem in problems if problem != _CONNECTION_FAILED] or problems
        return "the router reaches no node of its cluster" + (f" ({telling[0]})" if telling else "")

    def on_connect_error(self, address: Address, cause: str) -> None:
        """Record why a connection to `address` is about to fail."""
        self._connect_errors[address] = cause

    def _login_candidates(self) -> list[Candidate]:
        """Return the nodes that answer. Those that are most likely to know all users come first."""
        routes = self._routes
        primaries = [routes.primaries[shard].node for shard in routes.shards if shard in routes.primaries]
        others = sorted(routes.reports.values(), key=lambda one: (one.shard, -one.term, -one.commit_index))
        polls = [self._reporting[node] for node in dict.fromkeys([*primaries, *(one.node for one in others)])]
        return [
            Candidate(
                poll.target.address,
                self._expected(poll.target),
                knows_all_users=poll.target.node == routes.first_primary,
                is_ticket_primary=poll.target.node in primaries
                and routes.reports[poll.target.node].accepts_tickets,
                on_accepted=self._logins.add if poll.needs_login else None,
                users_version_min=0 if poll.target.node == routes.first_primary else self._users_version,
            )
            for poll in [*polls, *(poll for poll in self._polls.values() if poll.needs_login)]
        ]

    # -- asking ----------------------------------------------------------------------------------------------

    def poll(self, *, is_urgent: bool) -> None:
        """Send the polls that are due, and give up on nodes that are silent."""
        now_us, real_us, targets = self._host.now_us(), self._host.real_us(), self._targets()
        for target in [target for target in self._polls if target not in targets]:
            self._disconnect(self._polls.pop(target))
        for target in targets:
            poll = self._polls.get(target) or self._polls.setdefault(target, _Poll(target))
            waited_us = real_us - poll.asked_us
            if poll.is_asking:
                if now_us >= poll.deadline_us:
                    self._on_timeout(poll)
                elif now_us >= poll.probed_us + PROBE_US:
                    self._probe(poll)
            elif poll.lane is None:
                may_wait = poll.is_redundant and not self._routes.lacks_primary
                if waited_us >= (SEED_RECONNECT_US if may_wait else RECONNECT_US):
                    self._connect(poll)
            elif poll.needs_login and (login := self._login_to_try(poll, real_us)) is not None:
                self._ask(poll, [b"AUTH", *login], partial(self._on_login, poll, login))
            elif poll.needs_login and (words := self._tickets_to_try(poll, real_us)):
                poll.tickets_sent_us = real_us
                self._ask(poll, words, partial(self._on_tickets, poll))
            elif waited_us >= (URGENT_POLL_US if is_urgent else POLL_US):
                self._ask_for_report(poll)

    def _targets(self) -> dict[_Target, None]:
        """Return the nodes' addresses. Unless all nodes answer, add those at which any node may answer."""
        announced = self._routes.announced
        targets = [_Target(address, node) for node, addresses in announced.items() for address in addresses]
        if not (announced and all(node in self._reporting for node in announced)):
            known = {target.address for target in targets}
            targets += [_Target(seed) for seed in self.seeds if seed not in known]
            moved = [one for one, poll in self._polls.items() if poll.problem == OTHER_NODE]
            targets += [_Target(target.address) for target in moved]
        return dict.fromkeys([*targets, *(poll.target for poll in self._reporting.values())])

    def _expected(self, target: _Target) -> NodeIdentity:
        """Return as much of the identity of a target's node as is known."""
        return self._routes.identities.get(target.node) or NodeIdentity(self.cluster_id, node=target.node)

    def _connect(self, poll: _Poll) -> None:
        poll.lane = open_control_lane(self._host, poll.target.address, partial(self._on_lost, poll))
        poll.is_redundant = False
        poll.lane.submit(ReplyTo(partial(self._on_identity, poll)), self._expected(poll.target).command)
        self._ask_for_report(poll)

    def _probe(self, poll: _Poll) -> None:
        """Send a request on a new connection, and shorten the poll's deadline if any reply arrives."""
        address = poll.target.address

        def on_lost() -> None:
            self._connect_errors.pop(address, None)

        def on_answer(reply: bytes) -> None:
            if poll.probe is probe:
                poll.deadline_us = min(poll.deadline_us, self._host.now_us() + poll.grace_us)

        _close_probe(poll)
        poll.probe = probe = open_control_lane(self._host, address, on_lost)
        poll.probed_us = self._host.now_us()
        probe.submit(ReplyTo(on_answer), self._expected(poll.target).command)

    def _login_to_try(self, poll: _Poll, now_us: int) -> Login | None:
        """Return the newest login that the node has not just refused, or None."""
        poll.refused_us = {one: at for one, at in poll.refused_us.items() if now_us < at + LOGIN_RETRY_US}
        return next(
            (one for one in self._logins.newest(LOGINS_TRIED_MAX) if one not in poll.refused_us), None
        )

    def _tickets_to_try(self, poll: _Poll, now_us: int) -> list[bytes]:
        """Return the command with the clients' tickets, or [] if there are none or it was just sent."""
        gap_us = LOGIN_RETRY_US if poll.refuses_tickets else RECONNECT_US
        is_due = poll.tickets_sent_us is None or now_us >= poll.tickets_sent_us + gap_us
        return self._ticket_command() if is_due else []

    def _ask(
        self,
        poll: _Poll,
        words: list[bytes],
        on_reply: Callable[[bytes], None],
        grace_us: int = REQUEST_GRACE_US,
    ) -> None:
        lane = poll.lane
        assert lane is not None

        def on_answer(reply: bytes) -> None:
            if poll.lane is lane:  # or an earlier reply of the same read has closed it
                poll.is_asking = False
                _close_probe(poll)
                on_reply(reply)

        poll.asked_us, poll.stopped_us = self._host.real_us(), self._host.stopped_us
        poll.silent_since_us = poll.probed_us = self._host.now_us()
        poll.is_asking, poll.deadline_us, poll.grace_us = True, poll.probed_us + SILENCE_US, grace_us
        lane.submit(ReplyTo(on_answer), encode_command(words))

    def _ask_for_report(self, poll: _Poll) -> None:
        layout = self._routes.reports[poll.target.node].layout if self._is_reporting(poll) else None
        active_ids = (b" %d" % number for number in self.active_clients.take_for(poll.target.node))
        words = [ROUTES, b"".join([layout.id.encode() if layout else b"-", *active_ids])]
        self._ask(poll, words, partial(self._on_reply, poll), REPORT_GRACE_US)

    def _is_reporting(self, poll: _Poll) -> bool:
        return self._reporting.get(poll.target.node) is poll

    # -- replies ---------------------------------------------------------------------------------------------

    def _on_identity(self, poll: _Poll, reply: bytes) -> None:
        """Handle the reply to AZIMUTH.EXPECT. A server that does not know it is judged by its report."""
        poll.is_confirmed = reply == CONFIRMED and bool(self.cluster_id)
        if is_wrong_node(reply):
            self._on_wrong_node(poll, OTHER_CLUSTER if OTHER_CLUSTER.encode() in reply else OTHER_NODE)
        elif reply[:1] == b"-" and not reply.startswith((b"-ERR unknown command", b"-NOAUTH", b"-LOADING")):
            self._fail(poll, _error_text(reply))  # the node has refused the connection

    def _on_wrong_node(self, poll: _Poll, mismatch: str) -> None:
        self._fail(poll, mismatch)
        if mismatch != OTHER_CLUSTER or poll.target.address not in self.seeds:
            return
        now_us = self._host.now_us()
        if self._reporting or any(one.is_confirmed for one in self._polls.values()):
            self._other_cluster_since_us = None
        elif self._other_cluster_since_us is None:
            self._other_cluster_since_us = now_us
        elif now_us - self._other_cluster_since_us >= OTHER_CLUSTER_US:
            self.failure = (
                f"no node of cluster {self.cluster_id} answers, and the node at "
                f"{format_address(poll.target.address)} belongs to another cluster; if that one "
                "has replaced it, start the router again"
            )

    def _on_login(self, poll: _Poll, login: Login, reply: bytes) -> None:
        if reply == OK:
            self._ask_for_report(poll)
        elif is_refusal(reply):
            poll.refused_us[login] = self._host.real_us()
            if poll.target.node == ANY_NODE:  # the next connection may reach a node that knows the login
                self._disconnect(poll)
            self.login_checker.check(login, partial(self._on_login_checked, login))
        else:
            self._fail(poll, _error_text(reply))

    def _on_tickets(self, poll: _Poll, reply: bytes) -> None:
        """Handle the reply to AZIMUTH.RENEW. A node that is behind returns the tickets unchanged."""
        if not is_transient(reply):
            poll.refuses_tickets = reply[:1] != b"+" or set(reply[1:].split()) <= {ENDED, VOID}
        self._ask_for_report(poll)

    def _on_login_checked(self, login: Login, reply: bytes) -> None:
        if is_refusal(reply) and login in self._logins:  # its token has expired, or its password has changed
            self._logins.remove(login)
            self._log.info("login_no_longer_valid", user=login[0].decode(errors="replace"))

    def _on_reply(self, poll: _Poll, reply: bytes) -> None:
        if reply.startswith(b"-NOAUTH"):
            poll.needs_login = True
            self._remove_report(poll)
            if self._do_most_need_login():
                self.login_requirement.on_polls_refused()
            self._on_report()
            return
        try:
            if reply[:1] != b"$":
                raise ValueError(_error_text(reply))
            report = decode_report(reply.partition(b"\r\n")[2][:-2])
        except ValueError as error:
            self._fail(poll, str(error))
            return
        if mismatch := NodeIdentity.of(report).mismatch(self._expected(poll.target).words):
            self._on_wrong_node(poll, mismatch)
            return
        poll.needs_login, poll.refuses_tickets, poll.problem = False, False, ""
        if self._is_reporting(poll) or self._maybe_report_through(poll, report):
            self._use_report(poll, report)

    def _do_most_need_login(self) -> bool:
        """Return whether the nodes that ask for a login outweigh those that report. A node that has just
        started asks for one in any case, and a node that is behind may know no users."""
        asking = sum(poll.needs_login for poll in self._polls.values() if poll.target.node != ANY_NODE)
        return not self._reporting or (asking > len(self._reporting) and not self._routes.primaries)

    def _maybe_report_through(self, poll: _Poll, report: NodeReport) -> bool:
        """Make `poll` the source of a node's reports, and return True. If the node is polled already and
        `poll` has not reached it at an announced address, close the connection and return False."""
        target, current = _Target(poll.target.address, report.node), self._reporting.get(report.node)
        is_announced = target.address in self._routes.announced.get(report.node, ())
        if current is not None and (current.target == target or not is_announced):
            self._disconnect(poll)
            poll.is_redundant = True
            return False
        for other in (current, self._polls.get(target)):
            if other is not None and other is not poll:
                self._disconnect(other)
        del self._polls[poll.target]
        poll.target = target
        self._polls[target] = self._reporting[report.node] = poll
        return True

    def _use_report(self, poll: _Poll, report: NodeReport) -> None:
        if self.latest is None:
            self._log.info("cluster_found", cluster_id=report.cluster_id)
        self.cluster_id, self.latest, self._other_cluster_since_us = report.cluster_id, report, None
        self.silent_since_us.pop(report.node, None)
        self._routes.add_report(poll.target.address, report, poll.asked_us)
        is_certain = report.node == self._routes.first_primary
        self.login_requirement.on_report(report, poll.reported, is_certain=is_certain)
        if (version := report.users_version) is not None:  # the loss of the first shard can lower it
            is_current = is_certain and report.login_lease_us > 0
            self._users_version = version if is_current else max(version, self._users_version)
        poll.reported.add(report.needs_login)
        if self._needs_commands(report):
            self._ask(poll, [COMMANDS], partial(self._on_commands, poll, report))
        self._on_report()

    def _needs_commands(self, report: NodeReport) -> bool:
        """Return whether the command table is missing, or the engine has loaded a module since."""
        if self.table is None:
            return True
        return (
            report.command_count > self._command_count or report.is_plain != self.table.specs["get"].together
        )

    def _on_commands(self, poll: _Poll, report: NodeReport, reply: bytes) -> None:
        if not self._needs_commands(report):
            return
        reader = hiredis.Reader()
        reader.feed(reply)
        entries = reader.gets()
        try:
            if not isinstance(entries, list):
                raise EngineError(_error_text(reply))
            # The nodes know which unknown commands the operator has allowed, and refuse the others.
            names = frozenset(entry[0].decode().lower() for entry in entries)
            self.table = CommandTable.from_engine(entries, together=report.is_plain, allowed=names)
        except EngineError as error:
            self._fail(poll, str(error))
            return
        self._command_count = report.command_count
        self._on_report()

    # -- failures --------------------------------------------------------------------------------------------

    def _on_lost(self, poll: _Poll) -> None:
        was_paused = self._host.stopped_us - poll.stopped_us >= LONG_PAUSE_US
        # A node closes a connection that does not log in.
        if poll.needs_login or (was_paused and not self._is_reporting(poll)):
            self._disconnect(poll)
        else:
            self._fail(poll, self._connect_errors.pop(poll.target.address, _CONNECTION_FAILED))

    def _on_timeout(self, poll: _Poll) -> None:
        has_answered_probe = poll.deadline_us < poll.silent_since_us + SILENCE_US
        if self._is_reporting(poll) and not has_answered_probe:
            self.silent_since_us[poll.target.node] = poll.silent_since_us
        self._fail(poll, "it does not answer")

    def _fail(self, poll: _Poll, problem: str) -> None:
        if problem != poll.problem:
            poll.problem = problem
            self._log.warning("node_unusable", address=format_address(poll.target.address), reason=problem)
        self._disconnect(poll)
        self._on_report()

    def _disconnect(self, poll: _Poll) -> None:
        if poll.lane is not None:
            poll.lane.close()
        poll.lane = None
        _close_probe(poll)
        poll.is_asking = poll.is_confirmed = poll.needs_login = False
        poll.reported.clear()
        poll.tickets_sent_us = None
        self._remove_report(poll)

    def _remove_report(self, poll: _Poll) -> None:
        if self._is_reporting(poll):
            del self._reporting[poll.target.node]
            self._routes.remove_report(poll.target.node, self._host.now_us())


def _close_probe(poll: _Poll) -> None:
    if poll.probe is not None:
        poll.probe.close()
    poll.probe = None


def _error_text(reply: bytes) -> str:
    if reply.startswith(b"-ERR unknown command"):
        return too_old("it is not an Azimuth node, or it")
    return f"it replied {reply[:200].decode(errors='replace').strip()}"
