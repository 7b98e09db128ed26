"""The console's requests that act as a database user: login, keys, their changes, commands and the slow log.

All of them use POST, also those that only read. So they need the page's token and origin (guards.py), and no
key or password appears in a URL.
"""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from typing import Any, Final

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.service.console import key_browser
from azimuth.cluster.service.console.command_line import CommandLine
from azimuth.cluster.service.console.connection import Reply
from azimuth.cluster.service.console.database import Database, Login, LoginRequired, Node, as_array, as_bulk
from azimuth.cluster.service.console.key_history import read_history
from azimuth.cluster.service.console.sessions import Session
from azimuth.cluster.service.console.text import command_text, escaped, split_command, utf8
from azimuth.cluster.service.console.watch import Watch
from azimuth.cluster.service.registry import Cluster

Body = dict[str, Any]


@dataclass(frozen=True, slots=True)
class DataRequest:
    """A request with its cluster and session. Its methods block, and raise AzimuthError."""

    cluster: Cluster
    watch: Watch
    session: Session
    key_ids: key_browser.KeyIds
    body: Body

    def user(self) -> Body:
        """Return the name of the session's user, or None if it has not logged in."""
        return {"user": self.session.login and self.session.login.user}

    def log_in(self) -> Body:
        """Verify a login and store it in the session. The proof uses it too if it lacks a valid one."""
        login = Login(self._text("username"), self._text("password"))
        database = self._database(login)
        database.connect(database.any_node()).close()
        self._switch_to(login)
        self.watch.proof.offer_login(login)
        self.watch.poll_now()
        return self.user()

    def log_out(self) -> Body:
        login = self.session.login
        self._switch_to(None)
        self.watch.proof.withdraw_login(login)
        self.watch.poll_now()
        return self.user()

    def keys(self) -> Body:
        database = self._database(self.session.login)
        pattern, kind, cursor = (self._text(name) for name in ("pattern", "type", "cursor"))
        if kind and kind not in key_browser.FILTER_TYPES:
            raise ConfigError(f"type: must be one of {', '.join(key_browser.FILTER_TYPES)}")
        return key_browser.scan(database, self.key_ids, self._number_in(database), pattern, kind, cursor)

    def value(self) -> Body:
        database, key = self._database(self.session.login), self.key_ids.key_of(self._text("key"))
        return key_browser.read_value(database, self._number_in(database), key, self._text("cursor"))

    def changes(self) -> Body:
        database, key = self._database(self.session.login), self.key_ids.key_of(self._text("key"))
        return read_history(self.cluster.cache.launcher(), database, self._number_in(database), key)

    def command(self) -> Body:
        words = split_command(self._text("line"))
        if not words:
            raise ConfigError("the command is empty")
        if not self.session.running.acquire(blocking=False):
            raise AzimuthError("the previous command is still running")
        try:
            command_line, database = self.session.command_line, self._database(self.session.login)
            # A restart of the service, or a copy of the tab, can change the state behind the page's prompt.
            if self._text("prompt") not in ("", command_line.prompt):
                raise AzimuthError(
                    f"the command was not sent, because the prompt is now {command_line.prompt}"
                )
            # A flush would remove the proof's keys, which would then count as lost.
            with self.watch.proof.suspended() if command_line.flushes(words) else nullcontext():
                return asdict(command_line.run(database, words, self._text("shard")))
        finally:
            self.session.running.release()

    def prompt(self) -> Body:
        return {"prompt": self.session.command_line.prompt}

    def slow_log(self) -> Body:
        return slow_log(self._database(self.session.login))

    def _switch_to(self, login: Login | None) -> None:
        with self.session.running:
            self.session.command_line.close()
            self.session.login, self.session.command_line = login, CommandLine()

    def _database(self, login: Login | None) -> Database:
        return Database(self.cluster.cache.launcher(), self.cluster.overview(), login)

    def _text(self, name: str) -> str:
        value = self.body.get(name) or ""
        if not isinstance(value, str):
            raise ConfigError(f"{name}: must be a string")
        utf8(value)
        return value

    def _number_in(self, database: Database) -> int:
        """Return the number of the database that the request names."""
        number = self.body.get("database", 0)
        if type(number) is not int or not 0 <= number < database.databases:
            raise ConfigError(f"database: must be a number from 0 to {database.databases - 1}")
        return number


DATA_REQUESTS: Final[dict[str, Callable[[DataRequest], Body]]] = {
    "user": DataRequest.user,
    "login": DataRequest.log_in,
    "logout": DataRequest.log_out,
    "keys": DataRequest.keys,
    "value": DataRequest.value,
    "changes": DataRequest.changes,
    "command": DataRequest.command,
    "prompt": DataRequest.prompt,
    "slowlog": DataRequest.slow_log,
}


# -- the slow log of all nodes -------------------------------------------------------------------------------

ENTRIES_MAX: Final = 200


def slow_log(database: Database) -> dict[str, Any]:
    """Return the newest `entries` of all nodes, newest first. `problems` names the nodes that could not be
    read. Raises AzimuthError if none could."""
    database.any_node()
    # The followers of a plain cluster forward SLOWLOG to the leader.
    nodes = database.nodes if database.databases == 1 else database.nodes[:1]
    entries, problems = [], {}
    for node in nodes:
        try:
            with database.connect(node) as connection:
                replies = as_array(connection.call(["SLOWLOG", "GET", ENTRIES_MAX]))
            entries += [_entry(node, reply) for reply in replies]
        except LoginRequired:
            raise
        except AzimuthError as error:
            problems[node.id] = str(error)
    if len(problems) == len(nodes):
        raise AzimuthError(problems[nodes[0].id])
    entries.sort(key=lambda entry: (entry["at"], entry["id"]), reverse=True)
    return {
        "entries": entries[:ENTRIES_MAX],
        "problems": [f"Node {node} could not be read: {problem}" for node, problem in problems.items()],
    }


def _entry(node: Node, reply: Reply) -> dict[str, Any]:
    number, at, duration_us, arguments, *client = as_array(reply)
    words = [as_bulk(word).data for word in as_array(arguments)]
    return {
        "id": number,
        "at": at,
        "duration_us": duration_us,
        "node": node.id,
        "command": command_text(words),
        "client": " ".join(escaped(as_bulk(part).data) for part in client[:2]).strip(),
    }
