"""Chooses the commands that C may repeat (cluster/native/include/reply_cache.h), and describes their effects.

The reply to such a command depends only on its arguments and on the client's database, user and RESP version.
HELLO also shows the client's id, which C inserts. Only successes are cached, so Python counts and logs every
refused login. A token expires, so its login is never cached.
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.front.clients.client_record import ClientRecord, RecordFields

SWITCHING_COMMANDS: Final = frozenset({"auth", "azimuth.open", "hello", "select"})  # they may change the lane
CACHED_COMMANDS: Final = SWITCHING_COMMANDS | {"client|setinfo", "client|setname", "ping"}


def fields_set_by(name: str, args: Sequence[bytes], record: ClientRecord) -> RecordFields:
    """Return the fields that a successful command of `CACHED_COMMANDS` sets, whether or not it has changed
    them. `record` is the client's record after that command."""
    match name:
        case "auth":
            return _login(record)
        case "azimuth.open":
            fields = _login(record) if record.credentials else RecordFields()
            return fields._replace(protocol=b"%d" % record.protocol, database=b"%d" % record.database)
        case "hello":
            return _fields_of_hello(args, record)
        case "select":
            return RecordFields(database=b"%d" % record.database)
        case "client|setname":
            return RecordFields(name=args[2])
        case "client|setinfo" if args[2].lower() == b"lib-name":
            return RecordFields(library_name=args[3])
        case "client|setinfo":
            return RecordFields(library_version=args[3])
        case _:
            return RecordFields()


def _login(record: ClientRecord) -> RecordFields:
    assert record.credentials is not None, "the client has just logged in"
    return RecordFields(user=record.credentials[0], password=record.credentials[1])


def _fields_of_hello(args: Sequence[bytes], record: ClientRecord) -> RecordFields:
    options, at = set(), 2
    while at < len(args):
        options.add(option := args[at].upper())
        at += 3 if option == b"AUTH" else 2
    fields = _login(record) if b"AUTH" in options else RecordFields()
    name = record.name if b"SETNAME" in options else None
    return fields._replace(protocol=b"%d" % record.protocol, name=name)


def without_client_id(hello_reply: bytes, client_id: int) -> tuple[bytes, int]:
    """Return the reply to HELLO without the line that holds `client_id`, and the position of that line."""
    head, field, tail = hello_reply.partition(b"$2\r\nid\r\n")
    line = b":%d\r\n" % client_id
    assert tail.startswith(line), "HELLO shows the id of its client"
    return head + field + tail[len(line) :], len(head + field)
