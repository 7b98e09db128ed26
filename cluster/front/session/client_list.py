"""The lines of CLIENT LIST, and the filters that it shares with CLIENT KILL.

Fields, filters and errors follow Valkey 9.1. Fields that have no per-client value here, such as the engine's
buffers and file descriptors, show a constant. A forwarded client has several connections, at one node
(client_links.py) or at several shards. It gets one line, and the filters apply to that line.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.protocol.command_table import as_error_text
from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.front.session.client_links import links_by_client
from azimuth.cluster.front.session.host import Listing, SharedServerState
from azimuth.cluster.front.session.memory_usage import memory_usage
from azimuth.cluster.front.session.node_commands import LINE_WORK
from azimuth.cluster.front.session.recorded_client import RecordedClient, each_recorded_client
from azimuth.cluster.front.session.session import Session

_FLAGS: Final = b"OSMPxbtRBdcuAUreTIN"
# No client is a master or a primary
_TYPES: Final = ("normal", "pubsub", "master", "primary", "replica", "slave")
_CAPABILITIES: Final = b"r"
FILTER_WORK: Final = 4  # per client (front/clients/work_budget.py)
# How the numbers of a client's connections are combined. Other fields come from the first connection.
_COMBINED: Final[dict[bytes, Callable[[Iterable[int]], int]]] = {
    b"idle": min,
    **dict.fromkeys((b"age", b"sub", b"psub", b"ssub", b"multi", b"watch"), max),
    **dict.fromkeys((b"qbuf", b"omem", b"tot-mem", b"tot-net-in", b"tot-net-out", b"tot-cmds"), sum),
}


class ClientsView(Protocol):
    """The interface of a node or a router that the CLIENT subcommands use."""

    sessions: dict[int, Session]
    turns: Turns
    server_state: SharedServerState

    @property
    def address(self) -> str:
        """The address at which clients reach the node."""
        ...

    @property
    def databases(self) -> int:
        """The number of databases that a client may select."""
        ...

    @property
    def native_path(self) -> NativePath | None: ...
    def now_us(self) -> int: ...
    def may_have_user(self, name: str) -> bool:
        """Return False if the cluster is known to have no user `name`."""
        ...


Listed = Session | RecordedClient


class _Resources(NamedTuple):
    """The fields of a line that show what a client holds."""

    held_bytes: int
    unsent_bytes: int
    unparsed_bytes: int = 0
    subscriptions: tuple[int, int, int] = (0, 0, 0)  # channels, patterns and shard channels
    queued: int = -1
    watched: int = 0
    redirects_to: int = -1


def _resources_of(client: Listed) -> _Resources:
    if isinstance(client, RecordedClient):
        return _Resources(client.held_bytes, client.unsent_bytes)
    subscriptions, transaction = client.subscriptions, client.transactions.current
    return _Resources(
        unsent_bytes=client.output.send_progress().unsent,
        held_bytes=memory_usage(client).held_bytes,
        unparsed_bytes=client.input.buffered,
        subscriptions=(0, 0, 0) if subscriptions is None else subscriptions.counts,
        queued=client.native.status.queued if transaction is None else len(transaction.queued),
        watched=client.watched,
        redirects_to=client.tracking.redirects_to,
    )


def describe(session: Listed, view: ClientsView, asker: Session | None = None) -> bytes:
    """Return the line of CLIENT LIST for one connection."""
    record, resources, now_us = session.connection_record, _resources_of(session), view.now_us()
    channels, patterns, shard_channels = resources.subscriptions
    fields = {
        "id": session.client_id,
        "addr": session.address,
        "laddr": view.address,
        "fd": -1,
        "name": session.name.decode(),
        "age": (now_us - session.since_us) // 1_000_000,
        "idle": _seconds_idle(session, view),
        "flags": session.flags,
        "capa": session.capabilities,
        "db": session.database,
        "sub": channels,
        "psub": patterns,
        "ssub": shard_channels,
        "multi": resources.queued,
        "watch": resources.watched,
        "qbuf": resources.unparsed_bytes,
        "qbuf-free": 0,
        "argv-mem": 0,
        "multi-mem": 0,
        "rbs": 0,
        "rbp": 0,
        "obl": 0,
        "oll": 0,
        "omem": resources.unsent_bytes,
        "tot-mem": resources.held_bytes,
        "events": "r",
        "cmd": record.last_command or "NULL",
        "user": session.user,
        "redir": resources.redirects_to,
        "resp": session.protocol,
        "lib-name": _library(session, b"lib-name"),
        "lib-ver": _library(session, b"lib-ver"),
        "tot-net-in": record.bytes_in,
        "tot-net-out": record.bytes_out,
        "tot-cmds": session.commands_run - (session is asker),  # a command counts when it has ended
    }
    return " ".join(f"{name}={value}" for name, value in fields.items()).encode()


def _seconds_idle(client: Listed, view: ClientsView) -> int:
    """Return for how long a client has sent nothing, either here or, as its router reports, to a replica."""
    now_us = view.now_us()
    elsewhere_us = now_us - view.server_state.active_at_routers.last_us.get(client.client_id, -(1 << 62))
    return min(client.connection_record.seconds_idle(now_us), elsewhere_us // 1_000_000)


def _library(session: Listed, field: bytes) -> str:
    return session.library.get(field, b"").decode(errors="replace")


# -- filters of CLIENT LIST and KILL --------------------------------------------------------------------

# A filter runs once for each client, so its work must not grow with the size of its argument.
Matches = Callable[[Listed], bool]


class _Activity(NamedTuple):
    """The fields of a client in which its connections differ, and that filters test."""

    flags: str
    age_s: int
    idle_s: int


MatchesActivity = Callable[[_Activity], bool]


def _positive(value: bytes, name: str) -> int:
    number = strict_integer(value)
    if number is None:
        raise Err(f"{name} is not an integer or out of range")
    if number <= 0:
        raise Err(f"{name} should be greater than 0")
    return number


def _letters(value: bytes, known: bytes, what: str) -> set[str]:
    """Return the distinct letters of `value`. Raises Err if one is not among the `known` letters."""
    if value.translate(None, delete=known):
        raise Err(f"Unknown {what} found in the provided filter: {value.decode(errors='replace')}")
    return {chr(letter) for letter in known if letter in value}


def _by_flags(value: bytes) -> MatchesActivity:
    flags = _letters(value, _FLAGS, "flags")
    return lambda one: flags <= set(one.flags)


def _by_capability(value: bytes, view: ClientsView) -> Matches:
    capabilities = _letters(value, _CAPABILITIES, "capa")
    return lambda one: capabilities <= set(one.capabilities)


def _by_database(value: bytes, view: ClientsView) -> Matches:
    number = strict_integer(value)
    if number is None:
        raise Err("DB is not an integer or out of range")
    if not 0 <= number < view.databases:
        raise Err(f"DB number should be between 0 and {view.databases - 1}")
    return lambda one: one.database == number


def _by_user(value: bytes, view: ClientsView) -> Matches:
    name = value.decode(errors="replace")
    if not view.may_have_user(name):
        raise Err(f"No such user '{as_error_text(value)}'")
    return lambda one: one.user == name


def _by_type(value: bytes) -> MatchesActivity:
    kind = value.decode(errors="replace").lower()
    if kind not in _TYPES:
        raise Err(f"Unknown client type '{as_error_text(value)}'")
    if kind in ("replica", "slave"):
        return lambda one: "S" in one.flags
    return lambda one: "S" not in one.flags and ("pubsub" if "P" in one.flags else "normal") == kind


def _by_text(text_of: Callable[[Listed, ClientsView], str]) -> Callable[[bytes, ClientsView], Matches]:
    """Return a filter that compares a text. An empty value does not match the clients that lack the text."""

    def create_filter(value: bytes, view: ClientsView) -> Matches:
        text = value.decode(errors="replace")
        return lambda one: bool(text) and text_of(one, view) == text

    return create_filter


def _by_age(value: bytes) -> MatchesActivity:
    seconds = _positive(value, "maxage")
    return lambda one: one.age_s >= seconds


def _by_idleness(value: bytes) -> MatchesActivity:
    seconds = _positive(value, "idle")
    return lambda one: one.idle_s >= seconds


_FILTERS: Final[dict[bytes, Callable[[bytes, ClientsView], Matches]]] = {
    b"ADDR": _by_text(lambda one, view: one.address),
    b"CAPA": _by_capability,
    b"DB": _by_database,
    b"IP": _by_text(lambda one, view: one.address.rpartition(":")[0]),
    b"LADDR": _by_text(lambda one, view: view.address),
    b"LIB-NAME": _by_text(lambda one, view: _library(one, b"lib-name")),
    b"LIB-VER": _by_text(lambda one, view: _library(one, b"lib-ver")),
    b"NAME": _by_text(lambda one, view: one.name.decode()),
    b"USER": _by_user,
}
_ACTIVITY_FILTERS: Final[dict[bytes, Callable[[bytes], MatchesActivity]]] = {
    b"FLAGS": _by_flags,
    b"IDLE": _by_idleness,
    b"MAXAGE": _by_age,
    b"TYPE": _by_type,
}
_ONLY_POSITIVE: Final = (b"IDLE", b"MAXAGE")  # these have no form with NOT-


class Selection:
    """The filters of one CLIENT LIST or CLIENT KILL."""

    def __init__(self, words: Sequence[bytes], view: ClientsView, *, skip_me: bool) -> None:
        """Parse the `option value` pairs in `words`. If an option is repeated, its last value applies, except
        that all values of ID accumulate. Raises Err if a filter is invalid."""
        self.link_words: list[bytes] = []  # the filters on which all connections of a client agree
        self._view = view
        self._skips_caller = skip_me
        self._ids: dict[bytes, set[int]] = {}
        self._filters: dict[bytes, Matches] = {}
        self._activity_filters: dict[bytes, MatchesActivity] = {}
        at = 0
        while at < len(words):
            if at + 1 == len(words):
                raise Err("syntax error")
            option, end = words[at].upper(), at + 2
            if option in (b"ID", b"NOT-ID"):
                end = self._add_ids(option, words, at + 1)
            else:
                self._add(option, words[at + 1])
            if option not in self._activity_filters:
                self.link_words += words[at:end]
            at = end

    def _add_ids(self, option: bytes, words: Sequence[bytes], first: int) -> int:
        """Add the numbers that begin at the position `first`, and return the position behind them."""
        at = first
        while at < len(words) and (number := strict_integer(words[at])) is not None:
            if number <= 0:
                raise Err("client-id should be greater than 0")
            self._ids.setdefault(option, set()).add(number)
            at += 1
        if at == first:
            raise Err("syntax error")
        return at

    def _add(self, option: bytes, value: bytes) -> None:
        name = option.removeprefix(b"NOT-")
        is_positive = name == option
        if option == b"SKIPME" and value.lower() in (b"yes", b"no"):
            self._skips_caller = value.lower() == b"yes"
        elif name in _FILTERS:
            matches = _FILTERS[name](value, self._view)
            self._filters[option] = lambda one: matches(one) == is_positive
        elif name in _ACTIVITY_FILTERS and (is_positive or name not in _ONLY_POSITIVE):
            matches_activity = _ACTIVITY_FILTERS[name](value)
            self._activity_filters[option] = lambda one: matches_activity(one) == is_positive
        else:
            raise Err("syntax error")

    def own_sessions(self, caller: Session) -> list[Session]:
        """Return the sessions of the matching clients of this node or router."""
        self._view.turns.spend(FILTER_WORK * len(self._view.sessions))
        clients = links_by_client(self._view.sessions.values()).values()
        return [link for links in clients if self.matches(caller, links) for link in links]

    def matches(self, caller: Session, links: Sequence[Listed]) -> bool:
        """Return whether the client with the connections `links` passes all filters."""
        number, ids = links[0].client_id, self._ids
        return (
            (number != caller.client_id or not self._skips_caller)
            and (b"ID" not in ids or number in ids[b"ID"])
            and number not in ids.get(b"NOT-ID", ())
            and all(matches(links[0]) for matches in self._filters.values())
            and (not self._activity_filters or self._admits(_activity_of(links, self._view)))
        )

    def admits_line(self, line: bytes) -> bool:
        """Return whether a client's line passes the filters that are not in `link_words`."""
        if not self._activity_filters:
            return True
        fields = fields_in(line)
        return self._admits(_Activity(fields[b"flags"].decode(), int(fields[b"age"]), int(fields[b"idle"])))

    def _admits(self, activity: _Activity) -> bool:
        return all(matches(activity) for matches in self._activity_filters.values())


