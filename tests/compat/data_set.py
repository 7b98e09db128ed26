"""Reads and changes all data of a cluster or of a stock server, in a form in which the two can be compared.

Values are read with ordinary commands, because their encodings may differ. Times near the present are
replaced, because the two sides do not run a command at the same moment.
"""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

import hiredis

from tests.compat.conversations import Words
from tests.compat.servers import Connection
from tests.support.command_templates import without_times

Contents = dict[str, object]  # by a description of the key, the query or the message

CHANNEL: Final = b"{b}channel"
# The commands that show a value of each type. The key replaces the question mark.
_READS: Final = {
    b"string": ["GET ?"],
    b"list": ["LRANGE ? 0 -1"],
    b"set": ["SORT_RO ? ALPHA"],
    b"zset": ["ZRANGE ? 0 -1 WITHSCORES"],
    b"hash": ["HLEN ?", "HMGET ? a b c", "HPEXPIRETIME ? FIELDS 3 a b c"],  # the examples use no other fields
    b"stream": ["XRANGE ? - +", "XINFO STREAM ?", "XINFO GROUPS ?", "XPENDING ? g"],
}
_MODULE_READS: Final = ["DUMP ?"]


def parsed(reply: bytes) -> Any:
    reader = hiredis.Reader()
    reader.feed(reply)
    return reader.gets()


class DataSet:
    """The data behind connections to the primary of each shard, or to one stock server."""

    def __init__(self, primaries: Sequence[Connection], databases: Sequence[int]) -> None:
        self._primaries = primaries
        self._databases = databases
        self._subscriber: Connection | None = None

    def call(self, commands: Sequence[Words]) -> list[bytes]:
        """Run each command at the first primary that does not redirect it, and return the replies."""
        replies = [b"-MOVED "] * len(commands)
        for primary in self._primaries:
            places = [place for place, reply in enumerate(replies) if reply.startswith(b"-MOVED ")]
            for place, reply in zip(places, primary.call([commands[at] for at in places]), strict=True):
                replies[place] = reply
        return replies

    def run(self, commands: Sequence[Words]) -> None:
        """Run commands, and assert that all succeed."""
        replies = zip(commands, self.call(commands), strict=True)
        errors = [(words, reply) for words, reply in replies if reply[:1] in b"-("]
        assert not errors, errors[:5]

    def count_blocked_clients(self) -> int:
        texts = [primary.call([(b"INFO", b"clients")])[0] for primary in self._primaries]
        return sum(int(count) for text in texts for count in re.findall(rb"\nblocked_clients:(\d+)", text))

    def clear(self) -> None:
        for primary in self._primaries:
            assert primary.call([(b"FLUSHALL",)]) == [b"+OK\r\n"]
        self.run([(b"FUNCTION", b"FLUSH")])

    def delete(self, markers: Sequence[bytes]) -> None:
        """Delete the keys of all databases whose names contain one of `markers`."""
        for primary in self._primaries:
            for database in reversed(self._databases):
                keys = [key for key in _select(primary, database) if any(it in key for it in markers)]
                assert set(primary.call([(b"DEL", key) for key in keys])) <= {b":1\r\n"}

    def subscribe(self, connection: Connection) -> None:
        """Receive the messages of `CHANNEL` on `connection`. They then count as contents."""
        connection.call([(b"SUBSCRIBE", CHANNEL), (b"SSUBSCRIBE", CHANNEL)])
        self._subscriber = connection

    def unsubscribe(self) -> None:
        assert self._subscriber is not None
        self._subscriber.call([(b"UNSUBSCRIBE", CHANNEL), (b"SUNSUBSCRIBE", CHANNEL)])
        self._subscriber = None

    def contents(self, queries: Sequence[Words]) -> Contents:
        """Return each key's value and expiry time, the reply to each of `queries`, and how often the
        subscriber has received each message."""
        found: Contents = {}
        if self._subscriber is not None:
            self._subscriber.call([(b"PING",)])
            found |= Counter(f"message {parsed(it)[-1].decode()}" for it in self._subscriber.messages)
        for primary in self._primaries:
            for database in reversed(self._databases):  # the connection stays in the first database
                values = _values(primary, _select(primary, database))
                found |= {f"{key.decode()} in database {database}": value for key, value in values.items()}
        for query, reply in zip(queries, self.call(queries), strict=True):
            found[b" ".join(query).decode()] = reply[:1] if reply[:1] == b"-" else reply
        return found


def _select(connection: Connection, database: int) -> list[bytes]:
    """Select a database, and return its keys."""
    selected, keys = connection.call([(b"SELECT", b"%d" % database), (b"KEYS", b"*")])
    assert (selected, keys[:1]) == (b"+OK\r\n", b"*"), (selected, keys)
    return list(parsed(keys))


def _values(connection: Connection, keys: Sequence[bytes]) -> dict[bytes, list[bytes]]:
    """Return the replies that show each key's value and expiry time."""
    types = connection.call([(b"TYPE", key) for key in keys])
    reads = [
        (key, tuple(key if word == b"?" else word for word in line.encode().split()))
        for key, name in zip(keys, types, strict=True)
        for line in [*_READS.get(parsed(name), _MODULE_READS), "PEXPIRETIME ?"]
    ]
    values: dict[bytes, list[bytes]] = {key: [] for key in keys}
    for (key, _), reply in zip(reads, connection.call([words for _, words in reads]), strict=True):
        values[key].append(without_times(reply))
    return values
