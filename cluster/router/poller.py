"""Polls every node for its report (front/commands/routes.py), and keeps the routing table current.

A router has no login of its own. If the cluster has users, it polls with a login that a client has used, and
so learns the layout only when its first client logs in. A router serves one cluster: nodes with another
cluster id than the first are ignored.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import hiredis

from azimuth.cluster.errors import EngineError
from azimuth.cluster.front.commands.routes import COMMANDS, ROUTES, Address, NodeReport, decode_report
from azimuth.cluster.front.engine.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.router.host import RouterHost, format_address, open_control_lane
from azimuth.cluster.router.logins import AcceptedLogins, Login
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import Log

POLL_US: Final = 100_000
URGENT_POLL_US: Final = 10_000  # while commands wait for a primary
RECONNECT_US: Final = 100_000
SILENCE_US: Final = 3_000_000  # a node that has not answered for this long is unreachable


@dataclass(slots=True)
class _Connection:
    """The connection on which one address is polled."""

    lane: ClientLane | None = None
    asked_us: int = -POLL_US  # when the last request was sent
    is_asking: bool = False
    needs_login: bool = False
    problem: str = ""  # the last one that was logged


class Poller:
    """The source of a router's routing table and command table."""

    def __init__(
        self,
        host: RouterHost,
        seeds: tuple[Address, ...],
        routes: RoutingTable,
        logins: AcceptedLogins,
        log: Log,
        on_report: Callable[[], None],
    ) -> None:
        """Prepare to poll the `seeds`. `on_report` is called whenever the router's knowledge may have
        changed."""
        self.latest: NodeReport | None = None  # of any node
        self.table: CommandTable | None = None
        self.needs_login: bool | None = None  # None until a node has answered
        self._host = host
        self._seeds = seeds
        self._routes = routes
        self._logins = logins
        self._log = log
        self._on_report = on_report
        self._connections: dict[Address, _Connection] = {}
        self._command_count = 0  # as the node that sent the table has reported it

    def login_addresses(self) -> list[Address]:
        """Return the addresses at which a node answers. Primaries come first, because they know all users."""
        reports = self._routes.reports
        answering = [at for at, one in self._connections.items() if at in reports or one.needs_login]
        primaries = {self._routes.address_of(primary.node) for primary in self._routes.primaries.values()}
        return sorted(answering, key=lambda address: address not in primaries)

    def poll(self, *, is_urgent: bool) -> None:
        """Send the polls that are due, and give up on nodes that are silent."""
        now_us, addresses = self._host.now_us(), self._addresses()
        for address in [address for address in self._connections if address not in addresses]:
            self._disconnect(address)
            del self._connections[address]
        for address in addresses:
            connection = self._connections.get(address) or self._connections.setdefault(
                address, _Connection()
            )
            waited_us = now_us - connection.asked_us
            if connection.is_asking:
                if waited_us >= SILENCE_US:
                    self._fail(address, "it does not answer")
            elif connection.lane is None:
                if waited_us >= RECONNECT_US:
                    connection.lane = open_control_lane(self._host, address, partial(self._on_lost, address))
                    self._ask_for_report(address)
            elif connection.needs_login and (login := self._logins.newest()) is not None:
                self._ask(address, [b"AUTH", *login], partial(self._on_login, address, login))
            elif waited_us >= (URGENT_POLL_US if is_urgent else POLL_US):
                self._ask_for_report(address)

    def _addresses(self) -> dict[Address, None]:
        """Return the nodes' addresses, and the seeds unless all nodes answer at their own address."""
        announced, reports = self._routes.announced.values(), self._routes.reports
        is_complete = bool(announced) and all(address in reports for address in announced)
        return dict.fromkeys(announced if is_complete else [*announced, *self._seeds])

    def _ask(self, address: Address, words: list[bytes], on_reply: Callable[[bytes], None]) -> None:
        connection = self._connections[address]
        assert connection.lane is not None

        def on_answer(reply: bytes) -> None:
            connection.is_asking = False
            on_reply(reply)

        connection.asked_us, connection.is_asking = self._host.now_us(), True
        connection.lane.submit(ReplyTo(on_answer), encode_command(words))

    def _ask_for_report(self, address: Address) -> None:
        known = self._routes.reports.get(address)
        layout_id = known.layout.id if known is not None and known.layout is not None else "-"
        self._ask(address, [ROUTES, layout_id.encode()], partial(self._on_reply, address))

    def _on_login(self, address: Address, login: Login, reply: bytes) -> None:
        if reply == OK:
            self._ask_for_report(address)
        elif reply.startswith(b"-WRONGPASS"):  # its password has changed; try another client's login
            self._logins.stop_polling_with(login)
        else:
            self._fail(address, _error_text(reply))

    def _on_reply(self, address: Address, reply: bytes) -> None:
        connection = self._connections[address]
        if reply.startswith(b"-NOAUTH"):
            connection.needs_login = True
            self._routes.remove_report(address)
            if not self._routes.reports:  # a node that has just started asks for a login in any case
                self.needs_login = True
            self._on_report()
            return
        try:
            if reply[:1] != b"$":
                raise ValueError(_error_text(reply))
            report = decode_report(reply.partition(b"\r\n")[2][:-2])
            if self.latest is not None and report.cluster_id != self.latest.cluster_id:
                raise ValueError("it belongs to another cluster; restart the router to use that one")
        except ValueError as error:
            self._fail(address, str(error))
            return
        connection.needs_login, connection.problem = False, ""
        self.latest = report
        if report.is_primary or self.needs_login is None:
            self.needs_login = report.needs_login
        self._routes.add_report(address, report)
        if self._needs_commands(report):
            self._ask(address, [COMMANDS], partial(self._on_commands, address, report))
        self._on_report()

    def _needs_commands(self, report: NodeReport) -> bool:
        """Return whether the command table is missing, or the engine has loaded a module since."""
        if self.table is None:
            return True
        return (
            report.command_count > self._command_count or report.is_plain != self.table.specs["get"].together
        )

    def _on_commands(self, address: Address, report: NodeReport, reply: bytes) -> None:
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
            self._fail(address, str(error))
            return
        self._command_count = report.command_count
        self._on_report()

    def _on_lost(self, address: Address) -> None:
        if self._connections[address].needs_login:  # a node closes a connection that does not log in
            self._disconnect(address)
        else:
            self._fail(address, "the connection failed")

    def _fail(self, address: Address, problem: str) -> None:
        connection = self._connections[address]
        if problem != connection.problem:
            connection.problem = problem
            self._log.warning("node_unusable", address=format_address(address), reason=problem)
        self._disconnect(address)
        self._on_report()

    def _disconnect(self, address: Address) -> None:
        connection = self._connections[address]
        if connection.lane is not None:
            connection.lane.close()
        connection.lane, connection.is_asking, connection.needs_login = None, False, False
        self._routes.remove_report(address)


def _error_text(reply: bytes) -> str:
    if reply.startswith(b"-ERR unknown command"):
        return "it is not an Azimuth node, or runs a release without routers (`azimuth upgrade`)"
    return f"it replied {reply[:200].decode(errors='replace').strip()}"