def _activity_of(links: Sequence[Listed], view: ClientsView) -> _Activity:
    return _Activity(
        _all_flags("".join(link.flags for link in links)),
        (view.now_us() - min(link.since_us for link in links)) // 1_000_000,
        min(_seconds_idle(link, view) for link in links),
    )


# -- one line for each client ------------------------------------------------------------------------------


def begin_listing(caller: Session, args: list[bytes], view: ClientsView) -> Listing:
    """Begin to list the clients of this node or router for the CLIENT LIST `args`. For a CLIENT KILL, the
    steps only give the matching clients a session. Raises Err if a filter is invalid."""
    is_kill, words = args[1].lower() == b"kill", args[2:]
    selection = Selection([b"ADDR", *words] if is_kill and len(words) == 1 else words, view, skip_me=False)

    def opening_steps() -> Iterator[None]:
        for client in each_recorded_client(path := view.native_path, view.sessions):
            listing.ids.add(client.client_id)
            if path is not None and selection.matches(caller, [client]):
                path.session_of(client.number)
            yield

    def add(links: Sequence[Listed]) -> None:
        listing.ids.add(number := links[0].client_id)
        if selection.matches(caller, links):
            listing.lines[number] = _as_one_line([describe(link, view, caller) for link in links]) + b"\n"

    def steps() -> Iterator[None]:
        for client in each_recorded_client(view.native_path, view.sessions):
            add([client])
            yield
        for links in links_by_client(view.sessions.values()).values():  # with those that have just got one
            if links := [link for link in links if not link.closed]:
                add(links)
                yield

    listing = Listing(args, opening_steps() if is_kill else steps(), set(), {})
    return listing


