"""The model engine's commands that use connection or server state, not only the keyspace."""

import hashlib
from collections.abc import Callable, Sequence

from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.sim.model.keyspace import integer
from azimuth.cluster.sim.model.lane import LaneHost, ModelLane, full_name
from azimuth.cluster.sim.model.replies import NULL_ARRAY, OK, Push, Refused, Reply, Status, wrong_arity
from azimuth.cluster.sim.model.scripts import (
    CALL_BY_NAME_MARK,
    PUSH_UNDECLARED,
    SCRIPTS,
    call_by_name,
    check_undeclared_key,
    has_key_guard,
)


def _ping(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    if len(argv) > 2:
        raise wrong_arity(b"ping")
    return argv[1] if len(argv) == 2 else Status(b"PONG")


def _select(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    database = integer(argv[1])
    if not 0 <= database < DATABASES:
        raise Refused("ERR DB index is out of range")
    lane.database = database
    return OK


def _auth(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    """Log a connection in. The password is ignored, because the model's users have none."""
    if len(argv) != 3 or argv[1] not in engine.users:
        raise Refused("WRONGPASS invalid username-password pair or user is disabled.")
    lane.user = argv[1]
    return OK


def _acl(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    match argv[1].lower():
        case b"setuser":
            engine.users.set(argv[2], argv[3:])
            return OK
        case b"deluser":
            return sum(map(engine.users.delete, argv[2:]))
        case _:
            if argv[2] not in engine.users:
                raise Refused(f"ERR User '{argv[2].decode()}' not found")
            return engine.users.denial(argv[2], full_name(argv[3:])).encode() or OK


def _hello(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    if len(argv) > 1:
        version = integer(argv[1], Refused("ERR Protocol version is not an integer or out of range"))
        if version not in (2, 3):
            raise Refused("NOPROTO unsupported protocol version")
        if len(argv) == 5 and argv[2].lower() == b"auth":
            _auth(engine, lane, argv[2:])
        elif len(argv) > 2:
            raise Refused(f"ERR Syntax error in HELLO option '{argv[2].decode(errors='replace')}'")
        lane.resp3 = version == 3
    role = b"master" if engine.is_primary else b"replica"
    return {
        b"server": b"valkey",
        b"version": b"9.1.0",
        b"proto": 3 if lane.resp3 else 2,
        b"id": lane.client_id,
        b"mode": b"standalone",
        b"role": role,
        b"modules": [],
    }


def _command(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    if len(argv) > 1:
        return len(engine.command_table)
    return [_as_reply(entry) for entry in engine.command_table]


def _as_reply(entry: Sequence[object]) -> Reply:
    """Convert an entry of the COMMAND table to a reply.

    Simple strings are sent as bulk strings, because hiredis parses both to the same value.
    """
    return [_as_reply(part) if isinstance(part, list) else part for part in entry]  # type: ignore[misc]  # leaves are bytes and ints


def _multi(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    lane.queued = []
    return OK


def _discard(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    if lane.queued is None:
        raise Refused("ERR DISCARD without MULTI")
    lane.leave_multi()
    return OK


def _unwatch(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    lane.unwatch()
    return OK


def _client(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    match argv[1].lower():
        case b"id":
            return lane.client_id
        case b"import-source":
            if argv[2].lower() == b"on" and not engine.import_mode:
                raise Refused("ERR Server is not in import mode")
            lane.is_import_source = argv[2].lower() == b"on"
            return OK
        case b"getname":
            return lane.name or None
        case b"setname":
            if any(not 33 <= byte <= 126 for byte in argv[2]):
                raise Refused("ERR Client names cannot contain spaces, newlines or special characters.")
            lane.name = argv[2]
            return OK
        case b"tracking":
            lane.tracking.configure(argv[2:])
            return OK
        case b"unblock":
            wants_error = len(argv) > 3 and argv[3].lower() == b"error"
            reply = Refused("UNBLOCKED client unblocked via CLIENT UNBLOCK") if wants_error else NULL_ARRAY
            return engine.unblock(integer(argv[2]), reply)
        case _:
            if argv[2].lower() not in (b"lib-name", b"lib-ver"):
                raise Refused(f"ERR Unrecognized option '{argv[2].decode(errors='replace')}'")
            return OK


def _config(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    """Handle CONFIG SET and GET. Any parameter can be set, and GET returns only those that were set."""
    if argv[1].lower() == b"set":
        engine.parameters.update(zip(argv[2::2], argv[3::2], strict=True))
        return OK
    return {name: value for name, value in sorted(engine.parameters.items()) if name in argv[2:]}


def _debug(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    """Handle DEBUG REPLICATE and DIGEST-VALUE, the only subcommands in the model."""
    if argv[1].lower() == b"digest-value":
        return [engine.digest_value(key) for key in argv[2:]]
    if argv[1].lower() != b"replicate" or len(argv) < 3:
        raise Refused("ERR this DEBUG subcommand is not in the model")
    engine.replicate(argv[2:])
    return OK


def _blpop(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    try:
        timeout_s = float(argv[-1])
    except ValueError:
        raise Refused("ERR timeout is not a float or out of range") from None
    if timeout_s < 0:
        raise Refused("ERR timeout is negative")
    found = engine.pop_first(argv[1:-1])
    if found is None and engine.may_block:
        engine.block(lane, argv[1:-1], timeout_s)
    return NULL_ARRAY if found is None else found


def _eval(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    count = integer(argv[2])
    if count < 0:
        raise Refused("ERR Number of keys can't be negative")
    if count > len(argv) - 3:
        raise Refused("ERR Number of keys can't be greater than number of args")
    digest = argv[1].lower() if argv[0].lower() == b"evalsha" else _load_script(engine, argv[1])
    if digest not in engine.scripts:
        raise Refused("NOSCRIPT No matching script.")
    if not engine.is_primary and argv[0].lower() != b"eval_ro":
        raise Refused("READONLY You can't write against a read only replica.")
    text, keys, args = engine.scripts[digest], argv[3 : 3 + count], argv[3 + count :]
    if CALL_BY_NAME_MARK in text:
        return call_by_name(text, engine.call, args[0])
    if has_key_guard(text):
        check_undeclared_key(keys, args, engine.users.failover_arguments.get(lane.user, ()))
        text = PUSH_UNDECLARED
    return SCRIPTS[text](engine.call, keys, args)


def _load_script(engine: LaneHost, text: bytes) -> bytes:
    """Add a script to the engine's cache, and return its digest."""
    if text not in SCRIPTS and not has_key_guard(text) and CALL_BY_NAME_MARK not in text:
        raise Refused("ERR the model has no twin of this script")
    digest = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
    engine.scripts[digest] = text
    return digest


def _script(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    match argv[1].lower():
        case b"load":
            return _load_script(engine, argv[2])
        case b"exists":
            return [int(digest.lower() in engine.scripts) for digest in argv[2:]]
        case _:
            engine.scripts.clear()
            return OK


def _count(lane: ModelLane, kind: bytes) -> int:
    """Return the number in a confirmation. Channels and patterns are counted together."""
    return sum((each == b"smessage") == (kind == b"smessage") for each, _ in lane.channels)


def _subscribe(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    name = argv[0].lower()
    kind = _KINDS[name.removesuffix(b"subscribe")]
    if len(argv) > 2:
        raise Refused("ERR the model subscribes to one channel at a time")
    lane.channels[kind, argv[1]] = None
    return Push([name, argv[1], _count(lane, kind)])


def _unsubscribe(engine: LaneHost, lane: ModelLane, argv: list[bytes]) -> Reply:
    name = argv[0].lower()
    kind = _KINDS[name.removesuffix(b"unsubscribe")]
    channels = argv[1:] or [channel for each, channel in lane.channels if each == kind]
    if len(channels) > 1:
        raise Refused("ERR the model unsubscribes from one channel at a time")
    lane.channels.pop((kind, channels[0]) if channels else (b"", b""), None)
    left = _count(lane, kind)
    return Push([name, channels[0] if channels else None, left])


_KINDS = {b"": b"message", b"p": b"pmessage", b"s": b"smessage"}  # by the prefix of a subscribe command
# The message type that subscribers receive for each publish command.
MESSAGES = {b"publish": b"message", b"spublish": b"smessage"}
_Handler = Callable[[LaneHost, ModelLane, list[bytes]], Reply]
HANDLERS: dict[bytes, _Handler] = {
    b"acl": _acl,
    b"auth": _auth,
    b"blpop": _blpop,
    b"debug": _debug,
    b"eval": _eval,
    b"eval_ro": _eval,
    b"evalsha": _eval,
    b"script": _script,
    b"publish": lambda engine, lane, argv: engine.publish(b"message", argv),
    b"spublish": lambda engine, lane, argv: engine.publish(b"smessage", argv),
    b"subscribe": _subscribe,
    b"psubscribe": _subscribe,
    b"punsubscribe": _unsubscribe,
    b"ssubscribe": _subscribe,
    b"unsubscribe": _unsubscribe,
    b"sunsubscribe": _unsubscribe,
    b"ping": _ping,
    b"echo": lambda engine, lane, argv: argv[1],
    b"select": _select,
    b"hello": _hello,
    b"role": lambda engine, lane, argv: engine.role(),
    b"command": _command,
    b"client": _client,
    b"config": _config,
    b"monitor": lambda engine, lane, argv: OK,  # accepted, but reports no commands
    b"multi": _multi,
    b"exec": lambda engine, lane, argv: engine.exec(lane),
    b"discard": _discard,
    b"watch": lambda engine, lane, argv: engine.watch(lane, argv[1:]),
    b"unwatch": _unwatch,
}
