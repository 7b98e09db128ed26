"""A state machine that gives one client of a forwarder and one of stock Valkey the same commands.

It mixes commands about the connection, also refused ones, with data commands and with changes of the cluster,
which stock Valkey does not see. Replies and published messages must be equal. A forwarder may differ only so:

* Errors need only the same code, and a permission that is missing in a transaction is reported at EXEC.
* A subscriber's command in RESP2 may get another of two errors.
* A router may accept a SELECT of the current database from any user.
* EXEC may return null if the cluster has changed since WATCH.
* After a change of the cluster or a login, the client may get more invalidations, also of its whole cache.
"""

import hashlib
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from threading import Event
from typing import Final

import hiredis
from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.shard.routing.slots import key_slot, ranges_of
from azimuth.cluster.slot_moves.operations.move_slots import move_slots
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot
from tests.cli.in_process import azimuth
from tests.compat.servers import HOST, Address, Connection, free_ports
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

TAGS: Final = "abc"
STEPS_BETWEEN_CHANGES: Final = 16
# Each user's password is its name, except that the one of `app` changes.
USERS: Final = {
    "admin": "~* &* +@all",
    "app": "~* &* +@all",
    "some-keys": "~{a}* ~{b}* &* +@all",
    "no-settings": "~* &news +@all -select -client|tracking -client|no-touch",
}
_COMPARED_FIELDS: Final = re.compile(rb" (?:name|db|sub|user|resp|lib-name|lib-ver)=\S*")
_NULLS: Final = (b"_\r\n", b"*-1\r\n")

Line = str  # a command, in which {tag} and {password} are replaced, and _ stands for a space
Pipeline = Sequence[Line]


def _lines(*lines: str) -> st.SearchStrategy[list[Line]]:
    """Return a strategy for one of `lines`, each of which is one command or several with `;` between them."""
    return st.sampled_from([line.split("; ") for line in lines])


_LOGINS: Final = _lines(
    "AUTH app {password}",
    "AUTH some-keys some-keys",
    "AUTH app wrong",
    "HELLO 3",
    "HELLO 2",
    "HELLO 4",
    "HELLO 3 AUTH some-keys some-keys SETNAME hello",
    "HELLO 2 AUTH app wrong SETNAME refused",
    "HELLO 2 AUTH some-keys some-keys SETNAME bad_name",
    "RESET; GET {{a}}; AUTH app {password}",
    "RESET; HELLO 3 AUTH app {password}; SUBSCRIBE news",
    "RESET; AUTH no-settings no-settings",
)
_SETTINGS: Final = _lines(
    *(f"SELECT {database}" for database in (0, 1, 99)),
    *(f"CLIENT SETNAME {name}" for name in ("one", "two", "bad_name")),
    *(f"CLIENT SETINFO {words}" for words in ("lib-name test", "lib-ver 1", "other 1")),
    *(f"CLIENT NO-TOUCH {mode}" for mode in ("ON", "OFF", "MAYBE")),
)
_TRACKING: Final = _lines(
    *(f"CLIENT TRACKING {mode}" for mode in ("ON", "OFF", "ON OPTIN", "ON NOLOOP", "ON PREFIX x")),
    *(f"CLIENT TRACKING ON BCAST PREFIX {{{{{tag}}}}}" for tag in "ab"),
    "CLIENT TRACKING OFF; CLIENT TRACKING ON BCAST PREFIX {{a}} PREFIX {{c}}",
)
_STATE: Final = _lines(
    "CLIENT INFO",
    "CLIENT GETNAME",
    "CLIENT TRACKINGINFO",
    "ACL WHOAMI",
    "UNWATCH",
    *(f"{command} {channel}" for command in ("SUBSCRIBE", "UNSUBSCRIBE") for channel in ("news", "other")),
)
_TRANSACTIONS: Final = _lines(
    "MULTI; INCR {{{tag}}}; EXEC",
    "MULTI; INCR {{{tag}}}; DISCARD",
    "MULTI; INCR {{{tag}}}; SELECT 1; INCR {{{tag}}}; EXEC",
    "MULTI; SELECT 0; CLIENT SETNAME queued; INCR {{{tag}}}; EXEC",
    "MULTI; SELECT 1; CLIENT SETNAME aborted; INCR; EXEC",
)
_DATA: Final = _lines(
    *(f"{command} {{{{{tag}}}}}" for command in ("GET", "INCR", "CLIENT CACHING YES; GET") for tag in TAGS),
    *(f"HGETALL {{{{{tag}}}}}none" for tag in TAGS),
    "MGET {{a}} {{b}}",
)
_MIXED: Final = st.lists(
    st.one_of(_LOGINS, _SETTINGS, _TRACKING, _STATE, _TRANSACTIONS, _DATA), min_size=1, max_size=5
)