def own_listing(caller: Session, args: list[bytes], view: ClientsView) -> Listing:
    """Return the complete listing for the command `args`, which may have begun while it waited."""
    listing, caller.node_commands.listing = caller.node_commands.listing, None
    if listing is None or listing.args is not args:
        listing = begin_listing(caller, args, view)
    view.turns.spend(LINE_WORK * sum(1 for _ in listing.steps))
    return listing


def merge_lines(
    local_lines: dict[int, bytes], local_ids: set[int], selection: Selection, text: bytes
) -> bytes:
    """Merge a forwarder's own lines into the `text` with which the primaries have answered `link_words`.

    Their lines for `local_ids`, the forwarder's clients, are dropped. Addresses cannot identify those:
    clients of different nodes may share one.
    """
    by_client: dict[tuple[int, int], list[bytes]] = {}
    for place, line in enumerate(text.splitlines()):
        if (number := int(line[3 : line.index(b" ")])) not in local_ids:
            # Only a router's IDs are unique among shards.
            by_client.setdefault((number, 0 if number in ROUTER_CLIENT_IDS else place), []).append(line)
    merged = [(number, _as_one_line(lines)) for (number, _), lines in by_client.items()]
    others = [(number, line + b"\n") for number, line in merged if selection.admits_line(line)]
    return b"".join(line for _, line in sorted([*others, *local_lines.items()]))


def _as_one_line(lines: Sequence[bytes]) -> bytes:
    """Combine the lines of one client's connections."""
    if len(lines) == 1:
        return lines[0]
    links = [fields_in(line) for line in lines]
    merged = links[0] | {
        b"flags": _all_flags("".join(link[b"flags"].decode() for link in links)).encode(),
        b"cmd": min(links, key=lambda link: (b"b" not in link[b"flags"], int(link[b"idle"])))[b"cmd"],
        **{name: b"%d" % combine(int(link[name]) for link in links) for name, combine in _COMBINED.items()},
    }
    return b" ".join(b"%b=%b" % field for field in merged.items())


def fields_in(line: bytes) -> dict[bytes, bytes]:
    """Return the fields of a client's line."""
    return {name: value for name, _, value in (field.partition(b"=") for field in line.split(b" "))}


def _all_flags(letters: str) -> str:
    """Return the flags of a client whose connections together have `letters`."""
    return "".join(flag for flag in _FLAGS.decode() if flag in letters and flag != "N") or "N"
