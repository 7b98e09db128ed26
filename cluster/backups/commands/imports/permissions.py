"""Finds out, before an import writes, whether its user has every permission that the import will need.

A temporary engine gets the user's ACL rules, and executes the import's commands as that user. So the result
also covers key patterns, databases and the commands inside scripts. The permissions for search commands are
checked as a node checks them.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import redis

from azimuth.cluster.access.acl import ALL_PERMISSIONS, User
from azimuth.cluster.access.acl_rules import rules_for_engine, selectors_that_allow
from azimuth.cluster.access.engine_users import DEFAULT, engine_name
from azimuth.cluster.access.operations import read_access
from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.restore.batches import Batch, Reading
from azimuth.cluster.backups.commands.restore.indexes import IndexCommand
from azimuth.cluster.backups.commands.restore.key_writer import (
    Target,
    name_beside,
    printable,
    publish_command,
)
from azimuth.cluster.backups.commands.restore.large_values import (
    is_written_as_payload,
    read_windows,
    write_commands,
)
from azimuth.cluster.backups.commands.restore.shard_link import Command, Login, ask_raw
from azimuth.cluster.backups.commands.scratch_engine import Scratch
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError, NoPermission
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.search.queries.permissions import KeyAccess

_DENIAL_IN_SCRIPT: Final = re.compile(
    r"(?:ACL failure in script: |The user executing the script )(.*?) script: "
)


def restricted_user(launcher: Launcher, login: Login | None) -> User | None:
    """Return the cluster's user for `login`. Returns None if no login is required, or if the user has all
    permissions."""
    if launcher.config.durability == "async":
        return None
    user = read_access(launcher).admitted().get(DEFAULT if login is None else login.user)
    return None if user is None or user.access == ALL_PERMISSIONS else user


class PermissionCheck:
    """The checks of one user's permissions. Each raises ConfigError if the cluster would answer NOPERM."""

    def __init__(self, user: User, engine: Scratch) -> None:
        """Log in as `user` to `engine`, which must be empty and have the cluster's modules."""
        self._user, self._engine = user, engine
        self._client = engine.client.client()
        self._table = CommandTable.from_engine(ask_raw(self._client, [("COMMAND",)])[0])
        name = engine_name(user.name)
        rules = rules_for_engine(user.access, self._table)
        try:
            engine.client.execute_command("ACL", "SETUSER", name, "reset", "on", "nopass", *rules)
        except redis.exceptions.ResponseError as error:
            raise ConfigError(
                f"the engine on this machine refuses the rules of user {user.name}: {error}"
            ) from None
        self._client.auth("any", name)

    def check_indexes(self, commands: Iterable[IndexCommand]) -> None:
        """Check the search commands that restore index definitions."""
        for words, prefixes in commands:
            spec, what = self._table.lookup(words), f"the search definition {printable(words[1])}"
            if not (selectors := selectors_that_allow(self._user.access, spec, self._table)):
                raise self._refusal(what, f"no permission to run the '{spec.name}' command")
            try:
                KeyAccess(self._user.name, selectors).check(prefixes)
            except NoPermission as error:
                raise self._refusal(what, error.text) from None

    def check_libraries(self, libraries: dict[str, bytes]) -> None:
        """Check the commands that load function libraries. `libraries` holds their code, by name."""
        for name, code in libraries.items():
            self._run(f"the function library {name!r}", [("FUNCTION", "LOAD", code)])

    def check_keys(self, target: Target, source: Scratch, label: str, report: Report) -> None:
        """Check the commands that write all keys of the file `label` to `target`, and read them back.
        `source` has loaded the file."""
        total, done = sum(source.keys_of_databases().values()), 0
        others = source.other_databases()
        for database in (*others, 0):
            if others:
                self._run(f"database {database} of {label}", [("SELECT", database)])
                source.select(database)
            self._run(f"the keys of {label}", [("DBSIZE",)])
            reading = Reading(source, target.shard_of, target.config.limits.command_bytes_max)
            for batch in reading.batches:
                self._check_batch(batch)
                done += len(batch.keys)
                report(f"checking the permissions for {label}", done, total)
            for key, large in reading.large.items():
                what = f"the key {printable(key)}, which is built in parts under a name 'azimuth-restore-…'"
                for commands in _commands_of_large(source, key, large.expire_ms):
                    self._run(what, commands)
                self._engine.client.flushall()

    def _check_batch(self, batch: Batch) -> None:
        """Check the commands that write and read back one batch of keys."""
        if self._first_denial([*batch.writes(), *batch.reads()]):
            for at, key in enumerate(batch.keys):  # the engine's error need not name the key
                single = batch.only([at])
                self._run(f"the key {printable(key)}", [*single.writes(), *single.reads()])
            self._run("keys of one slot together", [*batch.writes(), *batch.reads()])
        self._engine.client.flushall()

    def _run(self, what: str, commands: Sequence[Command]) -> None:
        if denial := self._first_denial(commands):
            raise self._refusal(what, denial)

    def _first_denial(self, commands: Sequence[Command]) -> str:
        """Execute `commands` as the user, and return the first permission error, or "" if there is none."""
        for reply in ask_raw(self._client, commands) if commands else ():
            if isinstance(reply, redis.exceptions.NoPermissionError):
                return str(reply)
            if isinstance(reply, Exception) and (found := _DENIAL_IN_SCRIPT.search(str(reply))):
                return found[1]
        return ""

    def _refusal(self, what: str, reason: str) -> ConfigError:
        return ConfigError(
            f"user {self._user.name} may not import {what}, so nothing was written ({reason}); give --user a "
            f'user with all permissions ("{ALL_PERMISSIONS}")'
        )


def _commands_of_large(source: Scratch, key: bytes, expire_ms: int) -> Iterator[Sequence[Command]]:
    """Yield the commands that write a large value in parts, and then those that read it back."""
    name = name_beside(key)
    yield from write_commands(source.client, key, name)
    yield [publish_command(name, key, expire_ms)]
    if is_written_as_payload(source.client, key):
        yield [("DUMP", key)]
    else:
        yield from ([tuple(words) for words in it.commands] for it in read_windows(source.client, key))