def _words(line: str) -> tuple[bytes, ...]:
    return tuple(word.replace(b"_", b" ") for word in line.encode().split())


def _comparable(line: Line, reply: bytes) -> object:
    """Return the part of the reply to `line` that does not depend on the server."""
    if reply[:1] == b"-" or line == "EXEC":
        return re.sub(rb"(?m)^(-\w+) .*", rb"\1", reply)
    if line.startswith("HELLO"):
        return reply[:1], re.findall(rb"proto\r\n:(\d)", reply)
    if line == "CLIENT INFO":
        flags = re.findall(rb" flags=(\S+)", reply)[0]
        return _COMPARED_FIELDS.findall(reply), set(flags) & set(b"PtBT")
    return reply


def _may_differ(line: Line, ours: bytes, stock: bytes) -> bool:
    """Return whether the manual allows two replies to `line` to differ."""
    if stock.startswith(b"-NOPERM") and (ours == b"+QUEUED\r\n" or line == "SELECT 0"):
        return True
    replies = ours, stock
    return all(one[:1] == b"-" for one in replies) and any(b"-ERR Can't execute" in one for one in replies)


def _take_pushes(connection: Connection) -> tuple[list[bytes], list[str | None]]:
    """Remove the received pushes, and return the messages and the invalidated keys. None is all keys."""
    messages, keys, reader = [], list[str | None](), hiredis.Reader(encoding="utf-8")
    for frame in connection.messages:
        reader.feed(frame)
        kind, *_, last = reader.gets()
        if kind == "invalidate":
            keys += last or [None]
        else:
            messages.append(frame)
    connection.messages.clear()
    return messages, keys


class Servers:
    """A cluster with a router, and a stock server with the same users. `changes` has the changes of the
    cluster by name; each takes a number that chooses its shard or slot."""

    def __init__(self, cluster: RunningCluster, router: TemporaryRouter, stock: Address) -> None:
        self.cluster, self.router, self.stock = cluster, router, stock
        self.is_plain = cluster.launcher.config.plain
        self.password = "app"
        self.used_node = ""  # the follower to which the client is connected, if any
        self._passwords = (f"app{number}" for number in count())
        self.changes: dict[str, Callable[[int], None]] = {
            "failover": lambda pick: self._run("failover", self._shard(pick)),
            "password": self._change_password,
            "kill": self._kill_primary,
            "move": self._move_slot,
            "empty or refill": self._empty_or_refill_shard,
            "add or remove": self._add_or_remove_shard,
        }
        self._owners = dict.fromkeys(TAGS, ShardId("0001"))
        if not self.is_plain:  # so that a few slots decide whether the second shard is empty
            self._move(map(Slot, range(SLOT_COUNT)), ShardId("0001"))
            self._empty_or_refill_shard(0)

    def _run(self, *words: str) -> None:
        done = azimuth(*words, "--dir", str(self.cluster.launcher.directory))
        assert done.returncode == 0, done.stderr

    def _shard(self, pick: int) -> ShardId:
        shards = self.cluster.launcher.topology.shards
        return shards[pick % len(shards)].id

    def _move(self, slots, to: ShardId) -> None:
        move_slots(self.cluster.launcher, self.cluster.admin, ranges_of(slots), to)

    def _move_tags(self, tags: Sequence[str], to: ShardId) -> None:
        self._move([key_slot(tag.encode()) for tag in tags], to)
        self._owners |= dict.fromkeys(tags, to)

    def _tags_of(self, shard: str) -> list[str]:
        return [tag for tag, owner in self._owners.items() if owner == shard]

    def _move_slot(self, pick: int) -> None:
        tag = TAGS[pick % len(TAGS)]
        others = [
            shard.id for shard in self.cluster.launcher.topology.shards if shard.id != self._owners[tag]
        ]
        self._move_tags([tag], others[-1])

    def _empty_or_refill_shard(self, pick: int) -> None:
        tags = self._tags_of("0002")
        self._move_tags(tags or [TAGS[pick % len(TAGS)]], ShardId("0001" if tags else "0002"))

    def _add_or_remove_shard(self, pick: int) -> None:
        last = self._shard(-1)
        is_added = last == "0002"
        if not is_added:
            self._move_tags(self._tags_of(last), self._shard(pick % 2))
        self._run("shard", *(["add"] if is_added else ["remove", last]))
        self.cluster.launcher = Launcher(self.cluster.launcher.directory)
        self.cluster.admin.learn(self.cluster.launcher.topology.nodes)
        if is_added:
            self._move_slot(pick)

    def _kill_primary(self, pick: int) -> None:
        shard = self._shard(pick)
        if (primary := self.cluster.primary(shard)) != self.used_node:
            self.cluster.launcher.kill([primary])
            self.cluster.primary(shard, but=primary)
            self.cluster.launcher.start([primary])
            self.cluster.wait_caught_up()

    def _change_password(self, pick: int) -> None:
        self.password = next(self._passwords)
        digest = hashlib.sha256(self.password.encode()).hexdigest()
        change_access(self.cluster.launcher, "user update", {"name": "app", "passwords": [digest]})
        with closing(Connection(self.stock)) as stock:
            lines = ("AUTH admin admin", f"ACL SETUSER app resetpass >{self.password}")
            assert stock.call([*map(_words, lines)]) == [b"+OK\r\n"] * 2


@contextmanager
def start_servers(directory: Path, *, is_plain: bool) -> Iterator[Servers]:
    """Start a cluster with two shards or a plain one, its router, and the stock server."""
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(RunningCluster(Launcher(directory))))
        cluster.up(1 if is_plain else 2, plain=is_plain, election_timeout_ms=(1500, 3000))
        (port,) = free_ports(1)
        options = f"--bind {HOST} --port {port} --databases {16 if is_plain else 1}"
        for name, all_rules in USERS.items():
            rules = all_rules if is_plain else all_rules.replace(" -select", "")  # the router answers SELECT
            digest = hashlib.sha256(name.encode()).hexdigest()
            change_access(
                cluster.launcher, "user create", {"name": name, "rules": rules, "passwords": [digest]}
            )
            options += f" --user {name} on >{name} {rules}"
        with stack.enter_context(stock_engine(valkey_binary(), *options.split())).connect() as stock:
            assert stock.call(*_words("ACL SETUSER default off")) == b"OK"
        patient = ("--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}")
        router = stack.enter_context(TemporaryRouter(cluster.launcher, *patient, "--cross-slot", "split"))
        yield Servers(cluster, router, (HOST, port))
        assert router.bugs() == []


class ConnectionMachine(RuleBasedStateMachine):
    """One client's connections to both servers, and those of another client that writes and publishes."""

    def __init__(self, servers: Servers, changes: Sequence[str], counts: dict[str, int]) -> None:
        """Prepare a run with the `changes` of `servers`. `counts` adds up what all runs have compared."""
        super().__init__()
        self._servers, self._changes, self._counts = servers, changes, counts
        self._stack = ExitStack()
        self._steps_since_change = 0
        self._history = deque[tuple[Pipeline, list[bytes]]](maxlen=15)  # with the forwarder's replies
        self._state: dict[str, str] = {}  # the client's line in the stock server's CLIENT LIST
        self._watched_tag = "a"
        self._may_have_lost_watch = self._is_changing = False
        self._may_invalidate_more = False
        self._is_opt_in = False
        self._cached: set[str] = set()  # keys whose change the forwarder must report
        self._invalidated_by_stock: set[str | None] = set()

    def teardown(self) -> None:
        self._stack.close()

    @initialize(at_follower=st.booleans(), first=st.lists(st.one_of(_TRACKING, _STATE), max_size=3))
    def connect(self, at_follower: bool, first: Sequence[Pipeline]) -> None:
        servers, cluster = self._servers, self._servers.cluster
        address, servers.used_node = servers.router.address, ""
        if at_follower and servers.is_plain:
            primary = cluster.primary()
            servers.used_node = next(node for node in cluster.launcher.node_ids() if node != primary)
            address = cluster.address(servers.used_node)
        self._ours, self._stock, self._other_ours, self._other_stock = (
            self._stack.enter_context(closing(Connection(one, DEADLINE_S)))
            for one in (address, servers.stock, servers.router.address, servers.stock)
        )
        self._as_other("AUTH admin admin")
        self._as_other("FLUSHALL")
        self._id = int(self._stock.call([_words("AUTH admin admin"), _words("CLIENT ID")])[1][1:])
        self._read_stock_state()
        self._compare(
            ["HELLO 3 AUTH app {password}", "CLIENT TRACKING ON", *(line for part in first for line in part)]
        )

    # -- rules ---------------------------------------------------------------------------------------------

    @rule(parts=_MIXED, tag=st.sampled_from(TAGS))
    def send(self, parts: Sequence[Pipeline], tag: str) -> None:
        """Send a pipeline, and then observe its effect on reads, invalidations and messages."""
        self._compare([line for part in parts for line in part])
        self._read_and_change(tag)

    @rule(tag=st.sampled_from(TAGS), is_written=st.booleans())
    def watch(self, tag: str, is_written: bool) -> None:
        """Watch a key. All watched keys and the transaction must be in one slot."""
        tag = self._watched_tag if self._is_watching else tag
        if self._compare([f"WATCH {{{{{tag}}}}}"]) == [b"+OK\r\n"]:
            self._watched_tag = tag
        if is_written:
            self.write_and_publish(tag, "news")

    @rule(tag=st.sampled_from(TAGS), channel=st.sampled_from(["news", "other"]))
    def write_and_publish(self, tag: str, channel: str) -> None:
        for line in (f"INCR {{{tag}}}", f"PUBLISH {channel} {self._counts['replies']}"):
            self._as_other(line)
        self._compare([])

    @precondition(lambda self: self._steps_since_change >= STEPS_BETWEEN_CHANGES)
    @rule(pick=st.integers(0, 5), meanwhile=_MIXED)
    def change_cluster(self, pick: int, meanwhile: Sequence[Pipeline]) -> None:
        """Change the cluster, while the client repeats a pipeline if the change allows that."""
        name, is_done = self._changes[self._counts["changes"] % len(self._changes)], Event()
        note(f"{name} {pick}")
        self._may_have_lost_watch = self._may_invalidate_more = self._is_changing = True

        def repeat() -> None:
            while not is_done.wait(0.02):
                self._compare([line for part in meanwhile for line in part])

        # A follower's commands wait less long than an election takes.
        must_pause = name == "password" or (name == "kill" and self._servers.used_node)
        with ThreadPoolExecutor(1) as pool:
            repeating = pool.submit(time.sleep, 0) if must_pause else pool.submit(repeat)
            try:
                self._servers.changes[name](pick)
            finally:
                is_done.set()
            repeating.result()
        self._counts["changes"] += 1
        self._counts[name] += 1
        self._read_and_change(TAGS[pick % len(TAGS)])
        self._is_changing, self._steps_since_change = False, 0

    def _read_and_change(self, changed_tag: str) -> None:
        self._compare([f"GET {{{{{tag}}}}}" for tag in TAGS])
        self.write_and_publish(changed_tag, "news")

    # -- comparing -----------------------------------------------------------------------------------------

    @property
    def _is_watching(self) -> bool:
        return self._state["watch"] != "0" or "d" in self._state["flags"]  # a change ends the count

    def _as_other(self, line: Line) -> None:
        note(f"other: {line}")
        ours, stock = (one.call([_words(line)]) for one in (self._other_ours, self._other_stock))
        assert ours == stock or (line.startswith("PUBLISH") and ours[0][:1] == b":"), line

    def _read_stock_state(self) -> None:
        (reply,) = self._other_stock.call([_words(f"CLIENT LIST ID {self._id}")])
        self._state = dict(re.findall(r"([\w-]+)=(\S*)", reply.decode()))

    def _compare(self, pipeline: Pipeline) -> list[bytes]:
        """Send `pipeline` to both servers, compare the replies and pushes, and return the stock replies."""
        tag = self._watched_tag if self._is_watching else TAGS[self._steps_since_change % len(TAGS)]
        lines = [line.format(tag=tag, password=self._servers.password) for line in pipeline]
        ours = self._ours.call([*map(_words, lines)])
        self._history.extend([(lines, ours)] if lines else [])
        for_stock = [
            "DISCARD" if line == "EXEC" and reply in _NULLS and self._may_have_lost_watch else line
            for line, reply in zip(lines, ours, strict=True)
        ]
        # The reply to the second PING follows the invalidations of BCAST.
        stock = self._stock.call([*map(_words, for_stock), (b"PING",)])[:-1]
        self._stock.call([(b"PING",)])
        for line, sent, our_reply, stock_reply in zip(lines, for_stock, ours, stock, strict=True):
            if sent == line and not _may_differ(line, our_reply, stock_reply):
                is_equal = _comparable(line, our_reply) == _comparable(line, stock_reply)
                assert is_equal, self._describe(f"{line}: {our_reply!r} instead of {stock_reply!r}")
            if line.startswith("CLIENT TRACKING O") and stock_reply == b"+OK\r\n":
                self._is_opt_in = line.endswith("OPTIN")
        before = self._state
        self._read_stock_state()
        self._may_have_lost_watch &= self._is_changing or self._is_watching
        self._compare_pushes(lines, stock, before)
        self._steps_since_change += 1
        self._counts["replies"] += len(lines)
        return stock

    def _describe(self, problem: str) -> str:
        return "\n".join([problem, *(f"{lines} {replies}"[:300] for lines, replies in self._history)])

    def _compare_pushes(self, lines: Pipeline, replies: Sequence[bytes], before: dict[str, str]) -> None:
        """Wait for the pushes that stock Valkey has sent during a step, and check that no others come."""
        changes_state = any(
            line.startswith(("AUTH", "HELLO", "RESET", "CLIENT TRACKING O")) for line in lines
        )
        is_tracking = "t" in before["flags"] and before["resp"] == "3"
        self._may_invalidate_more |= "t" in before["flags"] + self._state["flags"] and any(
            "AUTH" in line for line in lines
        )
        messages, keys = _take_pushes(self._stock)
        self._invalidated_by_stock.update(keys)
        if changes_state or not is_tracking:
            self._cached.clear()
        due = {key for key in keys if key in self._cached or ("B" in before["flags"] and not changes_state)}
        our_messages, our_keys = list[bytes](), list[str | None]()

        def have_arrived() -> bool:
            more_messages, more_keys = _take_pushes(self._ours)
            our_messages.extend(more_messages)
            our_keys.extend(more_keys)
            if len(our_messages) >= len(messages) and (None in our_keys or due <= set(our_keys)):
                return True
            assert self._ours.call([(b"PING",)])[0][:1] != b"(", self._describe("the connection has ended")
            return False

        wait_until(have_arrived, self._describe(f"{messages} and the invalidations of {due} arrive"))
        assert our_messages == messages, self._describe("other messages")
        assert is_tracking or changes_state or not our_keys, self._describe(f"{our_keys} without tracking")
        is_expected = self._may_invalidate_more or self._invalidated_by_stock.issuperset(our_keys)
        assert is_expected, self._describe(f"needless invalidations of {our_keys}")
        if is_tracking and not (changes_state or self._is_opt_in):
            reads = zip(lines, replies, strict=True)
            self._cached.update(line[4:] for line, reply in reads if line[:4] == "GET " and reply[:1] != b"-")
        self._cached = set() if None in our_keys else self._cached - set(our_keys) - set(keys)
        self._counts["pushes"] += len(due) + len(messages)
